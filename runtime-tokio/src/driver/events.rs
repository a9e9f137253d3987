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
        Event::Role { term, role } => debug!(%node, %group, %term, ?role, "role changed"),
        Event::Leader { term, leader: Some(leader) } => {
            info!(%node, %group, %term, %leader, "leader elected");
        }
        Event::Leader { term, leader: None } => {
            info!(%node, %group, %term, "leader lost");
        }
        Event::Truncated { from, last } => {
            info!(%node, %group, %from, %last, "conflicting log entries truncated");
        }
        Event::Membership { index, membership } => {
            let voters = membership.voters();
            let learners = membership.learners();
            info!(
                %node, %group, %index, ?voters, ?learners, joint = membership.is_joint(),
                "membership changed"
            );
        }
        Event::Compacted { base } => debug!(%node, %group, %base, "log compacted"),
        Event::Installed { last } => info!(%node, %group, %last, "snapshot installed"),
        Event::Peer { id, mode } => {
            debug!(%node, %group, peer = %id, ?mode, "peer replication state changed");
        }
        Event::Transfer { to: Some(to) } => info!(%node, %group, %to, "transferring leadership"),
        // Logged with the transfer's outcome.
        Event::Transfer { to: None } => {}
        Event::Asleep => debug!(%node, %group, "group quiesced"),
        Event::Awake => debug!(%node, %group, "group left quiescence"),
        // The shutdown guard logs the reason.
        Event::Stopped => {}
    }
}
