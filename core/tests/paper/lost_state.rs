//! Servers that have lost their persistent state, and the [`Screen`] that stands in front of them.

use quorate_core::{
    Body, Config, Incarnation, Index, Instant, Membership, Message, NodeId, Raft, Recovered, Term,
    driver::{Screen, StateMismatch},
};

use crate::common::{Disk, id, led};

/// Asks an empty node 3, which knows the voters 1 and 2, to vote for node 1. Node 2 judges the candidate's log as
/// given. Returns whether the request then reaches the core.
fn request_passes(granted: bool) -> bool {
    let recovered = Recovered::fresh(Incarnation(1), Membership::of_voters([NodeId(1), NodeId(2)]));
    let mut screen = Screen::new(NodeId(3), &recovered, Index(0));
    let raft = Raft::new(Config::new(NodeId(3)), recovered, Instant(0)).unwrap();
    let mut sent = Vec::new();
    let vote =
        Message { term: Term(2), body: Body::Vote { last: id(1, 5), commit: id(0, 0), transfer: false } };
    let passed = screen
        .filter(&raft, Instant(0), NodeId(1), vote.clone(), |to, message| sent.push((to, message.body)));
    assert_eq!(passed, Ok(None));

    let [(NodeId(2), Body::PreVote { id: request, last })] = sent[..] else { panic!("{sent:?}") };
    assert_eq!(last, id(1, 5));
    let reply = Message { term: Term(2), body: Body::PreVoteReply { id: request, granted } };
    screen.filter(&raft, Instant(0), NodeId(2), reply, |_, _| {}) == Ok(Some((NodeId(1), vote)))
}

/// "If a server loses any of its persistent state, it cannot safely rejoin the cluster with its prior identity."
/// (diss. §3.8)
///
/// An empty node may be such a server, so it leaves the judgement of a candidate's log to the voters.
///
/// Mutation: joining-node-votes-for-any-log
#[test]
fn an_empty_node_does_not_vote_for_a_log_that_the_voters_reject() {
    assert!(!request_passes(false));
}

/// "A server also grants its vote to a candidate that is not part of the server's latest configuration" (diss. §4.1)
///
/// Mutation: joining-node-never-votes
#[test]
fn a_joining_node_votes_for_a_log_that_the_voters_accept() {
    assert!(request_passes(true));
}

/// "If a server loses any of its persistent state, it cannot safely rejoin the cluster with its prior identity."
/// (diss. §3.8)
///
/// Mutation: lost-entries-go-unnoticed
#[test]
fn a_wiped_member_is_stopped_by_the_leaders_next_heartbeat() {
    let mut cluster = led(3);
    cluster.start(3, Disk::default());
    cluster.fire(1);
    let (from, _, heartbeat) = cluster.wire.iter().find(|(_, to, _)| *to == NodeId(3)).unwrap().clone();

    let recovered = Disk::default().recover(cluster.raft(3).membership().clone());
    let mut screen = Screen::new(NodeId(3), &recovered, Index(0));
    let passed = screen.filter(cluster.raft(3), cluster.now, from, heartbeat, |_, _| {});
    assert!(
        matches!(passed, Err(StateMismatch::Lost { node: NodeId(3), witness: NodeId(1), .. })),
        "{passed:?}"
    );
}
