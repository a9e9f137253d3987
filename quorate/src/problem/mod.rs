//! [`Problem`]: something that is wrong with a node, and what to do about it.
//!
//! | Module | Job |
//! | --- | --- |
//! | `list` | Keeps the problems that a node's state machine and tasks have found |
//! | `panics` | Catches a panic, and says where it happened |
//! | `supervisor` | Restarts a task that has panicked |

mod list;
mod panics;
mod supervisor;

use std::fmt;

pub(crate) use list::Problems;
#[cfg(feature = "virtual-time")]
pub use panics::on_task_panic;
pub(crate) use panics::{Panic, catch, catch_task, record_panic_locations};
pub(crate) use supervisor::{Backoff, Supervisor};

/// Something that is wrong with a node. See [`Status::problems`](crate::Status::problems).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Problem {
    /// What it concerns.
    pub kind: ProblemKind,
    /// What is wrong. The wording may change.
    pub what: String,
    /// What to do about it. The wording may change.
    pub advice: String,
    /// The step that an operator may skip because of it.
    pub(crate) step: Option<String>,
    /// Whether the node could not start again, so that it is not safe to stop.
    pub(crate) prevents_restart: bool,
}

/// What an operator must do about a [`Problem`]. An application and the server have the same kinds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[non_exhaustive]
pub enum ProblemKind {
    /// The node's start has not returned, or the node has stopped. Remove the cause that it names.
    NotRunning,
    /// The node does not get past a step or a write: it hangs, has crashed there, or waits for the other members to
    /// decide on the step. Restart the node, or [skip](crate::App#panics) the step.
    Stalled,
    /// The application has a bug: a command or a timer has [failed](crate::App#panics) within the last ten minutes, or the
    /// state cannot be serialized. Deploy a fix.
    Application,
    /// The node's state is not the [confirmed](crate::App#determinism) one, or its files are damaged. Check its machine.
    Diverged,
    /// A disk is nearly full, or a limit is nearly reached: a quota, or the number of
    /// [idempotency keys](crate::Builder::remember_keys). Delete data, or provide more room.
    Space,
    /// No majority agrees on a state. Choose one.
    Disputed,
    /// The switch to this release's [version](crate::App#upgrades) has failed or waits. Remove the cause, or roll back.
    Migration,
    /// The delivery of an [outbox](crate::outbox), a [leader's task](crate::Node::while_leader) or one of the node's own
    /// has failed within the last ten minutes, and is retried. Repair what it depends on.
    Task,
    /// The time is not confirmed, or a clock is wrong. Correct the clocks.
    Clock,
    /// A [scheduled backup](crate::Builder::backups) or the [archive](crate::archive) has failed or is late. Check its
    /// storage.
    Backup,
    /// The files of a secret or of certificates cannot be used, or a certificate is about to expire. Replace them.
    Credentials,
    /// The node has no leader or cannot reach a voter, or nothing is committed. Start the voters, or repair the network.
    Quorum,
    /// The cluster was restored or recovered and has yet to be [resumed](crate::Node::resume), or a peer belongs to
    /// another cluster. Finish that procedure.
    Timeline,
}

impl ProblemKind {
    /// Every kind.
    #[doc(hidden)]
    pub const ALL: [Self; 13] = [
        Self::NotRunning,
        Self::Stalled,
        Self::Application,
        Self::Diverged,
        Self::Space,
        Self::Disputed,
        Self::Migration,
        Self::Task,
        Self::Clock,
        Self::Backup,
        Self::Credentials,
        Self::Quorum,
        Self::Timeline,
    ];
}

impl Problem {
    /// Creates a problem. Neither text ends with a period.
    #[doc(hidden)]
    pub fn new(kind: ProblemKind, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { kind, what: what.into(), advice: advice.into(), step: None, prevents_restart: false }
    }

    /// Marks a problem with which the node could not start again.
    #[doc(hidden)]
    #[must_use]
    pub fn preventing_restart(self) -> Self {
        Self { prevents_restart: true, ..self }
    }

    /// Lets the operator skip `step`, and ends the advice with how.
    pub(crate) fn skippable(self, step: impl fmt::Display) -> Self {
        let advice = format!(
            "{} run `quorate cluster skip {step}` and restart them, or start them with `QUORATE_SKIP={step}`",
            self.advice
        );
        Self { advice, step: Some(step.to_string()), ..self }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.what, self.advice)
    }
}
