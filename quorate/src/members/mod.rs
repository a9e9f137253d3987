//! **Advanced.** The replicated member list, and the controllers that keep Raft and the transport in step with it.
//!
//! Applications do not need this module: [`Node`](crate::Node) uses it for them. It is for a server whose state
//! machine holds the [`MemberList`] itself and implements [`Registry`], as `quorate-coord` does.
//!
//! Raft's membership decides which nodes are members and which vote, and the list follows it. To change the
//! membership, any node appends a [`Request`]. The leader then changes Raft's membership, and the entry that
//! commits the change also completes the request. A leader failure therefore leaves nothing half done: the next
//! leader finds the pending request and reads its progress from Raft's membership.

#[cfg(feature = "node")]
pub(crate) mod control;
mod error;
mod list;
mod timeline;
mod wire;

use bytes::Bytes;
use quorate_core::StateMachine;

#[cfg(feature = "node")]
pub use control::{
    Controllers, Expelled, Link, NewStore, Options, PeerControl, Peers, SaveMembers, addresses, outcome,
};
pub use error::MembershipError;
#[cfg(feature = "node")]
pub(crate) use list::host_ports;
pub use timeline::{Beginning, MARGIN, Timeline};
pub use wire::{
    BackupRecord, Change, Kind, MemberList, Outcome, RaftMembers, Receipt, Record, Request, SpaceReport,
    Update,
};

/// A state machine that contains a [`MemberList`].
///
/// It passes every committed membership to [`MemberList::follow`] and every [`Update`] to
/// [`MemberList::apply`], and includes the list in its snapshots and hashes. It must reject an update whose
/// [`term`](Update::term) is neither 0 nor the term of its log entry.
pub trait Registry: StateMachine<Command = Bytes> {
    /// The newest [protocol](MemberList::protocol) that this release supports.
    const PROTOCOL: u32;

    /// The oldest one at which it serves. A new cluster starts at this one, and older data is raised to it.
    const OLDEST_PROTOCOL: u32;

    /// Returns the protocol that this replica publishes, which differs only if a test imitates another release.
    fn supported_protocol(&self) -> u32 {
        Self::PROTOCOL
    }

    /// Checks whether a node with this record may join, given that it supports the protocol. The default admits it.
    ///
    /// # Errors
    /// The reason why the node cannot apply this state, which ends its attempt to join.
    fn check_joiner(&self, _record: &Record) -> Result<(), String> {
        Ok(())
    }

    /// Returns whether the learner `id` has shown that its state is right, so that it may be promoted.
    #[doc(hidden)]
    fn may_vote(&self, _id: u64) -> bool {
        true
    }

    /// Returns the list.
    fn member_list(&self) -> &MemberList;

    /// Encodes an update as a command.
    fn command(update: &Update) -> Bytes;

    /// Extracts the result of an update from its reply.
    ///
    /// # Errors
    /// If the update was rejected.
    fn result(reply: Self::Reply) -> Result<Receipt, MembershipError>;
}
