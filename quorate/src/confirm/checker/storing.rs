//! Decides whether a state may be stored, and what a snapshot or a checkpoint keeps of the checker.

use std::sync::atomic::Ordering::Relaxed;

use quorate_core::LogId;

use super::{Checker, Subject};
use crate::confirm::{Cause, Count, Failure, HashReport, Outcomes};

/// The changes of a replay stay in memory until it is verified, but for no more checkpoints than this. The replay
/// may be long, or wait for a follower that needs a snapshot.
const MAX_POSTPONED: u8 = 4;

/// What a restart would otherwise learn from the log.
#[derive(prost::Message)]
pub(crate) struct History {
    /// This replica's hashes at the open comparisons. Only `comparison` and `hash` are used.
    #[prost(message, repeated, tag = "3")]
    own: Vec<HashReport>,
    /// Where this replica has diverged from the confirmed state, if it has.
    #[prost(uint64, optional, tag = "4")]
    diverged_at: Option<u64>,
    #[prost(message, required, tag = "5")]
    outcomes: Outcomes,
}

impl Checker {
    // ---- snapshots ----

    /// Returns the replicated part: the count, and the failures that a snapshot may [leave undecided](Self::must_await_verdict).
    pub(crate) fn stored(&self) -> (Count, Vec<Failure>) {
        (self.stored_count(), self.undecided.clone())
    }

    /// Takes what [`Checker::stored`] has returned.
    pub(crate) fn set_stored(&mut self, count: Count, undecided: Vec<Failure>) {
        self.count = count;
        self.undecided = undecided;
    }

    /// Continues from the stored count, once this release is known to be able to.
    pub(crate) fn follow_stored(&self) {
        self.shared.set_changed_at(self.count.changed);
    }

    /// Returns why the state must not be copied now, if so.
    pub(crate) fn obstacle_to_copying(&self) -> Option<&'static str> {
        if self.has_given_up && self.broken_at.is_none() {
            return Some("the state is about to be replaced");
        }

        if self.has_given_up || self.must_await_verdict() {
            // This tells a backup to try again after the verdict.
            self.shared.postponed_copies.fetch_add(1, Relaxed);
            return Some("a step has failed, and awaits its verdict");
        }
        None
    }

    /// Returns whether a verdict has given a step another outcome than this replica has.
    pub(crate) fn is_overruled(&self) -> bool {
        self.shared.findings().divergence.is_some_and(|divergence| divergence.cause.is_outcome())
    }

    /// Returns whether the state comes from a replay that has yet to be verified.
    pub(crate) fn is_unverified(&self, state: &dyn Subject) -> bool {
        // The state of a checkpoint is no result of the replay, and a new leader may have to send it before it can
        // commit and replay anything.
        let is_stored_state = || state.last().is_none() && state.applied() != LogId::ZERO;
        self.shared.is_replaying() && !is_stored_state()
    }

    // ---- checkpoints ----

    /// Returns what a checkpoint must keep, or `None` if the state must not be stored now.
    pub(crate) fn begin_checkpoint(&mut self, state: &dyn Subject) -> Option<History> {
        // A release that computes another state must leave the previous one's data as it was.
        let is_catching_up = !self.shared.has_caught_up.get() && state.last().is_some();
        if self.is_unverified(state) || is_catching_up {
            if self.postponed < MAX_POSTPONED {
                if state.last().is_some() {
                    self.postponed += 1;
                }
                return None;
            }
            self.shared.set_replaying(false);
        }

        // A replica that has diverged keeps its last checkpoint. That has the hash by which a restart finds the
        // divergence again, and a corrected release can go on from there. The exception is a state that is being chosen,
        // because its snapshot is written from a checkpoint.
        let is_being_chosen = self.current_pause().is_some_and(|pause| self.shared.is_chosen_at(pause.index));
        let is_discarded = self.shared.is_withdrawn.get() && !is_being_chosen;
        if self.has_given_up || is_discarded {
            return None;
        }

        if self.must_await_verdict() {
            return None;
        }

        let own = self.shared.findings().own.clone().into_iter();
        let own =
            own.map(|(comparison, hash)| HashReport { comparison, hash, ..HashReport::default() }).collect();
        let diverged_at = self.shared.findings().divergence.map(|divergence| divergence.index);
        Some(History { own, diverged_at, outcomes: self.outcomes.clone() })
    }

    pub(crate) fn resume(&mut self, history: History) {
        self.outcomes = history.outcomes;
        let mut findings = self.shared.findings();
        findings.own = history.own.iter().map(|own| (own.comparison, own.hash)).collect();
        findings.is_inherited = true;
        if let Some(index) = history.diverged_at {
            findings.diverge(index, true, Cause::Hash);
        }
    }
}
