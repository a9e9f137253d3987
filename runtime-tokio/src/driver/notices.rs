//! Does what the rules around the core ask for, and logs what they report.

use quorate_core::{
    NodeId, Rejected,
    driver::internal::{Advantage, Notice},
};
use tracing::{debug, error, info, warn};

use crate::{request::Shared, types::status::count};

pub(super) fn handle(shared: &Shared, notice: Notice) {
    let node = shared.id();
    let group = shared.group;

    match notice {
        Notice::Send { to, message } => shared.send(to, message),
        Notice::Probe(leader) => {
            if let Some(transport) = &shared.host.transport {
                transport.probe(leader);
            }
        }
        // A fence outlasts a restart, after which the leader's snapshot could replace the log.
        Notice::Fence(why) => shared.host.verifier.fence(why),
        Notice::Rejected { from, why } => refused(shared, from, why),
        Notice::Regression { why, peer, missing } => {
            warn!(%node, %group, %peer, %missing, "a follower's log is shorter than it acknowledged: {why}");
            shared.host.meters.state_mismatch();
        }
        Notice::Report { to, report } => shared.send_report(to, report),
        Notice::HandingOver { to, why: Advantage::Preference } => {
            info!(%node, %group, %to, "handing leadership to a preferred node");
        }
        Notice::HandingOver { to, why } => {
            count(&shared.counters.disk_stalls, usize::from(why == Advantage::StoreWorks));
            warn!(%node, %group, "handing leadership to node {to}, because {}", why.describe());
        }
        Notice::SteppedDown => {
            error!(%node, %group, "this node has stalled and leadership can't be transferred: stepping down");
        }
    }
}

fn refused(shared: &Shared, from: NodeId, rejected: Rejected) {
    count(&shared.counters.messages_refused, 1);
    shared.meter.message_refused();

    let node = shared.id();
    let group = shared.group;
    match rejected {
        // No correct node sends a malformed message.
        Rejected::Malformed(why) => warn!(%node, %group, %from, %why, "malformed message refused"),
        _ => debug!(%node, %group, %from, %rejected, "message refused"),
    }
}
