//! Embedded nodes whose stores are wiped, stale or restored from different backups. The real runtime and store
//! run on simulated disks in virtual time.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use itertools::Itertools as _;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use quorate_core::{
    ChangeOp, Entry, GroupId, Index, LogId, MembershipChange, NodeId, Snapshot, Source, StateError,
    StateMachine, Term,
};
use quorate_runtime_tokio::{Host, MemoryNetwork, Node, StartError, StateMismatch};
use quorate_storage_conformance::Disk;
use quorate_storage_redb::{ArchiveHeader, ArchiveReader, ArchiveWriter, Identity, Options, RedbStore};
use tokio::time::{sleep, timeout};

use crate::common::{IDENTITY, on_disk::OnDisk, voters};

const GROUP: GroupId = GroupId(0);
/// Long enough for several elections and a checkpoint.
const SETTLE: Duration = Duration::from_secs(7);

/// Counts commands. A backup holds the count in one byte.
struct Count(u8);

impl StateMachine for Count {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        self.0 += 1;
        Bytes::new()
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        state.read(std::slice::from_mut(&mut self.0)).map(drop)
    }
}

fn identity(id: u64) -> Identity {
    Identity { node: NodeId(id), ..IDENTITY }
}

fn created(id: u64, members: &[u64]) -> Disk {
    let (disk, options) = (Disk::new(), Options::default().journal_bytes(16 << 10));
    RedbStore::create_on(options, OnDisk(disk.clone()), identity(id), &[(GROUP, voters(members))]).unwrap();
    disk
}

/// Backups with different counts have the same log position and length.
fn restored(id: u64, members: &[u64], count: u8) -> Disk {
    let snapshot = Snapshot { last: LogId::new(Term(1), Index(9)), membership: voters(members) };
    let header = ArchiveHeader { identity: Identity { cluster: 1, ..IDENTITY }, group: GROUP, snapshot };
    let mut writer = ArchiveWriter::new(tempfile::NamedTempFile::new().unwrap(), &header).unwrap();
    writer.write(&[count]).unwrap();
    let (file, disk) = (writer.finish().unwrap().0, Disk::new());
    let mut backup = ArchiveReader::open(file.path()).unwrap();
    RedbStore::restore_on(OnDisk(disk.clone()), identity(id), GROUP, voters(members), &mut backup).unwrap();
    disk
}

async fn run(disk: &Disk, who: Identity, network: &MemoryNetwork) -> Result<(Host, Node<Count>), StartError> {
    let store = RedbStore::open_on(Options::default(), OnDisk(disk.clone()), who).unwrap();
    let host = Host::builder(who.node).transport(network.transport(who.node));
    let host = host.in_virtual_time(|_| Duration::from_millis(1)).start(store)?;
    let node = host.group(GROUP).request_timeout(SETTLE * 2).start(Count(0)).await?;
    Ok((host, node))
}

#[derive(Default)]
struct Cluster {
    network: MemoryNetwork,
    disks: BTreeMap<u64, Disk>,
    running: BTreeMap<u64, (Host, Node<Count>)>,
}

impl Cluster {
    fn new(ids: &[u64], disk: impl Fn(u64) -> Disk) -> Self {
        Self { disks: ids.iter().map(|id| (*id, disk(*id))).collect(), ..Self::default() }
    }

    /// Starts these nodes of a new cluster, with node 1 as the leader.
    async fn bootstrap(ids: &[u64], started: &[u64]) -> Self {
        let mut cluster = Self::new(ids, |id| created(id, ids));
        cluster.start(started).await;
        let leader = cluster.node(1).until_led().await.unwrap();
        if leader != NodeId(1) {
            cluster.node(leader.0).transfer_leadership(Some(NodeId(1))).await.unwrap();
            sleep(SETTLE).await;
        }
        assert_eq!(cluster.node(1).until_led().await.unwrap(), NodeId(1));
        cluster
    }

    fn copy(&self) -> Self {
        Self::new(&self.disks.keys().copied().collect_vec(), |id| self.disks[&id].copy())
    }

