//! Keeps a node from touching its data while its peers run a release that it cannot talk to.
//!
//! The operator can then start the previous release on that data again.

use std::{path::Path, time::Duration};

use quorate_storage_redb::{Error, Identity, Options, RedbStore};
use quorate_transport_quic::QuicTransport;
use tokio::time::sleep;
use tracing::{error, warn};

use super::{
    REMINDER, Reminder,
    address::Address,
    local_node::LocalNode,
    protocol::{self, Answer, Caller, OUTDATED, Request},
    state::State,
};
use crate::members::Record;

const RETRY: Duration = Duration::from_millis(500);

/// Waits while an outdated peer answers, unless this node's release is the one that it last ran as a member.
pub(super) async fn until_peers_have_stopped(local: &LocalNode) {
    let state = local.state();
    let has_changed =
        state.member(state.id).is_some_and(|own| ![0, local.settings.protocol].contains(&own.protocol));
    let Some(network) = local.environment.network.as_ref().filter(|_| has_changed) else { return };

    let mut reminder = Reminder::every(REMINDER);
    let mut outdated = None;
    loop {
        let probes = local.contacts().into_iter().map(|address| (address, Request::Probe(Caller::default())));
        let answers = protocol::ask_all(network, probes.collect(), protocol::QUICK).await;

        outdated = still_outdated(&state, outdated, &answers);
        let Some(address) = &outdated else { return };
        wait_for_upgrade(local, &mut reminder, &format!("the node at {address}")).await;
    }
}

/// The same for a [manually configured](super::manual) member, which has only a transport to ask its peers with.
pub(super) async fn until_configured_peers_have_stopped(local: &LocalNode, transport: &QuicTransport) {
    let mut reminder = Reminder::every(REMINDER);
    while let Some(peer) = outdated_peer(transport).await {
        wait_for_upgrade(local, &mut reminder, &peer).await;
    }
}

/// Opens a store, and logs it if that ends the way back.
pub(super) fn open_store(options: Options, dir: &Path, identity: Identity) -> Result<RedbStore, Error> {
    let is_old = matches!(RedbStore::needs_upgrade(dir), Ok(true));
    let store = RedbStore::open_with(options, dir, identity)?;
    if is_old {
        warn!(dir = %dir.display(), "the store is converted, so the earlier release now refuses it");
    }
    Ok(store)
}

async fn wait_for_upgrade(local: &LocalNode, reminder: &mut Reminder, peer: &str) {
    let why = format!(
        "it has not opened its data, because of {peer}: {OUTDATED}. If that node is gone for good, restart this \
         one. To go back instead, see \"Upgrades\" in the manual"
    );
    local.settings.health.waiting(&why);
    if reminder.is_due(&why) {
        error!("this node is waiting: {why}");
    }
    sleep(RETRY).await;
}

/// Returns the peer to wait for, given the one from the previous round of probes.
fn still_outdated(state: &State, previous: Option<Address>, answers: &[Answer]) -> Option<Address> {
    let upgraded = protocol::statuses(answers).filter(|(_, peer)| peer.cluster == state.cluster);

    // A quorum is upgraded, so there is no way back. A forgotten node must not keep this one from it.
    if upgraded.clone().any(|(_, peer)| peer.has_leader) {
        return None;
    }
    if let Some(address) = protocol::outdated(answers) {
        return Some(address.clone());
    }

    // A peer that has fallen silent may only be cut off. Going on gains nothing until a majority is upgraded.
    let is_upgraded = |member: &&Record| upgraded.clone().any(|(_, peer)| peer.stored_id == member.id);
    let upgraded_members = 1 + state.others().filter(is_upgraded).count();
    previous.filter(|_| 2 * upgraded_members <= state.members.len())
}

async fn outdated_peer(transport: &QuicTransport) -> Option<String> {
    let answers = transport.compare_versions().await;

    // A transport answers only once its store is open, so that peer has no way back.
    if answers.iter().any(|(_, is_compatible)| *is_compatible) {
        return None;
    }
    answers.first().map(|(id, _)| format!("node {id}"))
}

#[cfg(test)]
mod tests {
    use super::{super::protocol::Status, *};

    #[test]
    fn the_silence_of_an_outdated_peer_ends_the_wait_only_for_a_majority() {
        let members = (1..=3).map(|id| Record { id, ..Record::default() }).collect();
        let state = State { cluster: 7, id: 1, members, ..State::default() };
        let [b, c] = ["b:1", "c:1"].map(|text| Address::parse(text).unwrap());
        let waits_for = |previous: Option<&Address>, of_b, of_c| {
            still_outdated(&state, previous.cloned(), &[(b.clone(), of_b), (c.clone(), of_c)])
        };

        let silent = || Err("no response".to_owned());
        let old = || Err(OUTDATED.to_owned());
        let new = |cluster, has_leader| Ok(Status { cluster, stored_id: 2, has_leader, ..Status::default() });

        assert_eq!(waits_for(None, silent(), silent()), None);
        assert_eq!(waits_for(None, new(7, false), old()), Some(c.clone()));
        assert_eq!(waits_for(Some(&c), silent(), silent()), Some(c.clone()));
        assert_eq!(waits_for(Some(&c), new(8, true), silent()), Some(c.clone()));
        assert_eq!(waits_for(Some(&c), new(7, false), silent()), None);
        assert_eq!(waits_for(Some(&c), new(7, true), old()), None);
    }
}
