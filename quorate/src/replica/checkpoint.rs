//! What a [`Replica`] adds to a checkpoint of its state machine: the head of its [snapshot](super::snapshot), and a
//! [`History`].

use quorate_core::{LogId, PendingCheckpoint, StateError, StateMachine};

use super::Replica;
use crate::{
    codec::message,
    confirm::{Cause, HashReport, Outcomes},
};

/// The changes of a replay stay in memory until it is verified, but for no more checkpoints than this. The replay
/// may be long, or wait for a follower that needs a snapshot.
const MAX_POSTPONED: u8 = 4;

/// What a restart would otherwise learn from the log.
#[derive(prost::Message)]
struct History {
    /// This replica's hashes at the open comparisons. Only `comparison` and `hash` are used.
    #[prost(message, repeated, tag = "3")]
    own: Vec<HashReport>,
    /// Where this replica has departed from the confirmed state, if it has.
    #[prost(uint64, optional, tag = "4")]
    departed_at: Option<u64>,
    #[prost(message, required, tag = "5")]
    outcomes: Outcomes,
}

impl<M: StateMachine> Replica<M> {
    /// Begins a checkpoint at `at`. Returns `None` if the state must not be stored now.
    pub(super) fn save(&mut self, at: LogId) -> Result<Option<PendingCheckpoint>, StateError> {
        if let Some(error) = self.apply_error() {
            return Err(error);
        }

        // A release that computes another state must leave the previous one's data as it was.
        let is_catching_up = !self.monitor.has_caught_up.get() && self.last.is_some();
        if self.is_unverified() || is_catching_up {
            if self.postponed < MAX_POSTPONED {
                if self.last.is_some() {
                    self.postponed += 1;
                }
                return Ok(None);
            }
            self.monitor.set_replaying(false);
        }

        // A replica that has departed keeps its last checkpoint. That has the hash by which a restart finds the
        // departure again, and a corrected release can go on from there. The exception is a state that is being chosen,
        // because its snapshot is written from a checkpoint.
        let is_being_chosen = self.current_hold().is_some_and(|hold| self.monitor.is_chosen_at(hold.index));
        let is_discarded = self.monitor.is_withdrawn.get() && !is_being_chosen;
        if self.has_given_up || is_discarded {
            return Ok(None);
        }

        if self.must_await_verdict() {
            return Ok(None);
        }

        let own = self.monitor.standing().own.clone().into_iter();
        let own =
            own.map(|(comparison, hash)| HashReport { comparison, hash, ..HashReport::default() }).collect();
        let departed_at = self.monitor.standing().departure.map(|departure| departure.index);
        let history = History { own, departed_at, outcomes: self.outcomes.clone() };

        let mut data = Vec::new();
        self.head().write(&mut data)?;
        message::write(&history, &mut data)?;
        self.sessions.begin_checkpoint(at, data)
    }

    /// Returns whether the state comes from a replay that has yet to be verified.
    pub(super) fn is_unverified(&self) -> bool {
        // The state of a checkpoint is no result of the replay, and a new leader may have to send it before it can
        // commit and replay anything.
        let is_stored_state = || self.last.is_none() && self.applied() != LogId::ZERO;
        self.monitor.is_replaying() && !is_stored_state()
    }

    /// Continues from the state machine's checkpoint, if it has one.
    pub(super) fn resume(&mut self) -> Result<(), StateError> {
        let Some(data) = self.sessions.checkpoint_data().filter(|data| !data.is_empty()) else {
            return Ok(());
        };

        let mut data = &data[..];
        self.read_head(&mut data)?;
        let history: History = message::read(&mut data, "its history")?;

        self.outcomes = history.outcomes;
        let mut standing = self.monitor.standing();
        standing.own = history.own.iter().map(|own| (own.comparison, own.hash)).collect();
        standing.is_inherited = true;
        if let Some(index) = history.departed_at {
            standing.depart(index, true, Cause::Hash);
        }
        Ok(())
    }
}
