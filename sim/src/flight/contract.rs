//! Checks a driver against the rules of the core's contract.

use quorate_core::{Input, Instant, Raft, Rejected};

use crate::check::violation::{Broken, Verdict, ensure};

/// In how many heartbeat intervals a driver may step other inputs while a tick is due. It drains its inbox first, and
/// can be paused meanwhile.
const PATIENCE: u32 = 10;

/// Follows the times of one incarnation's steps.
#[derive(Default)]
pub(super) struct Clock {
    last: Instant,
    /// The number of intervals with a step since a tick became due, and the start of the last.
    overdue: Option<(u32, Instant)>,
}

impl Clock {
    /// Checks an input before `raft` gets it.
    pub(super) fn check(&mut self, n: u64, raft: &Raft, now: Instant, input: &Input) -> Verdict {
        let last = std::mem::replace(&mut self.last, now);
        ensure!(
            now >= last,
            "contract",
            "rule 1: the time of node {n} goes back by {} µs. Use a monotonic clock",
            last.since(now)
        );
        let is_skipped = *input != Input::Tick && raft.deadline().is_some_and(|(due, _)| due < now);
        let interval = raft.config().heartbeat_interval.as_micros();
        self.overdue = is_skipped.then(|| match self.overdue {
            Some((count, since)) if u128::from(now.since(since)) < interval => (count, since),
            earlier => (earlier.map_or(1, |(count, _)| count + 1), now),
        });
        ensure!(
            self.overdue.is_none_or(|(count, _)| count <= PATIENCE),
            "contract",
            "rule 1: node {n} keeps stepping other inputs past its deadline. Step `Input::Tick` also while it is busy"
        );
        Ok(())
    }
}

/// Fails if the core rejects an input that only a faulty driver or store produces.
pub(super) fn check_rejection(n: u64, rejected: &Rejected) -> Verdict {
    let (rule, advice) = match rejected {
        Rejected::StaleReceipt => (6, "Return every receipt, in the order of the writes"),
        Rejected::BadLoad => (10, "Return the stored entries from the first requested index on"),
        Rejected::BadApplied { up_to, handed } if up_to > handed => {
            (12, "Report only what `Apply` or `Restore` has handed out")
        }
        Rejected::BadApplied { .. } => (4, "Perform applies and restores in order"),
        _ => return Ok(()),
    };
    Err(Broken(
        "contract",
        format!("rule {rule}: the core of node {n} rejects an input: {rejected}. {advice}"),
    ))
}
