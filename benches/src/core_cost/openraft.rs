//! openraft, tuned for speed: all nodes on a single-threaded runtime where no timer fires, function calls as
//! the network, all writes submitted before any is awaited, shared payloads that are never copied, and a
//! bounded store.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt::Debug,
    io::Cursor,
    ops::{Bound, RangeBounds},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use openraft::{
    Config, EmptyNode, Entry, EntryPayload, LogId, LogState, Raft, RaftLogReader, RaftNetwork,
    RaftNetworkFactory, RaftSnapshotBuilder, ServerState, Snapshot, SnapshotMeta, SnapshotPolicy,
    StorageError, StorageIOError, StoredMembership, Vote,
    error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
        VoteRequest, VoteResponse,
    },
    storage::{LogFlushed, RaftLogStorage, RaftStateMachine},
};
use tokio::{runtime::Runtime, sync::Notify};

use super::{Applied, Case, Cluster, KEPT_ENTRIES};

openraft::declare_raft_types!(
    /// Commands as they are everywhere here, and no answers to them.
    pub(super) Types:
        D = Bytes,
        R = (),
        NodeId = u64,
        Node = EmptyNode,
);

/// Some nodes; the first leads.
pub(super) struct Nodes {
    // Before the runtime, on which their tasks are.
    nodes: Vec<Node>,
    runtime: Runtime,
    /// Commands of all drives so far.
    proposed: u64,
}

struct Node {
    raft: Raft<Types>,
    machine: Machine,
}

impl Nodes {
    /// Creates the nodes and elects a leader.
    ///
    /// # Errors
    /// If the first node does not become leader.
    pub(super) fn new(case: Case) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let nodes = runtime.block_on(start(case))?;
        Ok(Self { nodes, runtime, proposed: 0 })
    }
}

async fn start(case: Case) -> Result<Vec<Node>> {
    let config = Arc::new(Config {
        max_payload_entries: case.batch as u64 + 1,
        snapshot_policy: SnapshotPolicy::Never,
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        ..Config::default()
    });
    let peers = Peers::default();
    let mut nodes = Vec::new();
    for id in 1..=case.nodes as u64 {
        let (log, machine) = (Log::default(), Machine::default());
        let raft = Raft::new(id, config.clone(), peers.clone(), log, machine.clone()).await?;
        nodes.push(Node { raft, machine });
    }
    let all = nodes.iter().map(|node| node.raft.clone()).collect();
    peers.0.set(all).map_err(|_| anyhow!("the nodes know each other already"))?;
    let leader = &nodes[0].raft;
    leader.initialize((1..=case.nodes as u64).collect::<BTreeSet<_>>()).await?;
    leader.wait(None).state(ServerState::Leader, "the first node is elected").await?;
    Ok(nodes)
}

impl Cluster for Nodes {
    fn drive(&mut self, commands: &[Bytes]) -> Result<()> {
        self.proposed += commands.len() as u64;
        self.runtime.block_on(async {
            let mut last = None;
            for command in commands {
                last = Some(self.nodes[0].raft.client_write_ff(command.clone()).await?);
            }
            last.context("there is nothing to drive")?.await??;
            for node in &self.nodes {
                node.machine.until(self.proposed).await;
            }
            Ok(())
        })
    }

    fn applied(&self) -> Vec<Applied> {
        self.nodes.iter().map(|node| *lock(&node.machine.0.applied)).collect()
    }
}

/// All nodes, once they are there.
#[derive(Clone, Default)]
struct Peers(Arc<OnceLock<Vec<Raft<Types>>>>);

impl RaftNetworkFactory<Types> for Peers {
    type Network = Link;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Link {
        Link { peers: self.clone(), target }
    }
}

/// The way to one of them.
struct Link {
    peers: Peers,
    target: u64,
}

type RpcError<E = RaftError<u64>> = RPCError<u64, EmptyNode, E>;

impl Link {
    fn peer(&self) -> Result<&Raft<Types>, Unreachable> {
        let peer = self.peers.0.get().and_then(|peers| peers.get(self.target as usize - 1));
        peer.ok_or_else(|| Unreachable::new(&unused()))
    }

