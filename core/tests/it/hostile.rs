//! Messages that no correct node sends are rejected or ignored, and change nothing.

use crate::common;

use common::*;
use quorate_core::{
    Body, ChangeOp, Few, Input, LogId, Membership, MembershipChange, MembershipError, Message, Mode, NodeId,
    Outcome, Rejected, RequestId, RoleKind, Run, SendId, Snapshot, Status, Term, Token, wire,
};

const MAX: u64 = u64::MAX;

/// What follows is refused, or answered, but changes nothing: nothing at all if it is refused.
fn unchanged(cluster: &mut Cluster, from: u64, term: u64, body: Body) {
    let message = Message { term: Term(term), body };
    let _refused_or_not = no_change(cluster, Input::Receive { from: NodeId(from), message });
}

/// It is refused, and changes nothing.
fn refused(cluster: &mut Cluster, from: u64, term: u64, body: Body) {
    let message = Message { term: Term(term), body };
    let what = format!("{message:?} from {from}");
    assert!(no_change(cluster, Input::Receive { from: NodeId(from), message }).is_err(), "{what}");
}

fn no_change(cluster: &mut Cluster, input: Input) -> Result<(), Rejected> {
    let what = format!("{input:?}");
    let before = (cluster.raft(1).status(), format!("{:?}", cluster.raft(1)));
    let (durable, writes) = (format!("{:?}", cluster.node(1).disk), cluster.node(1).pending.len());
    let result = cluster.step(1, input);
    let after: Status = cluster.raft(1).status();
    assert_eq!(after, before.0, "{what}");
    assert_eq!(format!("{:?}", cluster.node(1).disk), durable, "{what}");
    assert_eq!(cluster.node(1).pending.len(), writes, "{what}");
    if result.is_err() {
        assert_eq!(format!("{:?}", cluster.raft(1)), before.1, "{what}");
    }
    result
}

/// One message of each kind, such as somebody might send in `term` to a node with a log of five entries.
fn every_kind(term: u64) -> Vec<Body> {
    let id_of = RequestId::default();
    vec![
        Body::PreVote { id: id_of, last: id(1, 9) },
        Body::PreVoteReply { id: id_of, granted: true },
        vote(id(term, 9)),
        voted(true),
        append(LogId::ZERO, 1, vec![run(term, 1, 9)]),
        Body::Appended { up_to: i(1) },
        Body::Conflict { prev: i(1), hint: LogId::ZERO },
        Body::Heartbeat { commit: i(1), round: 1, quiesce: false },
        Body::HeartbeatReply { round: 1, asleep: false },
        Body::Commit { commit: i(1) },
        Body::ReadIndex { id: id_of },
        Body::ReadIndexReply { id: id_of, index: Some(i(1)) },
        Body::TimeoutNow,
        install(id(term, 9)),
    ]
}

fn install(last: LogId) -> Body {
    let membership = Membership::of_voters([1, 2, 3].map(NodeId));
    Body::InstallSnapshot { snapshot: Box::new(Snapshot { last, membership }) }
}

fn append(prev: LogId, commit: u64, entries: Vec<Run>) -> Body {
    Body::Append { prev, commit: i(commit), entries: Few::from(entries) }
}

#[test]
fn out_of_range_terms_and_indexes_change_nothing() {
    for mut cluster in [follower(3), leader()] {
        for term in [0, 1 << 63, MAX] {
            unchanged(&mut cluster, 2, term, voted(true));
            unchanged(&mut cluster, 2, term, append(LogId::ZERO, 0, vec![]));
            unchanged(&mut cluster, 2, term, vote(id(5, 5)));
        }
        let term = cluster.raft(1).term().0;
        for index in [1 << 63, MAX] {
            unchanged(&mut cluster, 2, term, Body::Appended { up_to: i(index) });
            unchanged(&mut cluster, 2, term, Body::Heartbeat { commit: i(index), round: 1, quiesce: false });
            unchanged(&mut cluster, 2, term, append(id(1, index), 0, vec![]));
        }
        // Names that can't be: half of them zero, or of a later term than their author's.
        for last in [id(0, 5), id(5, 0), id(term + 1, 5)] {
            unchanged(&mut cluster, 2, term, vote(last));
            unchanged(&mut cluster, 2, term, append(last, 0, vec![]));
        }
    }
}

