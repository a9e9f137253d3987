//! [`Member`]: the typed handle of a running member.

use std::{
    fmt,
    sync::{Arc, Once},
};

use quorate_runtime_tokio::{self as runtime, SnapshotGuard};
use quorate_transport_quic::{Credentials, QuicTransport};

use super::{Running, WithinLedger};
use crate::{
    env::Health,
    error::{Result, Stopped},
    formation::Survey,
    members::Registry,
};

/// **Advanced.** A running member of a cluster, from [`Builder::start_member`](crate::Builder::start_member). Keep
/// it for as long as the [Raft node](Member::raft) is in use: dropping it stops the tasks that manage the membership.
pub struct Member<M: Registry> {
    raft: runtime::Node<M>,
    running: Running,
    guard: Arc<WithinLedger>,
    backups: Once,
}

impl<M: Registry> Member<M> {
    /// `running` must have a state machine of type `M`.
    pub(crate) fn new(running: Running, guard: Arc<WithinLedger>) -> Self {
        Self { raft: running.member.raft().clone().retype(), running, guard, backups: Once::new() }
    }

    /// Returns the handle that reports on this member.
    #[must_use]
    pub fn health(&self) -> Health {
        self.running.operations.health.clone()
    }

    /// Sets which states may become snapshots and backups.
    #[doc(hidden)]
    pub fn guard_snapshots(&self, guard: Arc<dyn SnapshotGuard>) {
        self.guard.add(guard);
    }

    /// Returns the Raft node.
    #[must_use]
    pub const fn raft(&self) -> &runtime::Node<M> {
        &self.raft
    }

    /// Returns the cluster's id.
    #[must_use]
    pub const fn cluster_id(&self) -> u64 {
        self.running.member.client.cluster
    }

    /// Returns the transport, for its statistics, or `None` if the node has no peer port.
    #[must_use]
    pub fn transport(&self) -> Option<Arc<QuicTransport>> {
        self.running.member.transport()
    }

    /// See [`Node::set_secret`](crate::Node::set_secret).
    ///
    /// # Errors
    /// If a secret is invalid. The previous ones then stay in effect.
    pub fn set_secret(&self, secrets: &str) -> Result<()> {
        self.running.member.set_secret(secrets)
    }

    /// Replaces the certificates while the node runs.
    ///
    /// # Errors
    /// If they are unusable. The previous ones then stay in effect.
    pub fn set_credentials(&self, credentials: &Credentials) -> Result<()> {
        self.running.member.set_credentials(credentials)
    }

    /// Waits until the node has stopped, and returns the reason. Call [`Member::shutdown`] afterwards to release
    /// the port and the directory.
    pub async fn stopped(&self) -> Stopped {
        self.running.member.stopped().await
    }

    /// Makes the node report that it is not ready, so that no operator counts on it while its clients drain.
    pub fn begin_stopping(&self) {
        self.running.begin_stopping();
    }

    /// Stops the node gracefully. On return, the data directory and the port can be used again.
    pub async fn shutdown(&self) {
        self.running.shutdown().await;
    }

    #[doc(hidden)]
    #[must_use]
    pub fn survey(&self) -> Survey {
        self.running.member.survey()
    }

    /// Waits until the node has caught up with a quorum, has published its name and URLs, and votes unless it was added
    /// as a learner. Its start ends then, and its backups begin.
    ///
    /// # Errors
    /// If the node stops first.
    pub async fn until_ready(&self) -> Result<(), Stopped> {
        self.running.member.until_ready().await.map(|()| self.begin_serving())
    }

    /// Like [`Member::until_ready`] for a new member. For one that has been ready before, it returns at once, also
    /// without a quorum.
    ///
    /// # Errors
    /// If the node stops first.
    pub async fn until_joined(&self) -> Result<(), Stopped> {
        self.running.member.until_joined().await.map(|()| self.begin_serving())
    }

    fn begin_serving(&self) {
        self.running.operations.health.started();
        self.backups.call_once(|| {
            self.running.prepare_archive(());
            self.running.begin_backups();
        });
    }
}

impl<M: Registry> fmt::Debug for Member<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.running.member.fmt(f)
    }
}
