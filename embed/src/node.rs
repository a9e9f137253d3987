//! [`Node`]: the application's handle to a running cluster member.

use std::{fmt, marker::PhantomData, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::{NodeId, StateMachine};
use quorate_runtime_tokio as runtime;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    App, Credentials, Error, Machine, Replica, Result, Stopped,
    app::{Formats, encode_command},
    cluster::{Member, address::Address},
    guard::{Guard, Policy},
    members::{
        Kind, Registry as _,
        control::{Client, UpdateError},
    },
    replica::{Monitor, Release},
    submit::{Limits, Submitter},
};

/// How long a membership call waits before it reports an unknown outcome.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// What a [`Node`] can replicate: any [`App`], or a [`Plain`] state machine. This trait is sealed.
pub trait Replicate: sealed::Sealed + 'static {
    /// What [`Node::propose`] takes.
    type Command;
    /// What [`Node::propose`] returns.
    type Reply;
    /// What [`Node::read`] sees.
    type State;
    /// The state machine that runs it.
    type Machine: StateMachine;

    #[doc(hidden)]
    const TAKES_BATCHES: bool;
    #[doc(hidden)]
    fn required_version(command: &Self::Command) -> u32;
    #[doc(hidden)]
    fn encode(command: Self::Command, formats: Formats) -> Result<Bytes>;
    #[doc(hidden)]
    fn decode(reply: Bytes) -> Result<Self::Reply>;
    #[doc(hidden)]
    fn state(machine: &Self::Machine) -> &Self::State;
}

/// Marks the [`Node`] of a hand-written [`StateMachine`]. See
/// [`Builder::start_machine`](crate::Builder::start_machine).
#[derive(Debug)]
pub struct Plain<M>(PhantomData<fn(M)>);

mod sealed {
    pub trait Sealed {}
    impl<A: crate::App> Sealed for A {}
    impl<M> Sealed for super::Plain<M> {}
}

impl<A: App> Replicate for A {
    type Command = <A as App>::Command;
    type Reply = <A as App>::Reply;
    type State = A;
    type Machine = Machine<A>;
    const TAKES_BATCHES: bool = true;

    fn required_version(command: &<A as App>::Command) -> u32 {
        <A as App>::required_version(command)
    }

    fn encode(command: <A as App>::Command, formats: Formats) -> Result<Bytes> {
        encode_command(&command, formats).map_err(Error::Encode)
    }

    fn decode(reply: Bytes) -> Result<<A as App>::Reply> {
        crate::decode(&reply).map_err(|error| Error::Reply(error.to_string()))
    }

    fn state(machine: &Machine<A>) -> &A {
        machine.app()
    }
}

impl<M: StateMachine> Replicate for Plain<M> {
    type Command = M::Command;
    type Reply = M::Reply;
    type State = M;
    type Machine = M;
    // It may rely on each command having its own log index.
    const TAKES_BATCHES: bool = false;

    fn required_version(_: &M::Command) -> u32 {
        1
    }

    fn encode(command: M::Command, _: Formats) -> Result<Bytes> {
        Ok(command.into())
    }

    fn decode(reply: Bytes) -> Result<M::Reply> {
        M::Reply::try_from(reply).map_err(|error| Error::Reply(error.to_string()))
    }

    fn state(machine: &M) -> &M {
        machine
    }
}

/// A running member of a cluster. Every call works on every node, leader or not.
///
/// The handle is cheap to clone. The node stops when the last clone is dropped; call [`Node::shutdown`] to hand
/// over leadership first and to wait until the data directory is free.
pub struct Node<S: Replicate> {
    inner: Arc<Inner<S::Machine>>,
}

struct Inner<M: StateMachine> {
    member: Member<Replica<M>>,
    guard: Arc<Guard<M>>,
    _watch: JoinSet<()>,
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
    /// The [`App::VERSION`] of the release that the member last started with, or `None` until it has started.
    pub version: Option<u32>,
}

impl<S: Replicate> Node<S> {
    /// Waits until `member` may serve, and shuts it down if it stops first.
    pub(crate) async fn start(
        member: Member<Replica<S::Machine>>,
        monitor: Arc<Monitor>,
        policy: Policy,
        limits: Limits,
        initial_hash: Option<u64>,
    ) -> Result<Self, Stopped> {
        let (raft, file) = (member.raft().clone(), member.node_file());
        let submitter = Submitter::new(raft.clone(), S::TAKES_BATCHES, limits);
        let guard = Arc::new(Guard { raft, submitter, monitor, file, policy });
        let ready = async {
            member.until_ready().await?;
            tokio::select! {
                biased;
                stopped = member.stopped() => Err(stopped),
                () = guard.prepare(initial_hash) => Ok(()),
            }
        };
        if let Err(stopped) = ready.await {
            member.shutdown().await;
            return Err(guard.monitor.fault().cloned().unwrap_or(stopped));
        }
        let mut watch = JoinSet::new();
        watch.spawn(guard.clone().watch());
        Ok(Self { inner: Arc::new(Inner { member, guard, _watch: watch }) })
    }

