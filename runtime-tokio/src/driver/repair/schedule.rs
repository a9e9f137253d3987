//! Schedules the scrubs and repairs of a running group.

use std::{sync::Arc, time::Duration};

use quorate_core::Instant;
use tokio::task::AbortHandle;
use tracing::warn;

use crate::{
    request::Shared,
    snapshot::{AnySnapshots, SnapshotEvent, scrub::scrub},
    telemetry::metrics::{DamageGuard, Meter},
};

/// The pause after the first failed repair, in microseconds. It doubles up to `MAX_BACKOFF`.
const BACKOFF: u64 = 250_000;
const MAX_BACKOFF: u64 = 30_000_000;

#[derive(Default)]
pub(crate) struct Repairs {
    damage: Option<Damage>,
    /// Zero disables scrubbing.
    pub(crate) scrub_interval: Duration,
    scrub: Scrub,
}

/// A snapshot was quarantined and is not yet known to be replaced.
struct Damage {
    /// When to try next; `None` while an attempt runs that began after the latest quarantine.
    due: Option<Instant>,
    backoff: u64,
    _gauge: DamageGuard,
}

#[derive(Default)]
enum Scrub {
    #[default]
    Unscheduled,
    Due(Instant),
    Running(AbortHandle),
}

impl Drop for Scrub {
    fn drop(&mut self) {
        if let Self::Running(task) = self {
            task.abort();
        }
    }
}

impl Repairs {
    pub(crate) fn damaged(&mut self, now: Instant, meter: &Meter) {
        self.damage = Some(Damage { due: Some(now), backoff: BACKOFF, _gauge: meter.damaged() });
    }

    pub(crate) const fn is_damaged(&self) -> bool {
        self.damage.is_some()
    }

    pub(crate) fn repair_due(&self) -> Option<Instant> {
        self.damage.as_ref()?.due
    }

    /// Notes that a snapshot is being taken. Returns whether it is an attempt at a repair.
    pub(crate) fn begin(&mut self) -> bool {
        let Some(damage) = &mut self.damage else { return false };
        let was_due = damage.due.is_some();
        damage.due = None;
        was_due
    }

    /// Notes the outcome of taking a snapshot. Returns whether that completed a repair.
    pub(crate) fn finish(&mut self, now: Instant, succeeded: bool) -> bool {
        let Some(damage) = &mut self.damage else { return false };

        // A snapshot that began before the latest quarantine is no attempt at a repair.
        if damage.due.is_some() {
            return false;
        }

        if succeeded {
            self.damage = None;
        } else {
            damage.due = Some(now.plus(damage.backoff));
            damage.backoff = (damage.backoff * 2).min(MAX_BACKOFF);
        }
        succeeded
    }

    pub(crate) const fn scrub_due(&self) -> Option<Instant> {
        match self.scrub {
            Scrub::Due(at) => Some(at),
            Scrub::Unscheduled | Scrub::Running(_) => None,
        }
    }

    /// Schedules the next scrub, or starts it if it is due.
    pub(crate) fn poll_scrub(&mut self, now: Instant, shared: &Arc<Shared>, store: &Arc<dyn AnySnapshots>) {
        match self.scrub {
            Scrub::Unscheduled if !self.scrub_interval.is_zero() => {
                let pause = u64::try_from(self.scrub_interval.as_micros()).unwrap_or(u64::MAX);
                self.scrub = Scrub::Due(now.plus(pause.max(1)));
            }
            Scrub::Due(at) if at <= now => {
                let runtime = &shared.host.runtime;
                let shared = shared.clone();
                let store = store.clone();
                let task = runtime.spawn(async move {
                    if let Err(error) = scrub(&shared.host.scheduler, &store, shared.group).await {
                        warn!(node = %shared.id(), group = %shared.group, %error, "scrub could not read a snapshot");
                    }
                    shared.inbox.snapshot_event(SnapshotEvent::Scrubbed);
                });

                self.scrub = Scrub::Running(task.abort_handle());
            }
            Scrub::Unscheduled | Scrub::Due(_) | Scrub::Running(_) => {}
        }
    }

    pub(crate) fn scrubbed(&mut self) {
        self.scrub = Scrub::Unscheduled;
    }
}
