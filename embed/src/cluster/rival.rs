//! Decides which of two clusters goes on serving when a node of one lists a node of the other (decision 42).
//!
//! Both sides compare the same [`Rank`], so exactly one yields. A rank does not fall while its node serves. A loser
//! that is a single node without writes can join the winner, and any other loser stops.

use std::collections::BTreeSet;

use quorate_runtime_tokio::ReadError;
use quorate_transport_quic::ClusterId;
use tracing::warn;

use super::{
    LOST_QUORUM, Settings, Waiting,
    address::Address,
    contenders,
    enter::{Attempt, join},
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

/// Compares this node's cluster with those that have answered. Returns `None` unless it must yield to one of them.
pub(super) fn find_defeat(presence: &Presence, answers: &[Answer]) -> Option<Defeat> {
    let own = presence.lock().standing()?;
    judge(&presence.settings, &presence.state(), own, &presence.contacts(), answers)
}

/// Looks for rivals before a start returns, so that no client can write meanwhile. Returns `None` once the node may
/// serve, or its new state once another cluster has admitted it.
pub(super) async fn settle(presence: &Presence, client: &Client) -> Result<Option<State>> {
    let mut waiting = Waiting::begin(&presence.settings);
    let cluster = presence.state().cluster;

    // Only a sole voter can measure its cluster's standing without a quorum. Any other node leaves the comparison to
    // the patrol, and here only asks the rival that made it stop.
    let member_count = count_members_if_sole_voter(client).await;
    let is_sole_voter = member_count.is_some();

    loop {
        let former_rival = former_rival(presence);
        let callers = presence.callers();
        let mut targets: BTreeSet<Address> = former_rival.iter().cloned().collect();
        if is_sole_voter {
            targets.extend(presence.contacts());
            targets.extend(callers.iter().cloned());
        }
        if targets.is_empty() || presence.environment.network.is_none() {
            presence.commit(|state| state.rival = None).await?;
            return Ok(None);
        }

        if let Some(members) = member_count {
            let has_writes = match client.read(move |registry| registry.has_accepted_writes(cluster)).await {
                Ok(has_writes) => has_writes,
                // Let the start finish. The member then reports why it has stopped.
                Err(ReadError::Stopped(_)) => return Ok(None),
                Err(error) => {
                    waiting.because(&error.to_string()).await;
                    continue;
                }
            };
            presence.lock().measured =
                Standing { is_active: true, has_writes, members, ..Standing::default() };
        }

        let answers = presence.probe(targets).await;
        let contender = contenders::update(presence, &answers).await?;

        if let Some(defeat) = find_defeat(presence, &answers) {
            match give_way(presence, defeat).await? {
                Ok(planned) => return Ok(Some(State { abandoned: cluster, ..planned })),
                Err(why) => {
                    waiting.because(&why).await;
                    continue;
                }
            }
        }

        // No rival has won, but this node may be a copy, or may have yet to hear from a rival.
        if let Some(copy) = moved::found_original(&presence.state(), &answers)
            && presence.lock().has_moved
        {
            return Err(copy.into());
        }
        if let Some(why) = missing_answer(presence, former_rival, &answers).or(contender) {
            waiting.because(&why).await;
            continue;
        }

        presence.commit(|state| state.rival = None).await?;
        if !is_sole_voter {
            return Ok(None);
        }

        // If a new caller has appeared during this round, the next round compares the two.
        let is_serving = presence.begin_serving(&callers);
        if is_serving {
            return Ok(None);
        }
    }
}

/// Returns the number of members, including learners, if this node is the only voter.
async fn count_members_if_sole_voter(client: &Client) -> Option<u64> {
    let membership = client.node.status().await.ok()?.raft.membership;
    let is_sole_voter = membership.voters() == [client.node.id()] && membership.outgoing().is_empty();
    is_sole_voter.then(|| membership.members().len() as u64)
}

/// Returns the peer because of which this node last stopped serving, if it may contact that peer.
fn former_rival(presence: &Presence) -> Option<Address> {
    let rival = presence.state().rival?;
    let address = Address::parse(&rival.address).ok()?;
    presence.may_contact(0, &address).then_some(address)
}

/// Joins the rival's cluster if that loses nothing, and fails otherwise.
async fn give_way(presence: &Presence, defeat: Defeat) -> Result<Attempt> {
    let Defeat { rival, reason, sponsor } = defeat;
    presence.commit(|state| state.rival = Some(rival.clone())).await?;

    let can_join = reason.is_lost_state();
    if !can_join {
        return Err(reason.into());
    }

    let peer = &rival.address;
    let other = ClusterId(rival.cluster);
    let Some(sponsor) = sponsor else {
        return Ok(Err(format!(
            "{peer} belongs to cluster {other}, which has no leader to admit this node. {LOST_QUORUM}"
        )));
    };

    let attempt = join(presence, rival.cluster, &[sponsor], 0).await?;
    if attempt.is_ok() {
        warn!("this node's own cluster has accepted no write, so it joins cluster {other} of {peer}");
    } else {
        // The request has made the node busy. Until it is admitted, it answers as a member of its own cluster.
        presence.set_phase(Phase::Member(None));
    }
    Ok(attempt)
}

/// Returns why a node that no answer has defeated must still wait.
fn missing_answer(presence: &Presence, former_rival: Option<Address>, answers: &[Answer]) -> Option<String> {
    let is_silent = |peer: &Address| statuses(answers).all(|(address, _)| address != peer);

    // An earlier defeat stands while the winner is silent, unless the operator has taken it off the peer list.
    if let Some(peer) = former_rival {
        let peers = &presence.settings.peers;
        let is_omitted = !peers.is_empty() && !peers.contains(&peer);
        if is_silent(&peer) && !is_omitted {
            return Some(format!(
                "it stopped serving because {peer} belongs to another cluster, and that peer does not answer now. To \
                 serve without it, start this node with a peer list that omits it"
            ));
        }
    }

    // A node without writes can still join a caller's cluster, so it waits for that caller's answer.
    let own = presence.lock().measured;
    let is_unwritten = own.is_active && !own.has_writes;
    if !is_unwritten {
        return None;
    }
    let caller = presence.callers().into_iter().find(is_silent)?;
    Some(format!("{caller} expects a member of its own cluster at this address, and has yet to answer"))
}

/// Finds the strongest peer to whose cluster this node must yield. No I/O.
fn judge(
    settings: &Settings,
    state: &State,
    own: Standing,
    contacts: &BTreeSet<Address>,
    answers: &[Answer],
) -> Option<Defeat> {
    let is_rival = |address: &Address, status: &Status| {
        // Copies of a single node are separate clusters, although they have one cluster id.
        let is_twin = own.members == 1 && status.id == state.id && !status.holder.is_empty();
        let is_other_cluster = status.cluster != state.cluster || is_twin;
        // One of the two nodes must know the other, which limits the harm of a wrong entry in a peer list.
        let is_linked = contacts.contains(address) || status.knows_caller;
        status.cluster != 0 && is_other_cluster && is_linked
    };
    let own_address = settings.address();
    let (address, status) = statuses(answers)
        .filter(|(address, status)| is_rival(address, status) && loses_to(state, own, &own_address, status))
        .max_by_key(|(_, status)| (Rank::of(standing(status)), status.cluster, status.has_leader))?;

    let theirs = standing(status);
    let can_admit = theirs.is_active && status.has_leader;
    Some(Defeat {
        rival: Rival { address: address.to_string(), cluster: status.cluster },
        reason: stop_reason(state, own, theirs, address.to_string()),
        sponsor: can_admit.then(|| address.clone()),
    })
}

/// Returns whether this node's cluster must yield to that of `rival`.
fn loses_to(state: &State, own: Standing, own_address: &str, rival: &Status) -> bool {
    let theirs = standing(rival);
    if own.is_active && theirs.is_active {
        // The cluster ids break a tie. Between copies, which share their cluster id, the addresses do.
        let own_key = (Rank::of(own), state.cluster, own_address);
        let their_key = (Rank::of(theirs), rival.cluster, rival.address.as_str());
        return their_key > own_key;
    }

    // One of the standings is not current, so the ranks cannot be compared. Even so, a single node without any data
    // must not serve in the place of a cluster that has lost its quorum.
    let is_blank_node = is_unwritten(state, own) && own.origin == 0 && own.members == 1;
    if is_blank_node && rival.members.len() > 1 {
        return true;
    }

    // Until both can be compared again, an earlier defeat stands.
    state.rival.as_ref().is_some_and(|former| former.cluster == rival.cluster)
}

/// Returns why this node stops after it has lost to `peer`. The reason also says whether it can join the winner.
fn stop_reason(state: &State, own: Standing, theirs: Standing, peer: String) -> Stopped {
    if !is_unwritten(state, own) {
        return Stopped::OtherCluster { peer, can_join: false };
    }

    let winner_lacks_backup = own.origin != 0 && own.origin != theirs.origin;
    if winner_lacks_backup {
        let winner_has_other_backup = theirs.origin != 0;
        // Once clients may have seen a restored state, joining the former cluster would silently undo the restore.
        let has_served = state.member(state.id).is_some_and(|record| record.protocol > 0);
        if winner_has_other_backup || has_served {
            return Stopped::OtherBackup { peer };
        }
    }

    // Discarding a cluster of several nodes would need their consensus, because one of them may be accepting a write.
    Stopped::OtherCluster { peer, can_join: own.members == 1 }
}

/// Returns whether this node's cluster is known to have accepted no write.
fn is_unwritten(state: &State, own: Standing) -> bool {
    // A store that was neither founded nor restored may hold data from before it had a member list.
    let has_known_beginning = !state.founders.is_empty() || state.origin != 0;
    own.is_active && !own.has_writes && has_known_beginning
}

/// Returns a node's standing. One that reports none is assumed to have accepted writes.
fn standing(status: &Status) -> Standing {
    let members = status.members.len() as u64;
    let assumed = Standing { is_active: status.has_leader, has_writes: true, members, ..Standing::default() };
    status.standing.unwrap_or(assumed)
}

/// Orders clusters. The fields are compared from first to last, and the greater value wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    has_writes: bool,
    /// It was restored from a backup, and has accepted no write since.
    is_freshly_restored: bool,
    members: u64,
    has_not_yielded: bool,
    /// It is a single node that serves already. The members of a larger cluster start at different times, so this does
    /// not count for them.
    is_serving_alone: bool,
}

impl Rank {
    const fn of(standing: Standing) -> Self {
        let Standing { is_active: _, has_writes, origin, members, is_serving, has_yielded } = standing;
        Self {
            has_writes,
            is_freshly_restored: !has_writes && origin != 0,
            members,
            has_not_yielded: !has_yielded,
            is_serving_alone: members == 1 && is_serving,
        }
    }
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
