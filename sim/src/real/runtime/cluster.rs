//! Runs a host for each member, and checks why it stops.

use std::{
    collections::BTreeMap,
    error::Error,
    mem,
    num::NonZeroU64,
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate_core::{GroupId, Membership, NodeId, RoleKind, Store as _, sessions::Sessions};
use quorate_runtime_tokio::{Divergence, Host, Node, Recording, StartError, StateMismatch, StopReason};
use quorate_storage_conformance::Disk;
use quorate_storage_redb::{Identity, RedbStore};
use tokio::sync::oneshot;

use super::{
    app::App,
    clients::follow,
    plan::{Chore, Plan},
    probe::{Probe, Top},
};
use crate::{
    Count,
    real::{
        checks::linearizability::Ledger,
        env::{Exit, Flag, Network, Process, Run, Server, lock, sleep},
        harness::{
            Harness,
            supervisor::{Ending, Supervised, Supervisor},
        },
    },
    rng::Rng,
    workload::user::Boxed,
};

pub(super) struct Cluster {
    pub(super) run: Arc<Run>,
    pub(super) plan: Plan,
    pub(super) app: App,
    pub(super) harness: Harness,
    /// One per group. Groups are numbered from 0 here, and have ids from 1.
    pub(super) ledgers: Vec<Arc<Ledger>>,
    members: Mutex<BTreeMap<NodeId, Arc<Member>>>,
    /// For each group, the start time and the notes of every incarnation of every node.
    recordings: Mutex<Vec<Vec<(u64, Notes)>>>,
}

type Notes = Arc<Mutex<Vec<u8>>>;

/// A node id, and the server that runs its replicas of all groups.
pub(super) struct Member {
    pub(super) id: NodeId,
    pub(super) server: Arc<Server>,
    /// Its disk was wiped or rolled back.
    pub(super) lost_state: Flag,
    /// A bit of its store has flipped.
    pub(super) rotten: Flag,
    /// It has stopped or refused to start because of one of the two.
    pub(super) refused: Flag,
    /// What happens to its disk before the next start.
    pub(super) disk_change: Mutex<Option<DiskChange>>,
    replicas: Mutex<BTreeMap<usize, Replica>>,
    /// For each group, the last state machine if it has its own storage.
    machines: Mutex<BTreeMap<usize, oneshot::Receiver<Boxed>>>,
    supervisor: Arc<Supervisor>,
}

pub(super) enum DiskChange {
    /// A new store is created with these voters.
    Wipe(Vec<NodeId>),
    OldCopy(Disk),
    Rot,
}

/// A running replica of one group.
#[derive(Clone)]
pub(super) struct Replica {
    pub(super) node: Node<Top>,
    pub(super) host: Host,
    pub(super) slot: usize,
    pub(super) process: Arc<Process>,
    /// Asks for a restart of this group only.
    pub(super) reopen: Arc<Flag>,
}

impl Member {
    pub(super) fn replica(&self, group: usize) -> Option<Replica> {
        lock(&self.replicas).get(&group).filter(|replica| replica.process.is_alive()).cloned()
    }
}

fn group_id(group: usize) -> GroupId {
    GroupId(group as u64 + 1)
}

const fn identity(node: NodeId) -> Identity {
    Identity { cluster: 1, node }
}

impl Cluster {
    pub(super) fn start(run: &Arc<Run>, app: App, plan: Plan) -> Arc<Self> {
        let cluster = Arc::new(Self {
            run: run.clone(),
            harness: Harness::new(run, Network::new(run, plan.latency), plan.harness_settings()),
            ledgers: (0..plan.groups).map(|group| app.ledger(run, group_id(group))).collect(),
            members: Mutex::default(),
            recordings: Mutex::new(vec![Vec::new(); plan.groups]),
            plan,
            app,
        });
        let voters: Vec<NodeId> = (1..=cluster.plan.nodes as u64).map(NodeId).collect();
        for id in &voters {
            cluster.provision(*id, &voters);
        }
        cluster
    }

    pub(super) fn members(&self) -> Vec<Arc<Member>> {
        lock(&self.members).values().cloned().collect()
    }

    fn replicas(&self, group: usize) -> Vec<Replica> {
        lock(&self.members).values().filter_map(|member| member.replica(group)).collect()
    }

    /// Returns a random running replica of `group`.
    pub(super) fn any(&self, group: usize, rng: &mut Rng) -> Option<Replica> {
        let mut replicas = self.replicas(group);
        (!replicas.is_empty()).then(|| replicas.swap_remove(rng.index(replicas.len())))
    }

    /// Returns the replica that leads `group` in the highest term.
    pub(super) fn leader(&self, group: usize) -> Option<Replica> {
        let leadership = |replica: &Replica| *replica.node.leadership().borrow();
        let leaders =
            self.replicas(group).into_iter().filter(|replica| leadership(replica).role == RoleKind::Leader);
        leaders.max_by_key(|replica| leadership(replica).term)
    }

    /// See [`Harness::within_limit`].
    pub(super) async fn within_limit<T>(&self, failure: &str, step: impl Future<Output = T>) -> Option<T> {
        self.harness.within_limit(failure, step, async { self.describe() }).await
    }

    /// Describes every replica, for a liveness violation.
    fn describe(&self) -> String {
        let mut parts = Vec::new();
        for (member, group) in
            self.members().iter().flat_map(|m| (0..self.plan.groups).map(move |group| (m, group)))
        {
            let state = member.replica(group).map_or_else(
                || "not running".to_owned(),
                |replica| {
                    let now = *replica.node.progress().borrow();
                    let (role, term) = (now.leadership.role, now.leadership.term);
                    format!(
                        "{role:?} in term {term}, last {}, commit {}, applied {}",
                        now.last, now.commit, now.applied
                    )
                },
            );
            parts.push(format!("node {} of group {}: {state}", member.id, group_id(group).0));
        }
        parts.join("; ")
    }

    /// Starts node `id` on a free server, with a new store that lists `voters`.
    pub(super) fn provision(self: &Arc<Self>, id: NodeId, voters: &[NodeId]) {
        let members = self.members();
        let is_free = |server: &&Arc<Server>| members.iter().all(|member| member.server.slot != server.slot);
        let server = self.harness.servers.iter().find(is_free).expect("the operator adds one node at a time");
        let member = Arc::new(Member {
            id,
            server: server.clone(),
            lost_state: Flag::default(),
            rotten: Flag::default(),
            refused: Flag::default(),
            disk_change: Mutex::default(),
            replicas: Mutex::default(),
            machines: Mutex::default(),
            supervisor: self.harness.supervisor(server.slot),
        });
        self.create_store(&member, voters);
        lock(&self.members).insert(id, member.clone());
        self.harness.supervise(&member.supervisor, Program { cluster: self.clone(), member: member.clone() });
    }

    fn create_store(&self, member: &Member, voters: &[NodeId]) {
        let membership = Membership::of_voters(voters.iter().copied());
        let groups: Vec<_> =
            (0..self.plan.groups).map(|group| (group_id(group), membership.clone())).collect();
        let create = |directory| {
            RedbStore::create_on(self.plan.store, directory, identity(member.id), &groups)?.close()
        };
        if let Err(error) = member.server.drive.format(create) {
            self.run.fail("stop", format!("node {} cannot create its store: {error}", member.id));
        }
    }

    /// Shuts a member down for good, and frees its server.
    pub(super) async fn retire(&self, member: &Member) {
        member.supervisor.stop().await;
        lock(&self.members).remove(&member.id);
    }

    pub(super) async fn stop(&self) {
        for member in self.members() {
            self.retire(&member).await;
        }
    }

    /// Makes a stopped member a cluster of its own, as an operator does after the loss of a quorum.
    pub(super) fn force_single(&self, member: &Member) -> Result<(), Box<dyn Error>> {
        let process = Arc::default();
        let mount = || member.server.drive.mount(&process);
        for forced in RedbStore::force_single_on(mount(), identity(member.id), 2, |_| vec![0])? {
            let found = RedbStore::open_on(self.plan.store, mount(), forced.after)?.recover(forced.group)?;
            let voters = found.memberships.last().map(|(_, membership)| membership.voters());
            if found.last != forced.record_at.index || voters != Some(&[member.id]) {
                return Err(format!("{forced:?} has left {found:?}").into());
            }
        }
        Ok(())
    }

    pub(super) fn take_recordings(&self, group: usize) -> Vec<(u64, Vec<u8>)> {
        let recordings = mem::take(&mut lock(&self.recordings)[group]);
        recordings.into_iter().map(|(at, notes)| (at, mem::take(&mut *lock(&notes)))).collect()
    }

    fn change_disk(&self, member: &Member, disk_change: &DiskChange, exit: Exit) {
        let (id, drive) = (member.id, &member.server.drive);
        match disk_change {
            DiskChange::Wipe(voters) => self.create_store(member, voters),
            DiskChange::OldCopy(copy) => drive.restore(copy),
            // Damage to the newest commit cannot be told from a torn write after a power loss (decision 1).
            DiskChange::Rot if exit == Exit::PowerLoss => return,
            DiskChange::Rot => {
                let flipped = drive.rot(".store");
                self.run.note(|| format!("n{id} has a flipped bit at {flipped:?}"));
                return member.rotten.set();
            }
        }
        self.run.note(|| format!("n{id} has lost its state"));
        self.run.count(Count::Forgotten);
        member.lost_state.set();
    }

    /// The main function of a process.
    async fn serve(self: &Arc<Self>, member: &Arc<Member>, process: &Arc<Process>) {
        let (id, server) = (member.id, &member.server);
        let store = match RedbStore::open_on(self.plan.store, server.drive.mount(process), identity(id)) {
            Ok(store) => store,
            Err(error) => return self.failed(member, process, Cause::Storage, &error),
        };
        let builder = server.host(id).transport(self.harness.transports.of(server.slot, id, process));
        let host = match builder.snapshot_limits(self.plan.transfers.clone()).start(store) {
            Ok(host) => host,
            Err(error) => return self.failed(member, process, Cause::of(&error), &error),
        };
        let mut groups = Vec::new();
        for group in 0..self.plan.groups {
            let (cluster, member, process, host) =
                (self.clone(), member.clone(), process.clone(), host.clone());
            groups.push(self.run.spawn(async move {
                while process.is_alive() && !process.terminate.is_set() {
                    process.ended.unless(cluster.serve_group(&member, &process, &host, group)).await;
                }
            }));
        }
        for group in groups {
            drop(group.await);
        }
        host.shutdown().await;
    }

    /// Runs one incarnation of a replica.
    async fn serve_group(&self, member: &Member, process: &Arc<Process>, host: &Host, group: usize) {
        let node = match self.open(member, host, group).await {
            Ok(node) => node,
            Err(error) => return self.failed(member, process, Cause::of(&error), &error),
        };
        let reopen = Arc::<Flag>::default();
        let replica = Replica {
            node: node.clone(),
            host: host.clone(),
            slot: member.server.slot,
            process: process.clone(),
            reopen: reopen.clone(),
        };
        lock(&member.replicas).insert(group, replica);
        self.run.spawn(follow(self.run.clone(), self.ledgers[group].clone(), node.clone()));
        let mut divergences = node.divergences();
        let is_diverged = |id| self.plan.diverged == Some(id);
        let is_injected = |found: &Divergence| {
            is_diverged(member.id) != is_diverged(found.node)
                && found.minority.iter().all(|id| is_diverged(*id))
        };
        let unexplained =
            async { divergences.wait_for(|all| !all.iter().all(is_injected)).await.map(|all| all.clone()) };
        tokio::select! {
            biased;
            _ = node.stopped() => {}
            _ = process.terminate.unless(reopen.wait()) => node.shutdown().await,
            Ok(found) = unexplained => {
                return self.run.fail("S6", format!("node {} reports different states: {found:?}", member.id));
            }
        }
        let stopped = node.stopped().await;
        lock(&member.replicas).remove(&group);
        let cause = match &stopped.why {
            StopReason::Shutdown => return,
            _ if node.state_mismatch().is_some() => Cause::Mismatch,
            StopReason::Storage(_) => Cause::Storage,
            StopReason::Restore { .. } => Cause::Snapshot,
            StopReason::Panicked { .. } | StopReason::Died => Cause::Panic,
            StopReason::StateMachine { .. } | StopReason::Dropped => Cause::Other,
        };
        self.failed(member, process, cause, &stopped);
    }

    async fn open(&self, member: &Member, host: &Host, group: usize) -> Result<Node<Top>, StartError> {
        let plan = &self.plan;
        let (machine, heir) = self.machine(member, group).await;
        let mut probe = Probe::new(machine, self.ledgers[group].clone(), member.id, plan.padding, heir);
        probe.is_diverged = plan.diverged == Some(member.id);
        let top = match plan.sessions {
            Some(limits) => Top::Sessions(Sessions::new(probe, limits).expect("the plan's limits are valid")),
            None => Top::Plain(probe),
        };
        let mut builder = host
            .group(group_id(group))
            .config(|config| *config = plan.config.clone())
            .request_timeout(plan.config.election_timeout * 2)
            .shutdown_timeout(plan.shutdown_timeout)
            .max_pending(plan.max_pending)
            .leader_preference(if plan.prefers_leader { member.id.0 as u8 } else { 0 })
            .snapshots(plan.snapshots.clone())
            .feed_bytes(plan.snapshots.piece_bytes as usize)
            .snapshot_scrub_interval(Duration::from_secs(4))
            .compare_state_every(NonZeroU64::MIN.saturating_add(31));
        // A node that lost its state repeats its incarnations. The transport checks that it affects nobody.
        if !member.lost_state.is_set() {
            builder = builder.record(self.recording(group));
        }
        builder.start(top).await
    }

    /// Returns the state machine for a new incarnation. If it has its own storage, this waits until the previous
    /// incarnation has let go of it, and also returns the means to pass it on.
    async fn machine(&self, member: &Member, group: usize) -> (Boxed, Option<oneshot::Sender<Boxed>>) {
        let user = &self.app.machine;
        if !user.is_durable() || self.plan.sessions.is_some() || member.lost_state.is_set() {
            return (user.create(), None);
        }
        let (heir, inheritance) = oneshot::channel();
        let previous = lock(&member.machines).insert(group, inheritance);
        let old = match previous {
            Some(previous) => previous.await.ok(),
            None => None,
        };
        (old.map_or_else(|| user.create(), |old| user.reopen(old)), Some(heir))
    }

    fn recording(&self, group: usize) -> Recording {
        let notes = Notes::default();
        lock(&self.recordings)[group].push((self.run.now(), notes.clone()));
        Recording::to_sink(move |bytes| lock(&notes).extend_from_slice(bytes))
    }

    /// Returns whether the operator flips bits in this member's snapshots.
    pub(super) fn has_snapshot_rot(&self, member: &Member) -> bool {
        member.server.slot == 0 && self.plan.chores.contains(&Chore::SnapshotRot)
    }

    /// Ends a process after an error, which is a violation unless an injected fault explains it.
    fn failed(&self, member: &Member, process: &Process, cause: Cause, error: &dyn Error) {
        if !process.is_alive() {
            return;
        }
        let what = format!("node {} fails: {error}", member.id);
        self.run.note(|| what.clone());
        match cause {
            Cause::Mismatch if member.lost_state.is_set() => member.refused.set(),
            Cause::Mismatch => {
                self.run.fail("fence", format!("{what}; but no node has lost state that it had"));
            }
            Cause::Storage | Cause::Snapshot if process.io_failed.is_set() => {}
            Cause::Storage if member.rotten.is_set() => {
                self.run.count(Count::Damaged);
                member.refused.set();
            }
            Cause::Snapshot if self.has_snapshot_rot(member) => {}
            Cause::Panic => self.run.fail("panic", what),
            Cause::Storage | Cause::Snapshot | Cause::Other => self.run.fail("stop", what),
        }
        process.end(Exit::Killed);
    }
}

/// What the server of a member runs.
struct Program {
    cluster: Arc<Cluster>,
    member: Arc<Member>,
}

impl Supervised for Program {
    async fn main(&self, process: &Arc<Process>) {
        let Self { cluster, member } = self;
        cluster.run.note(|| format!("n{} starts in slot {}", member.id, member.server.slot));
        if member.lost_state.is_set() {
            process.lost_state.set();
        }
        cluster.serve(member, process).await;
    }

    async fn after_exit(&self, ending: Ending, downtime: u64) {
        let Self { cluster, member } = self;
        lock(&member.replicas).clear();
        member.supervisor.disabled.unless(sleep(downtime)).await;

        let change = lock(&member.disk_change).take();
        change.inspect(|change| cluster.change_disk(member, change, ending.disk));
    }
}

/// The kind of error that a node failed with.
#[derive(Clone, Copy)]
enum Cause {
    Mismatch,
    Storage,
    Snapshot,
    Panic,
    Other,
}

impl Cause {
    fn of(error: &StartError) -> Self {
        match error {
            StartError::Store(error) if error.is::<StateMismatch>() => Self::Mismatch,
            // The runtime does not export this error's type.
            StartError::Store(error) if error.to_string().starts_with("no intact snapshot") => Self::Snapshot,
            StartError::Store(_) | StartError::HostClosed => Self::Storage,
            StartError::NoSnapshot { .. } | StartError::Restore { .. } => Self::Snapshot,
            StartError::StorePanicked => Self::Panic,
            _ => Self::Other,
        }
    }
}
