//! Reads the member list and submits updates to it, on any node.

use std::time::Duration;

use quorate_core::{NodeId, Status};
use quorate_runtime_tokio::{AnyMachine, Node, ProposeError, ReadError};
use tokio::time::sleep;
use tracing::debug;

use super::erased::{AnyRegistry, RegistryType};
use crate::members::{
    Beginning, Change, Kind, MemberList, MembershipError, RaftMembers, Receipt, Registry, Request, Update,
};

/// How often to check whether a request has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, thiserror::Error)]
pub(crate) enum UpdateError {
    #[error(transparent)]
    Rejected(#[from] MembershipError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("the outcome of the membership change is unknown")]
    Unknown,
}

/// A Raft node whose state machine is a [`Registry`] of any type.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) node: Node<AnyMachine>,
    pub(crate) cluster: u64,
    pub(crate) registry: RegistryType,
}

impl Client {
    pub(crate) fn new<M: Registry>(node: &Node<M>, cluster: u64) -> Self {
        Self { node: node.clone().retype(), cluster, registry: RegistryType::of::<M>() }
    }

    /// Like [`Node::read`].
    pub(crate) async fn read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn AnyRegistry) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let downcast = self.registry.downcast;
        self.node.read(move |machine| read(downcast(machine))).await
    }

    /// Like [`Node::inspect`].
    pub(crate) async fn inspect<R: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn AnyRegistry) -> R + Send + 'static,
    ) -> Result<R, ReadError> {
        let downcast = self.registry.downcast;
        self.node.inspect(move |machine| read(downcast(machine))).await
    }

    /// Returns the leader that this node knows.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.node.leadership().borrow().leader
    }

    /// Returns whether `list` belongs to this cluster, and has a protocol at which this release serves.
    pub(crate) const fn is_initialized(&self, list: &MemberList) -> bool {
        list.cluster == self.cluster && list.protocol() >= self.registry.oldest_protocol
    }

    /// Proposes a change once. See [`Update::term`].
    pub(crate) async fn propose(&self, term: u64, change: Change) -> Result<Receipt, UpdateError> {
        self.submit(term, change, None).await
    }

    /// Gives the list to this cluster, with the committed membership in `raft`. If it has belonged to another, this begins
    /// a timeline. Returns whether it was applied.
    pub(crate) async fn initialize(&self, raft: &Status, beginning: Beginning) -> bool {
        if raft.membership_index > raft.commit {
            return false;
        }

        let members = RaftMembers::of(raft.membership_index, &raft.membership);
        self.submit(raft.term.0, Change::Initialize(members), Some(beginning)).await.is_ok()
    }

    async fn submit(
        &self,
        term: u64,
        change: Change,
        beginning: Option<Beginning>,
    ) -> Result<Receipt, UpdateError> {
        let protocol = self.registry.oldest_protocol;
        let update = Update { cluster: self.cluster, term, change: Some(change), protocol, beginning };
        let reply = self.node.propose((self.registry.command)(&update)).await?;
        Ok((self.registry.result)(reply)?)
    }

    /// Proposes a change and returns whether it was applied. After a failure, any controller that still finds
    /// it necessary retries it.
    pub(crate) async fn attempt(&self, term: u64, change: Change) -> bool {
        let result = self.propose(term, change).await;
        if let Err(why) = &result {
            debug!(node = %self.node.id(), %why, "member update failed");
        }
        result.is_ok()
    }

    /// Requests a membership change, waits for it, and returns the affected member. Has no timeout.
    pub(crate) async fn request(
        &self,
        kind: Kind,
        id: u64,
        urls: Vec<String>,
    ) -> Result<NodeId, UpdateError> {
        let request = Change::Request(Request { number: 0, kind: kind.into(), id, peer_urls: urls });
        let receipt = loop {
            match self.propose(0, request.clone()).await {
                Err(UpdateError::Rejected(MembershipError::Busy)) => sleep(POLL_INTERVAL).await,
                result => break result?,
            }
        };

        match self.outcome(receipt.number).await {
            Some(Ok(())) => Ok(NodeId(receipt.id)),
            Some(Err(why)) => Err(UpdateError::Rejected(why)),
            None => Err(UpdateError::Unknown),
        }
    }

    /// Implements [`outcome`].
    async fn outcome(&self, number: u64) -> Option<Result<(), MembershipError>> {
        loop {
            let list = self.inspect(|registry| registry.member_list().clone()).await.ok()?;
            if let Some(outcome) = list.outcomes.into_iter().find(|outcome| outcome.number == number) {
                return Some(match outcome.code {
                    0 => Ok(()),
                    code => Err(MembershipError::from_code(code, outcome.detail)),
                });
            }

            // The request has ended, and later outcomes have displaced its own.
            let is_applied = list.requests >= number;
            let is_pending = list.pending.is_some_and(|pending| pending.number == number);
            if is_applied && !is_pending {
                return None;
            }

            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Waits until `node` has applied the outcome of request `number`. Has no timeout.
///
/// Returns `None` if the outcome is unknown, because the node cannot be read or later outcomes have displaced
/// this one. The request may still take effect.
pub async fn outcome<M: Registry>(node: &Node<M>, number: u64) -> Option<Result<(), MembershipError>> {
    // Only updates name the cluster.
    Client::new(node, 0).outcome(number).await
}