#[test]
fn maximum_term_does_not_overflow() {
    let mut cluster = Cluster::with(3, |config| config.pre_vote = false);
    let last = (1 << 63) - 1;
    cluster.receive(2, 1, last, Body::Heartbeat { commit: i(0), round: 1, quiesce: false }).unwrap();
    cluster.fire(1);
    assert_eq!((cluster.raft(1).term(), cluster.raft(1).role()), (Term(last), RoleKind::Follower));
}

#[test]
fn ignores_a_commit_index_beyond_the_log() {
    let mut cluster = follower(3);
    unchanged(&mut cluster, 2, 2, Body::Heartbeat { commit: i(6), round: 9, quiesce: false });
    unchanged(&mut cluster, 2, 2, Body::Commit { commit: i(6) });
    // Not even the term is believed of who says so.
    unchanged(&mut cluster, 3, 9, Body::Heartbeat { commit: i(6), round: 9, quiesce: false });
    assert!(cluster.wire.is_empty());
}

#[test]
fn ignores_appends_that_conflict_with_committed_entries() {
    let mut cluster = follower(3);
    for term in [2, 9] {
        unchanged(&mut cluster, 2, term, append(id(2, 2), 3, vec![run(1, 3, 1)]));
        unchanged(&mut cluster, 3, 9, append(id(2, 1), 3, vec![run(9, 2, 1)]));
        unchanged(&mut cluster, 3, 9, append(id(1, 3), 3, vec![]));
        unchanged(&mut cluster, 3, 9, append(LogId::ZERO, 0, vec![run(1, 1, 1)]));
    }
}

#[test]
fn rejects_entries_with_a_gap_or_out_of_order() {
    let mut cluster = follower(3);
    for entries in [
        vec![run(2, 7, 1)],
        vec![run(2, 6, 1), run(2, 8, 1)],
        vec![run(2, 6, 2), run(1, 8, 1)],
        vec![run(3, 6, 1)],
        vec![run(2, 6, 1), run(2, 6, 1)],
    ] {
        let refused = cluster.receive(2, 1, 2, append(id(2, 5), 3, entries.clone()));
        assert!(matches!(refused, Err(Rejected::Malformed(_))), "{entries:?}: {refused:?}");
        unchanged(&mut cluster, 2, 2, append(id(2, 5), 3, entries));
    }
}

#[test]
fn acknowledging_unsent_entries_does_not_advance_commit() {
    let mut cluster = leader();
    let term = cluster.raft(1).term().0;
    cluster.wire.clear();
    // Appended, durable here, and lost on the way.
    cluster.propose(1, 2, b"y").unwrap();
    let last = cluster.raft(1).last().index.0;
    for up_to in [last + 1, last + 1000, (1 << 63) - 1] {
        unchanged(&mut cluster, 2, term, Body::Appended { up_to: i(up_to) });
    }
    unchanged(&mut cluster, 2, term, Body::Conflict { prev: i(last + 5), hint: id(term, last) });
    unchanged(&mut cluster, 2, term, Body::Conflict { prev: i(last - 1), hint: id(term, last) });
    unchanged(&mut cluster, 2, term, Body::HeartbeatReply { round: 1_000_000, asleep: false });
    // After all of that, the truth still counts.
    cluster.deliver();
    assert_eq!(cluster.raft(1).commit(), i(last));
}

#[test]
fn ignores_a_second_leader_in_the_same_term() {
    let mut cluster = follower(3);
    unchanged(&mut cluster, 3, 2, append(id(2, 5), 3, vec![run(2, 6, 1)]));
    unchanged(&mut cluster, 3, 2, Body::Heartbeat { commit: i(3), round: 1, quiesce: false });
    let mut cluster = leader();
    let term = cluster.raft(1).term().0;
    unchanged(&mut cluster, 3, term, Body::Heartbeat { commit: i(1), round: 1, quiesce: false });
    unchanged(&mut cluster, 3, term, Body::Commit { commit: i(1) });
}

