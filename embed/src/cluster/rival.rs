//! Decides which of two clusters goes on serving when a node of one lists a node of the other (decision 42).
//!
//! Both sides compare the same [rank], so exactly one yields. A rank does not fall while its node serves.

use std::collections::BTreeSet;

use quorate_runtime_tokio::ReadError;
use quorate_transport_quic::ClusterId;
use tracing::warn;

use super::{
    LOST_QUORUM, Settings, Waiting,
    address::Address,
    contenders,
    enter::join,
    moved,
    presence::{Phase, Presence},
    protocol::{Answer, Standing, Status, statuses},
    state::{Rival, State},
};
use crate::{
    error::{Result, Stopped},
    members::control::Client,
};

/// A peer to whose cluster this node must yield.
pub(super) struct Defeat {
    pub(super) rival: Rival,
    pub(super) reason: Stopped,
    /// The peer, if it can admit this node now.
    sponsor: Option<Address>,
}

/// Compares this node's cluster with those that have answered.
pub(super) fn find_defeat(presence: &Presence, answers: &[Answer]) -> Option<Defeat> {
    let own = presence.lock().standing()?;
    judge(&presence.settings, &presence.state(), own, &presence.contacts(), answers)
}

/// Runs before a start returns, so that no client can write meanwhile. Returns `None` once the node may serve, or
/// its new state once another cluster has admitted it.
pub(super) async fn settle(presence: &Presence, client: &Client) -> Result<Option<State>> {
    let (mut waiting, cluster) = (Waiting::begin(&presence.settings), presence.state().cluster);
    // A node that needs a quorum to know its cluster's standing leaves the comparison to the patrol.
    let members = client.node.status().await.ok().map(|status| status.raft.membership);
    let members = members.filter(|it| it.voters() == [client.node.id()] && it.outgoing().is_empty());
    loop {
        let recorded = presence.state().rival.and_then(|rival| Address::parse(&rival.address).ok());
        let recorded = recorded.filter(|peer| presence.may_contact(0, peer));
        let mut targets: BTreeSet<Address> = recorded.iter().cloned().collect();
        let callers = presence.callers();
        if members.is_some() {
            targets.extend(presence.contacts().into_iter().chain(callers.iter().cloned()));
        }
        if targets.is_empty() || presence.environment.network.is_none() {
            break;
        }
        if let Some(members) = &members {
            let has_writes = match client.read(move |registry| registry.has_accepted_writes(cluster)).await {
                Ok(has_writes) => has_writes,
                // The member reports why it has stopped.
                Err(ReadError::Stopped(_)) => return Ok(None),
                Err(error) => {
                    waiting.because(&error.to_string()).await;
                    continue;
                }
            };
            let members = members.members().len() as u64;
            presence.lock().measured =
                Standing { is_active: true, has_writes, members, ..Standing::default() };
        }
        let answers = presence.probe(targets).await;
        let contender = contenders::update(presence, &answers).await?;
        let why = match find_defeat(presence, &answers) {
            Some(defeat) => match give_way(presence, defeat).await? {
                Ok(planned) => return Ok(Some(State { abandoned: cluster, ..planned })),
                Err(why) => why,
            },
            None => {
                let original = moved::found_original(&presence.state(), &answers);
                if let Some(copy) = original.filter(|_| presence.lock().has_moved) {
                    return Err(copy.into());
                }
                let Some(why) = missing_answer(presence, recorded, &answers).or(contender) else {
                    presence.commit(|state| state.rival = None).await?;
                    if members.is_none() || presence.begin_serving(&callers) {
                        return Ok(None);
                    }
                    continue;
                };
                why
            }
        };
        waiting.because(&why).await;
    }
    presence.commit(|state| state.rival = None).await.map(|()| None)
}

/// Joins the rival's cluster if that loses nothing, and fails otherwise.
async fn give_way(presence: &Presence, defeat: Defeat) -> Result<Result<State, String>> {
    let Defeat { rival, reason, sponsor } = defeat;
    presence.commit(|state| state.rival = Some(rival.clone())).await?;
    if !reason.is_lost_state() {
        return Err(reason.into());
    }
    let (peer, other) = (&rival.address, ClusterId(rival.cluster));
    let Some(sponsor) = sponsor else {
        return Ok(Err(format!(
            "{peer} belongs to cluster {other}, which has no leader to admit this node. {LOST_QUORUM}"
        )));
    };
    let joined = join(presence, rival.cluster, &[sponsor], 0).await?;
    match &joined {
        Ok(_) => {
            warn!("this node's own cluster has accepted no write, so it joins cluster {other} of {peer}");
        }
        Err(_) => presence.set_phase(Phase::Member(None)),
    }
    Ok(joined)
}

/// Returns why a node that no answer has defeated must still wait.
fn missing_answer(presence: &Presence, recorded: Option<Address>, answers: &[Answer]) -> Option<String> {
    let is_silent = |peer: &Address| statuses(answers).all(|(address, _)| address != peer);
    let peers = &presence.settings.peers;
    if let Some(peer) = recorded.filter(|peer| is_silent(peer) && (peers.is_empty() || peers.contains(peer)))
    {
        return Some(format!(
            "it stopped serving because {peer} belongs to another cluster, and that peer does not answer now. To \
             serve without it, start this node with a peer list that omits it"
        ));
    }
    let own = presence.lock().measured;
    let caller =
        presence.callers().into_iter().find(|peer| own.is_active && !own.has_writes && is_silent(peer))?;
    Some(format!("{caller} expects a member of its own cluster at this address, and has yet to answer"))
}

