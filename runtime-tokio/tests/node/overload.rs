//! Behaviour under overload.

use std::{
    sync::mpsc,
    task::{Context, Waker},
    time::Duration,
};

use quorate_core::{Index, NodeId, RoleKind};
use quorate_runtime_tokio::{
    Builder, Consistency, MemoryStore, Node, ProposeError, ReadError, SnapshotError, SnapshotPolicy,
};
use tokio::{
    sync::oneshot,
    task::{JoinHandle, JoinSet},
    time::sleep,
};

use crate::support::{
    Cluster, LONG, Place, Words, alone, spawn_propose, start_alone, start_alone_with, until, until_status,
    virtual_host, within,
};

/// Proposes all at once, and says how many were done, and how many refused as overloaded.
async fn storm(node: &Node<Words>, words: impl IntoIterator<Item = String>) -> (usize, usize) {
    let proposers: Vec<_> = words.into_iter().map(|word| spawn_propose(node, word)).collect();
    let (mut done, mut refused) = (0, 0);
    for proposer in proposers {
        match within(proposer).await.unwrap() {
            Ok(_) => done += 1,
            Err(ProposeError::Overloaded { what }) => {
                assert!(what.contains("would exceed the limit"), "{what}");
                refused += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    (done, refused)
}

/// Has a read hold up the state machine, until what is returned first is dropped.
pub(crate) async fn hold(node: &Node<Words>) -> (mpsc::Sender<()>, JoinHandle<Result<bool, ReadError>>) {
    let (go, gate) = mpsc::channel();
    let (blocks, blocked) = oneshot::channel();
    let wait = move |_: &Words| blocks.send(()).is_ok() && gate.recv().is_err();
    let reader = node.clone();
    let reading = tokio::spawn(async move { reader.read_stale(wait).await });
    within(blocked).await.unwrap();
    (go, reading)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_share_commits() {
    let store = alone();
    store.set_commit_time(Duration::from_millis(1));
    let node = start_alone(&store).await;
    node.propose("first").await.unwrap();
    let mut proposers = JoinSet::new();
    for proposer in 0..64 {
        let node = node.clone();
        proposers.spawn(async move {
            for n in 0..20 {
                node.propose(format!("{proposer}.{n}")).await.unwrap();
            }
        });
    }
    within(proposers.join_all()).await;
    let counts = node.status().await.unwrap().counts;
    assert_eq!(counts.proposals, 1 + 64 * 20);
    assert!(counts.batches < counts.proposals, "{counts:?}");
    assert!(store.commits() * 4 < counts.proposals, "{} commits for {counts:?}", store.commits());
    assert_eq!(counts.commits, store.commits());
    assert!(counts.writes >= counts.commits);
    let mut words = node.read(Words::texts).await.unwrap();
    words.sort_unstable();
    words.dedup();
    assert_eq!(words.len(), 1281, "each exactly once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_pending_proposals() {
    let store = alone();
    let node = limited(&store, |node| node.max_pending(10)).await;
    store.set_commit_time(Duration::from_millis(20));
    let (done, refused) = storm(&node, (0..500).map(|n| format!("{n}"))).await;
    assert_eq!(done + refused, 500);
    assert!(refused > 0 && done >= 10, "{done} done, {refused} refused");
    let counts = node.status().await.unwrap().counts;
    assert_eq!(counts.overloaded as usize, refused);
    // What was refused did not happen, and when the storm is over there is room again.
    store.set_commit_time(Duration::ZERO);
    assert_eq!(node.propose("after").await, Ok(Place(done as u64 + 1)));
}

/// An answered request must free its slot before the caller resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sequential_requests_fit_a_limit_of_one() {
    let node = limited(&alone(), |node| node.max_pending(1)).await;
    for n in 0..500 {
        assert_eq!(within(node.propose(format!("{n}"))).await, Ok(Place(n + 1)));
        assert_eq!(within(node.read(|words| words.words.len() as u64)).await, Ok(n + 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_proposals_count_as_pending_until_applied() {
    let node = limited(&alone(), |node| node.max_pending(3)).await;
    let (go, reading) = hold(&node).await;
    let proposers = ["a", "b", "c"].map(|word| spawn_propose(&node, word));
    // With the leader's first entry.
    within(node.until(|now| now.commit.0 == 4)).await.unwrap();
    let outcome = within(node.propose("one too many")).await;
    assert!(matches!(outcome, Err(ProposeError::Overloaded { .. })), "{outcome:?}");
    drop(go);
    assert_eq!(within(reading).await.unwrap(), Ok(true));
    for proposer in proposers {
        assert!(within(proposer).await.unwrap().is_ok());
    }
    assert_eq!(within(node.propose("room again")).await, Ok(Place(4)));
}

/// Their replies are ready, but their callers never poll them.
#[tokio::test(start_paused = true)]
async fn unpolled_proposals_do_not_cause_overload() {
    let patience = Duration::from_secs(4);
    let node =
        limited(&alone(), |node| node.virtual_host(virtual_host(NodeId(1))).request_timeout(patience)).await;
    let mut idle: Vec<_> = (0..300).map(|n| Box::pin(node.propose(format!("{n}")))).collect();
    let mut context = Context::from_waker(Waker::noop());
    for proposing in &mut idle {
        assert!(proposing.as_mut().poll(&mut context).is_pending());
    }
    // With the leader's first entry.
    within(node.until_applied(Index(301))).await.unwrap();
    // More than a quarter of the time that they have: as if there were too much to do.
    sleep(Duration::from_millis(1_100)).await;
    assert_eq!(within(node.propose("another")).await, Ok(Place(301)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_uncommitted_bytes() {
    let store = alone();
    let node = limited(&store, |node| node.config(|config| config.max_uncommitted_bytes = 4096)).await;
    store.set_commit_time(Duration::from_millis(20));
    let (done, refused) = storm(&node, (0..200).map(|n| format!("{n:0>500}"))).await;
    assert_eq!(done + refused, 200);
    assert!(refused > 0 && done > 0, "{done} done, {refused} refused");
    store.set_commit_time(Duration::ZERO);
    assert_eq!(node.propose("after").await, Ok(Place(done as u64 + 1)));
}

/// The log runs ahead of the state machine, but pending proposals stay bounded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_state_machine_causes_backpressure() {
    let node = limited(&alone(), |node| {
        node.max_pending(20).config(|config| {
            config.max_applying_bytes = 40;
            config.max_cached_bytes = 40;
        })
    })
    .await;
    let (done, refused) = storm(&node, (0..300).map(|_| "slow".to_owned())).await;
    assert_eq!(done + refused, 300);
    assert!(refused > 0 && done >= 20, "{done} done, {refused} refused");
    assert_eq!(node.propose("after").await, Ok(Place(done as u64 + 1)));
    // What was committed meanwhile had left the cache, and was read again.
    assert!(node.status().await.unwrap().counts.loads > 0);
}

#[tokio::test(start_paused = true)]
async fn proposals_during_a_write_form_one_batch() {
    let cluster = Cluster::in_virtual_time(1).started(|builder| builder).await;
    let node = cluster.node(NodeId(1));
    node.propose("first").await.unwrap();
    let before = node.status().await.unwrap().counts.batches;
    cluster.set_store_time(NodeId(1), Duration::from_millis(200));
    let mut proposers = JoinSet::new();
    for n in 0..20 {
        let proposer = node.clone();
        proposers.spawn(async move { proposer.propose(format!("{n}")).await });
        sleep(Duration::from_millis(2)).await;
    }
    assert!(within(proposers.join_all()).await.iter().all(Result::is_ok));
    let batches = node.status().await.unwrap().counts.batches - before;
    // The first proposal is written alone, and the others wait for that write.
    assert!(batches <= 2, "{batches} for 20 proposals");
}

/// They could not commit before the previous batch anyway.
#[tokio::test(start_paused = true)]
async fn proposals_wait_for_the_previous_commit_unless_the_batch_is_full() {
    let mut cluster = patient_cluster().await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    // Disks take longer than the way to the others: it pays to wait.
    cluster.ids().into_iter().for_each(|id| cluster.set_store_time(id, Duration::from_millis(50)));
    for _ in 0..12 {
        within(node.propose("before")).await.unwrap();
    }
    let before = node.status().await.unwrap().counts.batches;
    cluster.network.isolate(leader);
    let mut proposers = JoinSet::new();
    for n in 0..20 {
        let proposer = node.clone();
        proposers.spawn(async move { proposer.propose(format!("{n}")).await });
        sleep(Duration::from_millis(15)).await;
    }
    let meanwhile = node.status().await.unwrap().counts.batches - before;
    // Many are worth a batch of their own, without waiting.
    for n in 0..150 {
        let proposer = node.clone();
        proposers.spawn(async move { proposer.propose(format!("one of many, {n}")).await });
    }
    until_status(node, |status| status.counts.batches > before + meanwhile).await;
    cluster.network.heal();
    assert!(within(proposers.join_all()).await.iter().all(Result::is_ok));
    assert!(meanwhile <= 2, "{meanwhile} batches left, though the first was not committed");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn reads_during_a_read_index_round_share_the_next() {
    let mut cluster = patient_cluster().await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    within(node.propose("a")).await.unwrap();
    cluster.network.isolate(leader);
    let mut readers = JoinSet::new();
    for _ in 0..20 {
        let reader = node.clone();
        readers.spawn(async move { reader.read(|words: &Words| words.words.len()).await });
        sleep(Duration::from_millis(2)).await;
    }
    cluster.network.heal();
    assert!(within(readers.join_all()).await.into_iter().all(|read| read == Ok(1)));
    let counts = node.status().await.unwrap().counts;
    assert_eq!(counts.reads, 20);
    assert!(counts.read_batches <= 5, "{} questions", counts.read_batches);
    cluster.shutdown().await;
}

/// The followers commit entries that the leader has not persisted, which must stay bounded too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_leader_disk_causes_backpressure() {
    let limit = |config: &mut quorate_core::Config| {
        config.max_unpersisted_bytes = 5000;
        // What has gathered goes to the core in pieces of this.
        config.max_append_bytes = 1000;
    };
    // Slow is not stuck: it is to lead on.
    let lead_on = Duration::from_secs(60);
    let cluster = Cluster::start_with(3, |builder| builder.config(limit).disk_stall_timeout(lead_on)).await;
    let leader = cluster.leader().await;
    cluster.stores[&leader].set_commit_time(Duration::from_millis(200));
    let (done, refused) = storm(cluster.node(leader), (0..200).map(|n| format!("{n:0>500}"))).await;
    assert_eq!(done + refused, 200);
    assert!(refused > 0 && done > 0, "{done} done, {refused} refused");
    cluster.stores[&leader].set_commit_time(Duration::ZERO);
    assert_eq!(cluster.converged().await.len(), done);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_pending_reads() {
    let node = limited(&alone(), |node| node.max_pending(10)).await;
    let (go, first) = hold(&node).await;
    // Linearizable ones get their read index, and wait for the state machine like the others.
    let mut readers = JoinSet::new();
    for n in 0..200 {
        let node = node.clone();
        let read = |words: &Words| words.words.len();
        readers.spawn(
            async move { if n % 2 == 0 { node.read(read).await } else { node.read_stale(read).await } },
        );
    }
    for _ in 0..191 {
        let outcome = within(readers.join_next()).await.unwrap().unwrap();
        assert!(matches!(outcome, Err(ReadError::Overloaded { .. })), "{outcome:?}");
    }
    // The driver is not held up by a read that blocks.
    assert_eq!(within(node.status()).await.unwrap().raft.role, RoleKind::Leader);
    drop(go);
    assert_eq!(within(first).await.unwrap(), Ok(true));
    for _ in 0..9 {
        assert_eq!(within(readers.join_next()).await.unwrap().unwrap(), Ok(0));
    }
    assert_eq!(node.status().await.unwrap().counts.overloaded, 191);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_are_exempt_from_the_read_limit() {
    let often = SnapshotPolicy {
        entries: 10,
        size_percent: 0,
        min_pause: Duration::ZERO,
        ..SnapshotPolicy::default()
    };
    let node = limited(&alone(), |node| node.max_pending(3).request_timeout(LONG).snapshots(often)).await;
    let mut readers = JoinSet::new();
    for n in 0..3 {
        let (reader, never) = (node.clone(), Consistency::AtLeast(Index(1_000 + n)));
        readers.spawn(async move { reader.read_with(never, |_| ()).await });
    }
    within(async { while node.status().await.unwrap().raft.pending < 3 {} }).await;
    let outcome = within(node.read_stale(|_| ())).await;
    assert!(matches!(outcome, Err(ReadError::Overloaded { .. })), "{outcome:?}");
    for n in 0..20 {
        within(node.propose(format!("{n}"))).await.unwrap();
    }
    until(|| (node.snapshot_counts().taken > 0).then_some(())).await;
}

/// It involves no other node, so the error must not mention a leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_read_timeout_blames_the_state_machine() {
    let patience = Duration::from_millis(500);
    let node = limited(&alone(), |node| node.request_timeout(patience)).await;
    let (go, reading) = hold(&node).await;
    let behind = ReadError::Behind { waited: patience };
    assert_eq!(within(node.read_stale(|_| ())).await, Err(behind.clone()));
    assert_eq!(within(reading).await.unwrap(), Err(behind));
    let outcome = within(node.snapshot()).await;
    let Err(SnapshotError::Failed { why }) = outcome else { panic!("{outcome:?}") };
    assert_eq!(why, "timed out after 500ms waiting for the state machine to freeze its state");
    drop(go);
    assert_eq!(within(node.propose("in time again")).await, Ok(Place(1)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_state_machine_causes_no_election() {
    let cluster =
        Cluster::start_with(3, |builder| builder.election_timeout(Duration::from_millis(600))).await;
    let leader = cluster.leader().await;
    let before = *cluster.node(leader).leadership().borrow();
    // Two seconds of applying, on every node.
    let (done, refused) = storm(cluster.node(leader), (0..100).map(|_| "slow".to_owned())).await;
    assert_eq!((done, refused), (100, 0));
    assert_eq!(*cluster.node(leader).leadership().borrow(), before);
    assert_eq!(cluster.converged().await.len(), 100);
}

/// Three nodes in virtual time, whose leader outlasts a short partition.
async fn patient_cluster() -> Cluster {
    Cluster::in_virtual_time(3).started(|builder| builder.election_timeout(Duration::from_secs(5))).await
}

async fn limited(store: &MemoryStore, limit: impl FnOnce(Builder<Words>) -> Builder<Words>) -> Node<Words> {
    let node = start_alone_with(store, limit).await;
    // It leads from here on.
    node.read(|_| ()).await.unwrap();
    node
}