#[test]
fn rejects_replies_from_non_members_and_messages_from_self() {
    for mut cluster in [follower(3), leader()] {
        let term = cluster.raft(1).term().0;
        for body in [
            voted(true),
            Body::PreVoteReply { id: RequestId::default(), granted: true },
            Body::Appended { up_to: i(1) },
            Body::Conflict { prev: i(1), hint: LogId::ZERO },
            Body::HeartbeatReply { round: 1, asleep: false },
            Body::ReadIndexReply { id: RequestId::default(), index: Some(i(1)) },
            Body::ReadIndex { id: RequestId::default() },
            Body::TimeoutNow,
        ] {
            for term in [term, term + 3] {
                let refused = cluster.receive(9, 1, term, body.clone());
                assert_eq!(refused, Err(Rejected::NotMember { from: NodeId(9) }));
                unchanged(&mut cluster, 9, term, body.clone());
            }
        }
        for from in [0, 1] {
            unchanged(&mut cluster, from, term + 1, append(LogId::ZERO, 0, vec![]));
            unchanged(&mut cluster, from, term + 1, vote(id(1, 1)));
        }
    }
}

#[test]
fn vote_request_from_a_non_member_cannot_depose_a_healthy_leader() {
    let mut cluster = leader();
    let term = cluster.raft(1).term().0;
    unchanged(&mut cluster, 9, term + 5, vote(id(term, 1000)));
    assert!(cluster.wire.is_empty());
}

#[test]
fn ignores_pre_vote_replies_from_before_a_restart() {
    let mut cluster = Cluster::new(3);
    cluster.now = cluster.now.plus(3_000_000);
    cluster.fire(1);
    let question = cluster.wire.iter().find_map(|(_, _, message)| match message.body {
        Body::PreVote { id, .. } => Some(id),
        _ => None,
    });
    cluster.restart(1);
    cluster.wire.clear();
    cluster.fire(1);
    assert_eq!(cluster.raft(1).role(), RoleKind::PreCandidate);
    for from in [2, 3] {
        let body = Body::PreVoteReply { id: question.unwrap(), granted: true };
        unchanged(&mut cluster, from, 0, body);
    }
    assert_eq!(cluster.raft(1).role(), RoleKind::PreCandidate, "those were answers to an earlier question");
}

#[test]
fn clock_regression_is_clamped_and_counted() {
    let mut cluster = leader();
    let role = cluster.raft(1).role();
    let now = cluster.now;
    cluster.node(1).raft.step(quorate_core::Instant(0), Input::Tick).unwrap();
    assert_eq!(cluster.raft(1).status().clock_regressions, 1);
    assert_eq!(cluster.raft(1).role(), role);
    assert!(cluster.raft(1).deadline().unwrap().0 >= now, "deadlines are as before");
}

#[test]
fn only_valid_replies_count_for_check_quorum() {
    let mut cluster = leader();
    let (term, started) = (cluster.raft(1).term().0, cluster.now);
    let deaf = |cluster: &Cluster| cluster.raft(1).role() != RoleKind::Leader;
    while !deaf(&cluster) && cluster.now.since(started) < 10_000_000 {
        // Somebody who doesn't hear the leader asks around, and an answer that can't be is refused.
        let question = Body::PreVote { id: RequestId::default(), last: id(term, 1) };
        cluster.receive(2, 1, term, question).unwrap();
        assert!(cluster.receive(2, 1, term, Body::HeartbeatReply { round: 1 << 40, asleep: false }).is_err());
        cluster.wire.clear();
        cluster.now = cluster.now.plus(50_000);
        cluster.step(1, Input::Tick).unwrap();
    }
    assert!(deaf(&cluster), "nobody has answered it for ten seconds");
}

#[test]
fn rejects_an_append_that_conflicts_with_the_snapshot() {
    let membership = quorate_core::Membership::of_voters([1, 2, 3].map(NodeId));
    let mut recovered = quorate_core::Recovered::fresh(quorate_core::Incarnation(1), membership.clone());
    recovered.snapshot = Some(quorate_core::Snapshot { last: id(5, 10), membership });
    (recovered.base, recovered.last, recovered.hard_state.term) = (id(5, 10), i(10), Term(5));
    let config = quorate_core::Config::new(NodeId(1));
    let mut raft = quorate_core::Raft::new(config, recovered, quorate_core::Instant(0)).unwrap();
    let mut receive = |body| {
        let message = Message { term: Term(6), body };
        raft.step(quorate_core::Instant(0), Input::Receive { from: NodeId(2), message })
    };
    let refused = receive(append(id(1, 9 - 1), 0, vec![run(1, 9, 3)]));
    assert_eq!(refused, Err(Rejected::Unexpected { from: NodeId(2) }));
    receive(append(id(5, 8), 0, vec![run(5, 9, 3)])).unwrap();
    assert_eq!(raft.last(), id(5, 11));
}