    fn refused(&self, error: RaftError<u64>) -> RpcError {
        RPCError::RemoteError(RemoteError::new(self.target, error))
    }
}

impl RaftNetwork<Types> for Link {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        self.peer()?.append_entries(request).await.map_err(|error| self.refused(error))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        self.peer()?.vote(request).await.map_err(|error| self.refused(error))
    }

    async fn install_snapshot(
        &mut self,
        _request: InstallSnapshotRequest<Types>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RpcError<RaftError<u64, InstallSnapshotError>>> {
        Err(RPCError::Unreachable(Unreachable::new(&unused())))
    }
}

/// What a node's store has: its tasks that replicate read it as well.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Stored>>);

#[derive(Default)]
struct Stored {
    entries: VecDeque<Entry<Types>>,
    vote: Option<Vote<u64>>,
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry<Types>>, StorageError<u64>> {
        let stored = lock(&self.0);
        let first = stored.entries.front().map_or(0, |entry| entry.log_id.index);
        let position = |index: u64| (index.saturating_sub(first) as usize).min(stored.entries.len());
        let from = match range.start_bound() {
            Bound::Included(&index) => position(index),
            Bound::Excluded(&index) => position(index + 1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(&index) => position(index + 1),
            Bound::Excluded(&index) => position(index),
            Bound::Unbounded => stored.entries.len(),
        };
        Ok(stored.entries.range(from..to.max(from)).cloned().collect())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError<u64>> {
        Ok(LogState {
            last_purged_log_id: None,
            last_log_id: lock(&self.0).entries.back().map(|entry| entry.log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError<u64>> {
        lock(&self.0).vote = Some(*vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError<u64>> {
        Ok(lock(&self.0).vote)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Result<(), StorageError<u64>>
    where
        I: IntoIterator<Item = Entry<Types>> + Send,
        I::IntoIter: Send,
    {
        let mut stored = lock(&self.0);
        stored.entries.extend(entries);
        // All but the newest batch was applied everywhere in the last drive. Entries come one by one, so there is a batch to spare.
        while stored.entries.len() > 2 * KEPT_ENTRIES {
            stored.entries.pop_front();
        }
        drop(stored);
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<u64>) -> Result<(), StorageError<u64>> {
        lock(&self.0).entries.retain(|entry| entry.log_id.index < log_id.index);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId<u64>) -> Result<(), StorageError<u64>> {
        lock(&self.0).entries.retain(|entry| entry.log_id.index > log_id.index);
        Ok(())
    }
}

/// What a node has applied.
#[derive(Clone, Default)]
struct Machine(Arc<State>);

#[derive(Default)]
struct State {
    applied: Mutex<Applied>,
    changed: Notify,
}

impl Machine {
    async fn until(&self, commands: u64) {
        while lock(&self.0.applied).commands < commands {
            self.0.changed.notified().await;
        }
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> Result<(Option<LogId<u64>>, StoredMembership<u64, EmptyNode>), StorageError<u64>> {
        Ok((None, StoredMembership::default()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<()>, StorageError<u64>>
    where
        I: IntoIterator<Item = Entry<Types>> + Send,
        I::IntoIter: Send,
    {
        let mut applied = lock(&self.0.applied);
        let answers = entries.into_iter().map(|entry| {
            if let EntryPayload::Normal(command) = &entry.payload {
                applied.apply(command);
            }
        });
        let answers = answers.collect();
        drop(applied);
        self.0.changed.notify_one();
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError<u64>> {
        Err(no_snapshots())
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta<u64, EmptyNode>,
        _snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError<u64>> {
        Err(no_snapshots())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError<u64>> {
        Ok(None)
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError<u64>> {
        Err(no_snapshots())
    }
}

fn no_snapshots() -> StorageError<u64> {
    StorageIOError::read_snapshot(None, &unused()).into()
}

fn unused() -> std::io::Error {
    std::io::Error::other("nothing in this workload needs it")
}

fn lock<T>(what: &Mutex<T>) -> MutexGuard<'_, T> {
    what.lock().unwrap_or_else(PoisonError::into_inner)
}
