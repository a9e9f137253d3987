//! What a [`Replica`] adds to a checkpoint of its state machine: the head of its [snapshot](super::snapshot), and its
//! checker's [`History`].

use quorate_core::{LogId, PendingCheckpoint, StateError, StateMachine};

use super::Replica;
use crate::{codec::message, confirm::History};

impl<M: StateMachine> Replica<M> {
    /// Begins a checkpoint at `at`. Returns `None` if the state must not be stored now.
    pub(super) fn save(&mut self, at: LogId) -> Result<Option<PendingCheckpoint>, StateError> {
        if let Some(error) = self.apply_error() {
            return Err(error);
        }
        let Some(history) = self.checker.begin_checkpoint(&self.state) else { return Ok(None) };

        let mut data = Vec::new();
        self.head().write(&mut data)?;
        message::write(&history, &mut data)?;
        self.state.sessions.begin_checkpoint(at, data)
    }

    /// Continues from the state machine's checkpoint, if it has one.
    pub(super) fn resume(&mut self) -> Result<(), StateError> {
        let Some(data) = self.state.sessions.checkpoint_data().filter(|data| !data.is_empty()) else {
            return Ok(());
        };

        let mut data = &data[..];
        self.read_head(&mut data)?;
        let history: History = message::read(&mut data, "its history")?;
        self.checker.resume(history);
        Ok(())
    }
}