fn judge(
    settings: &Settings,
    state: &State,
    own: Standing,
    contacts: &BTreeSet<Address>,
    answers: &[Answer],
) -> Option<Defeat> {
    // Any other store may hold data from before it had a member list.
    let is_new = !state.founders.is_empty() || state.origin != 0;
    let is_unwritten = own.is_active && !own.has_writes && is_new;
    let is_rival = |(address, status): &(&Address, &Status)| {
        // Copies of a single node are separate clusters, although they have one cluster id.
        let is_twin = own.members == 1 && status.id == state.id && !status.holder.is_empty();
        let is_other = status.cluster != 0 && (status.cluster != state.cluster || is_twin);
        is_other && (contacts.contains(address) || status.knows_caller)
    };
    let own_address = settings.address();
    let own_rank = (rank(own), state.cluster, &own_address);
    let wins = |status: &Status| match standing(status) {
        theirs if theirs.is_active && own.is_active => {
            (rank(theirs), status.cluster, &status.address) > own_rank
        }
        // A node with nothing at all does not serve in the place of a cluster that has lost its quorum.
        _ if is_unwritten && own.origin == 0 && own.members == 1 && status.members.len() > 1 => true,
        // Until both can be compared again, an earlier defeat stands.
        _ => state.rival.as_ref().is_some_and(|rival| rival.cluster == status.cluster),
    };
    let winners = statuses(answers).filter(is_rival).filter(|(_, status)| wins(status));
    let (address, status) = winners.max_by_key(|(_, it)| (rank(standing(it)), it.cluster, it.has_leader))?;
    let (theirs, peer) = (standing(status), address.to_string());
    // Once clients may have seen a restored state, joining the former cluster would silently undo the restore.
    let has_served = state.member(state.id).is_some_and(|record| record.version > 0);
    let is_other_backup = ![0, theirs.origin].contains(&own.origin) && (theirs.origin != 0 || has_served);
    let reason = if is_unwritten && is_other_backup {
        Stopped::OtherBackup { peer: peer.clone() }
    } else {
        Stopped::OtherCluster { peer: peer.clone(), can_join: is_unwritten && own.members == 1 }
    };
    let sponsor = (theirs.is_active && status.has_leader).then(|| address.clone());
    Some(Defeat { rival: Rival { address: peer, cluster: status.cluster }, reason, sponsor })
}

/// Returns a node's standing. A release that reports none is assumed to have accepted writes.
fn standing(status: &Status) -> Standing {
    let members = status.members.len() as u64;
    let assumed = Standing { is_active: status.has_leader, has_writes: true, members, ..Standing::default() };
    status.standing.unwrap_or(assumed)
}

/// Orders clusters: one with writes wins, then one that was restored, then the larger, then one that has not yielded,
/// then the one that serves already. Members of a larger cluster start at different times, so the last counts only
/// for single nodes.
const fn rank(standing: Standing) -> (bool, bool, u64, bool, bool) {
    let Standing { is_active: _, has_writes, origin, members, is_serving, has_yielded } = standing;
    (has_writes, !has_writes && origin != 0, members, !has_yielded, members == 1 && is_serving)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EMPTY: Standing = Standing {
        is_active: true,
        has_writes: false,
        origin: 0,
        members: 1,
        is_serving: false,
        has_yielded: false,
    };
    const RESTORED: Standing = Standing { origin: 5, ..EMPTY };
    const WRITTEN: Standing = Standing { has_writes: true, ..EMPTY };

    /// Returns what a node of `cluster` does about a listed peer in cluster 2.
    fn outcome(cluster: u64, own: Standing, theirs: Standing) -> &'static str {
        let (state, peer) =
            (State { cluster, founders: vec![1], ..State::default() }, Address::parse("b:1").unwrap());
        let status = Status { cluster: 2, id: 1, standing: Some(theirs), ..Status::default() };
        match judge(
            &Settings::for_test("a:1", "b:1"),
            &state,
            own,
            &[peer.clone()].into(),
            &[(peer, Ok(status))],
        )
        .map(|defeat| defeat.reason)
        {
            None => "stays",
            Some(Stopped::OtherBackup { .. }) => "other backup",
            Some(reason) if reason.is_lost_state() => "joins",
            Some(_) => "stops",
        }
    }

    #[test]
    fn only_a_single_node_without_writes_gives_up_its_data() {
        let three = |standing| Standing { members: 3, ..standing };
        for (own, theirs, expected) in [
            (EMPTY, RESTORED, "joins"),
            (EMPTY, three(EMPTY), "joins"),
            (RESTORED, three(WRITTEN), "joins"),
            (RESTORED, Standing { is_serving: true, ..RESTORED }, "joins"),
            (RESTORED, Standing { origin: 6, is_serving: true, ..EMPTY }, "other backup"),
            (RESTORED, three(EMPTY), "stays"),
            (three(EMPTY), RESTORED, "stops"),
            (WRITTEN, three(RESTORED), "stays"),
            (WRITTEN, three(WRITTEN), "stops"),
            (WRITTEN, Standing { has_yielded: true, ..WRITTEN }, "stays"),
            (EMPTY, Standing { is_active: false, ..three(WRITTEN) }, "stays"),
        ] {
            assert_eq!(
                [outcome(1, own, theirs), outcome(3, own, theirs)],
                [expected; 2],
                "{own:?}, {theirs:?}"
            );
        }
        assert_eq!([outcome(1, WRITTEN, WRITTEN), outcome(3, WRITTEN, WRITTEN)], ["stops", "stays"]);
    }
}
