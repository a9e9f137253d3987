//! What a [`Replica`](crate::Replica) and the tasks of its node tell each other.

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{
            AtomicU32, AtomicU64,
            Ordering::{Acquire, Release},
        },
    },
    time::Duration,
};

use quorate_core::{Frozen, Index};
use quorate_runtime_tokio::InitialState;
use tokio::sync::{Notify, futures::Notified};

use crate::{
    codec::hash::StateHash,
    confirm::{Cause, Failures, Standing},
    env::{Flag, space::Usage},
    error::Stopped,
    problem::Problems,
    timers::Stopwatch,
};

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    /// The version of the application's state.
    version: AtomicU32,
    /// The replay has yet to reach its [record](crate::confirm::Record).
    replaying: Flag,
    hashed: Mutex<Hashed>,
    fault: OnceLock<Stopped>,
    /// Notified after a fault that the apply thread may not have seen.
    pub(crate) must_stop: Notify,
    /// Notified after each entry and each snapshot.
    pub(crate) applied: Notify,
    pub(crate) stopwatch: Stopwatch,
    pub(crate) failures: Failures,
    pub(crate) problems: Arc<Problems>,
    /// The replica before the first entry, for as long as no snapshot can take its place in a rebuild.
    pub(crate) origin: Origin,

    standing: Mutex<Standing>,
    /// Notified after each change of the standing, or of what the members have announced.
    standing_changed: Notify,
    /// The node has applied everything that was committed before its start.
    pub(crate) has_caught_up: Flag,
    /// The last hold in which this node has begun to make its own state the confirmed one.
    chosen_at: AtomicU64,
    /// The last entry that may have changed the application's state.
    changed_at: AtomicU64,
    /// The commands that the release before a pending switch lacks.
    unknown_to_rollback: Mutex<Vec<String>>,
    /// The operator keeps whatever state this start computes, and the cluster has yet to confirm that.
    pub(crate) is_accepting: Flag,
    /// How often a sole voter has found that a replay may not reproduce its state.
    unreproducible: AtomicU64,
    /// How often the state could not be copied, because a step awaited its verdict.
    pub(crate) postponed_copies: AtomicU64,

    // Every command or read needs one of these, so they do without a lock.
    /// The replica has departed from the confirmed state, and must not show its own.
    pub(crate) is_withdrawn: Flag,
    pub(crate) is_held: Flag,
    /// This node does not run a shared build, so it shows only steps that are settled.
    pub(crate) holds_results: Flag,
    /// So much is unconfirmed that the log, which cannot be compacted, must not grow further.
    pub(crate) is_full: Flag,
    pub(crate) has_unknown_commands: Flag,
    /// The tables are damaged, and must be replaced by a peer's.
    pub(crate) is_damaged: Flag,
    /// The tables are damaged only in pages that no command has needed, so they still serve.
    pub(crate) has_idle_damage: Flag,
    /// The log says that some voter's disk is full.
    pub(crate) is_out_of_space: Flag,
    /// How much the replica has read from snapshots.
    pub(crate) restored_bytes: AtomicU64,
    usage: AtomicUsage,
}

/// The tables' [`Usage`].
#[derive(Debug, Default)]
struct AtomicUsage {
    bytes: AtomicU64,
    needed: AtomicU64,
    reusable: AtomicU64,
}

#[derive(Default)]
pub(crate) struct Origin(Mutex<Option<InitialState>>);

impl Origin {
    pub(crate) fn get(&self) -> Option<InitialState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set(&self, state: Option<Box<dyn Frozen>>) {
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
pub(crate) struct Hashed {
    pub(crate) took: Duration,
    /// The application wants no comparison.
    pub(crate) is_off: bool,
    /// The hash of the comparison at this index, until the runtime has asked for it too.
    pub(crate) compared: Option<(Index, Option<StateHash>)>,
}

impl Monitor {
    pub(crate) fn version(&self) -> u32 {
        self.version.load(Acquire)
    }

    pub(crate) fn set_version(&self, version: u32) {
        self.version.store(version, Release);
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.replaying.get()
    }

    pub(crate) fn set_replaying(&self, replaying: bool) {
        self.replaying.set(replaying);
    }

    pub(crate) fn hashed(&self) -> MutexGuard<'_, Hashed> {
        self.hashed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn standing(&self) -> MutexGuard<'_, Standing> {
        self.standing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the standing, and wakes the tasks that wait for it.
    pub(crate) fn update_standing(&self, update: impl FnOnce(&mut Standing)) {
        update(&mut self.standing());
        self.standing_changed.notify_waiters();
    }

    /// Completes at the next change of the standing after this call.
    pub(crate) fn standing_changed(&self) -> Notified<'_> {
        self.standing_changed.notified()
    }

    /// Waits until `find` returns something for the standing.
    pub(crate) async fn until<T>(&self, mut find: impl FnMut(&Standing) -> Option<T>) -> T {
        loop {
            // Before the check, so that no change between the check and the wait is missed.
            let changed = self.standing_changed();
            if let Some(found) = find(&self.standing()) {
                return found;
            }
            changed.await;
        }
    }

    pub(crate) fn set_chosen_at(&self, hold: u64) {
        self.chosen_at.store(hold, Release);
    }

    pub(crate) fn is_chosen_at(&self, hold: u64) -> bool {
        self.chosen_at.load(Acquire) == hold
    }

    /// Waits until no failure of the replica awaits its verdict.
    pub(crate) async fn until_decided(&self) {
        self.until(|_| (!self.failures.are_undecided.get()).then_some(())).await;
    }

    pub(crate) fn changed_at(&self) -> u64 {
        self.changed_at.load(Acquire)
    }

    pub(crate) fn set_changed_at(&self, index: u64) {
        self.changed_at.store(index, Release);
    }

    pub(crate) fn is_unknown_to_rollback(&self, command: &str) -> bool {
        self.unknown_to_rollback.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|it| it == command)
    }

    pub(crate) fn set_unknown_to_rollback(&self, commands: Vec<String>) {
        self.has_unknown_commands.set(!commands.is_empty());
        *self.unknown_to_rollback.lock().unwrap_or_else(PoisonError::into_inner) = commands;
    }

    /// Has the node write a snapshot, so that no start needs to replay the steps so far.
    pub(crate) fn note_unreproducible(&self) {
        self.unreproducible.fetch_add(1, Release);
    }

    pub(crate) fn unreproducible(&self) -> u64 {
        self.unreproducible.load(Acquire)
    }

    pub(crate) fn usage(&self) -> Usage {
        Usage {
            bytes: self.usage.bytes.load(Acquire),
            needed: self.usage.needed.load(Acquire),
            reusable: self.usage.reusable.load(Acquire),
        }
    }

    pub(crate) fn set_usage(&self, usage: Usage) {
        self.usage.bytes.store(usage.bytes, Release);
        self.usage.needed.store(usage.needed, Release);
        self.usage.reusable.store(usage.reusable, Release);
    }

    /// Withdraws a damaged state, so that the node replaces it.
    pub(crate) fn report_damage(&self) {
        self.update_standing(|standing| {
            // In this order, because the replica skips entries once it sees the damage.
            self.is_withdrawn.set(true);
            self.is_damaged.set(true);
            standing.depart(standing.confirmed(), false, Cause::Damage);
        });
    }

    /// Keeps the replica from applying further entries. The first reason stands.
    pub(crate) fn fail(&self, reason: Stopped) {
        self.fault.get_or_init(|| reason);
    }

    pub(crate) fn fault(&self) -> Option<&Stopped> {
        self.fault.get()
    }
}