    fn node(&self, id: u64) -> &Node<Count> {
        &self.running[&id].1
    }

    async fn start(&mut self, ids: &[u64]) {
        for &id in ids {
            self.running.insert(id, run(&self.disks[&id], identity(id), &self.network).await.unwrap());
        }
        sleep(SETTLE).await;
    }

    /// Keeps each disk as a killed process would leave it.
    async fn kill(&mut self, ids: &[u64]) {
        for id in ids {
            self.disks.insert(*id, self.disks[id].copy()).unwrap().freeze();
        }
        for id in ids {
            self.running.remove(id).unwrap().0.shutdown().await;
        }
    }

    async fn write(&self, count: u8) {
        for _ in 0..count {
            self.node(1).propose("x").await.unwrap();
        }
    }

    async fn count(&self, id: u64) -> u8 {
        self.node(id).read(|count| count.0).await.unwrap()
    }

    async fn stopped(&self, id: u64) -> String {
        timeout(SETTLE, self.node(id).stopped()).await.expect("the node keeps running").to_string()
    }

    /// Recovers a stopped node as a cluster of one. Returns its count, less the recovery's own record.
    async fn recover(&self, id: u64) -> u8 {
        let disk = self.disks[&id].copy();
        RedbStore::force_single_on(OnDisk(disk.clone()), identity(id), 7, |_| vec![0]).unwrap();
        let who = Identity { cluster: 7, ..identity(id) };
        let (host, node) = run(&disk, who, &MemoryNetwork::new()).await.unwrap();
        let count = node.read(|count| count.0).await.unwrap();
        host.shutdown().await;
        count - 1
    }

    async fn assert_fenced(&self, id: u64) {
        let again = run(&self.disks[&id].copy(), identity(id), &MemoryNetwork::new()).await;
        assert!(matches!(again, Err(StartError::Store(error)) if error.is::<StateMismatch>()));
    }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    WipedAndBootstrapped,
    WipedAndJoined,
    CopyOfEarlierRun,
    CopyOfSameRun,
}

