//! Regression tests for bugs found by reviewing the core.

use crate::common;

use common::{Cluster, Disk, led, led_with};
use quorate_core::*;

/// Two nodes, leases; leader 2 removes itself; 1 persists that, crashes, restarts, and elects itself within 2's lease.
#[test]
fn a_lone_voter_that_restarts_respects_the_lease() {
    let mut c = Cluster::with(2, |c| c.lease_reads = true);
    c.elect(2);
    c.run(300_000);
    let change = MembershipChange::new(vec![ChangeOp::Remove(NodeId(2))]);
    c.change(2, 1, change).unwrap();
    // 1 has the entry, durably; its answers get lost
    c.deliver_unless(|from, _, _| from.0 == 1);
    assert_eq!(c.raft(1).membership().voters(), &[NodeId(1)]);
    c.restart(1);
    c.wire.clear();
    // 10 ms later
    c.now = c.now.plus(10_000);
    c.step(1, Input::Tick).unwrap();
    c.wire.clear();
    let _ = c.propose(1, 7, b"new");
    c.step(2, Input::Read { token: Token(9), kind: ReadKind::Lease }).unwrap();
    let read = c.nodes[&2].outcomes.clone();
    let both = c.nodes[&1].done.contains(&Token(7))
        && read.iter().any(|(t, o)| *t == Token(9) && matches!(o, Outcome::Read { .. }));
    assert!(!both, "a stale lease read");
}

/// A granted vote that waits for its fsync must not be replaced by the rejection of an older request.
#[test]
fn a_parked_grant_survives_a_late_vote() {
    let mut c = Cluster::new(3);
    c.run(10);
    c.slow_disks.push(2);
    let body = |_t| Body::Vote { last: LogId::ZERO, commit: LogId::ZERO, transfer: false };
    c.receive(1, 2, 5, body(5)).unwrap();
    c.receive(1, 2, 4, body(4)).unwrap();
    c.persist_all(2);
    assert!(c.wire.iter().any(|(_, _, m)| matches!(m.body, Body::VoteReply { granted: true, .. })));
}

/// The node is stuck at a higher term, and the leader is not in the membership that it knows.
#[test]
fn node_at_a_higher_term_catches_up_from_an_unknown_leader() {
    let mut c = led_with(3, |c| c.pre_vote = false);
    c.run(300_000);
    let cut = |f: NodeId, t: NodeId, _: &Message| f.0 == 3 || t.0 == 3;
    c.run_unless(20_000_000, cut);
    let leader = c
        .nodes
        .iter()
        .find(|(id, n)| **id != 3 && n.raft.role() == RoleKind::Leader)
        .map(|(id, _)| *id)
        .unwrap();
    for id in [4, 5] {
        c.start_as(id, Disk::default(), Membership::of_voters([NodeId(1), NodeId(2)]));
        c.change(leader, 50 + id, MembershipChange::new(vec![ChangeOp::Join(NodeId(id))])).unwrap();
        c.run_unless(3_000_000, cut);
    }
    let ops = vec![ChangeOp::Remove(NodeId(1)), ChangeOp::Remove(NodeId(2))];
    c.change(leader, 60, MembershipChange::new(ops)).unwrap();
    c.run_unless(3_000_000, cut);
    c.nodes.remove(&1);
    c.nodes.remove(&2);
    c.run_unless(1_000_000, cut);
    c.wire.clear();
    c.run(60_000_000);
    assert_eq!(c.raft(3).last(), c.raft(4).last());
}

/// Reads at an index must not grow the action queue without limit.
#[test]
fn reads_at_an_index_are_bounded_too() {
    let mut raft = Raft::new(
        Config::new(NodeId(1)),
        Recovered::fresh(Incarnation(1), Membership::of_voters([NodeId(1), NodeId(2)])),
        Instant(0),
    )
    .unwrap();
    let refused = (0..100_000).any(|n| {
        raft.step(Instant(0), Input::Read { token: Token(n), kind: ReadKind::AtLeast(Index(0)) }).is_err()
    });
    assert!(refused, "{} actions", raft.drain().count());
}

