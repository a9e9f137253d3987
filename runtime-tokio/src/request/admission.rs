//! Whether one more proposal would be answered in time.
//!
//! The bounds on what waits are in numbers and bytes, so that memory is bounded whatever happens. How *long* what waits is
//! going to wait follows from them only if it is known how much a second gets done. A slow disk, or small commands, and a
//! queue that is far from full is longer than callers have patience: all of them would time out, none knowing whether it
//! was done, and the work done for them would be in vain. So the age of the oldest is looked at, too: while they have waited
//! for long, though somebody leads, no more are taken in.
//!
//! A caller is gone when he has looked at his answer, and he may have it for long by then: one that polls his future once and
//! then does something else would be the oldest for as long as he likes. So those that came before the newest that this node
//! has answered don't count. Of what is with another node that isn't known: so a few of the oldest tell nothing, nor does any
//! that has been there for longer than anybody waits.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::{Arc, PoisonError},
    time::Duration,
};

use quorate_core::NodeId;
use tokio::time::Instant;

use crate::exec::sync::{Mutex, MutexGuard};

/// So few may always wait: one that is held up by something else than those before it tells nothing.
const FEW: usize = 256;

/// When a proposal came, and a number that no other has.
pub(crate) type Arrival = (Instant, u64);

/// The proposals of a node that have no outcome yet.
pub(crate) struct Admission {
    /// No caller waits for longer.
    patience: Duration,
    state: Mutex<State>,
}

struct State {
    waiting: BTreeSet<Arrival>,
    count: u64,
    /// The newest that this node has answered.
    answered: Option<Arrival>,
    /// Who leads, and since when that is known here: what was waited for somebody to lead is no sign of overload.
    leader: (Option<NodeId>, Instant),
}

/// One of them; until it is dropped.
pub(crate) struct Admitted {
    admission: Arc<Admission>,
    pub(crate) came: Arrival,
}

impl Admission {
    /// With callers that wait for no longer than `patience`.
    pub(crate) fn new(patience: Duration) -> Arc<Self> {
        let leader = (None, Instant::now());
        let state = State { waiting: BTreeSet::new(), count: 0, answered: None, leader };
        Arc::new(Self { patience, state: Mutex::new(state) })
    }

    /// Takes one in, unless those before it have been waiting for too long: for how long is the error.
    pub(crate) fn admit(self: &Arc<Self>, leader: Option<NodeId>) -> Result<Admitted, Duration> {
        self.admit_at(Instant::now(), leader)
    }

    fn admit_at(self: &Arc<Self>, now: Instant, leader: Option<NodeId>) -> Result<Admitted, Duration> {
        let mut state = self.state();
        if state.leader.0 != leader {
            state.leader = (leader, now);
        }
        if leader.is_some()
            && state.waiting.len() >= FEW
            && let Some(waited) = state.waited_for_long(now, self.patience)
        {
            return Err(waited);
        }
        state.count += 1;
        let came = (now, state.count);
        state.waiting.insert(came);
        Ok(Admitted { admission: self.clone(), came })
    }

    /// It has an answer, whether its caller looks or not.
    pub(crate) fn answered(&self, came: Arrival) {
        let mut state = self.state();
        state.answered = state.answered.max(Some(came));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// For how long the oldest have been waiting, but for a few, if that is too long.
    fn waited_for_long(&self, now: Instant, patience: Duration) -> Option<Duration> {
        let earliest = (now.checked_sub(patience).unwrap_or(now), 0);
        let after = self.answered.map_or(earliest, |answered| answered.max(earliest));
        let mut waiting = self.waiting.range((Bound::Excluded(after), Bound::Unbounded));
        let mut next = |passed_over| {
            let (came, _) = waiting.nth(passed_over)?;
            let waited = now.saturating_duration_since((*came).max(self.leader.1));
            (waited > patience / 4).then_some(waited)
        };
        // Mostly not even the first has: then there is nothing to count.
        next(0)?;
        next(FEW / 2)
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.admission.state().waiting.remove(&self.came);
    }
}

#[cfg(all(test, feature = "shuttle"))]
mod races;

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(4);
    const LONG: Duration = Duration::from_millis(1_001);
    const LEADER: Option<NodeId> = Some(NodeId(2));

    fn many(admission: &Arc<Admission>, now: Instant, leader: Option<NodeId>) -> Vec<Admitted> {
        (0..FEW).map(|_| admission.admit_at(now, leader).ok().unwrap()).collect()
    }

    #[test]
    fn none_is_taken_in_while_the_oldest_of_many_has_waited_for_long() {
        let (admission, start) = (Admission::new(PATIENCE), Instant::now());
        let mut waiting = many(&admission, start, LEADER);
        assert!(admission.admit_at(start, LEADER).is_ok(), "they have not waited at all");
        let later = start + LONG;
        assert_eq!(admission.admit_at(later, LEADER).err(), Some(LONG));
        // One of few is taken in, however long the others have waited.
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
    fn whoever_does_not_look_whether_he_has_an_answer_is_in_nobodys_way() {
        let (admission, start) = (Admission::new(PATIENCE), Instant::now());
        let idle = admission.admit_at(start, LEADER);
        // The last of them finds as many as may always wait.
        let waiting = many(&admission, start + LONG, LEADER);
        assert!(admission.admit_at(start + LONG, LEADER).is_ok());
        drop((idle, waiting));
        // So many may well have no answer yet, unless it is known that they have, or they can't be waiting any more.
        let idle = many(&admission, start, LEADER);
        assert_eq!(admission.admit_at(start + LONG, LEADER).err(), Some(LONG));
        assert!(admission.admit_at(start + PATIENCE + LONG, LEADER).is_ok());
        admission.answered(idle[FEW - 1].came);
        assert!(admission.admit_at(start + LONG, LEADER).is_ok());
    }

    #[test]
    fn what_was_waited_for_a_leader_does_not_count() {
        let (admission, start) = (Admission::new(PATIENCE), Instant::now());
        let _waiting = many(&admission, start, None);
        assert!(admission.admit_at(start + LONG, None).is_ok(), "nobody leads");
        assert!(admission.admit_at(start + LONG, LEADER).is_ok(), "somebody has only just begun to");
        assert_eq!(admission.admit_at(start + 2 * LONG, LEADER).err(), Some(LONG));
        let another = Some(NodeId(3));
        assert!(admission.admit_at(start + 2 * LONG, another).is_ok(), "another one has only just begun to");
    }
}