#[test]
fn an_entry_of_term_0_is_malformed() {
    let mut cluster = follower(3);
    unchanged(&mut cluster, 2, 2, append(LogId::ZERO, 0, vec![Run::noop(Term(0), i(1))]));
}

#[test]
fn rejects_every_message_from_self_or_node_zero() {
    for mut cluster in [follower(3), leader()] {
        let now = cluster.raft(1).term().0;
        for body in [now, now + 1].into_iter().flat_map(every_kind) {
            for (from, term) in [(0, now), (1, now), (0, now + 1), (1, now + 1)] {
                refused(&mut cluster, from, term, body.clone());
            }
        }
        assert!(cluster.wire.is_empty());
    }
}

#[test]
fn messages_from_an_earlier_term_change_nothing() {
    for mut cluster in [follower(3), leader()] {
        // An election passes, so that there is an earlier term in which things were said.
        let now = cluster.raft(1).term().0 + 1;
        cluster.receive(2, 1, now, append(LogId::ZERO, 0, vec![])).unwrap();
        let early = |body: &Body| matches!(body, Body::PreVote { .. } | Body::PreVoteReply { .. });
        for body in every_kind(now - 1).into_iter().filter(|body| !early(body)) {
            for from in [2, 3, 9] {
                cluster.wire.clear();
                unchanged(&mut cluster, from, now - 1, body.clone());
                let told = |message: &Message| message.term == Term(now);
                assert!(cluster.wire.iter().all(|(_, _, message)| told(message)), "{body:?}");
            }
        }
    }
}

#[test]
fn ignores_messages_from_a_removed_node() {
    let mut cluster = leader();
    let remove = MembershipChange::new(vec![ChangeOp::Remove(NodeId(3))]);
    cluster.change(1, 50, remove).unwrap();
    cluster.deliver();
    let now = cluster.raft(1).term().0;
    // Answers of it count no more, in whatever term; requests are those of a stranger.
    for term in [now, now + 1] {
        for body in every_kind(term) {
            let asks = matches!(body, Body::PreVote { .. } | Body::Vote { .. });
            let leads = matches!(
                body,
                Body::Append { .. }
                    | Body::Heartbeat { .. }
                    | Body::Commit { .. }
                    | Body::InstallSnapshot { .. }
            );
            if asks {
                unchanged(&mut cluster, 3, term, body);
            } else if !leads || term == now {
                refused(&mut cluster, 3, term, body);
            }
        }
    }
}

#[test]
fn unknown_node_can_get_a_vote_but_its_replies_are_rejected() {
    let mut cluster = follower(3);
    for body in every_kind(2) {
        let answers = matches!(
            body,
            Body::PreVoteReply { .. }
                | Body::VoteReply { .. }
                | Body::Appended { .. }
                | Body::Conflict { .. }
                | Body::HeartbeatReply { .. }
                | Body::ReadIndex { .. }
                | Body::ReadIndexReply { .. }
                | Body::TimeoutNow
        );
        if answers {
            for term in [2, 7] {
                refused(&mut cluster, 4, term, body.clone());
            }
        }
    }
    // What it says is committed is not believed on its word.
    let commit = id(2, 5);
    unchanged(&mut cluster, 4, 2, Body::Vote { last: id(2, 9), commit, transfer: false });
    // But it may campaign, and lead: this node may be the one that lags.
    cluster.now = cluster.now.plus(5_000_000);
    cluster.receive(4, 1, 3, Body::Vote { last: id(2, 9), commit, transfer: false }).unwrap();
    assert_eq!((cluster.raft(1).hard_state().vote, cluster.raft(1).commit()), (Some(NodeId(4)), i(3)));
}

#[test]
fn rejects_timeout_now_from_a_non_leader() {
    let mut cluster = follower(3);
    refused(&mut cluster, 3, 2, Body::TimeoutNow);
    refused(&mut cluster, 9, 2, Body::TimeoutNow);
    refused(&mut cluster, 9, 8, Body::TimeoutNow);
    unchanged(&mut cluster, 2, 1, Body::TimeoutNow);
    assert!(cluster.wire.iter().all(|(_, _, message)| !matches!(message.body, Body::Vote { .. })));
    let mut cluster = leader();
    let now = cluster.raft(1).term().0;
    refused(&mut cluster, 2, now, Body::TimeoutNow);
}

