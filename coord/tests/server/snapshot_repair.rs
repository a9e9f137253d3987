//! Repair of damaged snapshots by embedded nodes that use `RedbStore`.

use std::{collections::BTreeMap, fs, os::unix::fs::FileExt as _, path::PathBuf, time::Duration};

use bytes::Bytes;
use itertools::Itertools as _;
use quorate_core::{
    Entry, Frozen, GroupId, LogId, Membership, NodeId, Sink, Snapshots, Source, StateError, StateMachine,
    Store,
};
use quorate_runtime_tokio::{
    Builder, Host, MemoryNetwork, Node, SnapshotLimits, SnapshotPolicy, StartError, StopReason,
};
use quorate_storage_redb::{ArchiveReader, Identity, RedbSnapshots, RedbStore};
use tokio::time::timeout;

use crate::support::until;

const GROUP: GroupId = GroupId(0);
const LIMIT: Duration = Duration::from_secs(30);

/// Concatenates all commands.
#[derive(Clone, Default)]
struct Text {
    bytes: Vec<u8>,
    applied: LogId,
    /// A snapshot to verify after the store has recovered it, and before the start opens it.
    verifies: Option<(RedbSnapshots, LogId)>,
    /// A directory whose snapshots are damaged in place when a restore begins.
    damages: Option<PathBuf>,
}

impl StateMachine for Text {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.bytes.extend_from_slice(&entry.payload);
        self.applied = entry.id;
        Bytes::new()
    }

    fn applied(&self) -> LogId {
        if let Some((snapshots, last)) = &self.verifies {
            snapshots.quarantine_damaged(GROUP, Some(*last)).unwrap();
        }
        self.applied
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(self.clone()))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        for file in self.damages.iter().flat_map(|dir| files(dir, "snapshot")) {
            fs::File::options().write(true).open(file)?.write_all_at(b"x", 20_000)?;
        }
        self.bytes.resize(1 << 20, 0);
        let len = state.read(&mut self.bytes)?;
        self.bytes.truncate(len);
        Ok(())
    }
}

impl Frozen for Text {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        out.put(&self.bytes)
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Damage {
    Body,
    Header,
    Version,
    Truncated,
    Missing,
}

impl Damage {
    const ALL: [Self; 5] = [Self::Body, Self::Header, Self::Version, Self::Truncated, Self::Missing];

    /// Damages the file atomically and returns its new contents.
    fn apply(self, file: &std::path::Path) -> Option<Vec<u8>> {
        let mut bytes = fs::read(file).unwrap();
        let late = bytes.len() - 100;
        match self {
            Self::Body => bytes[late] ^= 1,
            Self::Header => bytes[30] ^= 1,
            Self::Version => bytes[17] ^= 1,
            Self::Truncated => bytes.truncate(late),
            Self::Missing => {
                fs::remove_file(file).unwrap();
                return None;
            }
        }
        fs::write(file.with_extension("tmp"), &bytes).unwrap();
        fs::rename(file.with_extension("tmp"), file).unwrap();
        Some(bytes)
    }
}

struct Cluster {
    nodes: BTreeMap<u64, Node<Text>>,
    dir: tempfile::TempDir,
    network: MemoryNetwork,
    acknowledged: Vec<u8>,
    keep_entries: u64,
    scrub: Duration,
}

impl Cluster {
    /// Starts a cluster and makes one write. By default it does not scrub, and compacts its whole log.
    async fn new(size: u64, configure: impl FnOnce(&mut Self)) -> Self {
        let mut cluster = Self {
            nodes: BTreeMap::new(),
            dir: tempfile::tempdir().unwrap(),
            network: MemoryNetwork::new(),
            acknowledged: Vec::new(),
            keep_entries: 0,
            scrub: Duration::ZERO,
        };
        configure(&mut cluster);
        let groups = [(GROUP, Membership::of_voters((1..=size).map(NodeId)))];
        for id in 1..=size {
            RedbStore::create(cluster.data(id), identity(id), &groups).unwrap().close().unwrap();
        }
        cluster.start(1..=size).await;
        cluster.write().await;
        cluster
    }

