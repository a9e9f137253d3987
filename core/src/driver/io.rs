//! The inputs and actions of a [`Driver`](super::Driver).

use alloc::boxed::Box;

use super::{
    ApplyJob, Error, Packet, SnapshotJob, StoreJob, Warning, applier::MachineResult,
    snapshot_job::SnapshotResult, store_job::StoreWork,
};
use crate::{Event, Index, MembershipChange, NodeId, Outcome, Proposal, ReadKind, Token, Tokens};

/// An event or a request for [`Driver::step`](super::Driver::step).
///
/// A request carries the caller's [`Token`], which must differ from those of the pending requests and from
/// `Token(u64::MAX)`. It ends exactly once: with an error from `step`, with a reply from the
/// [`Applier`](super::Applier), or with [`Action::Resolve`]. [`Action::Stop`] ends all that are left.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "pass it to `Driver::step`"]
// An explicit tag, for the same reason as in the core's `Input`.
#[repr(u64)]
pub enum Input {
    /// A packet has arrived from a peer.
    Receive(Packet),
    /// A job has ended. Running the job returns this input.
    Finished(Finished),
    /// The connection to a peer was lost, or could not be made. The driver soon sends the peer another packet, and the
    /// transport should then connect again.
    Disconnected {
        /// The peer.
        peer: NodeId,
    },
    /// Like [`Input::Disconnected`], when the peer's host has refused the connection, so that its process has ended. If
    /// the peer was the leader, the election starts at once instead of after a timeout. A false report is harmless.
    ConnectionRefused {
        /// The peer.
        peer: NodeId,
    },
    /// Replicates commands. Only the leader accepts them; any other node's error names it.
    Propose(Proposal),
    /// Asks when a read may be served, on any node. It ends with [`Outcome::Read`].
    Read {
        /// The caller's identifier for the request.
        token: Token,
        /// The consistency that the read needs.
        kind: ReadKind,
    },
    /// Cancels a pending [`ReadKind::AtLeast`] read, which ends as refused.
    CancelRead {
        /// The read's token.
        token: Token,
    },
    /// Changes the membership, on the leader. It ends with [`Outcome::Changed`].
    ChangeMembership {
        /// The caller's identifier for the request.
        token: Token,
        /// The change to make.
        change: MembershipChange,
    },
    /// Hands leadership over, for example before a planned stop. It ends with [`Outcome::Transferred`].
    TransferLeadership {
        /// The caller's identifier for the request.
        token: Token,
        /// The target; `None` picks the responsive voter with the most complete log.
        to: Option<NodeId>,
    },
}

impl Input {
    /// Returns a proposal of one command.
    pub fn propose(token: Token, command: &[u8]) -> Self {
        Self::Propose(Proposal::one(token, command))
    }

    /// Returns a request for a linearizable read.
    pub const fn read(token: Token) -> Self {
        Self::Read { token, kind: ReadKind::Linearizable }
    }
}

/// Work for the event loop, from [`Driver::poll`](super::Driver::poll).
///
/// Each action may be performed at once, and each job on any thread. The only order to keep is that of the
/// [`Apply`](Action::Apply) jobs among themselves.
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "dropping an action loses a packet or a job, or leaves a caller waiting"]
#[repr(u64)]
pub enum Action {
    /// Send a packet. Connect if necessary, and drop the packet rather than block.
    Send {
        /// The recipient.
        to: NodeId,
        /// The packet.
        packet: Packet,
    },
    /// [Run](StoreJob::run) this on the store, and step the result. The next one follows only after that, with all the
    /// writes that have accumulated.
    Store(StoreJob),
    /// [Run](super::Applier::run) this on the state machine, and step the result.
    Apply(ApplyJob),
    /// [Run](SnapshotJob::run) this on the store's snapshots, and step the result. It may take as long as writing the
    /// whole state.
    Snapshot(SnapshotJob),
    /// Report the outcome of requests to their callers. With [`Outcome::Read`], the state machine is up to date, so
    /// read it now.
    Resolve {
        /// The requests.
        tokens: Tokens,
        /// Their outcome.
        outcome: Outcome,
    },
    /// A change of state, for logs and metrics. It may be ignored.
    Event(Event),
    /// A problem that the operator should know of.
    Warning(Warning),
    /// The node has stopped, and this is its last action. Report the error and exit. The outcome of any open request is
    /// unknown.
    Stop(Error),
}

/// The result of a job.
#[derive(Debug)]
pub struct Finished {
    /// The run that issued the job. A job may outlive its driver, and must not be taken for one of the next.
    pub(super) run: u64,
    pub(super) result: JobResult,
}

#[derive(Debug)]
pub(super) enum JobResult {
    Stored(Box<StoreWork>),
    Applied { up_to: Index, is_tidy: bool },
    Machine(Box<MachineResult>),
    Snapshot(Box<SnapshotResult>),
    Failed(Box<Error>),
}

impl JobResult {
    #[inline(always)]
    pub(super) const fn into_input(self, run: u64) -> Input {
        Input::Finished(Finished { run, result: self })
    }
}

/// Returns the input that reports a state machine's progress, for a caller that has no [`Applier`](super::Applier).
#[inline(always)]
pub const fn applied(run: u64, up_to: Index) -> Input {
    JobResult::Applied { up_to, is_tidy: true }.into_input(run)
}
