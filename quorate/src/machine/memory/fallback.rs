//! [`Fallback`]: a recent clone of a state in memory, from which a failed step is quickly undone (decision 67).

use std::{fmt, time::Duration};

use quorate_core::Entry;
use tokio::time::Instant;

use crate::{app::Service, apply::Executor, problem::catch};

/// How long after a failure the next one is expected.
const LIFETIME: Duration = Duration::from_secs(600);

/// The clone is renewed once the entries since have taken this many times as long as cloning does.
const APPLY_PER_CLONE: u32 = 8;

/// Bounds the memory of those entries.
const MAX_BYTES: usize = 16 << 20;

/// It is empty until a step fails, so a service that never panics pays nothing. It is not part of a machine's value.
pub(super) struct Fallback<A>(Option<Box<Saved<A>>>);

struct Saved<A> {
    app: A,
    /// It belongs to no node, so nobody sees its steps again.
    executor: Executor,
    clone_time: Duration,
    /// What was applied since. No step of it has failed.
    entries: Vec<Entry>,
    apply_time: Duration,
    bytes: usize,
    until: Instant,
}

impl<A> Fallback<A> {
    pub(super) const NONE: Self = Self(None);

    pub(super) const fn is_active(&self) -> bool {
        self.0.is_some()
    }
}

impl<A: Service> Fallback<A> {
    /// Saves the state between two entries, once a step has failed.
    pub(super) fn after_failure(app: &A, executor: &Executor) -> Self {
        Self::of(app, executor, Instant::now() + LIFETIME)
    }

    fn of(app: &A, executor: &Executor, until: Instant) -> Self {
        let began = Instant::now();
        let Ok(app) = catch(|| app.clone()) else { return Self::NONE };

        let saved = Saved {
            app,
            executor: executor.clone(),
            clone_time: began.elapsed(),
            entries: Vec::new(),
            apply_time: Duration::ZERO,
            bytes: 0,
            until,
        };
        Self(Some(Box::new(saved)))
    }

    /// Records an entry whose application `began` then, and has led to this state.
    pub(super) fn record(&mut self, entry: &Entry, began: Instant, app: &A, executor: &Executor) {
        let Some(saved) = &mut self.0 else { return };
        saved.entries.push(entry.clone());
        saved.apply_time += began.elapsed();
        saved.bytes += size_of::<Entry>() + entry.payload.len();

        let until = saved.until;
        let has_expired = began > until;
        let is_slow_to_replay = saved.apply_time > saved.clone_time * APPLY_PER_CLONE;
        let is_too_large = saved.bytes > MAX_BYTES;
        if has_expired {
            *self = Self::NONE;
        } else if is_slow_to_replay || is_too_large {
            // The old clone is dropped first, so that memory need not hold both.
            *self = Self::NONE;
            *self = Self::of(app, executor, until);
        }
    }

    /// Takes `app` and `executor` back to where they were before the current entry. Returns whether it could.
    pub(super) fn restore(&mut self, app: &mut A, executor: &mut Executor) -> bool {
        let Some(saved) = &mut self.0 else { return false };

        // Brings the clone up to date, and copies it.
        let restored = catch(|| {
            for entry in saved.entries.drain(..) {
                saved.executor.execute::<A>(&mut saved.app, &entry, false);
            }
            app.clone_from(&saved.app);
            executor.timing.clone_from(&saved.executor.timing);
        });

        let is_restored = restored.is_ok() && saved.executor.error.is_none();
        if !is_restored {
            *self = Self::NONE;
        }
        is_restored
    }
}

impl<A> Clone for Fallback<A> {
    fn clone(&self) -> Self {
        Self::NONE
    }
}

impl<A> PartialEq for Fallback<A> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<A> Eq for Fallback<A> {}

impl<A> fmt::Debug for Fallback<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}
