//! [`Node`]: the application's handle to a running cluster member.
//!
//! Only that handle knows the application's types. The rest works on bytes, and is compiled once.
//!
//! A command is encoded by the handle, checked in `any`, joined to a batch in `submit`, and proposed by `entry_sender`,
//! which repeats it through the node's session until its outcome is known. Everything else that a node does belongs to a
//! feature, such as [`confirm`](crate::confirm), [`upgrade`](crate::upgrade) or [`timers`](crate::timers). `shared`
//! puts those together, `startup` calls them in order, and `tasks` lists what then runs in the background.
//!
//! | Module | Job |
//! | --- | --- |
//! | `once`, `waiting`, `leader`, `deliver`, `membership`, `process` | Further calls of the handle |
//! | `stalls`, `maintenance` | Notice a state machine that is stuck; scrub the tables |
//! | `trial` | Finds out whether a command frees space, while a disk is full |
//! | `status`, `admin`, `backup` | What an application adds to its member's health and metrics, administration and backups |

mod admin;
mod any;
pub(crate) mod backup;
mod deliver;
mod entry_sender;
mod leader;
mod maintenance;
mod membership;
mod once;
mod process;
mod shared;
mod stalls;
mod startup;
mod status;
mod submit;
mod tasks;
mod trial;
mod waiting;

use std::{fmt, path::PathBuf, sync::Arc};

use bytes::Bytes;
use quorate_core::{NodeId, Term};
use quorate_runtime_tokio as runtime;
use quorate_runtime_tokio::Consistency;
use quorate_transport_quic::Credentials;
use tokio::time::Instant;

use crate::{
    apply::{Adapter as _, Reading, Replicate},
    codec::{self, Step},
    env::{BoxedFuture, Probe as _, Status, backup_file::Source},
    error::{Result, Stopped},
    feed::{Events, Topic},
    replica::Replica,
};
#[cfg(doc)]
use crate::{env::Health, error::Error};
use shared::NodeShared;

pub(crate) use any::AnyNode;
pub use membership::MemberInfo;
pub(crate) use shared::{Options, ReplicaLinks};
pub(crate) use submit::{Limits, entry_overhead};

/// A running member of a cluster. Every call works on every node, leader or not.
///
/// The handle is cheap to clone. The node stops when the last clone is dropped; call [`Node::shutdown`] to hand
/// over leadership first and to wait until the data directory is free.
///
/// | To | Call |
/// | --- | --- |
/// | Change the state | [`propose`](Node::propose), or [`propose_once`](Node::propose_once) if your clients retry |
/// | Read it | [`read`](Node::read), [`read_stale`](Node::read_stale), [`wait_for`](Node::wait_for) |
/// | Follow its events | [`subscribe`](Node::subscribe), [`subscribe_from`](Node::subscribe_from) |
/// | Run work on the leader | [`while_leader`](Node::while_leader), [`deliver`](Node::deliver) |
/// | Monitor the node | [`is_ready`](Node::is_ready), [`status`](Node::status), [`members`](Node::members) |
/// | Administer the cluster | [`backup`](Node::backup), [`remove_member`](Node::remove_member), [`switch_version`](Node::switch_version) |
/// | Stop | [`shutdown`](Node::shutdown), [`run_until_signal`](Node::run_until_signal) |
///
/// The examples use the `Counter` of the [front page](crate). Here it also emits each new total as an event.
pub struct Node<S: Replicate> {
    inner: Arc<Inner<S>>,
    /// The only term in which this handle's commands may be applied.
    fence: Option<Term>,
}

struct Inner<S: Replicate> {
    raft: runtime::Node<Replica<S::Machine>>,
    any: AnyNode,
    events: Topic<S::Event>,
}

impl<S: Replicate> Node<S> {
    /// `any` must run a replica of `S`.
    pub(crate) fn new(any: AnyNode, events: Topic<S::Event>) -> Self {
        let raft = any.shared.context.raft.clone().retype();
        Self { inner: Arc::new(Inner { raft, any, events }), fence: None }
    }

    fn any(&self) -> &AnyNode {
        &self.inner.any
    }

    fn shared(&self) -> &Arc<NodeShared> {
        &self.inner.any.shared
    }

    /// Returns a handle whose commands are applied only in entries of `term`.
    fn fenced(&self, term: Term) -> Self {
        Self { inner: self.inner.clone(), fence: Some(term) }
    }

