//! The concurrency limits, rate limits and progress that the snapshots of a host's groups share.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
};

use quorate_core::{GroupId, Term};
use tokio::sync::{Semaphore, watch};

use super::{pacer::Pacer, progress::ProgressTracker, scrub::Scrubber, throttle::Throttle};
use crate::{
    exec::{serial::Runner, sync::Mutex},
    types::config::SnapshotLimits,
};

/// State shared by all snapshot operations in a process.
#[derive(Debug)]
pub(crate) struct SnapshotScheduler {
    pub(crate) limits: SnapshotLimits,
    /// Runs blocking work.
    pub(crate) runner: Runner,
    /// Allows one snapshot to be taken at a time.
    pub(crate) taking: Arc<Semaphore>,
    pub(crate) sending: Arc<Semaphore>,
    pub(crate) receiving: Arc<Semaphore>,
    /// Limits the streams awaiting their first frame. Further streams are dropped.
    pub(crate) opening: Arc<Semaphore>,
    pub(crate) take_throttle: Throttle,
    pub(crate) send_throttle: Throttle,
    pub(crate) receive_throttle: Throttle,
    /// Scales the rates of the send and receive throttles.
    pub(crate) pacer: Pacer,
    pub(crate) scrubber: Scrubber,
    pub(crate) tracker: Arc<ProgressTracker>,
    slots: Mutex<BTreeMap<GroupId, Slot>>,
}

/// The maximum number of streams awaiting their first frame.
const MAX_OPENING: usize = 64;

/// A group receives one snapshot at a time.
#[derive(Debug, Default)]
struct Slot {
    /// Held while a snapshot is being staged.
    staging: Arc<tokio::sync::Mutex<()>>,
    /// The claim that holds or is waiting for the lock.
    current: Option<Current>,
    /// Numbers the claims. Superseded claims may still be alive, so numbers are never reused.
    claims: u64,
}

impl Slot {
    /// Returns whether nothing is waiting or being staged.
    fn is_idle(&self) -> bool {
        self.current.is_none() && Arc::strong_count(&self.staging) == 1
    }
}

#[derive(Debug)]
struct Current {
    term: Term,
    number: u64,
    superseded: watch::Sender<bool>,
}

/// The right to stage a group's snapshot, until a newer claim supersedes it.
#[derive(Debug)]
pub(crate) struct StagingClaim {
    scheduler: Arc<SnapshotScheduler>,
    group: GroupId,
    number: u64,
    pub(crate) staging: Arc<tokio::sync::Mutex<()>>,
    superseded: watch::Receiver<bool>,
}

impl SnapshotScheduler {
    #[cfg(test)]
    pub(crate) fn new(limits: SnapshotLimits, runner: Runner) -> Arc<Self> {
        Self::with_speedup(limits, 1, runner)
    }

    /// Lets transfers run at up to `max_speedup` times the rates in `limits`.
    pub(crate) fn with_speedup(limits: SnapshotLimits, max_speedup: u32, runner: Runner) -> Arc<Self> {
        Arc::new(Self {
            runner,
            taking: Arc::new(Semaphore::new(1)),
            sending: Arc::new(Semaphore::new(limits.sends)),
            receiving: Arc::new(Semaphore::new(limits.receives)),
            opening: Arc::new(Semaphore::new(MAX_OPENING)),
            take_throttle: Throttle::new(limits.take_rate),
            send_throttle: Throttle::new(limits.send_rate),
            receive_throttle: Throttle::new(limits.receive_rate),
            pacer: Pacer::new(max_speedup),
            scrubber: Scrubber::new(),
            tracker: Arc::default(),
            slots: Mutex::default(),
            limits,
        })
    }

    /// Claims staging for a snapshot of `group` offered for the leader of `term`. This supersedes a transfer
    /// in progress, which its sender has abandoned or whose leader was deposed. Returns `None` if that
    /// transfer belongs to a later term.
    pub(crate) fn claim_staging(self: &Arc<Self>, group: GroupId, term: Term) -> Option<StagingClaim> {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);