#[test]
fn learner_ignores_timeout_now() {
    let mut cluster = leader();
    cluster.start(4, Disk::default());
    let learner = MembershipChange::new(vec![ChangeOp::AddLearner(NodeId(4))]);
    cluster.change(1, 1, learner).unwrap();
    cluster.run(1_000_000);
    let term = cluster.raft(1).term();
    assert_eq!(cluster.raft(4).leader(), Some(NodeId(1)));
    cluster.receive(1, 4, term.0, Body::TimeoutNow).unwrap();
    assert_eq!((cluster.raft(4).role(), cluster.raft(4).term()), (RoleKind::Follower, term));
}

/// Without check-quorum the leader yields to a higher term, but followers that hear from it do not.
#[test]
fn without_check_quorum_only_followers_ignore_vote_requests() {
    let mut cluster = led_with(3, |config| config.check_quorum = false);
    cluster.deliver();
    let (term, last) = (cluster.raft(1).term().0, cluster.raft(1).last());
    for (id, role, moves) in [(2, RoleKind::Follower, 0), (1, RoleKind::Follower, 1)] {
        cluster.receive(3, id, term + 1, vote(last)).unwrap();
        assert_eq!((cluster.raft(id).role(), cluster.raft(id).term().0), (role, term + moves), "{id}");
    }
}

#[test]
fn ignores_impossible_commit_hints_in_votes() {
    let mut cluster = follower(3);
    let before = |commit| Body::Vote { last: id(2, 9), commit, transfer: false };
    for commit in [id(2, 10), id(3, 9), id(0, 4), id(2, MAX)] {
        refused(&mut cluster, 2, 2, before(commit));
    }
    // Entries that this log does not have: no news about those that it has.
    for commit in [id(2, 9), id(1, 5), id(1, 4), LogId::ZERO, id(2, 2)] {
        unchanged(&mut cluster, 3, 2, before(commit));
        unchanged(&mut cluster, 3, 2, Body::VoteReply { granted: true, commit });
    }
    for commit in [id(3, 5), id(0, 5), id(2, 0), id(2, MAX)] {
        refused(&mut cluster, 3, 2, Body::VoteReply { granted: true, commit });
    }
    // A leader decides itself what is committed.
    let mut cluster = leader();
    cluster.propose(1, 2, b"y").unwrap();
    cluster.wire.clear();
    let (now, commit) = (cluster.raft(1).term().0, cluster.raft(1).last());
    assert!(cluster.raft(1).commit() < commit.index);
    unchanged(&mut cluster, 2, now, Body::VoteReply { granted: true, commit });
    unchanged(&mut cluster, 2, now, Body::Vote { last: commit, commit, transfer: false });
}

#[test]
fn rejects_snapshots_with_an_invalid_last_entry() {
    let mut cluster = follower(3);
    for last in [LogId::ZERO, id(2, 0), id(0, 7), id(2, MAX), id(2, 1 << 63), id(3, 7)] {
        refused(&mut cluster, 2, 2, install(last));
    }
    // The last one that there can be is another matter: after it there is nothing, and no panic.
    let last = id(2, (1 << 63) - 1);
    cluster.receive(2, 1, 2, install(last)).unwrap();
    assert_eq!(cluster.raft(1).last(), last);
    refused(&mut cluster, 2, 2, append(last, 0, vec![run(2, 1 << 63, 1)]));
    cluster.run(20_000_000);
    assert_ne!(cluster.raft(1).role(), RoleKind::Leader, "it has no room for a first entry");
}

#[test]
fn rejects_a_snapshot_that_conflicts_with_committed_entries() {
    let mut cluster = follower(3);
    for term in [2, 9] {
        refused(&mut cluster, 2, term, install(id(1, 3)));
        refused(&mut cluster, 2, term, install(id(1, 2)));
        // Terms never decrease along a log.
        refused(&mut cluster, 2, term, install(id(1, 9)));
        if term == 9 {
            refused(&mut cluster, 3, term, install(id(9, 3)));
        }
    }
    // A leader installs nothing.
    let mut cluster = leader();
    let now = cluster.raft(1).term().0;
    refused(&mut cluster, 2, now, install(id(now, 9)));
}

