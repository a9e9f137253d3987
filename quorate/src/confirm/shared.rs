//! [`Shared`]: what a replica's [`Checker`](super::Checker) and its node's [`Confirmer`](super::Confirmer) tell each other.

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Release},
        },
    },
    time::Duration,
};

use quorate_core::{Frozen, Index};
use quorate_runtime_tokio::InitialState;
use tokio::sync::{Notify, futures::Notified};

use super::{Cause, Failure, Failures, Findings};
use crate::{codec::hash::StateHash, env::Flag};

#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub(crate) failures: Failures,
    findings: Mutex<Findings>,
    /// Notified after each change of the findings, or of what the members have announced.
    findings_changed: Notify,
    hashed: Mutex<Hashed>,
    /// The replica before the first entry, for as long as no snapshot can take its place in a rebuild.
    pub(super) origin: Origin,

    /// The replay has yet to reach its [record](super::Record).
    replaying: Flag,
    /// The node has applied everything that was committed before its start.
    pub(super) has_caught_up: Flag,
    /// The operator keeps whatever state this start computes, and the cluster has yet to confirm that.
    pub(super) is_accepting: Flag,
    /// The last pause in which this node has begun to make its own state the confirmed one.
    chosen_at: AtomicU64,
    /// The last entry that may have changed the application's state.
    changed_at: AtomicU64,
    /// How often a sole voter has found that a replay may not reproduce its state.
    unreproducible: AtomicU64,
    /// How often the state could not be copied, because a step awaited its verdict.
    pub(super) postponed_copies: AtomicU64,

    // Every command or read needs one of these, so they do without a lock. Their getters say what they mean.
    pub(super) is_withdrawn: Flag,
    pub(super) is_paused: Flag,
    pub(super) holds_results: Flag,
    pub(super) is_full: Flag,
    pub(super) is_damaged: Flag,
    pub(super) has_idle_damage: Flag,
}

#[derive(Default)]
pub(super) struct Origin(Mutex<Option<InitialState>>);

impl Origin {
    pub(super) fn get(&self) -> Option<InitialState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set(&self, state: Option<Box<dyn Frozen>>) {
        let state = state.map(|frozen| Arc::new(Mutex::new(frozen)));
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = state;
    }
}

impl fmt::Debug for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

/// The latest hash of the application's state.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Hashed {
    pub(super) took: Duration,
    /// The application wants no comparison.
    pub(super) is_off: bool,
    /// The hash of the comparison at this index, until the runtime has asked for it too.
    pub(super) compared: Option<(Index, Option<StateHash>)>,
}

impl Shared {
    // ---- what the rest of the node may ask ----

    /// Returns whether the replica has diverged from the confirmed state, and must not show its own.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.is_withdrawn.get()
    }

    /// Returns whether the replicas apply no commands for now.
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.get()
    }

    /// Returns whether this node does not run a shared build, so that it shows only steps that are settled.
    pub(crate) fn holds_results(&self) -> bool {
        self.holds_results.get()
    }

    /// Returns whether so much is unconfirmed that the log, which cannot be compacted, must not grow further.
    pub(crate) fn is_full(&self) -> bool {
        self.is_full.get()
    }

    /// Returns whether the tables are damaged, and must be replaced by a peer's.
    pub(crate) fn is_damaged(&self) -> bool {
        self.is_damaged.get()
    }

    /// Returns whether the tables are damaged only in pages that no command has needed, so that they still serve.
    pub(crate) fn has_idle_damage(&self) -> bool {
        self.has_idle_damage.get()
    }

    /// Returns whether the operator keeps whatever state this start computes.
    pub(crate) fn is_accepting(&self) -> bool {
        self.is_accepting.get()
    }

    /// Returns how long the last hash of the state took.
    pub(crate) fn hash_time(&self) -> Duration {
        self.hashed().took
    }

    /// Returns how often a copy of the state was refused, or the state was replaced.
    pub(crate) fn spoiled_copies(&self) -> u64 {
        self.postponed_copies.load(Acquire) + self.findings().restores
    }

    pub(crate) fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn changed_at(&self) -> u64 {
        self.changed_at.load(Acquire)
    }

    /// Waits until no failure of the replica awaits its verdict.
    pub(crate) async fn until_decided(&self) {
        self.until(|_| (!self.failures.are_undecided.get()).then_some(())).await;
    }

    /// Waits until `find` returns something for the findings.
    pub(crate) async fn until<T>(&self, mut find: impl FnMut(&Findings) -> Option<T>) -> T {
        loop {
            // Before the check, so that no change between the check and the wait is missed.
            let changed = self.findings_changed();
            if let Some(found) = find(&self.findings()) {
                return found;
            }
            changed.await;
        }
    }

    // ---- what it may tell ----

    /// Prepares for the replay of a starting node that runs `build`.
    pub(crate) fn begin_replay(&self, build: u64, is_accepting: bool) {
        self.is_accepting.set(is_accepting);

        // The operator's word also covers a step that fails now.
        self.failures.set_build(if is_accepting { Failure::EVERY_BUILD } else { build });
    }

    /// Has the node fetch a peer's tables, while its own still serve.
    pub(crate) fn report_idle_damage(&self) {
        self.update_findings(|_| self.has_idle_damage.set(true));
    }

    /// Notes that a peer's tables have taken the place of this node's.
    pub(crate) fn clear_damage(&self) {
        self.is_damaged.set(false);
        self.has_idle_damage.set(false);
    }

    #[cfg(test)]
    pub(crate) fn hold_results(&self) {
        self.holds_results.set(true);
    }

    /// Has the node write a snapshot, so that no start needs to replay the steps so far.
    pub(crate) fn note_unreproducible(&self) {
        self.unreproducible.fetch_add(1, Release);
    }

    /// Withdraws a damaged state, so that the node replaces it.
    pub(crate) fn report_damage(&self) {
        self.update_findings(|findings| {
            // In this order, because the replica skips entries once it sees the damage.
            self.is_withdrawn.set(true);
            self.is_damaged.set(true);
            findings.diverge(findings.confirmed(), false, Cause::Damage);
        });
    }

    // ---- for the checker and the confirmer ----

    pub(super) fn is_replaying(&self) -> bool {
        self.replaying.get()
    }

    pub(super) fn set_replaying(&self, replaying: bool) {
        self.replaying.set(replaying);
    }

    pub(super) fn hashed(&self) -> MutexGuard<'_, Hashed> {
        self.hashed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the findings, and wakes the tasks that wait for them.
    pub(super) fn update_findings(&self, update: impl FnOnce(&mut Findings)) {
        update(&mut self.findings());
        self.findings_changed.notify_waiters();
    }

    /// Completes at the next change of the findings after this call.
    pub(super) fn findings_changed(&self) -> Notified<'_> {
        self.findings_changed.notified()
    }

    pub(super) fn set_chosen_at(&self, pause: u64) {
        self.chosen_at.store(pause, Release);
    }

    pub(super) fn is_chosen_at(&self, pause: u64) -> bool {
        self.chosen_at.load(Acquire) == pause
    }

    pub(super) fn set_changed_at(&self, index: u64) {
        self.changed_at.store(index, Release);
    }

    pub(super) fn unreproducible(&self) -> u64 {
        self.unreproducible.load(Acquire)
    }
}