        // Remove idle slots, so that removed groups leak nothing. Doing so only when a claim ends is not
        // enough, because a thread may keep staging for a while.
        slots.retain(|other, slot| *other == group || !slot.is_idle());
        let slot = slots.entry(group).or_default();

        if let Some(current) = &slot.current {
            let is_stale = term < current.term;
            if is_stale {
                return None;
            }
            current.superseded.send_replace(true);
        }

        let number = slot.claims;
        slot.claims += 1;
        let (superseded, receiver) = watch::channel(false);
        slot.current = Some(Current { term, number, superseded });

        let staging = slot.staging.clone();
        Some(StagingClaim { scheduler: self.clone(), group, number, staging, superseded: receiver })
    }
}

impl StagingClaim {
    /// Waits until another claim supersedes this one.
    pub(crate) async fn superseded(&self) {
        // A dropped sender also means that the claim was superseded.
        let mut superseded = self.superseded.clone();
        let _closed = superseded.wait_for(|superseded| *superseded).await;
    }
}

impl Drop for StagingClaim {
    fn drop(&mut self) {
        let mut slots = self.scheduler.slots.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(slot) = slots.get_mut(&self.group) else { return };

        // A superseded claim must leave its successor in place.
        let is_current = slot.current.as_ref().is_some_and(|current| current.number == self.number);
        if is_current {
            slot.current = None;
        }

        // Release under the lock, so that the second of two concurrent drops sees that it is the last.
        self.staging = Arc::default();
        if slot.is_idle() {
            slots.remove(&self.group);
        }
    }
}

#[cfg(all(test, feature = "shuttle"))]
mod races;

#[cfg(test)]
mod tests {
    use super::*;

    fn scheduler() -> Arc<SnapshotScheduler> {
        SnapshotScheduler::new(SnapshotLimits::default(), Runner::Threads(tokio::runtime::Handle::current()))
    }

    #[tokio::test]
    async fn a_claim_is_superseded_only_by_the_same_or_a_later_term() {
        let scheduler = scheduler();
        let (group, other) = (GroupId(1), GroupId(2));
        let first = scheduler.claim_staging(group, Term(5)).unwrap();
        assert!(scheduler.claim_staging(group, Term(4)).is_none());
        assert!(
            scheduler.claim_staging(other, Term(1)).is_some(),
            "groups have nothing to do with each other"
        );
        let second = scheduler.claim_staging(group, Term(5)).unwrap();
        first.superseded().await;
        drop(first);
        assert!(scheduler.claim_staging(group, Term(4)).is_none(), "the second still has it");
        let third = scheduler.claim_staging(group, Term(6)).unwrap();
        second.superseded().await;
        drop((second, third));
        assert!(scheduler.claim_staging(group, Term(1)).is_some(), "over, and forgotten");
        assert!(scheduler.slots.lock().unwrap().is_empty());
    }

    #[tokio::test]
    async fn dropping_a_superseded_claim_keeps_the_current_one_and_its_lock() {
        let scheduler = scheduler();
        let (group, other) = (GroupId(1), GroupId(2));
        let first = scheduler.claim_staging(group, Term(5)).unwrap();
        drop(scheduler.claim_staging(group, Term(5)));
        let third = scheduler.claim_staging(group, Term(5)).unwrap();
        drop(first);
        assert!(scheduler.claim_staging(group, Term(4)).is_none(), "the third still has it");
        let staging = third.staging.clone().lock_owned().await;
        drop(third);
        let fourth = scheduler.claim_staging(group, Term(5)).unwrap();
        assert!(fourth.staging.try_lock().is_err(), "one at a time");
        drop(fourth);
        let has = |group| scheduler.slots.lock().unwrap().contains_key(&group);
        assert!(has(group), "something is staged still");
        drop(staging);
        let _claim = scheduler.claim_staging(other, Term(1));
        assert!(has(other) && !has(group), "forgotten when another comes");
    }
}
