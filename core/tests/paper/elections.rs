//! §5.2: leader election; Figure 2, Candidates; diss. 9.6, pre-vote.

use quorate_core::{Body, Event, Few, HardState, LogId, NodeId, Reason, RoleKind, Term};

use crate::{common::*, support::*};

/// §5.2: "To begin an election, a follower increments its current term and transitions to candidate state"; Figure 2,
/// Candidates: "Increment currentTerm."
///
/// Mutation: campaigns-in-the-same-term
#[test]
fn an_election_begins_with_a_new_term() {
    let mut cluster = impatient(5);
    cluster.receive(2, 1, 7, append(LogId::ZERO, 0, Few::new())).unwrap();
    cluster.fire(1);
    assert_eq!((role(&cluster, 1), term(&cluster, 1)), (RoleKind::Candidate, 8));
}

/// §5.2: "It then votes for itself"; Figure 2, Candidates: "Vote for self": durably, and for nobody else in that term.
///
/// Mutation: no-vote-for-itself
#[test]
fn a_candidate_votes_for_itself() {
    let mut cluster = candidate(5);
    assert_eq!(cluster.node(1).disk.hard_state, HardState { term: Term(1), vote: Some(NodeId(1)) });
    cluster.receive(2, 1, 1, vote(id(1, 9))).unwrap();
    assert_eq!(replies(&mut cluster)[0].body, voted(false));
}

/// Figure 2, Candidates: "Reset election timer."
///
/// Mutation: candidate-timer-not-reset
#[test]
fn candidate_resets_its_election_timer() {
    let cluster = candidate(5);
    let (at, reason) = cluster.raft(1).deadline().unwrap();
    assert_eq!(reason, Reason::Election);
    assert!((1_000_000..2_000_000).contains(&at.since(cluster.now)), "{at:?}");
}

/// §5.2: "and issues RequestVote RPCs in parallel to each of the other servers in the cluster."
///
/// Mutation: asks-not-all
#[test]
fn candidate_requests_votes_from_all_peers() {
    let mut cluster = impatient(5);
    cluster.fire(1);
    assert_eq!(on_wire(&cluster, is_vote), [(1, 2), (1, 3), (1, 4), (1, 5)]);
}

/// §5.2: "Each server will vote for at most one candidate in a given term, on a first-come-first-served basis"; Figure 2,
/// RequestVote: "If votedFor is null or candidateId …, grant vote."
///
/// Mutation: vote-ignores-voted-for
#[test]
fn grants_one_vote_per_term_across_restarts() {
    let mut cluster = Cluster::new(3);
    let vote = || vote(id(1, 1));
    cluster.receive(2, 1, 3, vote()).unwrap();
    cluster.receive(3, 1, 3, vote()).unwrap();
    cluster.restart(1);
    cluster.receive(3, 1, 3, vote()).unwrap();
    let granted: Vec<Body> = replies(&mut cluster).into_iter().map(|message| message.body).collect();
    assert_eq!(granted, [voted(true), voted(false), voted(false)]);
}

/// Figure 2, RequestVote: "… or candidateId": a candidate that retries after a lost reply gets the vote again.
///
/// Mutation: repeated-request-refused
#[test]
fn grants_a_repeated_request_from_the_same_candidate() {
    let mut cluster = Cluster::new(3);
    for _ in 0..2 {
        cluster.receive(2, 1, 3, vote(id(1, 1))).unwrap();
        assert_eq!(replies(&mut cluster)[0].body, voted(true));
        cluster.restart(1);
    }
}

/// §5.2: "A candidate wins an election if it receives votes from a majority of the servers in the full cluster for the
/// same term." Duplicate votes count once.
///
/// Mutation: votes-counted-twice
#[test]
fn election_needs_a_majority_of_distinct_voters() {
    let mut cluster = candidate(5);
    for _ in 0..3 {
        cluster.receive(2, 1, 1, voted(true)).unwrap();
        assert_eq!(role(&cluster, 1), RoleKind::Candidate, "two of five");
    }
    cluster.receive(3, 1, 1, voted(true)).unwrap();
    assert_eq!(role(&cluster, 1), RoleKind::Leader);
}