    /// Replicates `command` to a majority's disks, applies it exactly once, and returns the reply. Retries
    /// across leader changes and lost messages until the [timeout](crate::Builder::propose_timeout). Concurrent
    /// commands are applied in any order, and those of an [`App`] may share a log entry.
    ///
    /// If the call is cancelled while the command waits for a leader, the command is dropped. If it has been sent,
    /// it may still be applied.
    ///
    /// # Errors
    /// After [`Error::Unknown`], the command may or may not be applied. After [`Error::Reply`] it was applied.
    /// After any other error it was not.
    pub async fn propose(&self, command: S::Command) -> Result<S::Reply> {
        let Guard { submitter, monitor, .. } = &*self.inner.guard;
        let deadline = Instant::now() + submitter.limits().timeout;
        let required = S::required_version(&command);
        let command = S::encode(command, monitor.formats())?;
        submitter.check_size(&command)?;
        let result = if required <= self.version() {
            submitter.submit(command, deadline).await
        } else {
            Box::pin(self.submit_if_switched(command, required, deadline)).await
        };
        match result {
            Ok(reply) => S::decode(reply),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Runs `read` on a state that includes every command that any node acknowledged before this call.
    /// Commands wait while it runs, so it should copy what it needs and return.
    ///
    /// # Errors
    /// If the cluster has no quorum, the node has stopped, or `read` panics.
    pub async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Result<R> {
        match self.raft().read(|replica| read(S::state(replica.machine()))).await {
            Ok(value) => Ok(value),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Like [`Node::read`], but on this node's current state, which may be stale. Needs no quorum.
    ///
    /// # Errors
    /// If the node has stopped, or `read` panics.
    pub async fn read_stale<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Result<R> {
        match self.raft().read_stale(|replica| read(S::state(replica.machine()))).await {
            Ok(value) => Ok(value),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Returns this node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.raft().id()
    }

    /// Returns the [version](App#upgrades) of this node's state. It never decreases.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.inner.guard.monitor.version()
    }

    /// Returns the leader, if this node is running and knows one.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.raft().leadership().borrow().leader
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
            Err(_) if id == self.id() && self.inner.member.stop_reason() == Some(Stopped::Removed(id)) => {
                Ok(())
            }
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

    /// Returns the underlying Raft node, for status, snapshots and leadership transfer. Do not
    /// let a clone of it outlive this handle, whose tasks manage the membership.
    #[must_use]
    pub fn raft(&self) -> &runtime::Node<Replica<S::Machine>> {
        self.inner.member.raft()
    }

    /// Waits until the node has stopped, and returns the reason.
    pub async fn stopped(&self) -> Stopped {
        let stopped = self.inner.member.stopped().await;
        self.inner.guard.monitor.fault().cloned().unwrap_or(stopped)
    }

    /// Stops the node gracefully. On return, the data directory and the port can be used again.
    pub async fn shutdown(&self) {
        self.inner.guard.checkpoint().await;
        self.inner.member.shutdown().await;
    }

    /// Checks the version with a linearizable read, because this node may not have applied the switch yet.
    async fn submit_if_switched(&self, command: Bytes, required: u32, deadline: Instant) -> Result<Bytes> {
        let read = timeout_at(deadline, self.read(|_| ())).await;
        read.unwrap_or_else(|_| {
            Err(Error::Unavailable("the cluster's version could not be read in time".into()))
        })?;
        let current = self.version();
        if current < required {
            return Err(Error::NeedsVersion { required, current });
        }
        // In the queue, it would wait behind calls with later deadlines.
        self.inner.guard.submitter.submit_alone(command, deadline).await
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

    /// Replaces the runtime's reason for stopping with the cluster's, which may be a removal.
    async fn explain(&self, error: impl Into<Error>) -> Error {
        match error.into() {
            Error::Stopped(_) => self.stopped().await.into(),
            error => error,
        }
    }
}

impl<S: Replicate> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<S: Replicate> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.inner.member).finish()
    }
}
