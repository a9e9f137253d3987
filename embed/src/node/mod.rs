//! [`Node`]: the application's handle to a running cluster member.

pub(crate) mod backup;
pub(crate) mod divergence;
mod envelope_writer;
mod leader;
mod skew;
pub(crate) mod submit;

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::{Index, NodeId, Term};
use quorate_runtime_tokio as runtime;
use quorate_transport_quic::Credentials;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    cluster::{Member, address::Address},
    env::{Health, Probe, Status, backup_file},
    error::{Error, Result, Stopped},
    members::{
        Kind, Registry as _,
        control::{Client, UpdateError},
    },
    replica::{Release, Replica},
    state::{Events, Monitor, Replicate, events::Topic, replicate::Reading},
};
use backup::Schedule;
use divergence::{NodeShared, Policy};
use envelope_writer::EnvelopeWriter;
use submit::{Limits, Submitter};

/// How long a membership call waits before it reports an unknown outcome.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// A running member of a cluster. Every call works on every node, leader or not.
///
/// The handle is cheap to clone. The node stops when the last clone is dropped; call [`Node::shutdown`] to hand
/// over leadership first and to wait until the data directory is free.
pub struct Node<S: Replicate> {
    inner: Arc<Inner<S>>,
    /// The only term in which this handle's commands may be applied.
    fence: Option<Term>,
}

struct Inner<S: Replicate> {
    member: Member<Replica<S::Machine>>,
    shared: Arc<NodeShared<S::Machine>>,
    events: Topic<S::Event>,
    _tasks: JoinSet<()>,
}

/// The settings that a node needs once its member runs.
pub(crate) struct Options {
    pub(crate) policy: Policy,
    pub(crate) limits: Limits,
    /// The hash of the state with which this node was started.
    pub(crate) initial_hash: Option<u64>,
    pub(crate) backups: Option<Schedule>,
    pub(crate) health: Health,
}

/// One entry of [`Node::members`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct MemberInfo {
    /// The id that the cluster assigned. A node that replaces itself gets a new one.
    pub id: NodeId,
    /// See [`Builder::name`](crate::Builder::name). Empty until the member has started.
    pub name: String,
    /// Where peers reach the member, as `host:port`.
    pub address: Option<String>,
    /// `false` for a learner.
    pub is_voter: bool,
    /// The [`VERSION`](crate::App::VERSION) that the member last started with, or `None` until it has started.
    pub version: Option<u32>,
}

impl<S: Replicate> Node<S> {
    /// Waits until `member` may serve, and shuts it down if it stops first.
    pub(crate) async fn start(
        member: Member<Replica<S::Machine>>,
        monitor: Arc<Monitor>,
        events: Topic<S::Event>,
        options: &Options,
    ) -> Result<Self, Stopped> {
        let Options { policy, limits, initial_hash, ref health, .. } = *options;
        let raft = member.raft().clone();
        let envelopes = EnvelopeWriter::new(member.survey(), monitor.clone(), S::TAKES_ENVELOPES);
        let (report, backups) = watch::channel(backup::Progress::default());
        let shared = Arc::new(NodeShared {
            submitter: Submitter::new(raft.clone(), S::TAKES_BATCHES, limits, envelopes),
            raft: raft.clone(),
            monitor,
            file: member.node_file(),
            survey: member.survey(),
            policy,
            stopped: member.stop_reason(),
            backups,
            is_hash_arbitrary: false.into(),
        });
        health.attach(Arc::<NodeShared<S::Machine>>::downgrade(&shared));
        let ready = async {
            health.waiting("it has yet to catch up with a quorum of its cluster");
            member.until_ready().await?;
            health.waiting("it has yet to agree with a quorum on its version and state");
            tokio::select! {
                biased;
                stopped = member.stopped() => Err(stopped),
                () = shared.prepare(initial_hash) => Ok(()),
            }
        };
        if let Err(stopped) = ready.await {
            member.shutdown().await;
            return Err(shared.monitor.fault().cloned().unwrap_or(stopped));
        }
        let mut tasks = JoinSet::new();
        tasks.spawn(shared.clone().watch());
        if let Some(schedule) = options.backups.clone() {
            let cluster = member.cluster_id();
            tasks.spawn(async move {
                tokio::select! {
                    biased;
                    _ = raft.stopped() => {}
                    () = schedule.run(&raft, cluster, report) => {}
                }
            });
        }
        Ok(Self { inner: Arc::new(Inner { member, shared, events, _tasks: tasks }), fence: None })
    }

