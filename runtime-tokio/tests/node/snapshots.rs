//! Taking, sending and installing snapshots, and log compaction.

use std::{
    io,
    num::NonZeroU64,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll},
    thread,
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{
    ChangeOp, Entry, Frozen, GroupId, Index, LogId, Membership, MembershipChange, NodeId, RoleKind, Run,
    Sink, Source, StateError, StateMachine, Term,
};
use quorate_runtime_tokio::{
    BoxStream, Builder, Host, MemoryStore, Node, SnapshotError, SnapshotLimits, SnapshotPolicy,
    SnapshotSourcing, StartError, StopReason,
};
use tokio::{
    io::{AsyncWrite, WriteHalf},
    sync::mpsc,
    task::yield_now,
    time::sleep,
};

use crate::{
    overload::hold,
    record::Nothing,
    safeguards::Custom,
    support::{
        Cluster, ELECTION, GROUP, Place, Words, alone, spawn_propose, start_alone, start_alone_with, until,
        until_status, within,
    },
    tap::Tap,
};

/// Takes one every 100 entries, and keeps 20.
fn often() -> SnapshotPolicy {
    SnapshotPolicy {
        entries: 100,
        size_percent: 0,
        min_pause: Duration::ZERO,
        keep_entries: 20,
        ..SnapshotPolicy::default()
    }
}

fn small_chunks() -> SnapshotLimits {
    SnapshotLimits { chunk_bytes: 4 << 10, sync_bytes: 4 << 10, ..SnapshotLimits::default() }
}

async fn start(cluster: &mut Cluster, id: NodeId, limits: &SnapshotLimits) {
    let limits = limits.clone();
    cluster.start_node(id, |builder| builder.snapshots(often()).snapshot_limits(limits)).await;
}

async fn cluster(limits: &SnapshotLimits) -> Cluster {
    Cluster::start_with(3, |builder| builder.snapshots(often()).snapshot_limits(limits.clone())).await
}

/// Words of 1,000 bytes or so, no two the same.
async fn propose<S: StateMachine<Command = Bytes>>(node: &Node<S>, words: std::ops::Range<u32>) {
    for n in words {
        within(node.propose(Bytes::from(format!("{n:-<1000}")))).await.unwrap();
    }
}

fn entries(store: &MemoryStore, group: GroupId) -> u64 {
    store.log(group).iter().map(Run::count).sum()
}

/// Cuts a node off, and has the others go on until what it lacks is gone. Returns who leads.
async fn leave_behind(cluster: &Cluster, left: NodeId, words: std::ops::Range<u32>) -> NodeId {
    cluster.network.isolate(left);
    let others = cluster.others(left);
    let leader = cluster.leader_of(&others).await;
    let before = cluster.node(leader).status().await.unwrap().raft.last.index;
    propose(cluster.node(leader), words).await;
    for id in others {
        until_status(cluster.node(id), |status| status.raft.base.index > before).await;
    }
    leader
}

