//! Admission control: sheds new proposals when queued ones have waited too long.
//!
//! The count and byte limits bound memory, but not latency. With a slow disk or small commands, a queue that
//! is far from full can outlast the request timeout. Every caller would then time out with an unknown
//! outcome, and the work would be wasted. So while a leader is known, new proposals are rejected if the
//! oldest ones have waited for more than a quarter of the timeout.
//!
//! A proposal leaves the set only when its caller polls the result, so an idle caller could look like a stuck
//! proposal. Proposals older than the newest one that this node has answered are therefore ignored. Forwarded
//! proposals give no such signal, so the oldest few are skipped as well, and so are any older than the
//! timeout.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::{Arc, PoisonError},
    time::Duration,
};

use quorate_core::NodeId;
use tokio::time::Instant;

use crate::exec::sync::{Mutex, MutexGuard};

/// Below this many pending proposals none is rejected, because a few slow ones do not indicate overload.
const MIN_WAITING: usize = 256;

/// A proposal's arrival time and a unique number.
pub(crate) type Arrival = (Instant, u64);

/// Tracks a node's pending proposals.
pub(crate) struct Admission {
    /// The request timeout.
    timeout: Duration,
    state: Mutex<State>,
}

struct State {
    waiting: BTreeSet<Arrival>,
    count: u64,
    /// The newest proposal that this node has answered.
    answered: Option<Arrival>,
    leader: Option<NodeId>,
    /// When `leader` last changed. Time spent waiting for a leader does not indicate overload.
    leader_since: Instant,
}

/// Keeps a proposal in the pending set until dropped.
pub(crate) struct Admitted {
    admission: Arc<Admission>,
    pub(crate) arrival: Arrival,
}

impl Admission {
    pub(crate) fn new(timeout: Duration) -> Arc<Self> {
        let state = State {
            waiting: BTreeSet::new(),
            count: 0,
            answered: None,
            leader: None,
            leader_since: Instant::now(),
        };
        Arc::new(Self { timeout, state: Mutex::new(state) })
    }

    /// Admits a proposal, or returns how long earlier ones have waited if that is too long.
    pub(crate) fn admit(self: &Arc<Self>, leader: Option<NodeId>) -> Result<Admitted, Duration> {
        self.admit_at(Instant::now(), leader)
    }

    fn admit_at(self: &Arc<Self>, now: Instant, leader: Option<NodeId>) -> Result<Admitted, Duration> {
        let mut state = self.state();
        if state.leader != leader {
            state.leader = leader;
            state.leader_since = now;
        }

        let may_be_overloaded = leader.is_some() && state.waiting.len() >= MIN_WAITING;
        if may_be_overloaded && let Some(waited) = state.excessive_wait(now, self.timeout) {
            return Err(waited);
        }

        state.count += 1;
        let arrival = (now, state.count);
        state.waiting.insert(arrival);
        Ok(Admitted { admission: self.clone(), arrival })
    }

    /// Records that a proposal was answered, whether or not its caller has polled.
    pub(crate) fn answered(&self, arrival: Arrival) {
        let mut state = self.state();
        state.answered = state.answered.max(Some(arrival));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns how long the oldest proposals have waited, skipping a few, if that is too long.
    fn excessive_wait(&self, now: Instant, timeout: Duration) -> Option<Duration> {
        // Ignore proposals that have timed out or were answered: their callers may only be idle.
        let earliest = (now.checked_sub(timeout).unwrap_or(now), 0);
        let after = self.answered.map_or(earliest, |answered| answered.max(earliest));
        let mut waiting = self.waiting.range((Bound::Excluded(after), Bound::Unbounded));

        let wait_if_excessive = |&(arrived_at, _): &Arrival| {
            let waited = now.saturating_duration_since(arrived_at.max(self.leader_since));
            (waited > timeout / 4).then_some(waited)
        };

        // Fast path: usually even the oldest proposal is recent.
        let oldest = waiting.next()?;
        wait_if_excessive(oldest)?;

        // Answers to forwarded proposals are not recorded, so the oldest few may have idle callers too.
        let later = waiting.nth(MIN_WAITING / 2)?;
        wait_if_excessive(later)
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.admission.state().waiting.remove(&self.arrival);
    }
}

#[cfg(all(test, feature = "shuttle"))]
mod races;

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(4);
    const LONG: Duration = Duration::from_millis(1_001);
    const LEADER: Option<NodeId> = Some(NodeId(2));

    fn many(admission: &Arc<Admission>, now: Instant, leader: Option<NodeId>) -> Vec<Admitted> {
        (0..MIN_WAITING).map(|_| admission.admit_at(now, leader).ok().unwrap()).collect()
    }

    #[test]
    fn rejects_while_many_proposals_have_waited_too_long() {
        let (admission, start) = (Admission::new(TIMEOUT), Instant::now());
        let mut waiting = many(&admission, start, LEADER);
        assert!(admission.admit_at(start, LEADER).is_ok(), "they have not waited at all");
        let later = start + LONG;
        assert_eq!(admission.admit_at(later, LEADER).err(), Some(LONG));
        // Below the threshold a proposal is admitted, however long the others have waited.
        let last = waiting.pop();
        drop(last);
        assert!(admission.admit_at(later, LEADER).is_ok());
        waiting.extend(admission.admit_at(later, LEADER));
        assert_eq!(admission.admit_at(later, LEADER).err(), Some(LONG));
        waiting.clear();
        assert!(admission.admit_at(later, LEADER).is_ok());
        assert!(admission.state().waiting.is_empty());
    }

    #[test]
    fn idle_callers_do_not_block_admission() {
        let (admission, start) = (Admission::new(TIMEOUT), Instant::now());
        let idle = admission.admit_at(start, LEADER);
        // The last of these arrives when the threshold is reached.
        let waiting = many(&admission, start + LONG, LEADER);
        assert!(admission.admit_at(start + LONG, LEADER).is_ok());
        drop((idle, waiting));
        // This many old proposals indicate overload, unless they were answered or have timed out.
        let idle = many(&admission, start, LEADER);
        assert_eq!(admission.admit_at(start + LONG, LEADER).err(), Some(LONG));
        assert!(admission.admit_at(start + TIMEOUT + LONG, LEADER).is_ok());
        admission.answered(idle[MIN_WAITING - 1].arrival);
        assert!(admission.admit_at(start + LONG, LEADER).is_ok());
    }

    #[test]
    fn waiting_for_a_leader_is_not_overload() {
        let (admission, start) = (Admission::new(TIMEOUT), Instant::now());
        let _waiting = many(&admission, start, None);
        assert!(admission.admit_at(start + LONG, None).is_ok(), "nobody leads");
        assert!(admission.admit_at(start + LONG, LEADER).is_ok(), "somebody has only just begun to");
        assert_eq!(admission.admit_at(start + 2 * LONG, LEADER).err(), Some(LONG));
        let another = Some(NodeId(3));
        assert!(admission.admit_at(start + 2 * LONG, another).is_ok(), "another one has only just begun to");
    }
}
