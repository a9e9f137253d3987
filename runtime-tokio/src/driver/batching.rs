//! When to take up what waits: a batch costs as much as a hundred commands in it, so few and large ones are wanted, and nobody is to wait
//! for them in vain. See `docs/decisions/0021-adaptive-batching.md`.

use quorate_core::{RoleKind, StateMachine};
use tokio::task::yield_now;

use super::Driver;

/// While a commit takes no longer than so many writes, what comes meanwhile waits for it.
const WRITES: u64 = 4;

/// So many commands, or bytes of them, wait for no others: while the followers write one batch, the leader can write the next.
const ENOUGH: usize = 128;
const ENOUGH_BYTES: usize = 64 << 10;

/// So often others may have their turn before a batch is proposed, if each time more of them have something to propose; and no more often
/// once that has taken so long, in µs: this node may owe others a sign of life.
const TURNS: usize = 3;
const TURNS_TIME: u64 = 1_000;

/// What gathers in the inbox until it is of use, and wakes nobody meanwhile: so that more of it travels together.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Gathering {
    pub(crate) proposals: Until,
    /// Linearizable ones.
    pub(crate) reads: bool,
}

/// Until when proposals gather.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Until {
    /// They don't.
    #[default]
    Now,
    /// Until the driver says otherwise, or they are worth a batch of their own.
    Enough,
    /// Until the driver says otherwise.
    Called,
}

impl Until {
    /// Do so many go on gathering?
    pub(crate) const fn holds(self, proposals: usize, bytes: usize) -> bool {
        match self {
            Self::Now => false,
            Self::Enough => proposals < ENOUGH && bytes < ENOUGH_BYTES,
            Self::Called => true,
        }
    }
}

/// How many requests of a kind there are at a time.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Crowd {
    pub(crate) proposals: usize,
    /// Linearizable ones.
    pub(crate) reads: usize,
}

/// What has been seen of late.
#[derive(Default, Debug)]
pub(crate) struct Pace {
    /// Of a write here, in µs; the latest ones count most.
    write: u64,
    /// The same, of a leader's proposals: from taking them up until they are handed to the state machine.
    commit: u64,
    /// As many were taken up together last.
    pub(crate) together: Crowd,
}

impl Pace {
    pub(crate) fn wrote(&mut self, took: u64) {
        // Of several that are told together only the first says something.
        if took > 0 {
            learn(&mut self.write, took);
        }
    }

    pub(crate) fn committed(&mut self, took: u64) {
        learn(&mut self.commit, took);
    }

    /// Does it pay to wait until the last batch is committed before the next is proposed? Not where the way to the others takes long: then
    /// several have to be on it.
    pub(crate) const fn waits_for_commit(&self) -> bool {
        self.commit <= self.write.saturating_mul(WRITES)
    }

    /// Some wait, but fewer than were taken up together last. Those have been answered, and may be about to ask again.
    pub(crate) fn expects_more(&self, waiting: Crowd) -> bool {
        let Crowd { proposals, reads } = self.together;
        (1..proposals).contains(&waiting.proposals) || (1..reads).contains(&waiting.reads)
    }
}

impl<S: StateMachine> Driver<S> {
    /// What is of no use yet.
    ///
    /// While a leader's store appends it could do nothing with another proposal, and neither could its followers' stores, which
    /// got the same a moment later: together they cost one commit and one message to each, however many they are. None of them can be
    /// committed before those that went ahead, so they wait for these, too, unless that takes long. And the next question for a read
    /// index serves all the reads that have come since the last one left.
    pub(crate) fn gathering(&self) -> Gathering {
        let goes_on = self.stopping.is_none();
        let leads = goes_on && self.raft.role() == RoleKind::Leader;
        // Not whether the store is at work at all: while the log is cut it always is, for as long as all pieces take.
        let appending = self.raft.durable() < self.raft.last().index;
        let committing = !self.proposals.is_empty() && self.pace.waits_for_commit();
        Gathering {
            proposals: match (leads, appending) {
                (true, true) => Until::Called,
                (true, false) if committing => Until::Enough,
                _ => Until::Now,
            },
            reads: goes_on && self.reads.asked.is_some(),
        }
    }

    /// Those who were answered together ask again at about the same time, but not all at once. Whoever of them can run has a turn
    /// before the next batch is proposed, for as long as that brings more of them.
    pub(crate) async fn let_in(&mut self) {
        let (mut waiting, clock) = (self.shared.inbox.crowd(), self.shared.host.clock);
        let began = clock.now();
        for _ in 0..TURNS {
            if !self.pace.expects_more(waiting) {
                return;
            }
            yield_now().await;
            let before = std::mem::replace(&mut waiting, self.shared.inbox.crowd());
            if waiting == before || clock.now().since(began) > TURNS_TIME {
                return;
            }
        }
    }
}

fn learn(average: &mut u64, new: u64) {
    *average = if *average == 0 { new } else { average.saturating_mul(7).saturating_add(new) / 8 };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_far_away_is_not_waited_for() {
        let mut pace = Pace::default();
        assert!(pace.waits_for_commit());
        for (write, commit, waits) in [(300, 700, true), (300, 50_000, false), (20_000, 50_000, true)] {
            for _ in 0..50 {
                pace.wrote(write);
                pace.committed(commit);
            }
            assert_eq!(pace.waits_for_commit(), waits, "{write} µs, {commit} µs");
        }
        pace.committed(1_000_000);
        assert!(!pace.waits_for_commit(), "it is noticed at once");
    }

    #[test]
    fn many_and_long_ones_wait_for_no_commit() {
        let enough = |proposals, bytes| !Until::Enough.holds(proposals, bytes);
        assert_eq!(
            [enough(1, 100), enough(127, 10_000), enough(128, 10_000), enough(1, 70_000)],
            [false, false, true, true]
        );
    }

    #[test]
    fn one_alone_expects_nobody() {
        let mut pace = Pace::default();
        let crowd = |proposals, reads| Crowd { proposals, reads };
        for (together, waiting, expected) in [
            (crowd(1, 1), crowd(1, 1), false),
            (crowd(9, 0), crowd(0, 3), false),
            (crowd(9, 0), crowd(1, 0), true),
            (crowd(0, 9), crowd(3, 8), true),
            (crowd(9, 9), crowd(9, 10), false),
        ] {
            pace.together = together;
            assert_eq!(pace.expects_more(waiting), expected, "{waiting:?} after {together:?}");
        }
    }
}
