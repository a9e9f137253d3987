//! Observers are notified of each event in a run, right after it happens. Diagrams, step exports and the
//! specification check are observers. Without any, the cost is one branch per event.

use std::fmt;

use quorate_core::{
    Action, Batch, Index, Input, Instant, Loaded, Membership, MembershipChange, Message, NodeId, Raft,
    ReadKind, Rejected, Term, Write, WriteSeq,
};

use crate::check::violation::Verdict;

/// Receives the events of a run.
pub(crate) trait Observer: fmt::Debug {
    /// Handles an event at true time `at`, in µs.
    ///
    /// # Errors
    /// An error ends the run as a violation.
    fn observe(&mut self, at: u64, seen: &Observation<'_>) -> Verdict;
}

/// An event in a run. A node's slot is its id minus one, and slots are never reused.
#[derive(Debug)]
pub(crate) enum Observation<'a> {
    /// A node was added, with `membership` on its empty disk.
    Provisioned { slot: usize, membership: &'a Membership },
    /// A process has started from what its disk holds.
    Started { slot: usize, raft: &'a Raft },
    /// A process crashed. Its surviving writes were reported earlier as [`Observation::Durable`].
    Crashed { slot: usize, kept: usize, lost: usize },
    /// A core has taken a step.
    Stepped(Step<'a>),
    /// A write became durable. The core is told later, or never.
    Durable { slot: usize, write: &'a Write },
    /// A node sent a message, possibly an `InstallSnapshot`. Duplicates share its id.
    Sent { id: u64, from: usize, to: usize, message: &'a Message },
    /// One copy of a message won't arrive.
    Lost { id: u64, why: &'static str },
    /// A state machine has applied all up to `index`, or was restored there.
    Applied { slot: usize, index: u64, restored: bool },
    /// A state has become a durable snapshot.
    SnapshotTaken { slot: usize, index: u64 },
    /// A fault started or ended on these nodes.
    Fault { slots: &'a [usize], what: &'a str },
}

/// One step of one core.
#[derive(Debug)]
pub(crate) struct Step<'a> {
    pub(crate) slot: usize,
    /// The node's clock reading.
    pub(crate) now: Instant,
    pub(crate) stimulus: &'a Stimulus,
    pub(crate) result: Result<(), Rejected>,
    pub(crate) actions: &'a [Action],
    /// The core after the step.
    pub(crate) raft: &'a Raft,
}

/// A copy of an input that outlives the step which consumes it.
#[derive(Clone, Debug)]
pub(crate) enum Stimulus {
    Tick,
    Receive { id: u64, from: NodeId, message: Message },
    Propose { first_token: u64, batch: Batch, term: Option<Term> },
    Read { token: u64, kind: ReadKind },
    CancelRead { token: u64 },
    ChangeMembership { token: u64, change: MembershipChange },
    TransferLeadership { token: u64, to: Option<NodeId> },
    AbortTransfer,
    StepDown,
    Campaign,
    ForgetLeader,
    Compact { snapshot: Index, keep: u64 },
    SnapshotSent { arrived: bool },
    Unreachable { peer: NodeId },
    Reachable { peer: NodeId },
    Persisted { up_to: WriteSeq },
    Loaded { result: Loaded },
    Applied { up_to: Index },
    StorageFailed,
}

impl Stimulus {
    /// Copies `input`. `id` is the message id if the input is a message.
    pub(crate) fn of(input: &Input, id: u64) -> Self {
        match input {
            Input::Tick => Self::Tick,
            Input::Receive { from, message } => Self::Receive { id, from: *from, message: message.clone() },
            Input::Propose(proposal) => Self::Propose {
                first_token: proposal.first_token.0,
                batch: proposal.batch.clone(),
                term: proposal.term,
            },
            Input::Read { token, kind } => Self::Read { token: token.0, kind: *kind },
            Input::CancelRead { token } => Self::CancelRead { token: token.0 },
            Input::ChangeMembership { token, change } => {
                Self::ChangeMembership { token: token.0, change: change.clone() }
            }
            Input::TransferLeadership { token, to } => Self::TransferLeadership { token: token.0, to: *to },
            Input::AbortTransfer => Self::AbortTransfer,
            Input::StepDown => Self::StepDown,
            Input::Campaign => Self::Campaign,
            Input::ForgetLeader => Self::ForgetLeader,
            Input::Compact { snapshot, keep } => Self::Compact { snapshot: *snapshot, keep: *keep },
            Input::SnapshotSent { arrived, .. } => Self::SnapshotSent { arrived: *arrived },
            Input::Unreachable { peer } => Self::Unreachable { peer: *peer },
            Input::Reachable { peer } => Self::Reachable { peer: *peer },
            Input::Persisted(receipt) => Self::Persisted { up_to: receipt.seq() },
            Input::Loaded { result, .. } => Self::Loaded { result: result.clone() },
            Input::Applied { up_to } => Self::Applied { up_to: *up_to },
            Input::StorageFailed => Self::StorageFailed,
        }
    }
}
