//! Observers are notified of each event in a run, right after it happens. Diagrams, step exports and the
//! specification check are observers. Without any, the cost is one branch per event.

use std::sync::{Arc, Mutex, PoisonError};

use quorate_core::{Action, Input, Instant, Membership, Message, NodeId, Raft, Rejected, Tokens, Write};

use super::picture::labels;
use crate::{check::violation::Verdict, cluster::taken_tokens};

/// Receives the events of a run.
pub(crate) trait Observer {
    /// Handles an event at true time `at`, in µs.
    ///
    /// # Errors
    /// An error ends the run as a violation.
    fn observe(&mut self, at: u64, seen: &Observation<'_>) -> Verdict;
}

/// Shares an observer, so that its results can be read after the run.
impl<O: Observer> Observer for Arc<Mutex<O>> {
    fn observe(&mut self, at: u64, seen: &Observation<'_>) -> Verdict {
        // The lock is uncontended during the run, and the data stays usable after a panic.
        self.lock().unwrap_or_else(PoisonError::into_inner).observe(at, seen)
    }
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

/// What observers need to know about an input after the core has consumed it.
#[derive(Debug)]
pub(crate) struct Stimulus {
    /// The id, sender and contents of a message.
    pub(crate) received: Option<(u64, NodeId, Message)>,
    /// The tokens of a request.
    pub(crate) tokens: Option<Tokens>,
    /// The category and label in a diagram.
    pub(crate) label: (&'static str, String),
}

impl Stimulus {
    /// Summarizes `input`. `id` is the message id if the input is a message.
    pub(crate) fn of(input: &Input, id: u64) -> Self {
        let received = match input {
            Input::Receive { from, message } => Some((id, *from, message.clone())),
            _ => None,
        };
        Self { received, tokens: taken_tokens(input), label: labels::input(input) }
    }
}