    fn data(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    fn store(&self, id: u64) -> RedbStore {
        RedbStore::open(self.data(id), identity(id)).unwrap()
    }

    fn builder(&self, id: u64) -> Builder<Text> {
        Node::builder(NodeId(id))
            .store(self.store(id))
            .transport(self.network.transport(NodeId(id)))
            .election_timeout(Duration::from_millis(800))
            .shutdown_timeout(Duration::from_millis(50))
            .request_timeout(LIMIT)
            .snapshots(SnapshotPolicy { keep_entries: self.keep_entries, ..SnapshotPolicy::manual() })
            .snapshot_scrub_interval(self.scrub)
    }

    /// Starts nodes in order. One that waits for a peer does not hold up the next.
    async fn start(&mut self, order: impl IntoIterator<Item = u64>) {
        let mut starting = Vec::new();
        for id in order {
            let task = tokio::spawn(self.builder(id).start(Text::default()));
            let _waiting =
                timeout(Duration::from_millis(100), until("start", async || task.is_finished())).await;
            starting.push((id, task));
        }
        for (id, task) in starting {
            self.nodes.insert(id, task.await.unwrap().unwrap());
        }
    }

    async fn stop(&mut self, ids: impl IntoIterator<Item = u64>) {
        for id in ids {
            self.nodes.remove(&id).unwrap().shutdown().await;
        }
    }

    /// Makes a write, and checks that every running node has exactly the writes made so far.
    async fn write(&mut self) {
        let command = Bytes::from(format!("{:-<40000}", self.acknowledged.len()));
        self.acknowledged.extend_from_slice(&command);
        let node = self.nodes.values().next().unwrap();
        // An election can leave the outcome of a proposal unknown.
        until("a write succeeds", async || {
            node.read(|text| text.bytes.len()).await.unwrap() == self.acknowledged.len()
                || node.propose(command.clone()).await.is_ok()
        })
        .await;
        for (id, node) in &self.nodes {
            assert!(node.read(|text| text.bytes.clone()).await.unwrap() == self.acknowledged, "node {id}");
        }
    }

    /// Takes a snapshot, waits for the compaction, and returns the file.
    async fn snapshot(&self, id: u64) -> PathBuf {
        let node = &self.nodes[&id];
        let last = node.snapshot().await.unwrap();
        let base = last.index.0.saturating_sub(self.keep_entries);
        until("the log is compacted", async || node.status().await.unwrap().raft.base.index.0 >= base).await;
        files(&self.data(id), "snapshot").pop().unwrap()
    }

    /// Waits until all snapshots are intact, and checks that the damaged one was kept.
    async fn assert_repaired(&self, id: u64, damaged: Option<Vec<u8>>) {
        let intact = |file| ArchiveReader::open(file).and_then(|mut file| file.verify()).is_ok();
        until("the snapshot is replaced", async || {
            let files = files(&self.data(id), "snapshot");
            !files.is_empty() && files.into_iter().all(intact)
        })
        .await;
        if let Some(damaged) = damaged {
            let kept: Vec<_> =
                files(&self.data(id), "damaged").iter().map(|file| fs::read(file).unwrap()).collect();
            assert!(kept == [damaged], "only the latest damaged file is kept");
        }
    }
}

fn files(dir: &std::path::Path, extension: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|file| file.extension() == Some(extension.as_ref())).sorted().collect()
}

fn identity(id: u64) -> Identity {
    Identity { cluster: 7, node: NodeId(id) }
}

#[tokio::test]
async fn scrub_repairs_idle_leader_and_followers() {
    let mut cluster = Cluster::new(3, |cluster| cluster.scrub = Duration::from_millis(10)).await;
    cluster.write().await;
    for damage in Damage::ALL {
        let mut damaged = Vec::new();
        for id in 1..=3 {
            damaged.push((id, damage.apply(&cluster.snapshot(id).await)));
        }
        for (id, bytes) in damaged {
            cluster.assert_repaired(id, bytes).await;
        }
    }
    cluster.stop(1..=3).await;
    cluster.start(1..=3).await;
    cluster.write().await;
}

#[tokio::test]
async fn scrub_quarantines_an_older_snapshot() {
    // It is kept only while the log reaches it.
    let mut cluster = Cluster::new(1, |cluster| {
        cluster.scrub = Duration::from_millis(10);
        cluster.keep_entries = 100;
    })
    .await;
    let older = cluster.snapshot(1).await;
    cluster.write().await;
    cluster.snapshot(1).await;
    cluster.assert_repaired(1, Damage::Body.apply(&older)).await;
}

#[tokio::test]
async fn failed_rewrite_keeps_the_file_and_is_retried() {
    let cluster = Cluster::new(1, |cluster| cluster.scrub = Duration::from_millis(10)).await;
    let file = cluster.snapshot(1).await;
    let obstacle = file.with_extension("taking");
    fs::create_dir(&obstacle).unwrap();
    let damaged = Damage::Body.apply(&file);
    until("a rewrite fails", async || cluster.nodes[&1].snapshot_counts().takes_failed > 0).await;
    assert!(fs::read(&file).ok() == damaged);
    fs::remove_dir(obstacle).unwrap();
    cluster.assert_repaired(1, damaged).await;
}

#[tokio::test]
async fn leader_rewrites_the_snapshot_that_its_quorum_needs() {
    for (size, damage) in [(3, Damage::Body), (5, Damage::Missing)] {
        let mut cluster = Cluster::new(size, |_| ()).await;
        let quorum = size / 2 + 1;
        cluster.stop(quorum + 1..=size).await;
        cluster.write().await;
        let damaged = damage.apply(&cluster.snapshot(1).await);
        cluster.stop(2..=quorum).await;
        cluster.start(quorum + 1..=size).await;
        cluster.write().await;
        cluster.assert_repaired(1, damaged).await;
    }
}

#[tokio::test]
async fn start_falls_back_to_the_log_and_an_older_snapshot() {
    for keep_entries in [1, 100] {
        for damage in Damage::ALL.into_iter().filter(|damage| *damage != Damage::Missing) {
            let mut cluster = Cluster::new(1, |cluster| cluster.keep_entries = keep_entries).await;
            if keep_entries == 1 {
                cluster.snapshot(1).await;
            }
            cluster.write().await;
            let file = cluster.snapshot(1).await;
            cluster.stop([1]).await;
            let damaged = damage.apply(&file);
            cluster.start([1]).await;
            cluster.write().await;
            cluster.assert_repaired(1, damaged).await;
        }
    }
}

#[tokio::test]
async fn start_falls_back_after_a_concurrent_quarantine() {
    let mut cluster = Cluster::new(1, |cluster| cluster.keep_entries = 100).await;
    let last = cluster.nodes[&1].snapshot().await.unwrap();
    cluster.stop([1]).await;
    Damage::Body.apply(&files(&cluster.data(1), "snapshot")[0]);
    let store = cluster.store(1);
    let machine = Text { verifies: Some((store.snapshots(), last)), ..Text::default() };
    cluster.nodes.insert(1, Node::builder(NodeId(1)).store(store).start(machine).await.unwrap());
    cluster.write().await;
}

#[tokio::test]
async fn durable_state_machine_repairs_without_a_peer() {
    let mut cluster = Cluster::new(1, |_| ()).await;
    let file = cluster.snapshot(1).await;
    let machine = cluster.nodes[&1].read(Text::clone).await.unwrap();
    cluster.stop([1]).await;
    let damaged = Damage::Truncated.apply(&file);
    cluster.nodes.insert(1, cluster.builder(1).start(machine).await.unwrap());
    cluster.assert_repaired(1, damaged).await;
    cluster.stop([1]).await;
    cluster.start([1]).await;
    cluster.write().await;
}

/// The healthy nodes have no snapshot that is recent enough, so they must take one.
async fn restart_with_damage(size: u64, affected: u64) {
    // Damaged nodes are interchangeable, and so are healthy ones.
    let roles = |order: &Vec<u64>| order.iter().map(|id| *id <= affected).collect_vec();
    let orders = (1..=size).permutations(size as usize).unique_by(roles).collect_vec();
    let rounds = orders.len().max(Damage::ALL.len());
    let mut cluster = Cluster::new(size, |_| ()).await;
    for (order, damage) in orders.iter().cycle().zip(Damage::ALL.into_iter().cycle()).take(rounds) {
        let mut files = Vec::new();
        for id in 1..=affected {
            files.push((id, cluster.snapshot(id).await));
        }
        cluster.write().await;
        cluster.stop(1..=size).await;
        let damaged: Vec<_> = files.iter().map(|(id, file)| (*id, damage.apply(file))).collect();
        cluster.start(order.iter().copied()).await;
        cluster.write().await;
        for (id, bytes) in damaged {
            cluster.assert_repaired(id, bytes).await;
        }
    }
}

#[tokio::test]
async fn one_of_three_fetches_in_every_start_order() {
    restart_with_damage(3, 1).await;
}

#[tokio::test]
async fn two_of_three_fetch_in_every_start_order() {
    restart_with_damage(3, 2).await;
}

#[tokio::test]
async fn one_or_two_of_five_fetch_in_every_start_order() {
    for affected in [1, 2] {
        restart_with_damage(5, affected).await;
    }
}

#[tokio::test]
async fn fetched_snapshot_may_be_beyond_the_log_and_of_a_later_term() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    let file = cluster.snapshot(1).await;
    cluster.stop(1..=3).await;
    let damaged = Damage::Body.apply(&file);
    cluster.start([2, 3]).await;
    cluster.write().await;
    cluster.snapshot(2).await;
    cluster.stop([3]).await;
    cluster.start([1]).await;
    cluster.write().await;
    cluster.assert_repaired(1, damaged).await;
}