#[test]
fn rejects_a_snapshot_whose_learner_is_also_a_voter() {
    let parts = quorate_core::MembershipParts {
        voters: vec![NodeId(1), NodeId(2), NodeId(3)],
        learners: vec![NodeId(4)],
        ..Default::default()
    };
    let membership = Membership::try_from(parts).unwrap();
    let snapshot = Box::new(Snapshot { last: id(2, 7), membership });
    let message = Message { term: Term(2), body: Body::InstallSnapshot { snapshot } };
    let mut bytes = wire::encode(&message).into_bytes().to_vec();
    assert_eq!(wire::decode(&bytes).unwrap(), message);
    // Field 4, one byte of ids: the learner.
    let at = bytes.windows(3).position(|three| three == [0x22, 1, 4]).unwrap();
    bytes[at + 2] = 3;
    let error = wire::decode(&bytes).unwrap_err();
    assert!(
        matches!(error, wire::DecodeError::Membership(MembershipError::VoterAndLearner(NodeId(3)))),
        "{error:?}"
    );
}

/// Node 1 leads, and has a snapshot under way to node 3, which lacks what the log no longer has.
fn sending() -> Cluster {
    let mut cluster = leader();
    cluster.hold_snapshots = true;
    for token in 10..15 {
        cluster.propose(1, token, b"z").unwrap();
    }
    cluster.run_unless(300_000, |_, to, _| to.0 == 3);
    cluster.compact(1, 0);
    cluster.run(400_000);
    let mode = cluster.raft(1).progress().map(|peer| peer.mode).collect::<Vec<_>>();
    assert_eq!((mode, cluster.node(1).sending.len()), (vec![Mode::Replicate, Mode::Snapshot], 1));
    cluster.wire.clear();
    cluster
}

#[test]
fn rejects_bogus_replies_during_a_snapshot_transfer() {
    let mut cluster = sending();
    let now = cluster.raft(1).term().0;
    let (last, commit) = (cluster.raft(1).last().index.0, cluster.raft(1).commit());
    // Something that it was never sent, and that node 2 has not acknowledged.
    cluster.propose(1, 20, b"new").unwrap();
    cluster.wire.clear();
    for up_to in [last + 1, last + 2, last + 1000, (1 << 63) - 1] {
        refused(&mut cluster, 3, now, Body::Appended { up_to: i(up_to) });
        refused(&mut cluster, 3, now, Body::Conflict { prev: i(up_to), hint: LogId::ZERO });
    }
    refused(&mut cluster, 3, now, Body::Conflict { prev: i(1), hint: id(now, 2) });
    unchanged(&mut cluster, 3, now, Body::Conflict { prev: i(last), hint: LogId::ZERO });
    assert_eq!(cluster.raft(1).commit(), commit, "not advanced");
    // Nor stopped: node 2 answers, and node 3 gets its snapshot and what follows.
    cluster.run(1_000_000);
    assert_eq!(cluster.raft(1).commit(), i(last + 1));
    cluster.send_snapshots(1, true);
    cluster.run(2_000_000);
    assert_eq!(cluster.raft(3).last(), cluster.raft(1).last());
    assert_eq!(cluster.nodes[&3].applied, cluster.nodes[&1].applied);
}

#[test]
fn rejects_completion_of_an_unknown_snapshot_transfer() {
    for mut cluster in [follower(3), leader(), sending()] {
        for arrived in [true, false] {
            for id in [0, 999, MAX] {
                let said = no_change(
                    &mut cluster,
                    Input::SnapshotSent {
                        id: SendId(RequestId { number: id, ..RequestId::default() }),
                        arrived,
                    },
                );
                assert_eq!(said, Err(Rejected::StaleSend));
            }
        }
    }
    // Twice is once too often.
    let mut cluster = sending();
    let id = cluster.node(1).sending[0].id;
    cluster.step(1, Input::SnapshotSent { id, arrived: false }).unwrap();
    assert_eq!(no_change(&mut cluster, Input::SnapshotSent { id, arrived: true }), Err(Rejected::StaleSend));
}

