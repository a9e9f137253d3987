//! What a member does about a peer in another cluster (decision 66).
//!
//! It stops for a later timeline of its lineage. A node that has formed a cluster alone stops for a cluster that it
//! should have joined. Any other two clusters ignore each other.

use std::{collections::BTreeSet, time::Duration};

use quorate_runtime_tokio::ReadError;
use quorate_transport_quic::ClusterId;

use super::{
    Waiting,
    address::Address,
    local_node::{LocalNode, Stage},
    moved, pending,
    protocol::{Answer, QUICK, Status, statuses},
    state::{State, Superseded},
};
use crate::{
    error::{Result, Stopped},
    members::{Timeline, control::Client},
    problem::{Problem, ProblemKind},
};

/// How long a restart waits for its peers' answers. A dead peer must not delay it much, and the watchdog asks again.
const BRIEFLY: Duration = Duration::from_millis(300);

/// Looks for other clusters before a start returns, so that no client can write meanwhile. Returns `None` once the node
/// may serve, or its new state once another cluster has admitted it.
pub(super) async fn settle(local: &LocalNode, client: &Client) -> Result<Option<State>> {
    // If Raft has stopped, the start finishes, and the member then reports why.
    let Ok(status) = client.node.status().await else { return Ok(None) };
    let is_alone = status.raft.membership.members() == [client.node.id()];

    // A restore or a recovery leaves one member, which needs no peer to read its state.
    if is_alone {
        let mut waiting = Waiting::begin(&local.settings);
        let list = loop {
            match client.read(|registry| registry.member_list().clone()).await {
                Ok(list) => break list,
                Err(ReadError::Stopped(_)) => return Ok(None),
                Err(error) => waiting.because(&error.to_string()).await,
            }
        };

        if pending::is_pending(&local.state(), &list) {
            let planned = pending::run(local, client, &list).await?;
            local.lock().stage = if planned.is_some() { Stage::Starting } else { Stage::Begun };
            return Ok(planned);
        }
        local.follow(&list).await?;
    }
    local.lock().stage = Stage::Begun;

    let contacts = local.contacts();
    let answers = if is_alone {
        local.probe_within(contacts.iter().chain(&local.awaited()).cloned(), QUICK).await
    } else if local.has_run_before {
        local.probe_within(contacts.iter().cloned(), BRIEFLY).await
    } else {
        Vec::new()
    };

    let state = local.state();
    if let Some(copy) = moved::found_original(&state, &answers).filter(|_| local.lock().has_moved) {
        return Err(copy.into());
    }
    if let Some(superseded) = find_later_timeline(local, client, &answers).await {
        local.commit(|state| state.superseded = Some(superseded.clone())).await?;
        return Err(superseded.reason().into());
    }

    let is_meant = |(peer, answer): &&Answer| match answer {
        Ok(status) => is_foreign(local, status) && (contacts.contains(peer) || claims(local, status)),
        // Otherwise a supervisor would restart the node until that peer happens to be down.
        Err(_) => state.awaited.contains(&peer.to_string()),
    };
    let meant = answers.iter().find(is_meant).filter(|_| is_alone && state.timeline.is_none());
    match meant {
        Some((peer, _)) => {
            local.await_peers([peer]).await?;
            Err(Stopped::OtherCluster { peer: peer.to_string() }.into())
        }
        None => local.commit(|state| state.awaited.clear()).await.map(|()| None),
    }
}

/// Returns the peer that has a later timeline, if this node must stop for one.
pub(super) async fn find_later_timeline(
    local: &LocalNode,
    client: &Client,
    answers: &[Answer],
) -> Option<Superseded> {
    let state = local.state();
    let (peer, timeline) = later_timeline(&state, &local.contacts(), answers)?;

    // If that timeline continues another cluster's log, it has nothing of this one.
    let kept = if timeline.parent == state.cluster { timeline.forked_at } else { state.timeline().forked_at };
    let last = client.node.status().await.map_or(0, |status| status.raft.last.index.0);
    Some(Superseded { peer: peer.to_string(), lost_entries: last.saturating_sub(kept) })
}