    pub(crate) fn shared(&self) -> &NodeShared<S::Machine> {
        &self.inner.shared
    }

    /// Returns a handle whose commands are applied only in entries of `term`.
    pub(crate) fn fenced(&self, term: Term) -> Self {
        Self { inner: self.inner.clone(), fence: Some(term) }
    }

    /// Replicates `command` to a majority's disks, applies it exactly once, and returns the reply. Retries
    /// across leader changes and lost messages until the [timeout](crate::Builder::propose_timeout). Concurrent
    /// commands are applied in any order, and those of a [`Service`](crate::service::Service) may share a log entry.
    ///
    /// If the call is cancelled while the command waits for a leader, the command is dropped. If it has been sent,
    /// it may still be applied.
    ///
    /// # Errors
    /// After [`Error::Unknown`], the command may or may not be applied. After [`Error::Reply`] it was applied.
    /// After any other error it was not.
    pub async fn propose(&self, command: S::Command) -> Result<S::Reply> {
        let NodeShared { submitter, monitor, .. } = &*self.inner.shared;
        let deadline = Instant::now() + submitter.limits().timeout;
        let required = S::required_version(&command);
        let command = S::encode(command, monitor.formats())?;
        submitter.check_size(&command)?;
        let result = if required <= self.version() && self.fence.is_none() {
            submitter.submit(command, deadline).await
        } else {
            Box::pin(self.submit_checked(command, required, deadline)).await
        };
        match result {
            Ok(reply) => S::decode(reply),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Runs `read` on a state that includes every command that any node acknowledged before this call.
    /// Commands wait while it runs, so it should copy what it needs and return. On [tables](crate::tables) they do
    /// not wait.
    ///
    /// # Errors
    /// If the cluster has no quorum, the node has stopped, or `read` panics.
    pub async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Result<R> {
        self.finish(self.raft().read(|replica| S::begin_read(replica.machine(), read)).await).await
    }

    /// Like [`Node::read`], but needs no quorum. The state includes every command that **this** node has
    /// acknowledged, and may lack those of other nodes.
    ///
    /// # Errors
    /// If the node has stopped, `read` panics, or the node lost its leader between acknowledging a command and applying
    /// it, and finds none in time.
    pub async fn read_stale<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Result<R> {
        self.finish(self.raft().read_stale(|replica| S::begin_read(replica.machine(), read)).await).await
    }

    /// Returns this node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.raft().id()
    }

    /// Returns the [version](crate::App#upgrades) of this node's state. It never decreases.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.inner.shared.monitor.version()
    }