/// Such reads have their own limit, and can be cancelled.
#[test]
fn reads_at_an_unreached_index_do_not_block_other_reads() {
    let mut c = led(1);
    for n in 0..8192 {
        let _ = c.step(1, Input::Read { token: Token(n), kind: ReadKind::AtLeast(Index(1 << 40)) });
    }
    c.run(1_000_000);
    assert_eq!(c.step(1, Input::read(Token(9000))), Ok(()));
    let another = || Input::Read { token: Token(9001), kind: ReadKind::AtLeast(Index(1 << 40)) };
    assert!(c.step(1, another()).is_err(), "they are bounded");
    c.step(1, Input::CancelRead { token: Token(5) }).unwrap();
    assert_eq!(c.node(1).outcomes.last(), Some(&(Token(5), Outcome::Refused { leader: None })));
    c.step(1, another()).unwrap();
    let absurd = Input::Read { token: Token(9002), kind: ReadKind::AtLeast(Index(u64::MAX)) };
    assert_eq!(c.step(1, absurd), Err(Rejected::Exhausted));
}

/// An append at the size limit must not exceed what the decoder accepts.
#[test]
fn an_append_of_many_small_runs_fits_a_frame() {
    let mut config = Config::new(NodeId(1));
    config.max_append_bytes = 8 << 20;
    config.validate().unwrap();
    let term = Term((1 << 63) - 1);
    let one = Run::commands(term, Index(1), &[b""]).unwrap();
    let n = config.max_append_bytes / one.bytes();
    let entries: Few<Run> =
        (0..n as u64).map(|k| Run::commands(term, Index(k + 1), &[b""]).unwrap()).collect();
    let m = Message { term, body: Body::Append { prev: LogId::ZERO, commit: Index(0), entries } };
    let len = wire::encode(&m).bytes();
    assert!(len <= wire::MAX_FRAME, "{len} > {}", wire::MAX_FRAME);
}

#[test]
fn membership_built_from_the_largest_node_id_round_trips() {
    let m = Membership::of_voters([NodeId(u64::MAX)]);
    assert_eq!(Membership::decode(&m.encode()), Ok(m));
}

#[test]
fn sends_are_not_starved_by_one_poll_per_step() {
    let mut c = led(3);
    c.run(300_000);
    let now = c.now;
    let mut sent = 0;
    for n in 0..5_000_u64 {
        let raft = &mut c.node(1).raft;
        if raft.step(now, Input::Propose(Proposal::one(Token(n), b"x"))).is_err() {
            continue;
        }
        match raft.poll() {
            Some(Action::Send { .. }) => sent += 1,
            Some(Action::Write(w)) => {
                raft.step(now, Input::Persisted(w.into_receipt())).unwrap();
            }
            _ => {}
        }
    }
    assert!(sent > 0);
}

#[test]
fn load_from_an_earlier_incarnation_is_not_reported_as_corrupt() {
    let mut c = led(1);
    for n in 1..20 {
        c.propose(1, n, &[n as u8]).unwrap();
    }
    let disk = c.nodes[&1].disk.clone();
    let now = c.now;
    let mut old = None;
    for life in 0..2 {
        let mut d = disk.clone();
        d.incarnation += life;
        let mut r = d.recover(Membership::of_voters([NodeId(1)]));
        // the state machine kept more the second time
        r.applied = Index(if life == 0 { 3 } else { 10 });
        r.terms = r.terms.clone();
        let mut raft = Raft::new(Config::new(NodeId(1)), r, now).unwrap();
        let mut writes = std::collections::VecDeque::new();
        raft.step(now, Input::Tick).unwrap();
        let mut load = None;
        loop {
            match raft.poll() {
                Some(Action::Write(w)) => writes.push_back(w),
                Some(Action::Load(l)) => load = Some(l),
                Some(_) => {}
                None => match writes.pop_front() {
                    Some(w) => raft.step(now, Input::Persisted(w.into_receipt())).unwrap(),
                    None => break,
                },
            }
        }
        match old.take() {
            None => old = load.map(|l: Load| (l.id, d.load(&l))),
            Some((id, result)) => {
                let answer = raft.step(now, Input::Loaded { id, result });
                assert_ne!(answer, Err(Rejected::BadLoad));
            }
        }
    }
}

