//! Applies a command that has an idempotency key, or repeats its reply (decision 60).

use quorate_core::StateError;

use super::{adapter::Adapter as _, replicate::Typed, run::Run};
use crate::{
    codec,
    once::{Header, KeyStore, NO_ROOM, REPLY_NOT_KEPT, REUSED, Remembered},
    problem::{Problem, ProblemKind},
};

/// The most keys that one entry removes. It exceeds what a batch can add. Part of the format.
const EXPIRED_PER_ENTRY: usize = 2048;

/// A larger reply is not remembered.
pub(crate) const MAX_REPLY_BYTES: usize = 4 << 10;

const MICROS_PER_SECOND: u64 = 1_000_000;

/// The result of looking up a command's key.
enum Lookup {
    /// The key is new, and there is room for it.
    MustRun,
    /// The reply has been written: the remembered one, or a refusal.
    Answered,
}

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
            self.remember(header, reply);
        }
    }

    /// Appends the reply, unless the command must run. Returns `None` if the replica must stop.
    fn answer_from_keys(&mut self, header: Header, out: &mut Vec<u8>) -> Option<Lookup> {
        let now = self.cx.timing.clock().elapsed / MICROS_PER_SECOND;

        // The entry's first command with a key removes the expired ones. A tick must not do that, because replicas
        // take the state to be unchanged after one that fires no timer.
        if !self.has_removed_keys {
            self.has_removed_keys = true;
            let count = self.with_keys(|keys| {
                keys.remove_expired(now, EXPIRED_PER_ENTRY)?;
                Ok(keys.count())
            })?;
            self.warn_if_nearly_full(count, header);
        }

        self.with_keys(|keys| {
            match keys.get(&header.key)? {
                // An expired key counts as new, even if the limit per entry has kept it from being removed.
                Some(first) if first.expiry <= now => keys.remove(&header.key, first.expiry)?,
                Some(first) => {
                    let is_repeat = first.command_hash == header.command_hash;
                    out.extend_from_slice(if is_repeat { &first.reply } else { REUSED });
                    return Ok(Lookup::Answered);
                }
                None => {}
            }

            // The new key is refused, because forgetting an old one early could apply its command twice.
            let is_full = keys.count() >= header.max_keys.into();
            if is_full {
                out.extend_from_slice(NO_ROOM);
                return Ok(Lookup::Answered);
            }
            Ok(Lookup::MustRun)
        })
    }

    fn set_adding_key(&mut self, is_adding: bool) {
        self.with_keys(|keys| {
            keys.set_adding(is_adding);
            Ok(())
        });
    }

    fn remember(&mut self, header: Header, reply: &[u8]) {
        // Rounded up, so that the key lasts for its whole lifetime.
        let now = self.cx.timing.clock().elapsed.div_ceil(MICROS_PER_SECOND);
        let reply = if reply.len() <= MAX_REPLY_BYTES { reply } else { REPLY_NOT_KEPT };

        let remembered = Remembered {
            command_hash: header.command_hash,
            expiry: now + u64::from(header.lifetime_seconds),
            reply: reply.into(),
        };
        self.with_keys(|keys| keys.insert(header.key, remembered));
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

    fn warn_if_nearly_full(&self, count: u64, header: Header) {
        let Some(sinks) = self.sinks else { return };
        let limit = u64::from(header.max_keys);
        let is_nearly_full = limit > 0 && count * 5 >= limit * 4;
        if !is_nearly_full {
            return;
        }

        let what = format!("the cluster has had {count} idempotency keys, and refuses new ones at {limit}");
        let advice = "Raise their number or shorten their lifetime, with `Builder::remember_keys`";
        sinks.monitor.problems.note("keys", Problem::new(ProblemKind::Space, what, advice));
    }
}
