//! The ways in which a node's durable state can be wrong.

use crate::NodeId;

/// A node's durable state is not what the cluster knows of it.
///
/// The node that the error names stops. Once its store is [fenced](super::History::fence), later starts fail too,
/// with an error that contains this one.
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