#[test]
fn rejects_compaction_of_unapplied_or_compacted_entries() {
    let mut cluster = follower(3);
    for (index, keep) in [(0, 0), (0, MAX), (4, 0), (4, 9), (5, 0), (6, 0), (1 << 63, 0), (MAX, MAX)] {
        let said = no_change(&mut cluster, Input::Compact { snapshot: i(index), keep });
        assert!(matches!(said, Err(Rejected::BadSnapshot { .. })), "{index}: {said:?}");
    }
    cluster.compact(1, 1);
    for index in [0, 1, 2] {
        let said = no_change(&mut cluster, Input::Compact { snapshot: i(index), keep: 0 });
        assert!(matches!(said, Err(Rejected::BadSnapshot { .. })), "{index}: {said:?}");
    }
    // More kept than there is: nothing is removed.
    let base = cluster.raft(1).status().base;
    cluster.step(1, Input::Compact { snapshot: i(3), keep: MAX }).unwrap();
    assert_eq!(cluster.raft(1).status().base, base);
}

#[test]
fn read_index_replies_are_matched_by_request_id() {
    let mut cluster = follower(3);
    cluster.step(1, Input::read(Token(5))).unwrap();
    let asked = cluster.wire.iter().find_map(|(_, _, message)| match message.body {
        Body::ReadIndex { id } => Some(id),
        _ => None,
    });
    let asked = asked.unwrap();
    for other in [RequestId::default(), RequestId { number: asked.number + 1, ..asked }] {
        for index in [None, Some(i(0)), Some(i(3)), Some(i((1 << 63) - 1))] {
            unchanged(&mut cluster, 2, 2, Body::ReadIndexReply { id: other, index });
        }
    }
    // Nor does the right answer count from another one.
    unchanged(&mut cluster, 3, 2, Body::ReadIndexReply { id: asked, index: Some(i(1)) });
    refused(&mut cluster, 2, 2, Body::ReadIndexReply { id: asked, index: Some(i(MAX)) });
    assert_eq!(cluster.node(1).outcomes, []);
    cluster.receive(2, 1, 2, Body::ReadIndexReply { id: asked, index: Some(i(3)) }).unwrap();
    assert_eq!(cluster.node(1).outcomes, [(Token(5), Outcome::Read { index: i(3) })]);
    // A leader answers a question without a name under no name.
    let mut cluster = leader();
    let now = cluster.raft(1).term().0;
    cluster.receive(2, 1, now, Body::ReadIndex { id: RequestId::default() }).unwrap();
    let before = cluster.raft(1).status().commit;
    let answered = std::cell::Cell::new(None);
    cluster.deliver_unless(|_, to, message| {
        if let (2, Body::ReadIndexReply { id, index }) = (to.0, &message.body) {
            answered.set(Some((*id, *index)));
        }
        false
    });
    assert_eq!(answered.get(), Some((RequestId::default(), Some(before))));
}

#[test]
fn invalid_local_inputs_change_nothing() {
    let mut cluster = follower(3);
    for input in [
        Input::Applied { up_to: i(4) },
        Input::Applied { up_to: i(2) },
        Input::Applied { up_to: i(MAX) },
        Input::TransferLeadership { token: Token(1), to: Some(NodeId(2)) },
        Input::ChangeMembership { token: Token(2), change: MembershipChange::leave() },
    ] {
        assert!(no_change(&mut cluster, input).is_err());
    }
    no_change(&mut cluster, Input::AbortTransfer).unwrap();
    no_change(&mut cluster, Input::Unreachable { peer: NodeId(MAX) }).unwrap();
    let mut cluster = leader();
    for input in [
        Input::TransferLeadership { token: Token(1), to: Some(NodeId(1)) },
        Input::TransferLeadership { token: Token(1), to: Some(NodeId(MAX)) },
        Input::ChangeMembership { token: Token(2), change: MembershipChange::leave() },
        Input::ChangeMembership {
            token: Token(3),
            change: MembershipChange::new([1, 2, 3].map(|id| ChangeOp::Remove(NodeId(id))).to_vec()),
        },
        Input::ChangeMembership {
            token: Token(4),
            change: MembershipChange::new(vec![ChangeOp::AddVoter(NodeId(MAX))]),
        },
    ] {
        assert!(no_change(&mut cluster, input).is_err());
    }
    no_change(&mut cluster, Input::AbortTransfer).unwrap();
    no_change(&mut cluster, Input::Unreachable { peer: NodeId(0) }).unwrap();
    // Said once more it is no news, and no mistake.
    let applied = cluster.raft(1).status().applied;
    assert_eq!((applied, cluster.raft(1).handed()), (i(2), i(2)));
    no_change(&mut cluster, Input::Applied { up_to: applied }).unwrap();
}
