//! Applies a command that has an idempotency key, or repeats its reply (decision 60).

use quorate_core::StateError;

use super::{Typed, adapter::Adapter as _, run::Run};
use crate::{
    codec,
    once::{self, Header, KeyStore, Lookup},
};

impl<S: Typed> Run<'_, S> {
    /// Like [`Run::command`], for a command that follows `header`.
    pub(crate) fn command_once(&mut self, header: Header, command: &[u8], out: Option<&mut Vec<u8>>) {
        // A later caller needs the reply, even if nobody hears it now.
        let mut unheard = Vec::new();
        let out = out.unwrap_or(&mut unheard);

        match self.answer_from_keys(header, out) {
            Some(Lookup::MustRun) => {}
            Some(Lookup::Answered) | None => {
                // It still counts as a step. Replicas name a step by its position, which must be the same even if
                // they disagree about an earlier step.
                self.steps += 1;
                return;
            }
        }

        let start = out.len();
        self.set_adding_key(true);
        self.run_command(command, Some(&mut *out));
        self.set_adding_key(false);

        // A command that could not be stored leaves its key unused. But a failed step is remembered: if it ends the
        // process, a client's retry would otherwise undo the operator's skip.
        let reply = &out[start..];
        if self.error.is_none() && !codec::was_not_stored(reply) {
            let elapsed = self.cx.timing.clock().elapsed;
            self.with_keys(|keys| once::remember(keys, header, elapsed, reply));
        }
    }

    /// Appends the reply, unless the command must run. Returns `None` if the replica must stop.
    fn answer_from_keys(&mut self, header: Header, out: &mut Vec<u8>) -> Option<Lookup> {
        let elapsed = self.cx.timing.clock().elapsed;

        // The entry's first command with a key removes the expired ones. A tick must not do that, because replicas
        // take the state to be unchanged after one that fires no timer.
        if !self.has_removed_keys {
            self.has_removed_keys = true;
            let count = self.with_keys(|keys| once::remove_expired(keys, elapsed))?;
            if let Some((sinks, warning)) = self.sinks.zip(once::warn_if_nearly_full(count, header)) {
                sinks.monitor.problems.note("keys", warning);
            }
        }

        self.with_keys(|keys| once::look_up(keys, header, elapsed, out))
    }

    fn set_adding_key(&mut self, is_adding: bool) {
        self.with_keys(|keys| {
            keys.set_adding(is_adding);
            Ok(())
        });
    }

    /// Returns `None` if the replica must stop.
    fn with_keys<T>(&mut self, work: impl FnOnce(&mut dyn KeyStore) -> Result<T, StateError>) -> Option<T> {
        if self.error.is_some() {
            return None;
        }

        match S::PrivateAdapter::with_keys(self.state, &mut self.cx.timing.keys, work) {
            Ok(value) => Some(value),
            Err(why) => {
                *self.error = Some(why);
                None
            }
        }
    }
}
