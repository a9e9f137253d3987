//! Keeps a node from touching its data while its peers run a release that it cannot talk to.
//!
//! The operator can then start the previous release on that data again.

use std::time::Duration;

use tokio::time::sleep;
use tracing::error;

use super::{
    REMINDER, Reminder,
    presence::Presence,
    protocol::{self, Caller, OUTDATED, Request},
};

const RETRY: Duration = Duration::from_millis(500);

/// Waits while an outdated peer answers, unless this node's release is the one that it last ran as a member.
pub(super) async fn until_peers_have_stopped(presence: &Presence) {
    let state = presence.state();
    let has_changed =
        state.member(state.id).is_some_and(|own| ![0, presence.settings.protocol].contains(&own.protocol));
    let Some(network) = presence.environment.network.as_ref().filter(|_| has_changed) else { return };

    let mut reminder = Reminder::every(REMINDER);
    loop {
        let probes =
            presence.contacts().into_iter().map(|address| (address, Request::Probe(Caller::default())));
        let answers = protocol::ask_all(network, probes.collect()).await;

        // A quorum is upgraded, so there is no way back. A forgotten node must not keep this one from it.
        let is_upgraded =
            protocol::statuses(&answers).any(|(_, peer)| peer.cluster == state.cluster && peer.has_leader);
        let outdated = answers.iter().find(|(_, answer)| answer.as_ref().is_err_and(|why| why == OUTDATED));
        let Some((address, _)) = outdated.filter(|_| !is_upgraded) else { return };

        let why = format!(
            "it has not opened its data, because of the node at {address}: {OUTDATED}. Or start that release here again"
        );
        presence.settings.health.waiting(&why);
        if reminder.is_due(&why) {
            error!("this node is waiting: {why}");
        }
        sleep(RETRY).await;
    }
}
