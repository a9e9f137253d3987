//! Protections against incomplete state machines and commands that a replica cannot apply.

use std::{
    num::NonZeroU64,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{Entry, Frozen, Index, NodeId, Source, StateError, StateMachine};
use quorate_runtime_tokio::{
    Builder, Host, MemoryStore, Node, ProposeError, SnapshotPolicy, StartError, StopReason,
    sessions::{Client, Limits, Sessions},
};
use tokio::time::sleep;

use crate::support::{Encoded, GROUP, alone, virtual_host, warnings, within};

/// Counts commands. It has `freeze`, but neither `restore` nor `state_hash`.
#[derive(Default)]
struct Count {
    count: u8,
    untidy: bool,
    failed: bool,
    seen: Arc<Mutex<Vec<Bytes>>>,
}

impl StateMachine for Count {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.seen.lock().unwrap().push(entry.payload.clone());
        self.count += 1;
        self.untidy = entry.payload == "litter";
        self.failed |= entry.payload == "unknown";
        Bytes::new()
    }

    fn apply_error(&self) -> Option<StateError> {
        self.failed.then(|| "upgrade this node".into())
    }

    fn is_tidy(&self) -> bool {
        !self.untidy
    }

    fn tidy(&mut self) {
        self.untidy = false;
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(Encoded([self.count])))
    }
}

type Restore = fn(&mut u8, &mut dyn Source) -> Result<(), StateError>;

/// Counts commands, and restores with the given function.
pub(crate) struct Custom(pub(crate) u8, pub(crate) Restore);

impl StateMachine for Custom {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        self.0 += 1;
        Bytes::new()
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(Encoded([self.0])))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        (self.1)(&mut self.0, state)
    }
}

/// Runs everything on the test's thread, so that a sleep ends only when the node has nothing left to do.
fn builder<S: StateMachine>(store: &MemoryStore) -> (Host, Builder<S>) {
    let host = virtual_host(NodeId(1)).start(store.clone()).unwrap();
    let policy = SnapshotPolicy { keep_entries: 0, keep_bytes: 0, ..SnapshotPolicy::manual() };
    let builder = host.group(GROUP).snapshots(policy);
    (host, builder)
}

/// Takes a snapshot, and returns the log's base once the node is idle.
async fn base_after_snapshot<S: StateMachine>(node: &Node<S>) -> Index {
    within(node.snapshot()).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    node.status().await.unwrap().raft.base.index
}

#[tokio::test(start_paused = true)]
async fn a_wrapped_machine_without_restore_keeps_its_log_and_restarts() {
    let (store, warnings) = (alone(), warnings());
    for run in 1..=3 {
        let (host, builder) = builder(&store);
        let node = builder.start(Sessions::new(Count::default(), Limits::default()).unwrap()).await.unwrap();
        Client::<Count>::new(node.clone()).propose("add").await.unwrap();
        assert_eq!(node.read(|sessions| sessions.machine().count).await, Ok(run));
        assert_eq!(base_after_snapshot(&node).await, Index(0));
        assert_eq!(warnings("cannot restore its own snapshot"), usize::from(run));
        within(host.shutdown()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_is_compacted_only_if_restore_works() {
    let cases: [(Restore, bool); 4] = [
        (
            |count, state| {
                let mut read = [0];
                state.read(&mut read)?;
                *count = Some(read[0]).filter(|read| *read > 100).ok_or("an empty snapshot")?;
                Ok(())
            },
            true,
        ),
        (|count, state| state.read(std::slice::from_mut(count)).map(drop), true),
        (|_, _| Err("not supported".into()), false),
        (|_, _| panic!("not written yet"), false),
    ];
    for (restore, works) in cases {
        let (store, warnings) = (alone(), warnings());
        for run in 1..=2 {
            let (host, builder) = builder(&store);
            let node = builder.start(Custom(100, restore)).await.unwrap();
            node.propose("add").await.unwrap();
            assert_eq!(node.read(|custom| custom.0).await, Ok(100 + run));
            assert_eq!(base_after_snapshot(&node).await > Index(0), works);
            within(host.shutdown()).await;
        }
        assert_eq!(warnings("cannot restore its own snapshot") == 0, works);
    }
}

#[tokio::test(start_paused = true)]
async fn a_machine_damaged_by_its_failed_restore_does_not_start() {
    let (_host, builder) = builder(&alone());
    let damaging = Custom(100, |count, _| {
        *count = 0;
        Err("bad header".into())
    });
    let Err(StartError::Restore { source, .. }) = builder.start(damaging).await else { panic!("it started") };
    assert!(source.to_string().ends_with("changed that state: bad header"), "{source}");
}

#[tokio::test(start_paused = true)]
async fn comparing_without_a_hash_warns_once_unless_cleanup_is_pending() {
    let (warnings, (_host, builder)) = (warnings(), builder(&alone()));
    let every = NonZeroU64::new(2).unwrap();
    let node = builder.compare_state_every(every).start(Count::default()).await.unwrap();
    for (command, expected) in [("litter", 0), ("add", 1)] {
        for _ in 0..6 {
            node.propose(command).await.unwrap();
        }
        assert_eq!(warnings("returned no hash"), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_answered_or_applied_after_an_apply_error() {
    let (_host, builder) = builder(&alone());
    let machine = Count::default();
    let seen = machine.seen.clone();
    let node = builder.start(machine).await.unwrap();
    node.propose("first").await.unwrap();
    let (before, failed, after, read) = tokio::join!(
        biased;
        node.propose("before"),
        node.propose("unknown"),
        node.propose("after"),
        node.read_with(quorate_runtime_tokio::Consistency::AtLeast(Index(4)), |count| count.count),
    );
    assert!(before.is_ok(), "{before:?}");
    assert!(matches!(failed, Err(ProposeError::Unknown { .. })), "{failed:?}");
    assert!(matches!(after, Err(ProposeError::Unknown { .. })), "{after:?}");
    assert!(read.is_err(), "{read:?}");
    let why = within(node.stopped()).await.why;
    let StopReason::StateMachine { at, message } = why else { panic!("{why}") };
    assert_eq!((at.index, &*message), (Index(4), "upgrade this node"));
    assert_eq!(*seen.lock().unwrap(), ["first", "before", "unknown"]);
}
