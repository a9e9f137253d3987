//! Decides what a node without a usable store does, from its peers' answers. No I/O.
//!
//! If a peer is a member of a cluster, the node enters that cluster. If all listed peers are empty, the one with the
//! lowest address forms a new cluster. In any other case the node waits (decision 37).

use std::collections::BTreeSet;

use quorate_core::NodeId;
use quorate_transport_quic::ClusterId;

use super::{
    LOST_QUORUM, Settings,
    address::Address,
    moved,
    protocol::{Answer, OUTDATED, Status, outdated, statuses},
    state::State,
};
use crate::{error::Stopped, members::Record};

#[derive(PartialEq, Debug)]
pub(super) enum Step {
    /// Nothing can be done yet, for this reason.
    Wait(String),
    /// Form a cluster of the listed peers, which have these tokens.
    Form(Vec<u64>),
    /// This node is one of the founders of a cluster: create its store.
    Found(Box<State>),
    /// Ask these members of a cluster, in turn, for an id.
    Join(u64, Vec<Address>),
    /// This directory must not enter its cluster.
    Stop(Stopped),
}

/// With an `obstacle`, the node forms no cluster.
pub(super) fn decide(settings: &Settings, state: &State, obstacle: Option<&str>, answers: &[Answer]) -> Step {
    if let Some(copy) = moved::found_original(state, answers) {
        return Step::Stop(copy);
    }

    // A node that remembers its cluster never enters another.
    let may_enter = |cluster: u64| state.cluster == 0 || state.cluster == cluster;
    let members: Vec<(&Address, &Status)> =
        statuses(answers).filter(|(_, status)| status.id != 0 && may_enter(status.cluster)).collect();
    let clusters: BTreeSet<u64> = members.iter().map(|(_, status)| status.cluster).collect();

    let Some(&cluster) = clusters.first() else {
        if state.is_empty() {
            return obstacle.map_or_else(|| form(settings, state, answers), |why| Step::Wait(why.into()));
        }
        return Step::Wait(format!(
            "no member of its cluster responds ({}). If the cluster was recovered or restored under a new \
             id, start this node with an empty directory",
            summary(answers)
        ));
    };
    if clusters.len() > 1 {
        return Step::Wait(format!(
            "its peers belong to different clusters ({}): list the nodes of only one",
            summary(answers)
        ));
    }

    // A removed node stays out, unless its own request for a new id may have caused the removal.
    let is_removed = members.iter().any(|(_, status)| status.is_caller_removed);
    if is_removed && !state.is_replacing {
        return Step::Stop(Stopped::Removed(NodeId(state.id)));
    }

    if let Some(planned) = as_founder(state, &members) {
        return Step::Found(Box::new(planned));
    }

    if let Some((address, _)) = members.iter().find(|(_, status)| status.is_pending) {
        return Step::Wait(format!(
            "{address} was restored or recovered, and has yet to serve. Its log says why"
        ));
    }

    // Admission is a membership change, so it needs a leader.
    let sponsors: Vec<Address> = members
        .iter()
        .filter(|(_, status)| status.has_leader)
        .map(|(address, _)| (*address).clone())
        .collect();
    if sponsors.is_empty() {
        return Step::Wait(format!(
            "the cluster has no leader, and needs a quorum of its other members to admit this node ({}). \
             {LOST_QUORUM}",
            summary(answers)
        ));
    }
    Step::Join(cluster, sponsors)
}

/// Returns the state of founder number `position`, counted from 0.
pub(super) fn founder(cluster: u64, founders: Vec<u64>, position: usize, members: Vec<Record>) -> State {
    let planned_voters = (1..).take(founders.len()).collect();
    State { cluster, id: position as u64 + 1, founders, members, planned_voters, ..State::default() }
}