    /// Replicates `command` to a majority's disks, applies it exactly once, and returns the reply. Retries
    /// across leader changes and lost messages until the [timeout](crate::Builder::propose_timeout). Concurrent
    /// commands are applied in any order, and those of a [`Service`](crate::service::Service) may share a log entry.
    ///
    /// If the call is cancelled while the command waits for a leader, the command is dropped. If it has been sent,
    /// it may still be applied. If your own clients retry, use [`Node::propose_once`].
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// match node.propose(5).await {
    ///     Ok(total) => assert_eq!(total, 5),
    ///     // Repeating the command could add 5 twice.
    ///     Err(quorate::Error::Unknown(why)) => eprintln!("the outcome is unknown: {why}"),
    ///     Err(error) => return Err(error.into()),
    /// }
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// After [`Error::Unknown`], the command may or may not be applied. After [`Error::Reply`] it was applied.
    /// After any other error it was not.
    pub async fn propose(&self, command: S::Command) -> Result<S::Reply> {
        let deadline = self.propose_deadline();
        if self.may_lack_space_for(&command) {
            let trial = self.admit_on_full_disk(&command, deadline);
            trial.await?;
        }
        self.propose_regardless_of_space(command, deadline).await
    }

    fn propose_deadline(&self) -> Instant {
        Instant::now() + self.shared().submitter.limits().timeout
    }

    async fn propose_regardless_of_space(&self, command: S::Command, deadline: Instant) -> Result<S::Reply> {
        let (command, required_version) = self.encode(command)?;
        let reply = self.any().propose(command, required_version, self.fence, deadline).await?;
        self.decode(reply, deadline).await
    }