#[tokio::test]
async fn fetch_keeps_the_term_the_vote_and_the_only_running_copy_of_a_write() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    let file = cluster.snapshot(1).await;
    // The peer finds out that its own snapshot is damaged only when it sends it.
    let peer_file = cluster.snapshot(3).await;
    cluster.stop([3]).await;
    cluster.write().await;
    cluster.stop([1, 2]).await;
    let before = cluster.store(1).recover(GROUP).unwrap();
    cluster.start([3]).await;
    Damage::Body.apply(&file);
    Damage::Body.apply(&peer_file);
    let builder = cluster.builder(1).election_timeout(LIMIT);
    let node = builder.start(Text::default()).await.unwrap();
    cluster.network.isolate(NodeId(1));
    node.shutdown().await;
    let after = cluster.store(1).recover(GROUP).unwrap();
    assert_eq!((after.hard_state, after.last, after.terms), (before.hard_state, before.last, before.terms));
    cluster.network.heal();
    cluster.start([1]).await;
    cluster.write().await;
}

#[tokio::test]
async fn start_without_a_useful_peer_names_the_next_step_and_destroys_nothing() {
    for (size, reason) in [(1, "no other member"), (3, "its log ends at")] {
        let mut cluster = Cluster::new(size, |_| ()).await;
        cluster.stop(3..=size).await;
        cluster.write().await;
        let file = cluster.snapshot(1).await;
        cluster.stop(1..=size.min(2)).await;
        cluster.start(3..=size).await;
        let intact = fs::read(&file).unwrap();
        let damaged = Damage::Body.apply(&file);
        let limits = SnapshotLimits { stall_timeout: Duration::from_secs(2), ..SnapshotLimits::default() };
        let error = cluster.builder(1).snapshot_limits(limits).start(Text::default()).await.unwrap_err();
        for part in [file.to_str().unwrap(), reason, "keep the data directory", "Start a member"] {
            assert!(error.to_string().contains(part), "{error}");
        }
        assert!(fs::read(&file).ok() == damaged);
        fs::write(file, intact).unwrap();
        cluster.start([1]).await;
        cluster.write().await;
    }
}