/// No I/O.
fn later_timeline<'a>(
    state: &State,
    contacts: &BTreeSet<Address>,
    answers: &'a [Answer],
) -> Option<(&'a Address, Timeline)> {
    let own = state.timeline();
    statuses(answers).find_map(|(peer, status)| {
        let theirs =
            status.timeline.filter(|it| it.lineage == own.lineage && status.cluster != state.cluster)?;
        let is_later = (theirs.number, status.cluster) > (own.number, state.cluster);

        // A test copy may run at an address that was left in the peer list.
        let is_member = state.others().any(|member| peer.belongs_to(member));
        let is_linked = contacts.contains(peer) && (is_member || status.knows_caller);
        (is_later && is_linked).then_some((peer, theirs))
    })
}

/// Returns a peer whose cluster has a leader and a member at this node's address, if this node has formed one alone.
pub(super) fn find_claim<'a>(local: &LocalNode, answers: &'a [Answer]) -> Option<&'a Address> {
    let state = local.state();
    let has_formed_alone = state.timeline.is_none() && state.others().next().is_none();
    let is_claim =
        |status: &Status| status.has_leader && status.cluster != state.cluster && claims(local, status);
    statuses(answers).find(|(_, status)| has_formed_alone && is_claim(status)).map(|(peer, _)| peer)
}

/// Returns the problem if a peer that this node lists, or has as a member, is in another cluster.
pub(super) fn foreign_peers(local: &LocalNode, answers: &[Answer]) -> Option<Problem> {
    let contacts = local.contacts();
    let foreign: Vec<String> = statuses(answers)
        .filter(|(peer, status)| contacts.contains(peer) && is_foreign(local, status))
        .map(|(peer, status)| format!("{peer} belongs to cluster {}", ClusterId(status.cluster)))
        .collect();

    let own = ClusterId(local.state().cluster);
    let what = format!("this node belongs to cluster {own}, but its peer {}", foreign.join(" and "));
    let advice = "If that peer should be a member, start it with an empty directory. Otherwise take it off the peer list";
    (!foreign.is_empty()).then(|| Problem::new(ProblemKind::Timeline, what, advice))
}

/// Returns whether a peer is a member of another cluster that has begun.
fn is_foreign(local: &LocalNode, status: &Status) -> bool {
    let state = local.state();

    // Copies of a single node are separate clusters, although they have one cluster id.
    let is_twin = state.others().next().is_none() && status.id == state.id && !status.holder.is_empty();
    status.timeline.is_some() && (status.cluster != state.cluster || is_twin)
}

fn claims(local: &LocalNode, status: &Status) -> bool {
    local.settings.advertise.as_ref().is_some_and(|own| status.has_member_at(own))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::Record;

    #[test]
    fn only_a_later_timeline_of_the_lineage_stops_a_node_and_only_where_it_is_expected() {
        let timeline = |lineage, number| Timeline { number, ..Timeline::first(lineage) };
        let member = Record { id: 2, peer_urls: vec!["b:1".into()], ..Record::default() };
        let state = State {
            cluster: 8,
            id: 1,
            members: vec![member],
            timeline: Some(timeline(7, 5)),
            ..State::default()
        };
        let contacts = ["b:1", "c:1"].map(|text| Address::parse(text).unwrap()).into();

        let stops = |peer, timeline, knows_caller| {
            let status = Status { cluster: 9, id: 1, timeline, knows_caller, ..Status::default() };
            later_timeline(&state, &contacts, &[(Address::parse(peer).unwrap(), Ok(status))]).is_some()
        };
        let later = Some(timeline(7, 6));
        assert!(stops("b:1", later, false) && stops("c:1", later, true));
        assert!(!stops("c:1", later, false) && !stops("d:1", later, true));
        for other in [None, Some(timeline(7, 4)), Some(timeline(6, 6))] {
            assert!(!stops("b:1", other, true), "{other:?}");
        }
    }
}