/// Figure 2, Candidates: "If votes received from majority of servers: become leader": half is not a majority.
///
/// Mutation: half-is-a-quorum
#[test]
fn half_of_the_votes_do_not_win_an_election() {
    let mut cluster = candidate(4);
    cluster.receive(2, 1, 1, voted(true)).unwrap();
    assert_eq!(role(&cluster, 1), RoleKind::Candidate, "two of four");
    cluster.receive(4, 1, 1, voted(true)).unwrap();
    assert_eq!(role(&cluster, 1), RoleKind::Leader);
}

/// §5.2: "… for the same term": a vote of an earlier election does not count in this one.
///
/// Mutation: stale-request-handled
#[test]
fn votes_from_an_earlier_term_do_not_count() {
    let mut cluster = candidate(3);
    cluster.fire(1);
    assert_eq!(term(&cluster, 1), 2);
    cluster.receive(2, 1, 1, voted(true)).unwrap();
    assert_eq!(role(&cluster, 1), RoleKind::Candidate);
}

/// §5.2: "Once a candidate wins an election, it becomes leader. It then sends heartbeat messages to all of the other
/// servers"; Figure 2, Leaders: "Upon election: send initial empty AppendEntries RPCs (heartbeat) to each server."
///
/// Mutation: leader-silent-at-first
#[test]
fn new_leader_sends_heartbeats_immediately() {
    let mut cluster = candidate(3);
    cluster.receive(2, 1, 1, voted(true)).unwrap();
    assert_eq!(on_wire(&cluster, |body| matches!(body, Body::Heartbeat { .. })), [(1, 2), (1, 3)]);
}

/// Figure 2, Leaders: "repeat during idle periods to prevent election timeouts."
///
/// Mutation: heartbeats-too-rare
#[test]
fn idle_leader_prevents_elections() {
    let mut cluster = led(3);
    let now = term(&cluster, 1);
    cluster.run(20_000_000);
    assert_eq!((role(&cluster, 1), term(&cluster, 2), term(&cluster, 3)), (RoleKind::Leader, now, now));
    assert!(
        !cluster
            .node(2)
            .events
            .iter()
            .any(|event| { matches!(event, Event::Role { role: RoleKind::PreCandidate, .. }) })
    );
}

/// Figure 2, Leaders: "prevent election timeouts", even on a follower whose in-flight window is full.
///
/// Mutation: busy-leader-silent
#[test]
fn busy_leader_sends_heartbeats_to_a_throttled_follower() {
    let mut cluster = led_with(3, |config| config.max_inflight_messages = 2);
    // It can't acknowledge what it was sent, and so isn't sent more.
    cluster.slow_disks = vec![3];
    for token in 0..500 {
        cluster.propose(1, 1000 + token, b"x").unwrap();
        cluster.run(10_000);
    }
    let asks = |event: &Event| matches!(event, Event::Role { role: RoleKind::PreCandidate, .. });
    assert!(!cluster.node(3).events.iter().any(asks));
}

/// §5.2: "If the leader's term … is at least as large as the candidate's current term, then the candidate recognizes the
/// leader as legitimate and returns to follower state."
///
/// Mutation: candidate-ignores-leader
#[test]
fn a_candidate_recognises_the_leader_of_its_term() {
    for said in [heartbeat(0, 1), append(LogId::ZERO, 0, Few::one(run(1, 1, 1)))] {
        let mut cluster = candidate(3);
        cluster.receive(2, 1, 1, said).unwrap();
        assert_eq!((role(&cluster, 1), cluster.raft(1).leader()), (RoleKind::Follower, Some(NodeId(2))));
    }
}

/// §5.2: "If the term in the RPC is smaller than the candidate's current term, then the candidate rejects the RPC and
/// continues in candidate state."
///
/// Mutation: stale-request-handled
#[test]
fn candidate_rejects_a_leader_with_a_stale_term() {
    let mut cluster = candidate(3);
    cluster.fire(1);
    cluster.wire.clear();
    cluster.receive(2, 1, 1, append(LogId::ZERO, 0, Few::new())).unwrap();
    assert_eq!((role(&cluster, 1), term(&cluster, 1)), (RoleKind::Candidate, 2));
    assert_eq!(replies(&mut cluster)[0].term, Term(2));
}