/// How many commands a node has applied itself, and how many words it has.
async fn applied(node: &Node<Words>) -> (usize, usize) {
    node.read(|machine: &Words| (machine.applied, machine.words.len())).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_bound_the_log_and_shorten_restarts() {
    let store = alone();
    let builder = || Node::builder(NodeId(1)).store(store.clone()).snapshots(often());
    let node = builder().start(Words::default()).await.unwrap();
    for round in 0..20 {
        propose(&node, round * 100..(round + 1) * 100).await;
        until(|| (entries(&store, GROUP) < 300).then_some(())).await;
    }
    let counts = node.snapshot_counts();
    assert!((2..=20).contains(&counts.taken) && counts.takes_failed == 0, "{counts:?}");
    let status = node.status().await.unwrap().raft;
    assert!(status.snapshot.index.0 - status.base.index.0 >= 20, "some are kept: {status:?}");
    within(node.shutdown()).await;
    drop(node);
    let node = builder().start(Words::default()).await.unwrap();
    let (applied, words) = applied(&node).await;
    assert_eq!(words, 2_000);
    assert!(applied < 300, "{applied} were applied again");
    within(node.shutdown()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_trigger_by_size_and_can_be_disabled() {
    let store = alone();
    let bytes = SnapshotPolicy { entries: u64::MAX, bytes: 50_000, keep_bytes: 5_000, ..often() };
    let node = start_alone_with(&store, |builder| builder.snapshots(bytes)).await;
    propose(&node, 0..200).await;
    until(|| (entries(&store, GROUP) < 120).then_some(())).await;
    within(node.shutdown()).await;

    let store = alone();
    let off = SnapshotPolicy { automatic: false, ..often() };
    let node = start_alone_with(&store, |builder| builder.snapshots(off)).await;
    propose(&node, 0..300).await;
    assert_eq!((entries(&store, GROUP), node.snapshot_counts().taken), (301, 0));
    within(node.shutdown()).await;
}

#[tokio::test]
async fn manual_snapshot_returns_its_log_position() {
    let store = alone();
    let node = start_alone(&store).await;
    propose(&node, 0..3).await;
    let last = within(node.snapshot()).await.unwrap();
    assert_eq!(last, LogId::new(Term(1), Index(4)));
    assert_eq!(within(node.snapshot()).await, Ok(last), "nothing has happened since");
    propose(&node, 3..4).await;
    let (one, two) = within(async { tokio::join!(node.snapshot(), node.snapshot()) }).await;
    assert_eq!((one, two), (Ok(LogId::new(Term(1), Index(5))), Ok(LogId::new(Term(1), Index(5)))));
    assert_eq!(node.status().await.unwrap().raft.snapshot.index, Index(5));
    assert_eq!((node.snapshot_counts().taken, node.snapshot_progress()), (2, vec![]));
    within(node.shutdown()).await;
    assert!(matches!(node.snapshot().await, Err(SnapshotError::Stopped(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_follower_installs_a_snapshot_during_writes() {
    let mut cluster = cluster(&small_chunks()).await;
    let left = cluster.others(cluster.leader().await)[0];
    let leader = leave_behind(&cluster, left, 0..400).await;
    cluster.network.heal();
    propose(cluster.node(leader), 400..600).await;
    assert_eq!(cluster.converged().await.len(), 600);
    let (applied, words) = applied(cluster.node(left)).await;
    assert!(applied < 500, "{applied} of {words} it has applied itself");
    let sent: u64 = cluster.nodes.values().map(|node| node.snapshot_counts().sent_bytes).sum();
    let received = cluster.node(left).snapshot_counts();
    assert!(sent > 0 && received.received > 0, "{sent} bytes sent, {received:?}");
    // It starts from there, too.
    within(cluster.nodes.remove(&left).unwrap().shutdown()).await;
    start(&mut cluster, left, &small_chunks()).await;
    assert_eq!(cluster.converged().await.len(), 600);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_joins_by_a_snapshot() {
    let mut cluster = cluster(&small_chunks()).await;
    let leader = cluster.leader().await;
    propose(cluster.node(leader), 0..300).await;
    until(|| (entries(&cluster.stores[&leader], GROUP) < 250).then_some(())).await;
    let new = NodeId(4);
    cluster.stores.insert(new, MemoryStore::new(Membership::of_voters(cluster.ids())));
    start(&mut cluster, new, &small_chunks()).await;
    let change = MembershipChange::new(vec![ChangeOp::Join(new)]);
    within(cluster.node(leader).change_membership(change)).await.unwrap();
    until(|| (entries(&cluster.stores[&new], GROUP) > 0).then_some(())).await;
    propose(cluster.node(leader), 300..310).await;
    assert_eq!(cluster.converged().await.len(), 310);
    let (applied, _) = applied(cluster.node(new)).await;
    assert!(applied < 250, "{applied} it has applied itself");
    assert!(cluster.node(new).status().await.unwrap().raft.membership.contains(new));
    cluster.shutdown().await;
}

/// A stream that breaks after `left` bytes.
struct Short {
    inner: WriteHalf<BoxStream>,
    left: usize,
}

impl AsyncWrite for Short {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let part = buf.len().min(self.left);
        if part == 0 {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let polled = Pin::new(&mut self.inner).poll_write(cx, &buf[..part]);
        if let Poll::Ready(Ok(written)) = &polled {
            self.left -= written;
        }
        polled
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_transfer_resumes() {
    let mut cluster = Cluster::of(3);
    let opened = Arc::new(AtomicU64::new(0));
    for id in cluster.ids() {
        let (opened, mut brittle) = (opened.clone(), Tap::new(cluster.network.transport(id)));
        brittle.wrap_stream = Arc::new(move |stream| {
            let left = if opened.fetch_add(1, SeqCst) < 5 { 60_000 } else { usize::MAX };
            let (reader, inner) = tokio::io::split(stream);
            Box::new(tokio::io::join(reader, Short { inner, left }))
        });
        let change = |builder: Builder<Words>| builder.snapshots(often()).snapshot_limits(small_chunks());
        cluster.start_over(id, Arc::new(brittle), change).await;
    }
    let left = cluster.others(cluster.leader().await)[0];
    // Its state is of about 400 KB.
    leave_behind(&cluster, left, 0..400).await;
    cluster.network.heal();
    assert_eq!(cluster.converged().await.len(), 400);
    let received = cluster.node(left).snapshot_counts();
    assert!(opened.load(SeqCst) >= 6 && received.receives_failed >= 5, "{received:?}");
    // Each attempt alone would have needed all of it: what is staged twice is less than a chunk for each cut.
    let state = cluster.node(left).read(|words: &Words| words.words.len() * 1_001).await.unwrap() as u64;
    assert!(received.received_bytes < state + 6 * (64 << 10), "{received:?} of {state}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_transfer_blocks_no_writes_and_causes_no_election() {
    let slow = SnapshotLimits { receive_rate: NonZeroU64::new(200_000), ..small_chunks() };
    let mut cluster = cluster(&slow).await;
    let left = cluster.others(cluster.leader().await)[0];
    let leader = leave_behind(&cluster, left, 0..300).await;
    cluster.network.heal();
    // Who was cut off may have a later term: then there is an election, and it is over before the transfer begins.
    let receiving = || cluster.node(left).snapshot_progress().into_iter().find(|entry| entry.done > 0);
    until(receiving).await;
    let leader = if cluster.node(leader).leadership().borrow().role == RoleKind::Leader {
        leader
    } else {
        cluster.leader().await
    };
    let term = cluster.node(leader).leadership().borrow().term;
    let mut meanwhile = 300;
    while receiving().is_some() {
        propose(cluster.node(leader), meanwhile..meanwhile + 1).await;
        meanwhile += 1;
    }
    assert!(meanwhile > 350, "only {} words could be written meanwhile", meanwhile - 300);
    assert_eq!(cluster.converged().await.len(), meanwhile as usize);
    assert_eq!(cluster.node(leader).leadership().borrow().term, term, "nobody else was elected");
    // What came after the snapshot was held back in the log: it was not needed twice.
    assert_eq!(cluster.node(left).snapshot_counts().received, 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_leader_completes_an_interrupted_transfer() {
    let slow = SnapshotLimits { receive_rate: NonZeroU64::new(100_000), ..small_chunks() };
    let mut cluster = cluster(&slow).await;
    let left = cluster.others(cluster.leader().await)[0];
    leave_behind(&cluster, left, 0..300).await;
    cluster.network.heal();
    let progress = until(|| {
        let progress = cluster.node(left).snapshot_progress();
        progress.into_iter().find(|entry| entry.done > 50_000)
    });
    progress.await;
    let leader = cluster.leader().await;
    within(cluster.nodes.remove(&leader).unwrap().shutdown()).await;
    assert_eq!(cluster.converged().await.len(), 300);
    let (applied, _) = applied(cluster.node(left)).await;
    assert!(applied < 300, "{applied} it has applied itself");
    start(&mut cluster, leader, &slow).await;
    assert_eq!(cluster.converged().await.len(), 300);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_follower_sends_its_snapshot_for_the_leader() {
    let always = SnapshotLimits { source: SnapshotSourcing::Always, ..small_chunks() };
    let mut cluster = cluster(&always).await;
    let left = cluster.others(cluster.leader().await)[0];
    let leader = leave_behind(&cluster, left, 0..400).await;
    // The leader sends its own snapshot if the other follower's is older than the start of its log.
    let last = within(cluster.node(leader).status()).await.unwrap().raft.last.index;
    for id in cluster.others(left) {
        within(cluster.node(id).until_applied(last)).await.unwrap();
        within(async { while cluster.node(id).snapshot().await.unwrap().index < last {} }).await;
    }
    cluster.network.heal();
    let leader = cluster.leader().await;
    propose(cluster.node(leader), 400..450).await;
    assert_eq!(cluster.converged().await.len(), 450);
    let counts: Vec<_> = cluster.nodes.values().map(|node| (node.id(), node.snapshot_counts())).collect();
    let helped = counts.iter().any(|(id, counts)| *id != leader && *id != left && counts.sent > 0);
    assert!(helped, "no other has sent one for {leader}: {counts:?}");
    let asked = cluster.node(leader).snapshot_counts();
    assert_eq!(asked.sent_bytes, 0, "{leader} has asked, and sent something itself: {counts:?}");
    cluster.shutdown().await;
}

/// The leader takes a newer snapshot while a follower's older one is in transit, and keeps the entries between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_keeps_the_log_after_a_relayed_snapshot() {
    let limits = SnapshotLimits {
        source: SnapshotSourcing::Always,
        receive_rate: NonZeroU64::new(200_000),
        ..small_chunks()
    };
    let asked = SnapshotPolicy { automatic: false, ..often() };
    let mut cluster =
        Cluster::start_with(3, |builder| builder.snapshots(asked.clone()).snapshot_limits(limits.clone()))
            .await;
    let left = cluster.others(cluster.leader().await)[0];
    cluster.network.isolate(left);
    let others = cluster.others(left);
    let leader = cluster.leader_of(&others).await;
    let helper = others.iter().copied().find(|id| *id != leader).unwrap();
    propose(cluster.node(leader), 0..300).await;
    let last = within(cluster.node(leader).status()).await.unwrap().raft.last.index;
    within(cluster.node(helper).until_applied(last)).await.unwrap();
    within(cluster.node(helper).snapshot()).await.unwrap();
    // The leader's is later, but the helper's is not before its log begins.
    propose(cluster.node(leader), 300..310).await;
    within(cluster.node(leader).snapshot()).await.unwrap();
    for id in others {
        until_status(cluster.node(id), |status| status.raft.base != LogId::ZERO).await;
    }
    cluster.network.heal();
    until(|| cluster.node(left).snapshot_progress().into_iter().find(|entry| entry.done > 0)).await;
    let leader = cluster.leader().await;
    propose(cluster.node(leader), 310..410).await;
    within(cluster.node(leader).snapshot()).await.unwrap();
    assert_eq!(cluster.converged().await.len(), 410);
    assert_eq!(cluster.node(left).snapshot_counts().received, 1, "what came after it was still there");
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_fails_while_it_receives_a_snapshot_stops_the_node() {
    let mut cluster = Cluster::in_virtual_time(3).started(|builder| builder.snapshots(often())).await;
    let follower = cluster.others(cluster.leader().await)[0];
    leave_behind(&cluster, follower, 0..300).await;

    // Nodes store each other's checkpoints some seconds after a commit. After that, only the snapshot touches the store.
    sleep(Duration::from_secs(30)).await;
    cluster.stores[&follower].fail("I/O error");
    cluster.network.heal();

    assert_eq!(within(cluster.node(follower).stopped()).await, crate::failure::storage("I/O error"));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_restore_of_a_received_snapshot_stops_the_node() {
    let mut cluster = Cluster::of(3);
    for id in [NodeId(1), NodeId(2)] {
        start(&mut cluster, id, &small_chunks()).await;
    }
    let leader = cluster.leader_of(&[NodeId(1), NodeId(2)]).await;
    propose(cluster.node(leader), 0..300).await;
    until(|| (entries(&cluster.stores[&leader], GROUP) < 250).then_some(())).await;
    let third = NodeId(3);
    let builder = || {
        Node::builder(third)
            .election_timeout(ELECTION)
            .transport(cluster.network.transport(third))
            .store(cluster.stores[&third].clone())
    };
    let refuses = || Custom(0, |_, _| Err("of another release".into()));
    let node = builder().start(refuses()).await.unwrap();
    let why = within(node.stopped()).await.why;
    let StopReason::Restore { at, message } = &why else { panic!("{why}") };
    assert!(at.index > Index(50) && message.contains("of another release"), "{why}");
    within(node.shutdown()).await;
    drop(node);
    // Nor does it start from it.
    let again = builder().start(refuses()).await.map(|_| ());
    assert!(matches!(again, Err(StartError::Restore { .. })), "{again:?}");
    cluster.shutdown().await;
}

#[tokio::test]
async fn machine_without_snapshots_keeps_its_log() {
    let store = alone();
    let node = Node::builder(NodeId(1)).store(store.clone()).snapshots(often()).start(Nothing).await.unwrap();
    propose(&node, 0..300).await;
    assert_eq!(within(node.snapshot()).await, Err(SnapshotError::Unsupported));
    assert_eq!(entries(&store, GROUP), 301);
    within(node.shutdown()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_takes_one_snapshot_at_a_time() {
    let host = Host::builder(NodeId(1)).start(MemoryStore::default()).unwrap();
    let machine = Slow { time: Duration::from_millis(50), ..Slow::default() };
    let mut nodes = Vec::new();
    for group in (1..=5).map(GroupId) {
        host.create(group, Membership::of_voters([NodeId(1)])).await.unwrap();
        let node = host.group(group).start(machine.clone()).await.unwrap();
        within(node.propose("word")).await.unwrap();
        nodes.push(node);
    }
    let taking: Vec<_> =
        nodes.into_iter().map(|node| tokio::spawn(async move { (node.snapshot().await, node) })).collect();
    for taking in taking {
        let (taken, _node) = within(taking).await.unwrap();
        assert_eq!(taken, Ok(LogId::new(Term(1), Index(2))));
    }
    assert!(machine.attempts.lock().unwrap().as_flattened().is_sorted(), "two snapshots overlapped");
    assert_eq!(host.snapshot_counts().taken, 5);
    within(host.shutdown()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_does_not_wait_for_a_snapshot_to_be_written() {
    let limits = SnapshotLimits { take_rate: NonZeroU64::new(1_000), chunk_bytes: 4 << 10, ..small_chunks() };
    let node = start_alone_with(&alone(), |builder| builder.snapshot_limits(limits)).await;
    propose(&node, 0..500).await;
    let asked = tokio::spawn({
        let node = node.clone();
        async move { node.snapshot().await }
    });
    // It would take 500 seconds.
    until(|| node.snapshot_progress().first().filter(|entry| entry.done > 0).cloned()).await;
    within(node.shutdown()).await;
    assert!(matches!(asked.await.unwrap(), Err(SnapshotError::Stopped(_))));
    assert_eq!((node.snapshot_counts().taken, node.snapshot_progress()), (0, vec![]));
}

/// Waits at a gate where a command tells it to.
struct Gated {
    reached: mpsc::UnboundedSender<()>,
    gate: std::sync::mpsc::Receiver<()>,
}

impl StateMachine for Gated {
    type Command = Bytes;
    type Reply = Place;

    fn apply(&mut self, entry: &Entry) -> Place {
        if entry.payload == "gate" {
            let (_heard, _opened) = (self.reached.send(()), self.gate.recv());
        }
        Place(1)
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(Slow { time: Duration::from_millis(50), ..Slow::default() }))
    }

    fn restore(&mut self, _: &mut dyn Source) -> Result<(), StateError> {
        Ok(())
    }
}

/// A snapshot may be durable before the core learns that its entries are applied. Compaction waits for that.
#[tokio::test]
async fn compacts_when_the_snapshot_precedes_the_apply_report() {
    let ((open, gate), (reached, mut at_gate)) = (std::sync::mpsc::channel(), mpsc::unbounded_channel());
    let policy = SnapshotPolicy { keep_entries: 0, keep_bytes: 0, ..SnapshotPolicy::manual() };
    let builder = Node::builder(NodeId(1)).store(alone()).snapshots(policy);
    let node = builder.start(Gated { reached, gate }).await.unwrap();
    let propose = async |word: &'static str, index: u64| {
        drop(spawn_propose(&node, word));
        within(node.until(|now| now.commit.0 >= index)).await.unwrap();
    };
    within(node.until_applied(Index(1))).await.unwrap();
    propose("gate", 2).await;
    within(at_gate.recv()).await.unwrap();
    // All of this is there when the gate opens, and is done in one go.
    propose("word", 3).await;
    let taking = node.clone();
    let taking = tokio::spawn(async move { taking.snapshot().await });
    // So often that all tasks have come to where they wait for the state machine.
    for _ in 0..100 {
        yield_now().await;
    }
    propose("gate", 4).await;
    open.send(()).unwrap();
    let last = within(taking).await.unwrap().unwrap();
    assert_eq!(last.index, Index(3));
    let status = within(node.status()).await.unwrap().raft;
    assert_eq!((status.applied, status.base), (Index(2), LogId::ZERO), "it is in the middle of it");
    open.send(()).unwrap();
    within(async { while node.status().await.unwrap().raft.base != last {} }).await;
    within(node.shutdown()).await;
}

/// A store keeps only a few snapshots, and the state machine may be busy for a long time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn installed_snapshots_outlast_newer_ones_until_restored() {
    let mut cluster = cluster(&small_chunks()).await;
    let left = cluster.others(cluster.leader().await)[0];
    let status = async |id| within(cluster.node(id).status()).await.unwrap().raft;
    let (go, _reading) = hold(cluster.node(left)).await;
    for round in 0..3 {
        let before = status(left).await.snapshot.index;
        let leader = leave_behind(&cluster, left, round * 300..(round + 1) * 300).await;
        cluster.network.heal();
        let end = status(leader).await.last.index;
        // It has the next one, and what comes after it.
        until_status(cluster.node(left), |it| it.raft.snapshot.index > before && it.raft.durable >= end)
            .await;
        // The leader retains its log until it learns that.
        until_status(cluster.node(leader), |it| it.raft.peers.iter().all(|peer| peer.match_index >= end))
            .await;
    }
    drop(go);
    assert_eq!(cluster.converged().await.len(), 900);
    assert!(cluster.node(left).snapshot_counts().received >= 3);
    cluster.shutdown().await;
}

/// A received snapshot replaces the log at once, but the state only when it is durable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takes_no_snapshot_while_an_install_is_pending() {
    let mut cluster = cluster(&small_chunks()).await;
    let left = cluster.others(cluster.leader().await)[0];
    let before = within(cluster.node(left).status()).await.unwrap().raft.last.index;
    leave_behind(&cluster, left, 0..400).await;
    cluster.stores[&left].set_commit_time(Duration::from_secs(2));
    cluster.network.heal();
    within(async { while cluster.node(left).status().await.unwrap().raft.snapshot.index <= before {} }).await;
    assert_eq!(within(cluster.node(left).snapshot()).await, Err(SnapshotError::Superseded));
    cluster.stores[&left].set_commit_time(Duration::ZERO);
    assert_eq!(cluster.converged().await.len(), 400);
    cluster.shutdown().await;
}

/// Returns the virtual seconds that a snapshot of 1 MB takes at a configured 64 KiB/s, beside a client of the
/// leader. Store operations take 1 ms before the transfer, and `store_ms` during it.
async fn transfer_seconds(max_speedup: u32, store_ms: u64) -> u64 {
    let rate = NonZeroU64::new(64 << 10);
    let limits = SnapshotLimits { send_rate: rate, receive_rate: rate, ..small_chunks() };
    let configure = |builder: Builder<Words>| {
        let policy = SnapshotPolicy { entries: 1_000, ..often() };
        builder.snapshots(policy).snapshot_limits(limits.clone()).max_snapshot_speedup(max_speedup)
    };
    let mut cluster = Cluster::in_virtual_time(3).started(configure).await;
    let left = cluster.others(cluster.leader().await)[0];
    let leader = leave_behind(&cluster, left, 0..1_000).await;
    cluster.network.heal();
    until(|| cluster.node(left).snapshot_progress().pop()).await;
    cluster.ids().into_iter().for_each(|id| cluster.set_store_time(id, Duration::from_millis(store_ms)));
    let began = tokio::time::Instant::now();
    while cluster.node(left).snapshot_counts().received == 0 {
        within(cluster.node(leader).propose("meanwhile")).await.unwrap();
        sleep(Duration::from_millis(50)).await;
    }
    let seconds = began.elapsed().as_secs();
    cluster.shutdown().await;
    seconds
}

#[tokio::test(start_paused = true)]
async fn transfer_speeds_up_only_if_allowed_and_proposals_stay_fast() {
    let (fixed, fast, slowed) =
        (transfer_seconds(1, 1).await, transfer_seconds(16, 1).await, transfer_seconds(16, 10).await);
    assert!(fixed >= 14 && fast <= 4 && slowed >= 14, "{fixed} s, {fast} s, {slowed} s");
}

/// Takes `time` to write a snapshot, and records when each attempt began and ended.
#[derive(Clone, Default)]
struct Slow {
    time: Duration,
    fails: bool,
    attempts: Arc<Mutex<Vec<[std::time::Instant; 2]>>>,
}

const SLOW_PAUSE: Duration = Duration::from_millis(200);

impl StateMachine for Slow {
    type Command = Bytes;
    type Reply = Place;

    fn apply(&mut self, _: &Entry) -> Place {
        Place(1)
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(self.clone()))
    }
}

impl Frozen for Slow {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let began = std::time::Instant::now();
        thread::sleep(self.time);
        self.attempts.lock().unwrap().push([began, std::time::Instant::now()]);
        if self.fails { Err("no snapshot today".into()) } else { out.put(b"x") }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pause_after_a_failed_snapshot_counts_from_its_failure() {
    let machine = Slow { time: SLOW_PAUSE * 2, fails: true, ..Slow::default() };
    let policy = SnapshotPolicy { entries: 1, min_pause: SLOW_PAUSE, ..often() };
    let node =
        Node::builder(NodeId(1)).store(alone()).snapshots(policy).start(machine.clone()).await.unwrap();
    // The start has tried a snapshot of its own.
    machine.attempts.lock().unwrap().clear();
    propose(&node, 0..2).await;
    let attempts = until(|| Some(machine.attempts.lock().unwrap().clone()).filter(|all| all.len() > 1)).await;
    let pause = attempts[1][0] - attempts[0][1];
    assert!(pause >= SLOW_PAUSE / 2, "{pause:?}");
}
