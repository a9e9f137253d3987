//! Valid and invalid initial states, at each limit and one past it.

use crate::common;

use std::time::Duration;

use common::{i, id};
use quorate_core::{
    Config, HardState, Incarnation, Index, Instant, LogId, Membership, NodeId, Raft, Recovered, Snapshot,
    StartError, Term, TermStart, wire::MAX_FRAME,
};

#[test]
fn validates_the_range_of_each_setting() {
    type Set = fn(&mut Config);
    let ms = Duration::from_millis;
    let check = |set: Set| {
        let mut config = Config::new(NodeId(1));
        set(&mut config);
        config.validate().map_err(|error| error.field)
    };
    assert_eq!(Config::new(NodeId(1)).validate(), Ok(()));
    let taken: &[Set] = &[
        |config| config.id = NodeId(u64::MAX - 1),
        |config| {
            config.heartbeat_interval = Duration::from_millis(1);
            config.election_timeout = Duration::from_millis(2);
        },
        |config| config.election_timeout = Duration::from_secs(3600),
        |config| (config.lease_reads, config.max_clock_drift) = (true, config.election_timeout / 2),
        |config| config.max_clock_drift = config.election_timeout,
        |config| config.quiesce_after = config.election_timeout,
        |config| config.quiesce_after = Duration::from_millis(u64::MAX / 1000),
        |config| config.max_append_bytes = 1,
        |config| config.max_append_bytes = MAX_FRAME / 8,
        |config| config.max_uncommitted_bytes = 1,
        |config| config.max_uncommitted_bytes = MAX_FRAME / 2,
        |config| config.max_inflight_bytes = 1 << 30,
        |config| config.max_reads = 1 << 20,
    ];
    for (n, set) in taken.iter().enumerate() {
        assert_eq!(check(*set), Ok(()), "the one at {n}");
    }
    let refused: &[(&str, Set)] = &[
        ("id", |config| config.id = NodeId(0)),
        ("id", |config| config.id = NodeId(u64::MAX)),
        ("heartbeat_interval (µs)", |config| config.heartbeat_interval = Duration::from_micros(999)),
        ("election_timeout (µs)", |config| {
            config.election_timeout = config.heartbeat_interval * 2 - Duration::from_micros(1);
        }),
        ("election_timeout (µs)", |config| config.election_timeout = Duration::from_micros(3_600_000_001)),
        ("max_clock_drift (µs)", |config| {
            config.lease_reads = true;
            config.max_clock_drift = config.election_timeout / 2 + Duration::from_micros(1);
        }),
        ("quiesce_after (µs)", |config| {
            config.quiesce_after = config.election_timeout - Duration::from_micros(1);
        }),
        ("quiesce_after (µs)", |config| config.quiesce_after = Duration::from_micros(1)),
        ("max_append_bytes", |config| config.max_append_bytes = 0),
        ("max_append_bytes", |config| config.max_append_bytes = MAX_FRAME / 8 + 1),
        ("max_uncommitted_bytes", |config| config.max_uncommitted_bytes = 0),
        ("max_uncommitted_bytes", |config| config.max_uncommitted_bytes = MAX_FRAME / 2 + 1),
        ("max_inflight_bytes", |config| config.max_inflight_bytes = (1 << 30) + 1),
        ("max_unpersisted_bytes", |config| config.max_unpersisted_bytes = 0),
        ("max_applying_bytes", |config| config.max_applying_bytes = 0),
        ("max_inflight_messages", |config| config.max_inflight_messages = 0),
        ("max_reads", |config| config.max_reads = (1 << 20) + 1),
        ("max_actions", |config| config.max_actions = 0),
    ];
    for (field, set) in refused {
        assert_eq!(check(*set), Err(*field));
    }
    let why = Config { heartbeat_interval: ms(600), ..Config::new(NodeId(1)) }.validate().unwrap_err();
    assert_eq!(
        why.to_string(),
        "election_timeout (µs) is 1000000, but must be at least twice heartbeat_interval"
    );
}

fn start(term: u64, first: u64) -> TermStart {
    TermStart { first: i(first), term: Term(term) }
}

fn snapshot(term: u64, index: u64) -> Option<Snapshot> {
    Some(Snapshot { last: id(term, index), membership: Membership::of_voters([NodeId(1)]) })
}

/// Entries 11 to 20 behind what was compacted: of term 3 up to 13, then of term 5.
fn sound() -> Recovered {
    let membership = Membership::of_voters([NodeId(1)]);
    Recovered {
        hard_state: HardState { term: Term(5), vote: Some(NodeId(1)) },
        base: id(2, 10),
        snapshot: snapshot(3, 12),
        terms: vec![start(3, 11), start(5, 14)],
        last: i(20),
        memberships: vec![(i(12), membership.clone()), (i(15), membership.clone())],
        applied: i(12),
        ..Recovered::fresh(Incarnation(3), membership)
    }
}

/// Nothing above where the log begins.
fn compacted() -> Recovered {
    Recovered {
        terms: Vec::new(),
        last: i(10),
        memberships: Vec::new(),
        snapshot: snapshot(2, 10),
        applied: i(0),
        ..sound()
    }
}