/// §5.2: "… each candidate will time out and start a new election by incrementing its term and initiating another round of
/// RequestVote RPCs."
///
/// Mutation: candidate-waits-for-ever
#[test]
fn a_split_vote_is_followed_by_another_election() {
    let mut cluster = candidate(3);
    cluster.fire(1);
    assert_eq!((role(&cluster, 1), term(&cluster, 1)), (RoleKind::Candidate, 2));
    assert_eq!(on_wire(&cluster, is_vote), [(1, 2), (1, 3)]);
}

/// §5.2: "Raft uses randomized election timeouts": one to two times the configured value; "each candidate restarts its
/// randomized election timeout at the start of an election."
///
/// Mutation: timeout-not-random
#[test]
fn election_timeout_is_randomized_for_each_election() {
    let mut cluster = impatient(3);
    let mut timeouts = Vec::new();
    for _ in 0..20 {
        let before = cluster.now;
        cluster.fire(1);
        timeouts.push(cluster.now.since(before));
    }
    assert!(timeouts.iter().all(|us| (1_000_000..2_000_000).contains(us)), "{timeouts:?}");
    let second = timeouts[1];
    assert!(timeouts[1..].iter().any(|us| us.abs_diff(second) > 100_000), "{timeouts:?}");
}

/// diss. 9.6: "a server that has been partitioned from the cluster is likely to cause a disruption when it regains
/// connectivity": pre-vote prevents that.
///
/// Mutation: no-pre-vote
#[test]
fn pre_vote_keeps_a_rejoining_node_from_disrupting_the_leader() {
    let mut cluster = led(3);
    let now = term(&cluster, 1);
    cluster.run_unless(30_000_000, |from, to, _| from.0 == 3 || to.0 == 3);
    assert_eq!((role(&cluster, 3), term(&cluster, 3)), (RoleKind::PreCandidate, now));
    cluster.run(10_000_000);
    assert_eq!((role(&cluster, 1), term(&cluster, 1)), (RoleKind::Leader, now));
    assert_eq!(cluster.raft(3).leader(), Some(NodeId(1)));
}

/// diss. 9.6: "a candidate only increments its term if it first learns from a majority of the cluster that they would be
/// willing to grant the candidate their votes."
///
/// Mutation: pre-vote-without-a-majority
#[test]
fn pre_candidate_needs_a_majority_to_increment_its_term() {
    let mut cluster = Cluster::new(5);
    cluster.fire(1);
    assert_eq!((role(&cluster, 1), term(&cluster, 1)), (RoleKind::PreCandidate, 0));
    let question = bodies_to(&mut cluster, 2);
    let Body::PreVote { id, .. } = question[0] else { panic!("{question:?}") };
    cluster.receive(2, 1, 0, Body::PreVoteReply { id, granted: true }).unwrap();
    assert_eq!((role(&cluster, 1), term(&cluster, 1)), (RoleKind::PreCandidate, 0), "two of five");
    cluster.receive(3, 1, 0, Body::PreVoteReply { id, granted: true }).unwrap();
    assert_eq!((role(&cluster, 1), term(&cluster, 1)), (RoleKind::Candidate, 1));
}

/// diss. 9.6: "(if the candidate's log is sufficiently up-to-date, …)".
///
/// Mutation: pre-vote-for-any-log
#[test]
fn rejects_a_pre_vote_for_an_outdated_log() {
    let mut cluster = follower(3);
    cluster.now = cluster.now.plus(3_000_000);
    for (last, granted) in [(id(2, 4), false), (id(1, 9), false), (id(2, 5), true)] {
        let question = Body::PreVote { id: quorate_core::RequestId::default(), last };
        cluster.receive(3, 1, 2, question).unwrap();
        let answer = replies(&mut cluster).remove(0).body;
        assert!(
            matches!(answer, Body::PreVoteReply { granted: said, .. } if said == granted),
            "{last}: {answer:?}"
        );
    }
}
