//! State machines that keep their state in storage of their own.

use std::{
    num::NonZeroU64,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Index, LogId, Membership, NodeId, StateError, StateMachine, Term};
use quorate_runtime_tokio::{MemoryStore, Node, ProposeError, StartError, StopReason};

use crate::support::{Encoded, LONG, alone, within};

/// Words, and up to where in the log they are.
#[derive(Clone, Default, PartialEq, Debug)]
struct Saved {
    words: Vec<Bytes>,
    applied: LogId,
}

/// What is on the disk of a state machine.
#[derive(Clone, Default)]
struct Disk {
    saved: Arc<Mutex<Saved>>,
    /// Of these many flushes only the last reaches the disk.
    lazy: usize,
    fails: Arc<Mutex<bool>>,
}

/// Its state, which it saves now and then, with its place in the log.
struct OnDisk {
    disk: Disk,
    state: Saved,
    flushes: usize,
}

impl Disk {
    fn machine(&self) -> OnDisk {
        OnDisk { disk: self.clone(), state: self.saved.lock().unwrap().clone(), flushes: 0 }
    }

    fn words(&self) -> Vec<Bytes> {
        self.saved.lock().unwrap().words.clone()
    }
}

impl StateMachine for OnDisk {
    type Command = Bytes;
    type Reply = Bytes;

    fn applied(&self) -> LogId {
        self.state.applied
    }

    fn apply(&mut self, entry: &Entry) -> Bytes {
        assert!(entry.id.index > self.state.applied.index, "{} is applied twice", entry.id);
        self.state.applied = entry.id;
        self.state.words.push(entry.payload.clone());
        entry.payload.clone()
    }

    fn flush(&mut self) -> Result<(), StateError> {
        if *self.disk.fails.lock().unwrap() {
            return Err("no space left".into());
        }
        self.flushes += 1;
        if self.flushes.is_multiple_of(self.disk.lazy + 1) {
            *self.disk.saved.lock().unwrap() = self.state.clone();
        }
        Ok(())
    }
}

async fn start(store: &MemoryStore, disk: &Disk) -> Result<Node<OnDisk>, StartError> {
    within(Node::builder(NodeId(1)).store(store.clone()).start(disk.machine())).await
}

#[tokio::test]
async fn restart_replays_only_unsaved_entries() {
    let (store, disk) = (alone(), Disk { lazy: 2, ..Disk::default() });
    let (mut words, mut lost) = (Vec::new(), 0);
    for round in 0..10 {
        lost += words.len() - disk.words().len();
        let node = start(&store, &disk).await.unwrap();
        for n in 0..round {
            let word = Bytes::from(format!("{round}.{n}"));
            assert_eq!(within(node.propose(word.clone())).await.unwrap(), word);
            words.push(word);
        }
        let there = within(node.read(|machine| machine.state.words.clone())).await.unwrap();
        assert_eq!(there, words, "round {round}");
        // What it had not saved is lost with it.
        within(node.shutdown()).await;
    }
    assert!(!disk.words().is_empty() && lost > 0, "it saves now and then");
}

#[tokio::test]
async fn rejects_a_state_from_another_log() {
    let (store, disk) = (alone(), Disk::default());
    let node = start(&store, &disk).await.unwrap();
    for word in ["one", "two"] {
        within(node.propose(word)).await.unwrap();
    }
    within(node.shutdown()).await;
    let applied = disk.saved.lock().unwrap().applied;
    // A log that doesn't reach so far: its node has lost something, or this is not its state machine.
    let refused = start(&alone(), &disk).await.err();
    assert!(
        matches!(refused, Some(StartError::Foreign { applied: found, last: LogId::ZERO }) if found == applied),
        "{refused:?}"
    );
    // An entry of another term in its place.
    disk.saved.lock().unwrap().applied = LogId { term: Term(9), ..applied };
    let refused = start(&store, &disk).await.err();
    assert!(matches!(refused, Some(StartError::Foreign { .. })), "{refused:?}");
    disk.saved.lock().unwrap().applied = applied;
    let node = start(&store, &disk).await.unwrap();
    assert_eq!(within(node.read(|machine| machine.state.words.clone())).await.unwrap(), ["one", "two"]);
}

#[tokio::test]
async fn flush_failure_stops_the_node() {
    let (store, disk) = (MemoryStore::new(Membership::of_voters([NodeId(1)])), Disk::default());
    let node = start(&store, &disk).await.unwrap();
    within(node.propose("kept")).await.unwrap();
    *disk.fails.lock().unwrap() = true;
    // Applied or not, it is in the log; and its state is not used any more.
    let _either = within(node.propose("in the log")).await;
    let stopped = within(node.stopped()).await;
    assert!(
        matches!(&stopped.why, StopReason::StateMachine { message, .. } if &**message == "no space left"),
        "{stopped:?}"
    );
    assert_eq!(within(node.propose("late")).await, Err(ProposeError::Stopped(stopped)));
    *disk.fails.lock().unwrap() = false;
    let node = start(&store, &disk).await.unwrap();
    let words = within(node.read(|machine| machine.state.words.clone())).await.unwrap();
    assert_eq!(words, ["kept", "in the log"]);
}

/// Counts commands, and commits the count only in `flush`.
struct Buffered {
    committed: u8,
    pending: u8,
    /// Each command waits for a message, so that the test can queue other work behind it.
    gate: std::sync::mpsc::Receiver<()>,
}

impl StateMachine for Buffered {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        self.gate.recv().unwrap();
        self.pending += 1;
        Bytes::new()
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.committed += std::mem::take(&mut self.pending);
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        assert_eq!(self.pending, 0, "the hash would be stale");
        Some(self.committed.into())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(Encoded([self.committed])))
    }
}

#[tokio::test]
async fn flush_precedes_reads_snapshots_and_hashes() {
    for hash_every in [NonZeroU64::MAX, NonZeroU64::MIN] {
        let (open, gate) = std::sync::mpsc::channel();
        let builder =
            Node::builder(NodeId(1)).store(alone()).request_timeout(LONG).compare_state_every(hash_every);
        let node = builder.start(Buffered { committed: 0, pending: 0, gate }).await.unwrap();
        within(node.read(|_| ())).await.unwrap();
        let committed = |index| node.until(move |now| now.commit >= Index(index));
        // The worker waits in the first command, and then takes the second one and both reads together.
        let second = async {
            committed(2).await.unwrap();
            node.propose("second").await
        };
        let reads = async {
            committed(3).await.unwrap();
            let release = async {
                while node.status().await.unwrap().counts.reads < 3 {
                    tokio::task::yield_now().await;
                }
                (0..2).for_each(|_| open.send(()).unwrap());
            };
            tokio::join!(node.read(|machine| machine.committed), node.freeze(), release)
        };
        let (_, _, (read, frozen, ())) =
            within(async { tokio::join!(node.propose("first"), second, reads) }).await;
        let ((at, frozen), mut bytes) = (frozen.unwrap(), Vec::new());
        frozen.write(&mut bytes).unwrap();
        assert_eq!((read, at.last.index, bytes), (Ok(2), Index(3), vec![2]));
    }
}
