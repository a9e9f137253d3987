//! Keeps a node from touching its data while its peers run a release that it cannot talk to.
//!
//! The operator can then start the previous release on that data again.

use std::{sync::Arc, time::Duration};

use quorate_transport_quic::QuicTransport;
use tokio::time::sleep;
use tracing::error;

use super::{
    REMINDER, Reminder,
    presence::Presence,
    protocol::{self, Caller, OUTDATED, Request},
};
use crate::env::Network;

const RETRY: Duration = Duration::from_millis(500);

/// Waits while an outdated peer answers, unless this node's release is the one that it last ran as a member.
pub(super) async fn until_peers_have_stopped(presence: &Presence) {
    let state = presence.state();
    let has_changed =
        state.member(state.id).is_some_and(|own| ![0, presence.settings.protocol].contains(&own.protocol));

    if let Some(network) = presence.environment.network.as_ref().filter(|_| has_changed) {
        wait(presence, || outdated_contact(presence, network)).await;
    }
}

/// The same for a [manually configured](super::manual) member, which has only a transport to ask its peers with.
pub(super) async fn until_configured_peers_have_stopped(presence: &Presence, transport: &QuicTransport) {
    wait(presence, || outdated_peer(transport)).await;
}

async fn wait<F: Future<Output = Option<String>>>(presence: &Presence, find_outdated: impl Fn() -> F) {
    let mut reminder = Reminder::every(REMINDER);
    while let Some(peer) = find_outdated().await {
        let why = format!(
            "it has not opened its data, because of {peer}: {OUTDATED}. Or start that release here again"
        );
        presence.settings.health.waiting(&why);
        if reminder.is_due(&why) {
            error!("this node is waiting: {why}");
        }
        sleep(RETRY).await;
    }
}

async fn outdated_contact(presence: &Presence, network: &Arc<dyn Network>) -> Option<String> {
    let probes = presence.contacts().into_iter().map(|address| (address, Request::Probe(Caller::default())));
    let answers = protocol::ask_all(network, probes.collect()).await;

    // A quorum is upgraded, so there is no way back. A forgotten node must not keep this one from it.
    let cluster = presence.state().cluster;
    if protocol::statuses(&answers).any(|(_, peer)| peer.cluster == cluster && peer.has_leader) {
        return None;
    }

    protocol::outdated(&answers).map(|address| format!("the node at {address}"))
}

async fn outdated_peer(transport: &QuicTransport) -> Option<String> {
    let answers = transport.compare_versions().await;

    // A transport answers only once its store is open, so that peer has no way back.
    if answers.iter().any(|(_, is_compatible)| *is_compatible) {
        return None;
    }
    answers.first().map(|(id, _)| format!("node {id}"))
}
