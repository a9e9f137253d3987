//! Turns the core's events into log messages and metrics.

use quorate_core::{Event, GroupId, NodeId, RoleKind};
use tracing::{debug, info};

use crate::telemetry::metrics::Meter;

pub(super) fn report(node: NodeId, group: GroupId, meter: &Meter, event: &Event) {
    match event {
        Event::Role { role: RoleKind::Candidate, .. } => meter.campaigned(),
        Event::Role { role: RoleKind::Leader, .. } => meter.won(),
        Event::Leader { leader: Some(_), .. } => meter.leader_elected(),
        _ => {}
    }
    match event {
        Event::Role { term, role } => debug!(%node, %group, %term, ?role, "this node plays another part"),
        Event::Leader { term, leader: Some(leader) } => {
            info!(%node, %group, %term, %leader, "leader elected");
        }
        Event::Leader { term, leader: None } => {
            info!(%node, %group, %term, "no leader is known any more");
        }
        Event::Truncated { from, last } => {
            info!(%node, %group, %from, %last, "the end of the log was replaced by the leader's");
        }
        Event::Membership { index, membership } => {
            let (voters, learners) = (membership.voters(), membership.learners());
            info!(%node, %group, %index, ?voters, ?learners, joint = membership.is_joint(), "another membership is in force");
        }
        Event::Compacted { base } => debug!(%node, %group, %base, "the log was compacted"),
        Event::Installed { last } => info!(%node, %group, %last, "a snapshot was installed"),
        Event::Peer { id, mode } => {
            debug!(%node, %group, peer = %id, ?mode, "a peer is sent to in another way");
        }
        Event::Transfer { to: Some(to) } => info!(%node, %group, %to, "handing leadership over"),
        // Logged with the transfer's outcome.
        Event::Transfer { to: None } => {}
        Event::Asleep => debug!(%node, %group, "the group sleeps"),
        Event::Awake => debug!(%node, %group, "the group is awake"),
        // The shutdown guard logs the reason.
        Event::Stopped => {}
    }
}
