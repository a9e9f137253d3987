//! Snapshots of a large state in memory: followers take turns, and the leader stores one of theirs.

use std::{
    cell::{Cell, RefCell},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use quorate::{
    App, Builder, Node,
    core::{Entry, Frozen, Index, Sink, Source, StateError, StateMachine},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::support::until;

/// A snapshot is due after this many entries.
const ENTRIES: u64 = 50;

/// The turn of each follower, for a state of this size.
const TURN: Duration = Duration::from_secs(1);

thread_local! {
    /// Which node has cloned its state, and when. In virtual time, all nodes run on the test's thread.
    static CLONES: RefCell<Vec<(usize, Instant)>> = const { RefCell::new(Vec::new()) };
}

#[derive(Serialize, Deserialize)]
struct Total<const IS_HASHED: bool = true> {
    total: u64,
    /// Set by a read. `None` once the state has been decoded again.
    #[serde(skip)]
    position: Cell<Option<usize>>,
}

impl<const IS_HASHED: bool> Clone for Total<IS_HASHED> {
    fn clone(&self) -> Self {
        CLONES.with_borrow_mut(|clones| {
            clones.extend(self.position.get().map(|position| (position, Instant::now())));
        });
        Self { total: self.total, position: self.position.clone() }
    }
}

impl<const IS_HASHED: bool> App for Total<IS_HASHED> {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {
        self.total += 1;
    }

    fn state_hash(&self) -> Option<u64> {
        IS_HASHED.then_some(self.total)
    }
}

fn count_as_large(builder: Builder) -> Builder {
    builder.hooks(|hooks| hooks.large_state_bytes = Some(0)).config(|config| {
        config.snapshots.entries = ENTRIES;
        config.snapshots.keep_entries = 0;
    })
}

/// Starts `nodes` nodes whose state counts as large. Node 0 leads.
async fn start<const IS_HASHED: bool>(
    nodes: usize,
    configure: fn(Builder, usize) -> Builder,
) -> Cluster<Total<IS_HASHED>> {
    let cluster = Cluster::start_with(nodes, move |builder, position| {
        configure(count_as_large(builder), position).start(Total { total: 0, position: Cell::new(None) })
    });
    let cluster = cluster.await.unwrap();

    // The cluster has formed.
    sleep(Duration::from_secs(20)).await;
    let leader = cluster.leader().await;
    if leader != 0 {
        cluster.node(leader).raft().transfer_leadership(Some(cluster.node(0).id())).await.unwrap();
    }
    assert_eq!(cluster.leader().await, 0);

    for position in 0..nodes {
        cluster.node(position).read(move |state| state.position.set(Some(position))).await.unwrap();
    }
    CLONES.take();
    cluster
}

fn followers_take_none(builder: Builder, position: usize) -> Builder {
    builder.config(|config| config.snapshots.automatic = position == 0)
}

/// Makes a snapshot due on every node.
async fn write<const IS_HASHED: bool>(node: &Node<Total<IS_HASHED>>) {
    for _ in 0..ENTRIES {
        node.propose(()).await.unwrap();
    }
}

async fn log_base<const IS_HASHED: bool>(node: &Node<Total<IS_HASHED>>) -> Index {
    node.raft().status().await.unwrap().raft.base.index
}

async fn until_compacted<const IS_HASHED: bool>(node: &Node<Total<IS_HASHED>>) {
    until(async || log_base(node).await >= Index(ENTRIES / 2)).await;
}

fn clones_of(position: usize) -> Vec<Instant> {
    CLONES.with_borrow(|clones| clones.iter().filter(|it| it.0 == position).map(|it| it.1).collect())
}

async fn compact_without_cloning<const IS_HASHED: bool>() {
    let mut cluster = start::<IS_HASHED>(3, |builder, _| builder).await;
    write(cluster.node(0)).await;
    until_compacted(cluster.node(0)).await;

    assert_eq!(clones_of(0), []);
    assert_eq!(
        cluster.node(0).read(|state| state.position.get()).await.unwrap(),
        Some(0),
        "it restored nothing"
    );

    cluster.restart([0]).await.unwrap();
    let state = cluster.node(0).read(|state| (state.total, state.position.get())).await.unwrap();
    assert_eq!(state, (ENTRIES, None));
    assert_eq!(cluster.node(0).raft().snapshot_counts().received, 0, "it started from its own store");
}

#[tokio::test(start_paused = true)]
async fn the_leader_compacts_without_cloning_and_restarts_from_that_snapshot() {
    compact_without_cloning::<true>().await;
}

#[tokio::test(start_paused = true)]
async fn so_does_the_leader_of_a_state_without_a_hash() {
    compact_without_cloning::<false>().await;
}

#[tokio::test(start_paused = true)]
async fn the_leader_takes_its_own_if_no_follower_supplies_one() {
    let cluster = start::<true>(3, followers_take_none).await;
    write(cluster.node(0)).await;
    sleep(2 * TURN).await;
    assert_eq!(clones_of(0), [], "it waits for the followers first");

    until_compacted(cluster.node(0)).await;
    assert_eq!(clones_of(0).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_sole_node_does_not_wait() {
    let cluster = start::<true>(1, |builder, _| builder).await;
    write(cluster.node(0)).await;
    sleep(TURN / 2).await;
    assert!(log_base(cluster.node(0)).await >= Index(ENTRIES / 2));
}

#[tokio::test(start_paused = true)]
async fn a_requested_snapshot_does_not_wait_for_the_followers() {
    let cluster = start::<true>(3, followers_take_none).await;
    write(cluster.node(0)).await;

    let began = Instant::now();
    cluster.node(0).raft().snapshot().await.unwrap();
    assert!(began.elapsed() < TURN, "{:?}", began.elapsed());
    assert_eq!(clones_of(0).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_leader_of_a_hand_written_machine_takes_its_own() {
    struct Empty;

    impl StateMachine for Empty {
        type Command = Bytes;
        type Reply = Bytes;

        fn apply(&mut self, _: &Entry) -> Bytes {
            Bytes::new()
        }

        fn state_hash(&self) -> Option<u64> {
            Some(0)
        }

        fn freeze(&self) -> Option<Box<dyn Frozen>> {
            Some(Box::new(Self))
        }

        fn restore(&mut self, _: &mut dyn Source) -> Result<(), StateError> {
            Ok(())
        }
    }

    impl Frozen for Empty {
        fn write(&self, _: &mut dyn Sink) -> Result<(), StateError> {
            Ok(())
        }
    }

    let cluster = Cluster::start_with(3, |builder, _| count_as_large(builder).start_machine(|| Empty));
    let cluster = cluster.await.unwrap();
    sleep(Duration::from_secs(20)).await;

    let leader = cluster.node(cluster.leader().await);
    for _ in 0..ENTRIES {
        leader.propose(Bytes::new()).await.unwrap();
    }
    until(async || leader.raft().status().await.unwrap().raft.base.index >= Index(ENTRIES / 2)).await;
    assert_eq!(leader.raft().snapshot_counts().received, 0);
}

#[tokio::test(start_paused = true)]
async fn followers_do_not_clone_at_the_same_time() {
    let cluster = start::<true>(5, |builder, _| builder).await;
    write(cluster.node(0)).await;
    for position in 1..5 {
        until_compacted(cluster.node(position)).await;
    }

    let mut times: Vec<_> = (1..5).flat_map(clones_of).collect();
    times.sort();
    assert_eq!(times.len(), 4);
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] > TURN / 2), "{times:?}");
}

/// In real time, because a hash takes no virtual time.
#[tokio::test]
async fn a_slow_hash_is_computed_only_for_the_comparisons_in_the_log() {
    static HASHES: AtomicU64 = AtomicU64::new(0);

    #[derive(Clone, Serialize, Deserialize)]
    struct Slow;

    impl App for Slow {
        type Command = ();
        type Reply = ();

        fn apply(&mut self, (): ()) {}

        fn state_hash(&self) -> Option<u64> {
            HASHES.fetch_add(1, Relaxed);
            std::thread::sleep(Duration::from_millis(10));
            Some(0)
        }
    }

    let start = |builder: Builder, _| builder.config(|config| config.state_hash_every = Some(1)).start(Slow);
    let cluster = Cluster::start_with(1, start).await.unwrap();

    let before = HASHES.load(Relaxed);
    for _ in 0..ENTRIES {
        cluster.node(0).propose(()).await.unwrap();
    }
    let hashes = HASHES.load(Relaxed) - before;
    assert!(hashes < ENTRIES / 2, "{hashes}");
}
