//! The concurrency limits, rate limits and progress that the snapshots of a host's groups share.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
};

use quorate_core::{GroupId, Term};
use tokio::sync::{Semaphore, watch};

use super::{progress::ProgressTracker, scrub::Scrubber, throttle::Throttle};
use crate::{
    exec::{serial::Runner, sync::Mutex},
    types::config::SnapshotLimits,
};

/// Shared by all that is done with snapshots in a process.
#[derive(Debug)]
pub(crate) struct SnapshotScheduler {
    pub(crate) limits: SnapshotLimits,
    /// Where what blocks is done.
    pub(crate) runner: Runner,
    /// One is taken at a time.
    pub(crate) taking: Arc<Semaphore>,
    pub(crate) sending: Arc<Semaphore>,
    pub(crate) receiving: Arc<Semaphore>,
    /// Streams whose first frame has not come yet: more are dropped.
    pub(crate) opening: Arc<Semaphore>,
    pub(crate) take_throttle: Throttle,
    pub(crate) send_throttle: Throttle,
    pub(crate) receive_throttle: Throttle,
    pub(crate) scrubber: Scrubber,
    pub(crate) tracker: Arc<ProgressTracker>,
    slots: Mutex<BTreeMap<GroupId, Slot>>,
}

/// How many streams may be open of which nobody knows yet what they want.
const OPENING: usize = 64;

/// A group receives one snapshot at a time.
#[derive(Debug, Default)]
struct Slot {
    /// Held for as long as something is staged.
    staging: Arc<tokio::sync::Mutex<()>>,
    /// Who holds it, or waits for it.
    current: Option<Current>,
    /// How many turns there have been. Some that were lost may not be dropped yet, so none has the number of another.
    claims: u64,
}

impl Slot {
    /// Nobody waits, and nothing is staged.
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

/// The right to stage a snapshot of a group, until another comes that has a better one.
#[derive(Debug)]
pub(crate) struct StagingClaim {
    scheduler: Arc<SnapshotScheduler>,
    group: GroupId,
    number: u64,
    pub(crate) staging: Arc<tokio::sync::Mutex<()>>,
    superseded: watch::Receiver<bool>,
}

impl SnapshotScheduler {
    pub(crate) fn new(limits: SnapshotLimits, runner: Runner) -> Arc<Self> {
        // Where time is virtual nobody can sleep while he holds up the runtime.
        let take_rate = limits.take_rate.filter(|_| matches!(runner, Runner::Threads(_)));
        Arc::new(Self {
            runner,
            taking: Arc::new(Semaphore::new(1)),
            sending: Arc::new(Semaphore::new(limits.sends)),
            receiving: Arc::new(Semaphore::new(limits.receives)),
            opening: Arc::new(Semaphore::new(OPENING)),
            take_throttle: Throttle::new(take_rate),
            send_throttle: Throttle::new(limits.send_rate),
            receive_throttle: Throttle::new(limits.receive_rate),
            scrubber: Scrubber::new(),
            tracker: Arc::default(),
            slots: Mutex::default(),
            limits,
        })
    }

    /// A snapshot of `group` is offered for a leader of `term`. It takes the place of one that is under way, for whoever sends
    /// the next one has given up that one, or deposed its leader. `None` if that one's leader is of a later term.
    pub(crate) fn claim_staging(self: &Arc<Self>, group: GroupId, term: Term) -> Option<StagingClaim> {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        // Forgotten, so that groups that come and go leave nothing behind. Not only when a turn is over: a thread may be
        // staging for a while after that.
        slots.retain(|other, slot| *other == group || !slot.is_idle());
        let slot = slots.entry(group).or_default();
        match &slot.current {
            Some(current) if current.term > term => return None,
            Some(current) => drop(current.superseded.send_replace(true)),
            None => {}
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
    /// Returns when another has taken its place.
    pub(crate) async fn superseded(&self) {
        // If the sender were gone another would have taken its place, too.
        let mut superseded = self.superseded.clone();
        let _closed = superseded.wait_for(|superseded| *superseded).await;
    }
}

impl Drop for StagingClaim {
    fn drop(&mut self) {
        let mut slots = self.scheduler.slots.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(slot) = slots.get_mut(&self.group) {
            slot.current.take_if(|current| current.number == self.number);
            // Let go of under the lock: of two that go at once the second sees that it is the last.
            self.staging = Arc::default();
            if slot.is_idle() {
                slots.remove(&self.group);
            }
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