/// Returns this node's state as a founder, if the cluster was formed with its token and its id is still unused.
fn as_founder(state: &State, members: &[(&Address, &Status)]) -> Option<State> {
    if !state.is_empty() {
        return None;
    }

    let (position, status) = members.iter().find_map(|(_, status)| {
        let position = status.founders.iter().position(|token| *token == state.token)?;
        Some((position, *status))
    })?;
    let planned = founder(status.cluster, status.founders.clone(), position, status.members.clone());

    // A member's protocol is 0 until it publishes its record. If this id has done so, or was removed, then this
    // directory is a copy from before the formation.
    let is_unused =
        |status: &Status| status.members.iter().any(|known| known.id == planned.id && known.protocol == 0);
    members.iter().all(|(_, status)| is_unused(status)).then_some(planned)
}

/// Decides for an empty node that has found no cluster.
fn form(settings: &Settings, state: &State, answers: &[Answer]) -> Step {
    if let Some(address) = outdated(answers) {
        return Step::Wait(format!("it can't join the node at {address}: {OUTDATED}"));
    }

    let own_address = settings.advertise.as_ref();
    let lists_itself = own_address.is_some_and(|own| settings.peers.contains(own));
    let lists_only_others = !settings.peers.is_empty() && !lists_itself;
    if settings.join_only || lists_only_others {
        let why = if settings.join_only { "it may only join" } else { "it is not in its own peer list" };
        return Step::Wait(format!(
            "it found no cluster to join, and forms none because {why} ({})",
            summary(answers)
        ));
    }

    // A majority of empty peers is not enough: the only node with data may be the one that does not answer.
    let peer_list = settings.peer_list();
    let objections: Vec<String> = answers.iter().filter_map(|answer| objection(&peer_list, answer)).collect();
    if !objections.is_empty() {
        return Step::Wait(format!(
            "a new cluster needs all listed peers to be empty ({})",
            objections.join("; ")
        ));
    }

    // Only one node decides, so that the founders cannot disagree about who they are.
    if let Some(first) = settings.peers.first()
        && Some(first) != own_address
    {
        return Step::Wait(format!("{first} is about to form the cluster"));
    }

    let other_tokens = statuses(answers).map(|(_, status)| status.token);
    Step::Form([state.token].into_iter().chain(other_tokens).collect())
}

/// Returns why a peer cannot found a cluster of `peer_list`, or `None` if it is empty and has the same list.
fn objection(peer_list: &[String], (address, answer): &Answer) -> Option<String> {
    match answer {
        Ok(status) if status.address != address.host_port() => Some(format!(
            "{address} advertises itself as {:?}: write it the same way everywhere",
            status.address
        )),
        Ok(status) if status.restores != 0 => Some(format!("{address} is about to restore a backup")),
        Ok(status) if status.token != 0 && status.peers.is_empty() => {
            Some(format!("{address} may only join, or has the backups of an earlier cluster"))
        }
        Ok(status) if status.token != 0 && status.peers != peer_list => Some(format!(
            "{address} has another peer list, {:?}: give all nodes the same",
            status.peers.join(",")
        )),
        Ok(status) if status.token != 0 => None,
        _ => Some(format!("{address}: {}", describe(answer))),
    }
}

fn summary(answers: &[Answer]) -> String {
    let parts = answers.iter().map(|(address, status)| format!("{address}: {}", describe(status)));
    parts.collect::<Vec<_>>().join("; ")
}

