//! [`Member`]: the typed handle of a running member.

use std::{fmt, sync::Arc};

use quorate_runtime_tokio as runtime;
use quorate_transport_quic::{Credentials, QuicTransport};

use super::{AnyMember, Survey};
use crate::{
    error::{Result, Stopped},
    members::Registry,
};

/// **Advanced.** A running member of a cluster, from [`Builder::start_member`](crate::Builder::start_member). Keep
/// it for as long as the [Raft node](Member::raft) is in use: dropping it stops the tasks that manage the membership.
pub struct Member<M: Registry> {
    raft: runtime::Node<M>,
    any: AnyMember,
}

impl<M: Registry> Member<M> {
    /// `any` must run a state machine of type `M`.
    pub(crate) fn new(any: AnyMember) -> Self {
        Self { raft: any.raft().clone().retype(), any }
    }

    /// Returns the Raft node.
    #[must_use]
    pub const fn raft(&self) -> &runtime::Node<M> {
        &self.raft
    }

    /// Returns the cluster's id.
    #[must_use]
    pub const fn cluster_id(&self) -> u64 {
        self.any.client.cluster
    }

    /// Returns the transport, for its statistics, or `None` if the node has no peer port.
    #[must_use]
    pub fn transport(&self) -> Option<Arc<QuicTransport>> {
        self.any.transport()
    }

    /// See [`Node::set_secret`](crate::Node::set_secret).
    ///
    /// # Errors
    /// If a secret is invalid. The previous ones then stay in effect.
    pub fn set_secret(&self, secrets: &str) -> Result<()> {
        self.any.set_secret(secrets)
    }

    /// Replaces the certificates while the node runs.
    ///
    /// # Errors
    /// If they are unusable. The previous ones then stay in effect.
    pub fn set_credentials(&self, credentials: &Credentials) -> Result<()> {
        self.any.set_credentials(credentials)
    }

    /// Waits until the node has stopped, and returns the reason. Call [`Member::shutdown`] afterwards to release
    /// the port and the directory.
    pub async fn stopped(&self) -> Stopped {
        self.any.stopped().await
    }

    /// Stops the node gracefully. On return, the data directory and the port can be used again.
    pub async fn shutdown(&self) {
        self.any.shutdown().await;
    }

    #[doc(hidden)]
    #[must_use]
    pub fn survey(&self) -> Survey {
        self.any.survey()
    }

    /// Waits until the node has caught up with a quorum, has published its name and URLs, and votes unless it was added
    /// as a learner.
    ///
    /// # Errors
    /// If the node stops first.
    pub async fn until_ready(&self) -> Result<(), Stopped> {
        self.any.until_ready().await
    }

    /// Like [`Member::until_ready`] for a new member. For one that has been ready before, it returns at once, also
    /// without a quorum.
    ///
    /// # Errors
    /// If the node stops first.
    pub async fn until_joined(&self) -> Result<(), Stopped> {
        self.any.until_joined().await
    }
}

impl<M: Registry> fmt::Debug for Member<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.any.fmt(f)
    }
}
