//! What a [replay](crate::history) needs from a [`Checker`] that belongs to no node.

use std::{mem, slice, time::Duration};

use quorate_core::Run;

use super::{Checker, Checks};
use crate::{
    codec::Step,
    confirm::{Cause, Failure},
};

/// Tells this run's failures from those that a verdict imposes.
const BUILD: u64 = Failure::NO_BUILD + 1;

impl Checker {
    /// Prepares for a replay, which `compares` its state with the confirmed hashes or does not. Returns its checks.
    pub(crate) fn go_offline(&self, compares: bool) -> Checks {
        self.shared.has_caught_up.set(true);
        self.shared.failures.set_build(BUILD);
        Checks { compares, build: BUILD, ..Checks::DEFAULT }
    }

    /// Notes the verdicts in entries that lie ahead. Returns the latest confirmation that they show, or 0.
    pub(crate) fn preview(&mut self, run: &Run) -> u64 {
        let known = mem::take(&mut self.known_confirmation);
        self.look_at(slice::from_ref(run));
        mem::replace(&mut self.known_confirmation, known)
    }

    /// Skips those of `steps` that no verdict so far, or ahead, has decided.
    pub(crate) fn skip_undecided(&self, mut steps: Vec<Step>) {
        let decided = self.count.verdicts.decided;
        steps.retain(|step| *step > decided.max(self.decided_ahead));
        let failure = |step| Failure { step, build: Failure::NO_BUILD, is_dropped: false };
        self.shared.failures.skip(steps.into_iter().map(failure), false);
    }

    /// Lets the comparisons before `index` pass without a hash.
    pub(crate) const fn skip_comparisons_before(&mut self, index: u64) {
        self.known_confirmation = index;
    }

    /// Returns how long the last entry has hashed the state.
    pub(crate) fn take_hash_time(&self) -> Duration {
        let mut hashed = self.shared.hashed();
        let compared = hashed.compared.take();
        if compared.is_some() { hashed.took } else { Duration::ZERO }
    }

    /// Returns why the state is not the one that the cluster had. `matched` is the last comparison at which it was.
    pub(crate) fn divergence(&self, matched: &mut u64) -> Option<String> {
        if let Some(failure) = self.undecided.iter().find(|failure| failure.build == BUILD) {
            let what = self.shared.failures.explanation(failure.step).unwrap_or_default();
            return Some(format!(
                "{what}. The history does not show it as failed. Correct this release, or stop at index {}",
                failure.step.index - 1
            ));
        }

        let findings = self.shared.findings();
        let Some(divergence) = findings.divergence else {
            *matched = findings.matched.max(*matched);
            return None;
        };

        let index = divergence.index;
        Some(match divergence.cause {
            Cause::Choice => format!(
                "at index {index}, an operator has chosen a state that the log does not lead to. Stop before that, or start \
                 at a later moment"
            ),
            Cause::Hash | Cause::Failure(_) | Cause::Verdict { .. } | Cause::Damage => format!(
                "this release computes another state at index {index} than the cluster has confirmed, because of a step after \
                 index {matched}. `apply` has changed without a new `VERSION`, or is not deterministic. A transcript of the \
                 previous release names the step, and `History::ignore_hashes` goes on regardless"
            ),
        })
    }
}
