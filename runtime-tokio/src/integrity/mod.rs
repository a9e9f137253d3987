//! Keeps a node whose durable state was wiped, rolled back or wrongly restored out of the protocol.
//!
//! | module | job |
//! | --- | --- |
//! | `history` | the durable record of this node's runs and its peers' runs, and the rules for comparing them |
//! | `commit_hint` | decides when a group's commit index goes to the store |
//! | `join` | withholds the vote of a node that is not yet a member |
//! | `regression` | lets a leader notice a follower whose log has shrunk |
//!
//! `host::verifier` runs the peer handshake with these rules, and fences the host when it is at fault.
//! See `docs/decisions/0034-detecting-lost-state.md`.

mod commit_hint;
pub(crate) mod history;
mod join;
mod regression;

use quorate_core::NodeId;

pub(crate) use commit_hint::CommitHint;
pub(crate) use join::VoteGate;
pub(crate) use regression::Regressions;

/// A node's durable state is not what the cluster knows of it.
///
/// The node that the error names stops, and [`Node::state_mismatch`](crate::Node::state_mismatch) returns this error. Later
/// starts on the same store fail with a [`StartError::Store`](crate::StartError::Store) that contains it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StateMismatch {
    /// The store was wiped or replaced by an older copy.
    #[error(
        "node {node} has lost state that node {witness} saw it have: its data was wiped or replaced by an older \
         copy. Keep all of its directories, and start it with its latest data if that still exists. Otherwise, or \
         if that is refused too, remove node {node} from the cluster and let a replacement join under a new id; if \
         the other nodes have no quorum, follow \"A node that lost state\" in docs/operations.md"
    )]
    #[non_exhaustive]
    Lost {
        /// The node that lost state.
        node: NodeId,
        /// The peer that remembers the lost state.
        witness: NodeId,
    },
    /// Other nodes lost state and elected a leader without committed entries. This node is the intact one.
    #[error(
        "leader {leader} lacks entries that node {node} knows to be committed, so other nodes have lost state. \
         The log of node {node} is intact and may be the only copy: keep its data, and follow \"A leader that \
         lacks committed entries\" in docs/operations.md"
    )]
    #[non_exhaustive]
    IncompleteLeader {
        /// The node that holds the entries.
        node: NodeId,
        /// The leader that lacks them.
        leader: NodeId,
    },
    /// The two stores did not start from the same state.
    #[error(
        "node {node} and node {witness} were not restored from the same backup with the same options. Restore \
         the node that differs from the rest again, into a new directory"
    )]
    #[non_exhaustive]
    Origin {
        /// The node that is refused.
        node: NodeId,
        /// The peer that it differs from.
        witness: NodeId,
    },
}
