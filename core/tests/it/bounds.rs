//! Values at a limit are accepted, and values just over it are rejected.

use crate::common;

use common::*;
use quorate_core::{
    Body, Config, ENTRY_HEADER, Few, Incarnation, Input, Instant, LogId, Membership, NodeId, Raft, ReadKind,
    Recovered, Rejected, RequestId, Resource, Run, Token,
};

/// A command that makes an entry of so many bytes.
fn command(bytes: usize) -> Vec<u8> {
    vec![0; bytes - ENTRY_HEADER]
}

fn overloaded(what: Resource, bound: usize) -> Result<(), Rejected> {
    Err(Rejected::Overloaded { what, bound: bound as u64 })
}

#[test]
fn limits_uncommitted_bytes() {
    let mut cluster = led_with(3, |config| config.max_uncommitted_bytes = 100);
    cluster.run(1_000_000);
    let full = overloaded(Resource::UncommittedBytes, 100);
    assert_eq!(cluster.propose(1, 1, &command(101)), Err(Rejected::TooBig { bytes: 101, bound: 100 }));
    cluster.propose(1, 2, &command(100)).unwrap();
    assert_eq!(cluster.raft(1).status().uncommitted_bytes, 100);
    assert_eq!(cluster.propose(1, 3, &command(20)), full);
    cluster.deliver();
    assert_eq!(cluster.raft(1).status().uncommitted_bytes, 0);
    cluster.propose(1, 4, &command(60)).unwrap();
    assert_eq!(cluster.propose(1, 5, &command(41)), full);
    cluster.propose(1, 6, &command(40)).unwrap();
}

#[test]
fn limits_unpersisted_bytes_on_the_leader() {
    let mut cluster = led_with(3, |config| config.max_unpersisted_bytes = 100);
    cluster.run(1_000_000);
    cluster.slow_disks = vec![1];
    cluster.propose(1, 1, &command(60)).unwrap();
    assert_eq!((cluster.raft(1).unpersisted_bytes(), cluster.raft(1).status().unpersisted_bytes), (60, 60));
    assert_eq!(cluster.propose(1, 2, &command(41)), overloaded(Resource::UnpersistedBytes, 100));
    cluster.propose(1, 3, &command(40)).unwrap();
    cluster.persist_all(1);
    // Or it would never be taken.
    cluster.propose(1, 4, &command(101)).unwrap();
}

#[test]
fn limits_unpersisted_bytes_on_a_follower() {
    let mut cluster = Cluster::with(3, |config| config.max_unpersisted_bytes = 100);
    cluster.slow_disks = vec![1];
    let append = |prev: LogId, bytes: Option<usize>| {
        let run = |bytes| Run::commands(quorate_core::Term(1), prev.index.next(), &[command(bytes)]).unwrap();
        Body::Append { prev, commit: i(0), entries: bytes.map(run).into_iter().collect::<Few<_>>() }
    };
    cluster.receive(2, 1, 1, append(LogId::ZERO, Some(60))).unwrap();
    let full = overloaded(Resource::UnpersistedBytes, 100);
    assert_eq!(cluster.receive(2, 1, 1, append(id(1, 1), Some(41))), full);
    cluster.receive(2, 1, 1, append(id(1, 1), Some(40))).unwrap();
    cluster.persist_all(1);
    cluster.receive(2, 1, 1, append(id(1, 2), Some(101))).unwrap();
    assert_eq!(cluster.receive(2, 1, 1, append(id(1, 3), Some(20))), full);
    // It takes no room, and may be all that a leader wants to know.
    cluster.receive(2, 1, 1, append(id(1, 3), None)).unwrap();
}

#[test]
fn limits_queued_actions() {
    let config = Config { max_actions: 3, ..Config::new(NodeId(1)) };
    let fresh = Recovered::fresh(Incarnation(1), Membership::of_voters([NodeId(1), NodeId(2)]));
    let mut raft = Raft::new(config, fresh, Instant(0)).unwrap();
    // Each is answered at once.
    let mut read =
        |token| raft.step(Instant(0), Input::Read { token: Token(token), kind: ReadKind::AtLeast(i(0)) });
    for token in 1..=3 {
        read(token).unwrap();
    }
    assert_eq!(read(4), overloaded(Resource::Actions, 3));
}

#[test]
fn limits_read_index_requests_from_followers() {
    let mut cluster = led_with(5, |config| config.max_reads = 2);
    cluster.run(1_000_000);
    let term = cluster.raft(1).term().0;
    for number in 1..=3 {
        let id = RequestId { incarnation: Incarnation(1), number };
        cluster.receive(2, 1, term, Body::ReadIndex { id }).unwrap();
    }
    let mut answered = 0;
    while let Some((from, to, message)) = cluster.wire.pop_front() {
        answered += usize::from(matches!(message.body, Body::ReadIndexReply { index: Some(_), .. }));
        let _late = cluster.step(to.0, Input::Receive { from, message });
    }
    assert_eq!(answered, 2);
}

#[test]
fn limits_reads_waiting_for_the_state_machine() {
    let mut cluster = Cluster::with(1, |config| (config.max_reads, config.max_applying_bytes) = (2, 1));
    cluster.stuck_machines = vec![1];
    cluster.elect(1);
    for token in 1..=2 {
        cluster.propose(1, token, b"x").unwrap();
    }
    assert!(cluster.raft(1).handed() < cluster.raft(1).commit());
    for token in 3..=4 {
        cluster.step(1, Input::read(Token(token))).unwrap();
    }
    assert_eq!(cluster.step(1, Input::read(Token(5))), overloaded(Resource::Reads, 2));
}