#[tokio::test]
async fn host_shutdown_ends_a_fetch() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    let file = cluster.snapshot(1).await;
    cluster.stop(1..=3).await;
    Damage::Missing.apply(&file);
    let host = Host::builder(NodeId(1)).transport(cluster.network.transport(NodeId(1)));
    let host = host.start(cluster.store(1)).unwrap();
    let starting = tokio::spawn(host.group(GROUP).start(Text::default()));
    until("the fetch begins", async || host.open_groups() == [GROUP]).await;
    host.shutdown().await;
    assert!(matches!(starting.await.unwrap(), Err(StartError::HostClosed)));
}

#[tokio::test]
async fn snapshot_that_was_damaged_before_its_installation_is_received_again() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    cluster.stop([3]).await;
    cluster.write().await;
    let file = cluster.snapshot(1).await;
    cluster.snapshot(2).await;
    let copy = cluster.data(3).join(file.file_name().unwrap());
    fs::copy(file, &copy).unwrap();
    let damaged = Damage::Body.apply(&copy);
    cluster.start([3]).await;
    cluster.write().await;
    cluster.assert_repaired(3, damaged).await;
}

#[tokio::test]
async fn damage_between_arrival_and_restore_stops_the_node_and_the_next_start_repairs_it() {
    let mut cluster = Cluster::new(3, |_| ()).await;
    cluster.stop([3]).await;
    cluster.write().await;
    cluster.snapshot(1).await;
    cluster.snapshot(2).await;
    let machine = Text { damages: Some(cluster.data(3)), ..Text::default() };
    let node = cluster.builder(3).start(machine).await.unwrap();
    let why = timeout(LIMIT, node.stopped()).await.unwrap().why;
    assert!(matches!(why, StopReason::Restore { .. }), "{why:?}");
    node.shutdown().await;
    let damaged = fs::read(&files(&cluster.data(3), "snapshot")[0]).unwrap();
    cluster.start([3]).await;
    cluster.write().await;
    cluster.assert_repaired(3, Some(damaged)).await;
}
