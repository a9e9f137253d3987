//! Invalid responses from a store, and behavior after a storage failure.

use crate::common;

use common::*;
use quorate_core::{
    Action, Body, Config, ENTRY_HEADER, Few, GroupId, Incarnation, Input, Instant, Load, Loaded, LogId,
    Membership, Message, NodeId, Proposal, Raft, Receipt, Recovered, Rejected, RoleKind, Snapshot, Term,
    Token, WriteSeq,
};

#[test]
fn rejects_stale_and_out_of_order_receipts() {
    let mut cluster = Cluster::new(1);
    cluster.slow_disks = vec![1];
    cluster.fire(1);
    let old = cluster.node(1).pending.pop_front().unwrap().into_receipt();
    cluster.restart(1);
    cluster.fire(1);
    let now = cluster.now;
    assert_eq!(cluster.node(1).raft.step(now, Input::Persisted(old)), Err(Rejected::StaleReceipt));
    assert_eq!(cluster.raft(1).role(), RoleKind::Candidate, "its vote is not durable");
    cluster.persist_one(1);
    cluster.propose(1, 1, b"a").unwrap();
    cluster.propose(1, 2, b"b").unwrap();
    let last = cluster.node(1).pending.pop_back().unwrap();
    let refused = cluster.node(1).raft.step(now, Input::Persisted(last.into_receipt()));
    assert_eq!(refused, Err(Rejected::StaleReceipt), "a hole before it");
}

/// The receipts of two writes of a follower, in this group and life.
fn receipts(group: u64, life: u64) -> [Receipt; 2] {
    let config = Config { group: GroupId(group), ..Config::new(NodeId(1)) };
    let fresh = Recovered::fresh(Incarnation(life), Membership::of_voters([NodeId(1), NodeId(2)]));
    let mut raft = Raft::new(config, fresh, Instant(0)).unwrap();
    [1, 2].map(|n| {
        let prev = if n == 1 { LogId::ZERO } else { id(1, n - 1) };
        let body = Body::Append { prev, commit: i(0), entries: Few::one(run(1, n, 1)) };
        let input = Input::Receive { from: NodeId(2), message: Message { term: Term(1), body } };
        raft.step(Instant(0), input).unwrap();
        let write = raft.drain().find_map(|action| match action {
            Action::Write(write) => Some(write),
            _ => None,
        });
        let write = write.unwrap();
        assert_eq!(write.bytes(), ENTRY_HEADER + 1);
        write.into_receipt()
    })
}

#[test]
fn only_consecutive_receipts_merge() {
    let [first, second] = receipts(1, 1);
    assert_eq!(first.merge(second).unwrap().seq(), WriteSeq(2));
    let [first, second] = receipts(1, 1);
    assert!(second.merge(first).is_err(), "the wrong way round");
    for (group, life) in [(2, 1), (1, 2), (2, 2)] {
        let ([first, _], [_, other]) = (receipts(1, 1), receipts(group, life));
        assert_eq!((other.group(), other.incarnation()), (GroupId(group), Incarnation(life)));
        let (first, other) = first.merge(other).unwrap_err();
        assert_eq!((first.seq(), other.seq()), (WriteSeq(1), WriteSeq(2)));
    }
}

#[test]
fn storage_failure_resolves_requests_and_stops_the_node() {
    let mut cluster = leader();
    cluster.slow_disks = vec![1];
    cluster.propose(1, 7, b"z").unwrap();
    cluster.step(1, Input::read(Token(8))).unwrap();
    cluster.wire.clear();
    assert!(!cluster.raft(1).is_stopped());
    cluster.step(1, Input::StorageFailed).unwrap();
    assert!(cluster.raft(1).is_stopped());
    let mut open: Vec<u64> = cluster.node(1).outcomes.iter().map(|(token, _)| token.0).collect();
    open.sort_unstable();
    assert_eq!(open, [7, 8]);
    let receipt = cluster.node(1).pending.pop_front().unwrap().into_receipt();
    let term = cluster.raft(1).term().0;
    let message = Message { term: Term(term), body: Body::Appended { up_to: i(3) } };
    for input in [
        Input::Persisted(receipt),
        Input::Receive { from: NodeId(2), message },
        Input::Tick,
        Input::Propose(Proposal::one(Token(9), b"no")),
        Input::read(Token(10)),
    ] {
        assert_eq!(cluster.step(1, input), Err(Rejected::Stopped));
    }
    assert!(cluster.wire.is_empty());
    assert_eq!(cluster.raft(1).deadline(), None);
}

/// A leader that has to read what a follower lacks, and what it asks for.
fn reading() -> (Cluster, Load) {
    let mut cluster = leader();
    // What it had in memory is gone.
    cluster.restart(1);
    cluster.fire(1);
    cluster.deliver_unless(|_, _, message| matches!(message.body, Body::Append { .. }));
    let (now, term) = (cluster.now, cluster.raft(1).term());
    let raft = &mut cluster.node(1).raft;
    let lacks_all = Message { term, body: Body::Conflict { prev: i(2), hint: LogId::ZERO } };
    raft.step(now, Input::Receive { from: NodeId(2), message: lacks_all }).unwrap();
    let asked = std::iter::from_fn(|| raft.poll()).find_map(|action| match action {
        Action::Load(load) => Some(load),
        _ => None,
    });
    (cluster, asked.unwrap())
}

/// An empty result would be requested again forever, and wrong entries would be replicated as this log's.
#[test]
fn rejects_empty_or_mismatched_loads() {
    let (mut cluster, Load { id, first, .. }) = reading();
    let of_another_term = vec![run(9, first.0, 1)];
    let with_a_gap = vec![run(1, first.0, 1), run(1, first.0 + 2, 1)];
    let too_late = vec![run(1, first.0 + 1, 1)];
    for entries in [vec![], of_another_term, with_a_gap, too_late] {
        let answer = Input::Loaded { id, result: Loaded::Entries(entries.into_iter().collect()) };
        assert_eq!(cluster.step(1, answer), Err(Rejected::BadLoad));
    }
}

/// The log is compacted while a load is in flight, so the follower needs the snapshot instead.
#[test]
fn load_overtaken_by_compaction_leads_to_a_snapshot() {
    let (mut cluster, load) = reading();
    let answer = Input::Loaded { id: load.id, result: cluster.node(1).disk.load(&load) };
    let snapshot = Snapshot { last: id(1, 1), membership: cluster.raft(1).status().membership };
    cluster.node(1).disk.snapshot = Some(snapshot);
    cluster.step(1, Input::Compact { snapshot: i(1), keep: 0 }).unwrap();
    assert_eq!((load.first, cluster.raft(1).status().base.index), (i(1), i(1)));
    cluster.hold_snapshots = true;
    cluster.step(1, answer).unwrap();
    assert_eq!(cluster.node(1).sending.len(), 1);
}
