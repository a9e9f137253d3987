use std::sync::PoisonError;

use quorate_core::{Action, Body, Config, Index, LogId, Message, NodeId, Raft, Run, Term};

use super::*;
use crate::{
    MemoryStore,
    exec::thread::track_threads,
    host::stub::Stub,
    telemetry::metrics::{Meters, MetricsLevel},
};

/// A follower, and the write that each of its leader's appends leads to.
fn append(raft: &mut Raft, index: u64) -> Write {
    let prev = LogId::new(Term(u64::from(index > 1)), Index(index - 1));
    let entries = Run::commands(Term(1), Index(index), &[b"word"]).into_iter().collect();
    let body = Body::Append { prev, commit: Index(0), entries };
    let message = Message { term: Term(1), body };
    raft.step(quorate_core::Instant(0), Input::Receive { from: NodeId(2), message }).unwrap();
    let mut writes = raft.drain().filter_map(|action| match action {
        Action::Write(write) => Some(write),
        _ => None,
    });
    let write = writes.next().unwrap();
    assert!(writes.next().is_none());
    write
}

#[test]
fn interleaved_writes_yield_one_receipt_per_group() {
    let (alive, _ended) = track_threads();
    let meters = Meters::new(NodeId(1), MetricsLevel::Off);
    let mut writer = Writer::new(MemoryStore::default(), alive, meters.store().clone());
    let (groups, membership) = ([GroupId(1), GroupId(2)], Membership::of_voters([1, 2, 3].map(NodeId)));
    let (mut handles, mut rafts) = (Vec::new(), Vec::new());
    for group in groups {
        writer.store.create(group, &membership).unwrap();
        let (handle, (answer, mut opened)) = (Arc::new(Stub::default()), oneshot::channel());
        let mut jobs = VecDeque::from([Job::Open(Opening { group, handle: handle.clone(), answer })]);
        assert!(writer.work(&mut jobs).is_continue());
        let mut config = Config::new(NodeId(1));
        config.group = group;
        let recovered = opened.try_recv().unwrap().unwrap().recovered;
        rafts.push(Raft::new(config, recovered, quorate_core::Instant(0)).unwrap());
        handles.push(handle);
    }
    let order = [(0, 1), (1, 1), (0, 2), (1, 2), (0, 3)];
    let mut jobs = order.map(|(group, index)| Job::Write(append(&mut rafts[group], index), None)).into();
    assert!(writer.work(&mut jobs).is_continue());
    for (handle, writes) in handles.iter().zip([3, 2]) {
        let counts = handle.counters.load();
        assert_eq!((counts.commits, counts.writes), (1, writes));
        let inputs = handle.inputs.lock().unwrap_or_else(PoisonError::into_inner);
        let [Input::Persisted(receipt)] = &inputs[..] else { panic!("{inputs:?}") };
        assert_eq!(receipt.seq().0, writes);
    }
}