#[test]
fn rejects_inconsistent_recovered_state() {
    type Change = fn(&mut Recovered);
    let check = |mut recovered: Recovered, change: Change| {
        change(&mut recovered);
        match Raft::new(Config::new(NodeId(1)), recovered, Instant(0)) {
            Ok(_) => "sound",
            Err(StartError::Recovered(why)) => why,
            Err(other) => panic!("{other}"),
        }
    };
    let sounds: &[Change] = &[
        |_| {},
        |log| log.applied = i(20),
        |log| (log.terms[0].term, log.snapshot) = (Term(2), snapshot(2, 12)),
        |log| log.terms[1].first = i(20),
        |log| log.snapshot = snapshot(2, 10),
        |log| log.snapshot = snapshot(3, 13),
        |log| log.snapshot = snapshot(5, 14),
        |log| log.snapshot = snapshot(5, 20),
        |log| log.memberships[0].0 = i(11),
        |log| log.memberships[1].0 = i(20),
        |log| log.hard_state = HardState { term: Term((1 << 63) - 1), vote: None },
    ];
    for (n, change) in sounds.iter().enumerate() {
        assert_eq!(check(sound(), *change), "sound", "the one at {n}");
    }
    assert_eq!(check(compacted(), |_| {}), "sound");
    assert_eq!(check(compacted(), |log| log.hard_state.term = Term(2)), "sound");

    let broken: &[(&str, Change)] = &[
        ("the incarnation is 0", |log| log.incarnation = Incarnation(0)),
        ("the term is out of range", |log| log.hard_state.term = Term::LIMIT),
        ("the log ends before its base", |log| log.last = i(9)),
        ("the log ends before its base", |log| log.last = Index::LIMIT),
        ("more was applied", |log| log.applied = i(21)),
        ("the base has an index without a term", |log| log.base = id(0, 10)),
        ("the base has an index without a term", |log| log.base = id(2, 0)),
        ("the vote is for node 0", |log| log.hard_state.vote = Some(NodeId(0))),
        ("entries without terms", |log| log.terms.clear()),
        ("the terms don't begin", |log| log.terms[0].first = i(12)),
        ("the terms don't begin", |log| log.terms[0].first = i(10)),
        ("the terms are out of order", |log| log.terms[0].term = Term(1)),
        ("the terms are out of order", |log| log.terms[1].term = Term(3)),
        ("the terms are out of order", |log| log.terms[1].first = i(11)),
        ("the terms are out of order", |log| log.terms[1].first = i(21)),
        ("an entry is of a later term", |log| log.hard_state.term = Term(4)),
        ("the snapshot lies outside", |log| log.snapshot = snapshot(2, 9)),
        ("the snapshot lies outside", |log| log.snapshot = snapshot(5, 21)),
        ("the snapshot is of another term", |log| log.snapshot = snapshot(5, 13)),
        ("the snapshot is of another term", |log| log.snapshot = snapshot(3, 14)),
        ("the log was compacted", |log| log.snapshot = None),
        ("the memberships are out of order", |log| log.memberships[0].0 = i(10)),
        ("the memberships are out of order", |log| log.memberships[1].0 = i(12)),
        ("the memberships are out of order", |log| log.memberships[1].0 = i(21)),
    ];
    for (expected, change) in broken {
        let why = check(sound(), *change);
        assert!(why.starts_with(expected), "{expected}: {why}");
    }
    let ends: &[(&str, Change)] = &[
        ("the snapshot is of a later term", |log| log.hard_state.term = Term(1)),
        ("entries without terms, or terms", |log| log.terms = vec![start(3, 11)]),
    ];
    for (expected, change) in ends {
        let why = check(compacted(), *change);
        assert!(why.starts_with(expected), "{expected}: {why}");
    }

    let fresh = || Recovered::fresh(Incarnation(1), Membership::of_voters([NodeId(1)]));
    assert_eq!(check(fresh(), |_| {}), "sound");
    assert!(
        check(fresh(), |log| log.snapshot = snapshot(0, 0)).starts_with("the snapshot is of another term")
    );
    let why = check(fresh(), |log| (log.terms, log.last) = (vec![start(0, 1)], i(1)));
    assert!(why.starts_with("the terms are out of order"), "{why}");
    assert_eq!(fresh().base, LogId::ZERO);
}

#[test]
fn new_core_reports_the_state_it_was_recovered_from() {
    use quorate_core::{Body, Few, Input, Message, WriteSeq};

    let mut raft = Raft::new(Config::new(NodeId(3)), sound(), Instant(0)).unwrap();
    assert_eq!(
        (raft.as_recovered(), raft.id(), raft.writes()),
        (sound(), NodeId(3), (WriteSeq(0), WriteSeq(0)))
    );
    let body = Body::Append { prev: id(5, 20), commit: i(20), entries: Few::one(common::run(5, 21, 1)) };
    let message = Message { term: Term(5), body };
    raft.step(Instant(0), Input::Receive { from: NodeId(1), message }).unwrap();
    assert_eq!(raft.writes(), (WriteSeq(1), WriteSeq(0)));
}