/// The `affected` nodes acknowledge writes that the `lagging` nodes miss, and then lose them.
async fn loses_nothing(fault: Fault) {
    for (size, affected, lagging) in
        [(3, &[2][..], &[3][..]), (3, &[2, 3], &[]), (5, &[2], &[4, 5]), (5, &[2, 3], &[4, 5])]
    {
        let ids = (1..=size).collect_vec();
        let except = |these: &[u64]| ids.iter().copied().filter(|id| !these.contains(id)).collect_vec();
        let mut before = Cluster::bootstrap(&ids, &ids).await;
        let old = before.copy();
        if matches!(fault, Fault::CopyOfEarlierRun) {
            before.kill(affected).await;
            before.start(affected).await;
        }
        before.write(1).await;
        if matches!(fault, Fault::CopyOfSameRun) {
            sleep(SETTLE).await;
        }
        before.kill(lagging).await;
        before.write(9).await;
        before.kill(&except(lagging)).await;
        for &id in affected {
            let disk = match fault {
                Fault::WipedAndBootstrapped => created(id, &ids),
                Fault::WipedAndJoined => created(id, &except(&[id])),
                Fault::CopyOfEarlierRun | Fault::CopyOfSameRun => old.disks[&id].copy(),
            };
            before.disks.insert(id, disk);
        }
        // Nodes in the same role are interchangeable.
        let roles = |order: &Vec<u64>| {
            order.iter().map(|id| (affected.contains(id), lagging.contains(id))).collect_vec()
        };
        for order in ids.iter().copied().permutations(ids.len()).unique_by(roles) {
            println!("{affected:?} affected, started as {order:?}");
            let mut cluster = before.copy();
            for id in order {
                cluster.start(&[id]).await;
            }
            let intact = except(affected);
            for &id in &intact {
                let count =
                    if intact.len() > 1 { cluster.count(id).await } else { cluster.recover(id).await };
                assert_eq!(count, 10, "on node {id}");
            }
            for &id in affected {
                assert!(cluster.stopped(id).await.contains(&format!("node {id} has lost state")));
                cluster.assert_fenced(id).await;
            }
            cluster.kill(&ids).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn wiped_and_bootstrapped_nodes_lose_no_writes() {
    loses_nothing(Fault::WipedAndBootstrapped).await;
}

#[tokio::test(start_paused = true)]
async fn wiped_and_joined_nodes_lose_no_writes() {
    loses_nothing(Fault::WipedAndJoined).await;
}

#[tokio::test(start_paused = true)]
async fn disk_copies_from_an_earlier_run_lose_no_writes() {
    loses_nothing(Fault::CopyOfEarlierRun).await;
}

#[tokio::test(start_paused = true)]
async fn disk_copies_of_running_nodes_lose_no_writes() {
    loses_nothing(Fault::CopyOfSameRun).await;
}

#[tokio::test(start_paused = true)]
async fn nodes_from_another_backup_or_from_none_are_refused() {
    for (size, odd, empty) in [(3, 1, false), (3, 1, true), (5, 1, false), (5, 2, false), (5, 2, true)] {
        let ids = (1..=size).collect_vec();
        let before = Cluster::new(&ids, |id| match (id <= odd, empty) {
            (true, true) => created(id, &ids),
            (true, false) => restored(id, &ids, 50),
            (false, _) => restored(id, &ids, 20),
        });
        let roles = |order: &Vec<u64>| order.iter().map(|id| *id <= odd).collect_vec();
        for order in ids.iter().copied().permutations(ids.len()).unique_by(roles) {
            let mut cluster = before.copy();
            for id in order {
                cluster.start(&[id]).await;
            }
            for id in 1..=odd {
                assert!(cluster.stopped(id).await.contains("not restored from the same backup"));
                cluster.assert_fenced(id).await;
            }
            assert_eq!(cluster.count(size).await, 20);
            cluster.kill(&ids).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_wiped_node_that_joins_does_not_elect_a_node_that_never_met_it() {
    let mut cluster = Cluster::bootstrap(&[1, 2, 3], &[1, 2]).await;
    cluster.write(10).await;
    cluster.kill(&[1, 2]).await;
    cluster.disks.insert(2, created(2, &[1, 3]));
    cluster.start(&[2, 3]).await;
    assert_eq!(cluster.node(3).leadership().borrow().leader, None);
    cluster.start(&[1]).await;
    assert_eq!(cluster.count(3).await, 10);
}

#[tokio::test(start_paused = true)]
async fn wiped_node_that_lists_one_peer_does_not_trust_the_candidate() {
    let mut cluster = Cluster::bootstrap(&[1, 2, 3], &[1, 2]).await;
    cluster.write(10).await;
    cluster.kill(&[1, 2]).await;
    cluster.disks.insert(2, created(2, &[1]));
    cluster.start(&[2, 3]).await;
    assert_eq!(cluster.node(3).leadership().borrow().leader, None);
}

#[tokio::test(start_paused = true)]
async fn two_wiped_nodes_that_join_do_not_vouch_for_each_other() {
    let mut cluster = Cluster::bootstrap(&[1, 2, 3, 4, 5], &[1, 2, 3]).await;
    cluster.write(10).await;
    cluster.kill(&[1, 2, 3]).await;
    cluster.disks.extend([(2, created(2, &[1, 3, 4, 5])), (3, created(3, &[1, 2, 4, 5]))]);
    cluster.start(&[2, 3, 4, 5]).await;
    assert_eq!(cluster.node(4).leadership().borrow().leader, None);
    cluster.start(&[1]).await;
    assert_eq!(cluster.count(4).await, 10);
}

#[tokio::test(start_paused = true)]
async fn commits_of_another_group_do_not_confirm_a_backup() {
    let ids = [1, 2, 3];
    let mut cluster = Cluster::new(&ids, |id| restored(id, &ids, if id == 1 { 50 } else { 20 }));
    cluster.start(&[1]).await;
    let host = &cluster.running[&1].0;
    host.create(GroupId(1), voters(&[1])).await.unwrap();
    let local = host.group(GroupId(1)).start(Count(0)).await.unwrap();
    local.propose("x").await.unwrap();
    cluster.start(&[2]).await;
    cluster.start(&[3]).await;
    assert_eq!(cluster.count(2).await, 20);
    cluster.assert_fenced(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_joining_node_votes_when_the_leader_dies_before_admitting_it() {
    // The new membership reaches both followers, or only node 2.
    for cut in [false, true] {
        let mut cluster = Cluster::bootstrap(&[1, 2, 3], &[1, 2, 3]).await;
        cluster.write(10).await;
        if cut {
            cluster.network.cut(NodeId(1), NodeId(3));
        }
        let add =
            cluster.node(1).change_membership(MembershipChange::new(vec![ChangeOp::AddVoter(NodeId(4))]));
        assert_eq!(timeout(Duration::from_millis(100), add).await.is_err(), cut);
        cluster.network.isolate(NodeId(1));
        cluster.kill(&[1]).await;
        cluster.disks.insert(4, created(4, &[1, 2, 3]));
        cluster.start(&[4]).await;
        assert_eq!(cluster.count(4).await, 10);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_removal_is_not_committed_still_votes() {
    let mut cluster = Cluster::bootstrap(&[1, 2, 3], &[1, 2, 3]).await;
    cluster.write(10).await;
    cluster.network.isolate(NodeId(1));
    let remove = MembershipChange::new(vec![ChangeOp::Remove(NodeId(1))]);
    cluster.node(1).change_membership(remove).await.unwrap_err();
    sleep(SETTLE).await;
    cluster.kill(&[1, 2, 3]).await;
    cluster.network.heal();
    cluster.start(&[1, 2]).await;
    assert_eq!(cluster.count(2).await, 10);
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_keeps_committed_entries_that_the_leader_lacks() {
    // The hint is stored when idle after a single write, or along with the writes that follow.
    for (writes, idle) in [(1, 200), (4, 0)] {
        let mut cluster = Cluster::bootstrap(&[1, 2, 3], &[1, 2, 3]).await;
        cluster.kill(&[3]).await;
        // Node 3 cannot tell that this copy is stale.
        let stale = cluster.disks[&2].copy();
        cluster.write(writes).await;
        sleep(Duration::from_millis(idle)).await;
        cluster.kill(&[1, 2]).await;
        cluster.disks.insert(2, stale);
        cluster.start(&[2, 3]).await;
        assert_eq!(cluster.count(3).await, 0);
        cluster.start(&[1]).await;
        assert!(cluster.stopped(1).await.contains("lacks entries that node 1 knows to be committed"));
        cluster.assert_fenced(1).await;
        assert_eq!(cluster.recover(1).await, writes);
    }
}

#[tokio::test(start_paused = true)]
async fn follower_that_lost_acknowledged_entries_stops_and_is_reported() {
    let recorder = DebuggingRecorder::new();
    let _installed = metrics::set_default_local_recorder(&recorder);
    let mut cluster = Cluster::bootstrap(&[1, 2, 3], &[1, 2, 3]).await;
    // No checkpoint follows this copy, so it passes the handshake.
    let stale = cluster.disks[&2].copy();
    cluster.write(10).await;
    cluster.kill(&[2]).await;
    cluster.disks.insert(2, stale);
    cluster.start(&[2]).await;
    assert!(cluster.stopped(2).await.contains("node 2 has lost state that node 1"));
    cluster.assert_fenced(2).await;
    assert_eq!(cluster.recover(2).await, 0, "a forced recovery lifts the fence");
    let reporters =
        recorder.snapshotter().snapshot().into_vec().into_iter().filter_map(|(key, _, _, value)| {
            let counted =
                key.key().name() == "quorate_state_mismatches_total" && value == DebugValue::Counter(1);
            counted.then(|| key.key().labels().map(metrics::Label::value).join(""))
        });
    assert_eq!(reporters.sorted().collect_vec(), ["1", "2"]);
}