#[test]
fn late_timeout_now_does_not_let_a_removed_node_depose_the_leader() {
    let mut c = led(3);
    c.run(300_000);
    c.step(1, Input::TransferLeadership { token: Token(1), to: Some(NodeId(3)) }).unwrap();
    let late = c.wire.iter().find(|(_, _, m)| matches!(m.body, Body::TimeoutNow)).cloned().unwrap();
    c.wire.clear();
    c.step(1, Input::AbortTransfer).unwrap();
    c.change(1, 2, MembershipChange::new(vec![ChangeOp::Remove(NodeId(3))])).unwrap();
    c.deliver_unless(|_, to, _| to.0 == 3);
    let term = c.raft(1).term();
    c.run_unless(300_000, |_, to, _| to.0 == 3);
    c.step(3, Input::Receive { from: late.0, message: late.2 }).unwrap();
    c.deliver();
    assert_eq!((c.raft(1).role(), c.raft(1).term()), (RoleKind::Leader, term));
}

/// The cache is too small for the entry, so the leader must load it before applying it.
#[test]
fn entries_applied_from_storage_release_uncommitted_bytes() {
    let mut c = led_with(1, |c| {
        c.max_cached_bytes = 1;
        c.max_uncommitted_bytes = 64;
    });
    c.run(1000);
    c.slow_disks.push(1);
    c.propose(1, 7, &[b'x'; 50]).unwrap();
    c.persist_all(1);
    c.run(1000);
    assert!(c.nodes[&1].done.contains(&Token(7)), "committed and handed out");
    assert_eq!(c.raft(1).status().uncommitted_bytes, 0);
    c.propose(1, 8, &[b'y'; 50]).unwrap();
}

/// Otherwise votes that arrive early would elect a leader for a term that a crash could undo.
#[test]
fn candidate_does_not_win_before_its_term_is_durable() {
    let mut c = Cluster::with(3, |c| c.pre_vote = false);
    c.slow_disks.push(1);
    c.step(1, Input::Campaign).unwrap();
    let term = c.raft(1).term().0;
    for from in [2, 3] {
        c.receive(from, 1, term, Body::VoteReply { granted: true, commit: LogId::ZERO }).unwrap();
    }
    assert_eq!(c.raft(1).role(), RoleKind::Candidate);
    c.persist_all(1);
    assert_eq!(c.raft(1).role(), RoleKind::Leader);
}

/// A state machine that flushes rarely can lag behind its own snapshot. Catching up needs no new entry.
#[test]
fn idle_node_applies_up_to_its_snapshot_after_a_restart() {
    let mut c = led(3);
    for token in 0..5 {
        c.propose(1, token, b"x").unwrap();
        c.run(100_000);
    }
    c.compact(2, 5);
    let mut disk = c.nodes.remove(&2).unwrap().disk;
    let mut recovered = disk.recover(Membership::of_voters([1, 2, 3].map(NodeId)));
    let end = recovered.snapshot.as_ref().unwrap().last.index;
    recovered.applied = Index(end.0 - 2);
    let heartbeat = Body::Heartbeat { commit: end, round: 99, quiesce: false };
    let message = Message { term: c.raft(1).term(), body: heartbeat };
    let wanted = |action: &Action| match action {
        Action::Load(load) => load.first == Index(end.0 - 1),
        Action::Apply(apply) => apply.entries.first().is_some_and(|run| run.first() == Index(end.0 - 1)),
        _ => false,
    };
    for input in [Input::Receive { from: NodeId(1), message }, Input::Tick] {
        let mut raft = Raft::new(Config::new(NodeId(2)), recovered.clone(), c.now).unwrap();
        raft.step(c.now, input).unwrap();
        assert!(raft.drain().any(|action| wanted(&action)));
    }
}