    /// Returns the leader, if this node is running and knows one.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.raft().leadership().borrow().leader
    }

    /// Returns whether this node can serve: it completes a [read](Node::read) within an election timeout, and no
    /// majority has another state. For a check that also works during the start, see [`Health`].
    pub async fn is_ready(&self) -> bool {
        self.inner.shared.clone().is_ready().await
    }

    /// Returns this node's role, leader, lag, version and divergence. Needs no quorum. A follower asks the leader for
    /// its commit index, and waits up to half an election timeout for that.
    pub async fn status(&self) -> Status {
        self.inner.shared.clone().status().await
    }

    /// Sets the service's [time](crate::service::Context::now) to that of the nodes' clocks, **even if it then goes
    /// back**. Use it when [`Status::clock_skew`] shows that wrong clocks have moved it ahead: correct those, and call
    /// this on any one node. Pending timers keep their delays, and times that the state has stored do not change.
    ///
    /// Afterwards, releases of this crate before 0.1.3 cannot run in the cluster.
    ///
    /// # Errors
    /// [`Error::Refused`] if a member runs such a release or the application has no context, and otherwise as
    /// [`Node::propose`]. It is safe to repeat the call.
    pub async fn reset_clock(&self) -> Result<()> {
        match self.shared().reset_clock().await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Writes a backup to `file`, with every command that any node acknowledged before this call, and all pending
    /// timers. The node goes on serving meanwhile. See [`Builder::restore`](crate::Builder::restore).
    ///
    /// The backup is written to `FILE.RANDOM.partial`, synced, verified and then renamed. Only its owner can read it,
    /// and it is not encrypted.
    ///
    /// # Errors
    /// [`Error::Backup`] if `file` exists or cannot be written, and otherwise as [`Node::read`].
    pub async fn backup(&self, file: impl Into<PathBuf>) -> Result<()> {
        match backup_file::save(self.raft(), self.inner.member.cluster_id(), file.into()).await {
            Ok(()) => Ok(()),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Returns the current members, sorted by id.
    ///
    /// # Errors
    /// As [`Node::read`].
    pub async fn members(&self) -> Result<Vec<MemberInfo>> {
        let read = async {
            let records = self.raft().read(|replica| replica.member_list().members.clone()).await?;
            Ok::<_, Error>((records, self.raft().status().await.map_err(Stopped::Runtime)?.raft.membership))
        };
        let (records, raft) = match read.await {
            Ok(read) => read,
            Err(error) => return Err(self.explain(error).await),
        };
        let members = records.iter().map(|record| MemberInfo {
            id: NodeId(record.id),
            address: Address::all_of(record).next().map(|address| address.host_port().to_owned()),
            is_voter: raft.is_voter(NodeId(record.id)),
            name: record.name.clone(),
            version: (record.version > 0).then(|| Release::unpack(record.version).app),
        });
        Ok(members.collect())
    }

    /// Removes a member, which then stops with [`Stopped::Removed`]. Adding a voter needs no call: start it.
    ///
    /// # Errors
    /// [`Error::Membership`] if there is no such member or the remaining voters have no quorum, and otherwise as
    /// [`Node::propose`].
    pub async fn remove_member(&self, id: NodeId) -> Result<()> {
        match self.change(Kind::Remove, id.0, Vec::new()).await {
            // A node may stop before it applies its own removal.
            Err(_) if id == self.id() && self.shared().stop_reason() == Some(Stopped::Removed(id)) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Adds a learner, which receives the log but does not vote, and returns its id. The node that is then
    /// started with this address stays a learner until it is [promoted](Node::promote).
    ///
    /// # Errors
    /// If the address is invalid or in use, or the cluster already has a learner, and otherwise as
    /// [`Node::propose`].
    pub async fn add_learner(&self, address: &str) -> Result<NodeId> {
        let address = Address::parse(address).map_err(Error::Config)?;
        self.change(Kind::AddLearner, 0, vec![address.url().to_owned()]).await
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// [`Error::Membership`] if it is not a learner or has not caught up, and otherwise as [`Node::propose`].
    pub async fn promote(&self, id: NodeId) -> Result<()> {
        self.change(Kind::Promote, id.0, Vec::new()).await.map(drop)
    }

    /// Replaces the secrets while the node runs. See [`Builder::secret`](crate::Builder::secret) for how to
    /// rotate them.
    ///
    /// # Errors
    /// If a secret is invalid. The previous ones then stay in effect.
    pub fn set_secret(&self, secrets: &str) -> Result<()> {
        self.inner.member.set_secret(secrets)
    }

    /// Replaces the certificates while the node runs.
    ///
    /// # Errors
    /// If they are unusable. The previous ones then stay in effect.
    pub fn set_credentials(&self, credentials: &Credentials) -> Result<()> {
        self.inner.member.set_credentials(credentials)
    }

    /// **Advanced.** Returns the underlying Raft node, for snapshots and leadership transfer. Do not let a clone of it
    /// outlive this handle, whose tasks manage the membership.
    #[must_use]
    pub fn raft(&self) -> &runtime::Node<Replica<S::Machine>> {
        self.inner.member.raft()
    }

    /// Waits until the node has stopped, and returns the reason.
    pub async fn stopped(&self) -> Stopped {
        let stopped = self.inner.member.stopped().await;
        self.inner.shared.monitor.fault().cloned().unwrap_or(stopped)
    }

    /// Stops the node gracefully. On return, the data directory and the port can be used again.
    pub async fn shutdown(&self) {
        self.inner.shared.tick_before_shutdown().await;
        self.inner.shared.record_hash().await;
        self.inner.member.shutdown().await;
    }

    /// Submits a command that is fenced, or needs a version that this node has not reached.
    async fn submit_checked(&self, command: Bytes, required: u32, deadline: Instant) -> Result<Bytes> {
        if self.version() < required {
            // This node may not have applied the switch yet.
            let read = timeout_at(deadline, self.read(|_| ())).await;
            read.unwrap_or_else(|_| {
                Err(Error::Unavailable("the cluster's version could not be read in time".into()))
            })?;
        }
        let current = self.version();
        if current < required {
            return Err(Error::NeedsVersion { required, current });
        }
        let submitter = &self.shared().submitter;
        match self.fence {
            // In the queue, it would wait behind calls with later deadlines.
            None => submitter.submit_alone(command, deadline).await,
            Some(term) if self.shared().term_as_leader() != Some(term) => Err(Error::Deposed),
            Some(term) => submitter.submit_fenced(command, term, deadline).await,
        }
    }

    async fn change(&self, kind: Kind, id: u64, urls: Vec<String>) -> Result<NodeId> {
        let client = Client { node: self.raft().clone(), cluster: self.inner.member.cluster_id() };
        match timeout(CHANGE_TIMEOUT, client.request(kind, id, urls))
            .await
            .unwrap_or(Err(UpdateError::Unknown))
        {
            Ok(id) => Ok(id),
            Err(UpdateError::Rejected(why)) => Err(why.into()),
            Err(UpdateError::Propose(error)) => Err(self.explain(error).await),
            Err(unknown @ UpdateError::Unknown) => Err(Error::Unknown(unknown.to_string())),
        }
    }

    async fn finish<R>(&self, begun: Result<Reading<R>, runtime::ReadError>) -> Result<R> {
        match begun {
            Ok(reading) => reading.finish().await,
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Replaces the runtime's reason for stopping with the cluster's, which may be a removal.
    async fn explain(&self, error: impl Into<Error>) -> Error {
        match error.into() {
            Error::Stopped(_) => self.stopped().await.into(),
            error => error,
        }
    }

    /// Subscribes to the [events](crate::service::Context::emit) of the commands that this node applies from now on,
    /// and that follow the last one that it has acknowledged. All nodes emit the same events in the same order, each
    /// when it applies the command.
    ///
    /// A subscriber never holds up the node. If it misses events, it gets a [`Gap`](crate::service::Gap).
    pub fn subscribe(&self) -> Events<S::Event> {
        Events::of(&self.inner.events, self.raft().acknowledged())
    }

    /// Like [`Node::read`], and subscribes at the same point: the events are exactly those of the commands that `read`
    /// has not seen. Use it to keep a view of the state, and call it again after a gap.
    ///
    /// # Errors
    /// As [`Node::read`].
    pub async fn subscribe_from<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Result<(R, Events<S::Event>)> {
        let topic = self.inner.events.clone();
        let begin = move |replica: &Replica<_>| {
            (S::begin_read(replica.machine(), read), Events::of(&topic, Index(0)))
        };
        match self.raft().read(begin).await {
            Ok((reading, events)) => Ok((reading.finish().await?, events)),
            Err(error) => Err(self.explain(error).await),
        }
    }
}

impl<S: Replicate> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), fence: self.fence }
    }
}

impl<S: Replicate> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.inner.member).finish()
    }
}
