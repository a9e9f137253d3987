//! The membership and entry id at the applied index.

use quorate_core::{
    Config, HardState, Incarnation, Index, Instant, LogId, Membership, NodeId, Raft, Recovered, Snapshot,
    Term, TermStart,
};

fn voters(count: u64) -> Membership {
    Membership::of_voters((1..=count).map(NodeId))
}

fn snapshot(term: u64, index: u64, members: u64) -> Snapshot {
    Snapshot { last: LogId::new(Term(term), Index(index)), membership: voters(members) }
}

#[test]
fn snapshot_at_returns_the_membership_as_of_an_applied_entry() {
    let recovered = Recovered {
        hard_state: HardState { term: Term(2), vote: None },
        base: LogId::new(Term(1), Index(3)),
        snapshot: Some(snapshot(1, 3, 2)),
        terms: vec![TermStart { first: Index(4), term: Term(2) }],
        last: Index(7),
        memberships: vec![(Index(5), voters(3)), (Index(7), voters(4))],
        applied: Index(6),
        ..Recovered::fresh(Incarnation(1), voters(2))
    };
    let raft = Raft::new(Config::new(NodeId(1)), recovered, Instant(0)).unwrap();
    assert_eq!(raft.membership(), &voters(4));
    let expected = [snapshot(1, 3, 2), snapshot(2, 4, 2), snapshot(2, 5, 3), snapshot(2, 6, 3)];
    assert_eq!([3, 4, 5, 6].map(|index| raft.snapshot_at(Index(index))), expected.map(Some));
    assert_eq!([2, 7, 8].map(|index| raft.snapshot_at(Index(index))), [None, None, None]);
}