    /// Refuses a command that would not make the state smaller.
    fn admit_on_full_disk(&self, command: &S::Command, deadline: Instant) -> BoxedFuture<'_, Result<()>> {
        let shared = self.shared();
        let is_runnable = S::PrivateAdapter::required_version(command) <= shared.version.get();
        let encoded = S::PrivateAdapter::encode_for_trial(command).filter(|_| is_runnable);
        shared.admit_on_full_disk(S::PrivateAdapter::variant_of(command), encoded, deadline)
    }

    fn may_lack_space_for(&self, command: &S::Command) -> bool {
        self.shared().monitor.is_out_of_space.get() && !S::PrivateAdapter::frees_space(command)
    }

    /// Returns the encoding of a command, and the version that it needs.
    fn encode(&self, command: S::Command) -> Result<(Bytes, u32)> {
        let shared = self.shared();
        let required_version = S::PrivateAdapter::required_version(&command);

        // A command of a later version has an error of its own.
        if shared.version.has_unknown_commands() && required_version <= shared.version.get() {
            shared
                .switcher
                .refuse_unknown_to_rollback(&S::PrivateAdapter::variant_of(&command).unwrap_or_default())?;
        }

        let encoded = S::PrivateAdapter::encode(command)?;
        Ok((encoded, required_version))
    }

    /// Decodes a reply, which may instead be the marker of a failed step.
    async fn decode(&self, reply: Bytes, deadline: Instant) -> Result<S::Reply> {
        if S::PrivateAdapter::KIND.is_typed()
            && let Some((index, position)) = codec::failed_step_in(&reply)
        {
            return Err(self.any().failed_step(Step { index, position }, deadline).await);
        }
        S::PrivateAdapter::decode(reply)
    }

    /// Runs `read` on a state that includes every command that any node acknowledged before this call.
    /// Commands wait while it runs, so it should copy what it needs and return. On [tables](crate::tables) they do
    /// not wait.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// node.propose(5).await?;
    ///
    /// let total = node.read(|counter| counter.0).await?;
    /// assert_eq!(total, 5);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the cluster has no quorum, the node has stopped, or `read` panics.
    pub async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Result<R> {
        self.read_decided(Consistency::Linearizable, read, Self::begin_read).await?.finish().await
    }

    /// Like [`Node::read`], but needs no quorum. The state includes every command that **this** node has
    /// acknowledged, and may lack those of other nodes.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// node.propose(5).await?;
    ///
    /// // This node has acknowledged the command, so even a stale read sees it.
    /// assert_eq!(node.read_stale(|counter| counter.0).await?, 5);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the node has stopped, `read` panics, or the node's state is [in doubt](crate::App#determinism). Also if it lost
    /// its leader between acknowledging a command and applying it, and finds none in time.
    pub async fn read_stale<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Result<R> {
        self.read_decided(Consistency::Stale, read, Self::begin_read).await?.finish().await
    }

    /// Returns this node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.raft().id()
    }

    /// Returns the [version](crate::App#upgrades) of this node's state. It never decreases.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.shared().version.get()
    }

    /// Returns the leader, if this node is running and knows one.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.raft().leadership().borrow().leader
    }

    /// Returns whether this node can serve: it completes a [read](Node::read) within an election timeout, and its
    /// state is neither wrong nor [disputed](crate::App#determinism). For a check that also works during the
    /// start, see [`Health`].
    pub async fn is_ready(&self) -> bool {
        self.shared().context.operations.clone().is_ready().await
    }

    /// Returns this node's role, leader, lag, version and divergence. Needs no quorum, and answers even if `apply`
    /// hangs. A follower asks the leader for its commit index, and waits up to half an election timeout for that.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// let status = node.status().await;
    /// assert_eq!(status.role, quorate::Role::Leader);
    ///
    /// for problem in &status.problems {
    ///     eprintln!("{problem}");
    /// }
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn status(&self) -> Status {
        self.shared().context.operations.clone().status().await
    }

    /// Sets the service's [time](crate::service::Context::now) to that of the nodes' clocks, **even if it then goes
    /// back**. Use it when [`Status::clock_skew`] shows that wrong clocks have moved it ahead: correct those, and call
    /// this on any one node. Pending timers keep their delays or dates, and times that the state has stored do not change.
    /// The time then follows the wall clocks again from the first command of a node that has applied the reset.
    ///
    /// # Errors
    /// [`Error::Refused`] if the application has no context, and otherwise as
    /// [`Node::propose`]. It is safe to repeat the call.
    pub async fn reset_clock(&self) -> Result<()> {
        self.any().reset_clock().await
    }

    /// Lets a cluster that was [restored](crate::Builder::restore) or [recovered](crate::backup::Recovery) run its
    /// [deliveries](Node::deliver) and [leader tasks](Node::while_leader). They wait for this, so that a test copy sends
    /// nothing. `quorate cluster resume` does the same. In any other cluster it has no effect.
    ///
    /// # Errors
    /// As [`Node::propose`]. It is safe to repeat the call.
    pub async fn resume(&self) -> Result<()> {
        self.any().resume().await
    }

    /// Forgets what the [archive](crate::Builder::archive) and the [backup directories](crate::Builder::backups) have held.
    /// Until then, nothing is written to a location that has none of it, because that is probably not mounted or mistyped.
    /// Call this after a move to an empty location. It deletes nothing. `quorate cluster reset-backups` does the same.
    ///
    /// # Errors
    /// As [`Node::propose`]. It is safe to repeat the call.
    pub async fn reset_backups(&self) -> Result<()> {
        self.any().reset_backups().await
    }

    /// Writes a backup to `file`, with every command that any node acknowledged before this call, and all pending
    /// timers. The node goes on serving meanwhile. See [`Builder::restore`](crate::Builder::restore).
    ///
    /// The backup is written to `FILE.RANDOM.partial`, synced, verified and then renamed. Only its owner can read it,
    /// and it is not encrypted.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// let file = dir.join("monday.backup");
    /// node.backup(&file).await?;
    ///
    /// // A backup never overwrites a file.
    /// assert!(node.backup(&file).await.is_err());
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Backup`] if `file` exists or cannot be written, and otherwise as [`Node::read`].
    pub async fn backup(&self, file: impl Into<PathBuf>) -> Result<()> {
        self.any().backup(file.into(), Source::Confirmed).await
    }

    /// Like [`Node::backup`], but saves this node's state even if it is [disputed](crate::App#determinism). Use it to keep
    /// or examine each member's state before you call [`Node::keep_state`].
    ///
    /// # Errors
    /// As [`Node::backup`].
    pub async fn backup_unconfirmed(&self, file: impl Into<PathBuf>) -> Result<()> {
        self.any().backup(file.into(), Source::Own).await
    }

    /// Ends a [dispute](crate::App#determinism) by making the state of `member` the confirmed one. Commands wait while that
    /// member writes a snapshot. Every replica with another state then fetches it, **even if a majority has that other
    /// state**. Works on any node. For a node that does not start, see [`keep_state`](crate::backup::keep_state).
    ///
    /// # Errors
    /// [`Error::Membership`] if there is no such member, and [`Error::Unavailable`] if it does not run or the cluster has
    /// no quorum.
    pub async fn keep_state(&self, member: NodeId) -> Result<()> {
        self.any().keep_state(member, false).await
    }

    /// Like [`Node::keep_state`], and begins to [roll back](crate::App#rolling-back) the build that `member` runs. Until no
    /// member that answers runs it, a node that computes another state fetches the confirmed one instead of stopping.
    ///
    /// # Errors
    /// As [`Node::keep_state`].
    pub async fn keep_state_for_rollback(&self, member: NodeId) -> Result<()> {
        self.any().keep_state(member, true).await
    }

    /// Switches the cluster to the [version](crate::App#upgrades) of this node's release, and returns the cluster's
    /// version. It is only needed with [`switch_manually`](crate::Builder::switch_manually), or to try a failed
    /// migration on this node again. Earlier releases cannot start afterwards.
    ///
    /// # Errors
    /// [`Error::Refused`] if a member does not offer that version or the migration would fail, and otherwise as
    /// [`Node::backup`] and [`Node::propose`]. It is safe to repeat the call.
    pub async fn switch_version(&self) -> Result<u32> {
        self.any().switch_version().await
    }

    /// Returns the current members, sorted by id.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// let members = node.members().await?;
    ///
    /// let voters: Vec<_> = members.iter().filter(|member| member.is_voter).map(|member| member.id).collect();
    /// assert_eq!(voters, [node.id()]);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Node::read`].
    pub async fn members(&self) -> Result<Vec<MemberInfo>> {
        self.any().members().await
    }

    /// Removes a member, which then stops with [`Stopped::Removed`]. Adding a voter needs no call: start it.
    ///
    /// ```no_run
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// for member in node.members().await? {
    ///     if member.name == "retired-machine" {
    ///         node.remove_member(member.id).await?;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Membership`] if there is no such member or the remaining voters have no quorum, and otherwise as
    /// [`Node::propose`].
    pub async fn remove_member(&self, id: NodeId) -> Result<()> {
        self.any().remove_member(id).await
    }

    /// Adds a learner, which receives the log but does not vote, and returns its id. The node that is then
    /// started with this address stays a learner until it is [promoted](Node::promote).
    ///
    /// # Errors
    /// If the address is invalid or in use, or the cluster already has
    /// [`max_learners`](crate::Builder::max_learners), and otherwise as [`Node::propose`].
    pub async fn add_learner(&self, address: &str) -> Result<NodeId> {
        self.any().add_learner(address).await
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// [`Error::Membership`] if it is not a learner or has not caught up, and otherwise as [`Node::propose`].
    pub async fn promote(&self, id: NodeId) -> Result<()> {
        self.any().promote(id).await
    }

    /// Replaces the secrets while the node runs. See [`Builder::secret`](crate::Builder::secret) for how to
    /// rotate them.
    ///
    /// # Errors
    /// If a secret is invalid. The previous ones then stay in effect.
    pub fn set_secret(&self, secrets: &str) -> Result<()> {
        self.any().running.member.set_secret(secrets)
    }

    /// Replaces the certificates while the node runs.
    ///
    /// # Errors
    /// If they are unusable. The previous ones then stay in effect.
    pub fn set_credentials(&self, credentials: &Credentials) -> Result<()> {
        self.any().running.member.set_credentials(credentials)
    }

    /// **Advanced.** Returns the underlying Raft node, for snapshots and leadership transfer. Do not let a clone of it
    /// outlive this handle, whose tasks manage the membership.
    #[must_use]
    pub fn raft(&self) -> &runtime::Node<Replica<S::Machine>> {
        &self.inner.raft
    }

    /// Waits until the node has stopped, and returns the reason.
    pub async fn stopped(&self) -> Stopped {
        self.any().stopped().await
    }

    /// Stops the node gracefully: it takes no further command, and confirms the results so far. On return, the data
    /// directory and the port can be used again.
    ///
    /// If a command or a read does not return within about eight election timeouts, its thread is left behind. That keeps
    /// the directory of a state on disk locked.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// node.propose(5).await?;
    /// node.shutdown().await;
    ///
    /// let node = quorate::open(dir, Counter::default()).await?;
    /// assert_eq!(node.read(|counter| counter.0).await?, 5);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn shutdown(&self) {
        self.any().shutdown().await;
    }

    /// Runs until the process gets `SIGTERM` or `SIGINT`, or the node stops, and then [shuts it down](Node::shutdown),
    /// which hands over leadership. Make it the last call in `main`, because neither signal ends the process afterwards.
    ///
    /// ```no_run
    #[doc = include_str!("../doctest_prelude.txt")]
    /// let node = quorate::Builder::from_env()?.start(Counter::default()).await?;
    /// // Spawn your server here, with a clone of `node`.
    /// node.run_until_signal().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Stopped`] if the node has stopped without a signal. Exit with a failure then, so that a supervisor
    /// restarts the process.
    pub async fn run_until_signal(&self) -> Result<()> {
        self.any().run_until_signal().await
    }

    fn begin_read<R: Send + 'static>(
        replica: &Replica<S::Machine>,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Reading<R> {
        if replica.checker.is_withdrawn() {
            Reading::Withdrawn
        } else {
            S::PrivateAdapter::begin_read(replica.machine(), read)
        }
    }

    /// Calls `begin` with `input` on a replica that is not in doubt, and returns the result once that is settled.
    async fn read_decided<I: Send + 'static, T: Send + 'static>(
        &self,
        consistency: Consistency,
        mut input: I,
        begin: fn(&Replica<S::Machine>, I) -> T,
    ) -> Result<T> {
        let mut deadline = None;
        loop {
            // After a failed step, the state may be half changed. The input is then returned for the next attempt.
            let attempt = move |replica: &Replica<_>| {
                if replica.checker.is_in_doubt() {
                    Err(input)
                } else {
                    Ok((begin(replica, input), replica.checker.unsettled()))
                }
            };
            input = match self.raft().read_with(consistency, attempt).await {
                Ok(Ok((begun, None))) => return Ok(begun),
                Ok(Ok((begun, Some(unsettled)))) => {
                    return self.any().release_read(unsettled, deadline).await.map(|()| begun);
                }
                Ok(Err(unused)) => unused,
                Err(error) => return Err(self.any().explain_read(error).await),
            };

            self.any().outwait_doubt(&mut deadline).await?;
        }
    }

    /// Subscribes to the [events](crate::service::Context::emit) of the commands that this node applies from now on,
    /// and that follow the last one that it has acknowledged. All nodes emit the same events in the same order, each
    /// when it applies the command.
    ///
    /// Only a [`Service`](crate::service::Service) emits events. In these examples, the counter emits each new total.
    ///
    /// A subscriber never holds up the node. If it misses events, it gets a [`Gap`](crate::service::Gap).
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// let mut totals = node.subscribe();
    ///
    /// node.propose(5).await?;
    /// assert_eq!(totals.next().await, Some(Ok(5)));
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn subscribe(&self) -> Events<S::Event> {
        Events::of(&self.inner.events, self.raft().acknowledged())
    }

    /// Like [`Node::read`], and subscribes at the same point: the events are exactly those of the commands that `read`
    /// has not seen. Use it to keep a view of the state, and call it again after a gap.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let node = quorate::open(dir, Counter::default()).await?;
    /// node.propose(5).await?;
    ///
    /// let (total, mut later) = node.subscribe_from(|counter| counter.0).await?;
    /// assert_eq!(total, 5);
    ///
    /// node.propose(1).await?;
    /// assert_eq!(later.next().await, Some(Ok(6)));
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Node::read`].
    pub async fn subscribe_from<R: Send + 'static>(
        &self,
        read: impl FnOnce(&S::State) -> R + Send + 'static,
    ) -> Result<(R, Events<S::Event>)> {
        let topic = self.inner.events.clone();

        // Both happen in one call on the replica, so no command can come between them.
        let begin = |replica: &Replica<_>, (read, topic)| {
            let reading = Self::begin_read(replica, read);
            let events = Events::of(&topic, replica.last_index());
            (reading, events)
        };

        let (reading, events) = self.read_decided(Consistency::Linearizable, (read, topic), begin).await?;
        Ok((reading.finish().await?, events))
    }
}

impl<S: Replicate> Clone for Node<S> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), fence: self.fence }
    }
}

impl<S: Replicate> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.any().running.member).finish()
    }
}