fn describe(status: &Result<Status, String>) -> String {
    match status {
        Err(why) => why.clone(),
        Ok(status) if status.id != 0 => {
            format!("node {} of cluster {}", status.id, ClusterId(status.cluster))
        }
        Ok(status) if status.token != 0 => "empty".into(),
        Ok(status) if status.cluster != 0 => {
            format!("waiting to rejoin cluster {}", ClusterId(status.cluster))
        }
        Ok(_) => "starting or joining".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: [&str; 3] = ["a:1", "b:1", "c:1"];

    fn address(text: &str) -> Address {
        Address::parse(text).unwrap()
    }

    /// Decides for the node at `own`, whose token is 9 unless `state` says otherwise.
    fn step(own: &str, state: Option<State>, statuses: Vec<Option<Status>>) -> Step {
        let settings = Settings::for_test(own, &PEERS.join(","));
        let answer = |(peer, status): (&Address, Option<Status>)| {
            let status = status.map(|status| Status { address: peer.to_string(), ..status });
            (peer.clone(), status.ok_or("no response".to_owned()))
        };
        let answers: Vec<Answer> = settings.others().zip(statuses).map(answer).collect();
        decide(&settings, &state.unwrap_or(State { token: 9, ..State::default() }), None, &answers)
    }

    fn empty(token: u64) -> Option<Status> {
        Some(Status { token, peers: PEERS.map(String::from).into(), ..Status::default() })
    }

    fn member(cluster: u64, has_leader: bool) -> Option<Status> {
        Some(Status { cluster, id: 1, has_leader, ..Status::default() })
    }

    #[test]
    fn a_node_says_that_it_cannot_join_an_earlier_release() {
        let settings = Settings::for_test("a:1", &PEERS.join(","));
        let answers = [(address("b:1"), Err("no response".into())), (address("c:1"), Err(OUTDATED.into()))];
        let Step::Wait(why) = decide(&settings, &State { token: 9, ..State::default() }, None, &answers)
        else {
            panic!()
        };
        assert!(why.starts_with("it can't join the node at c:1: it runs an earlier release"), "{why}");
    }

    #[track_caller]
    fn assert_waits(step: &Step, reason: &str) {
        assert!(matches!(step, Step::Wait(why) if why.contains(reason)), "{step:?}");
    }

    #[test]
    fn only_the_first_peer_forms_and_only_if_all_are_empty() {
        assert_eq!(step("a:1", None, vec![empty(2), empty(3)]), Step::Form(vec![9, 2, 3]));
        assert_waits(&step("b:1", None, vec![empty(1), empty(3)]), "a:1 is about to form");
        assert_waits(&step("d:1", None, vec![empty(1), empty(2), empty(3)]), "not in its own peer list");
        assert_waits(&step("a:1", None, vec![empty(2), None]), "c:1: no response");
        let remembers = Some(Status { cluster: 7, ..Status::default() });
        assert_waits(&step("a:1", None, vec![empty(2), remembers]), "c:1: waiting to rejoin");
        let other_list = empty(3).map(|status| Status { peers: vec!["c:1".into()], ..status });
        assert_waits(&step("a:1", None, vec![empty(2), other_list]), "another peer list");
        let lost = State { cluster: 7, id: 1, ..State::default() };
        assert_waits(&step("a:1", Some(lost), vec![empty(2), empty(3)]), "no member of its cluster");
    }

    #[test]
    fn a_node_joins_only_one_cluster_with_a_leader() {
        assert_eq!(step("a:1", None, vec![None, member(7, true)]), Step::Join(7, vec![address("c:1")]));
        assert_waits(&step("a:1", None, vec![empty(2), member(7, false)]), "quorate cluster recover");
        assert_waits(&step("a:1", None, vec![member(8, true), member(7, true)]), "different clusters");
        let lost = State { cluster: 7, id: 1, ..State::default() };
        assert_waits(&step("a:1", Some(lost), vec![member(8, true), None]), "no member of its cluster");
    }

    #[test]
    fn a_removed_node_does_not_return_unless_it_asked_for_the_removal() {
        let removed =
            || vec![None, member(7, true).map(|status| Status { is_caller_removed: true, ..status })];
        let lost = State { cluster: 7, id: 2, ..State::default() };
        assert_eq!(step("a:1", Some(lost.clone()), removed()), Step::Stop(Stopped::Removed(NodeId(2))));
        assert!(matches!(step("a:1", Some(State { is_replacing: true, ..lost }), removed()), Step::Join(..)));
    }

    #[test]
    fn a_founder_resumes_unless_its_id_has_been_used() {
        let formed = |protocol| {
            let members = vec![Record { id: 2, protocol, ..Record::default() }];
            member(7, true).map(|status| Status { founders: vec![1, 9, 3], members, ..status })
        };
        let Step::Found(state) = step("b:1", None, vec![formed(0), None]) else { panic!() };
        assert_eq!((state.cluster, state.id, state.token, state.planned_voters), (7, 2, 0, vec![1, 2, 3]));
        assert!(matches!(step("b:1", None, vec![formed(0), formed(2)]), Step::Join(..)));
    }
}
