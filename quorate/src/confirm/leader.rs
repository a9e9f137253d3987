//! [`Leader`]: decides what only the leader may propose. It ends every wait that a dead member would prolong.

use std::time::Duration;

use tokio::time::Instant;

use super::{Findings, Verdict};
use crate::codec::Step;

/// For this many ticks after a voter has missed a deadline, the leader does not wait for its failures.
const LATE_TICKS: u32 = 10;

/// While a comparison is open, the next waits this many intervals. They must not pile up while the members are behind.
const INTERVALS_PER_RETRY: u32 = 10;

/// A pause ends after this many ticks, in case its member is stuck. A large state may need longer, so each time doubles
/// the next limit.
const FIRST_PAUSE_TICKS: u32 = 30;

/// An entry that the leader must propose.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Duty {
    Settle(Verdict),
    Compare,
    /// Withdraws what this member has announced, because it does not answer.
    Silence(u64),
    /// Ends the pause that began at this index.
    EndPause(u64),
    /// Ends a tie in a rollback with the leader's own state, so that the replies that it has given stay valid.
    KeepOwnState,
}

/// What Raft knows about the other members.
#[derive(Default, Debug)]
pub(crate) struct Peers {
    /// Those that have sent nothing for a tick longer than the one that was heard last.
    pub(crate) silent: Vec<u64>,
    /// Those that do not follow the log. That includes a healthy one until a new leader has matched its log.
    pub(crate) absent: Vec<u64>,
}

/// What the leader of one term remembers.
#[derive(Debug)]
pub(crate) struct Leader {
    node: u64,
    term: u64,
    /// `None` for a hand-written state machine, which has no steps to settle.
    build: Option<u64>,
    tick: Duration,
    elected_at: Instant,
    compared_at: Instant,
    pause_limit: Duration,
    /// The voters that have missed the deadline for a failure, and when.
    late: Vec<(u64, Instant)>,

    // What it is waiting for, and since when.
    failure: Option<(Step, Instant)>,
    pause: Option<(u64, Instant)>,
    dispute: Option<((), Instant)>,
}

impl Leader {
    pub(crate) fn new(node: u64, term: u64, build: Option<u64>, tick: Duration, now: Instant) -> Self {
        Self {
            node,
            term,
            build,
            tick,
            elected_at: now,
            compared_at: now,
            pause_limit: tick * FIRST_PAUSE_TICKS,
            late: Vec::new(),
            failure: None,
            pause: None,
            dispute: None,
        }
    }

    /// Returns whether [`Leader::next_duty`] depends on the peers, and on the passing of less than a tick.
    pub(crate) fn is_waiting(&self, findings: &Findings) -> bool {
        let verdicts = &findings.count.verdicts;
        let is_shared = self.build.is_none_or(|build| verdicts.is_shared(build));
        findings.is_in_doubt()
            || findings.pause().is_some()
            || !is_shared
            || verdicts.aside().next().is_some()
    }

    /// Returns how long a leader that is not waiting may rest, if the state may be compared once per `interval`.
    pub(crate) fn until_comparison(&self, interval: Duration, now: Instant) -> Duration {
        interval.checked_sub(now - self.compared_at).filter(|left| !left.is_zero()).unwrap_or(self.tick)
    }

    /// Returns what is due. The state has last changed at `changed_at`, and may be compared once per `interval`.
    pub(crate) fn next_duty(
        &mut self,
        findings: &Findings,
        peers: &Peers,
        (changed_at, interval): (u64, Duration),
        now: Instant,
    ) -> Option<Duty> {
        // A new leader has heard from nobody yet.
        let absent = if now - self.elected_at >= self.tick { &peers.absent[..] } else { &[] };

        // Verdicts come last, because a busy cluster without a shared build always needs one.
        self.end_pause(findings, absent, now)
            .or_else(|| self.end_tie(findings, now))
            .or_else(|| self.silence(findings, absent))
            .or_else(|| self.compare(findings, changed_at, interval, now))
            .or_else(|| self.settle(findings, &peers.silent, now))
    }

    fn end_pause(&mut self, findings: &Findings, absent: &[u64], now: Instant) -> Option<Duty> {
        let pause = findings.pause().filter(|pause| pause.node != self.node);
        let waited = time_of(&mut self.pause, pause.map(|pause| pause.index), now);
        let pause = pause?;

        let is_late = waited >= self.pause_limit;
        if is_late {
            self.pause_limit = self.pause_limit.saturating_mul(2);
        }
        let is_abandoned = waited >= self.tick && absent.contains(&pause.node);
        (is_late || is_abandoned).then_some(Duty::EndPause(pause.index))
    }

    /// Halfway through a rollback, the two releases tie.
    fn end_tie(&mut self, findings: &Findings, now: Instant) -> Option<Duty> {
        let may_keep = findings.count.rollback.is_some() && findings.divergence.is_none();
        let is_tied = may_keep && findings.is_disputed() && findings.pause().is_none();

        // The next report usually ends a dispute.
        let waited = time_of(&mut self.dispute, is_tied.then_some(()), now);
        (waited >= self.tick).then_some(Duty::KeepOwnState)
    }

    /// Keeps a dead member from costing the others their shared build.
    fn silence(&self, findings: &Findings, absent: &[u64]) -> Option<Duty> {
        let verdicts = &findings.count.verdicts;
        let differs = |node: u64| verdicts.builds.get(&node).is_some_and(|build| Some(*build) != self.build);
        let matters = |node: &&u64| differs(**node) || verdicts.aside().any(|aside| aside == **node);
        absent.iter().find(matters).map(|node| Duty::Silence(*node))
    }

    fn compare(
        &mut self,
        findings: &Findings,
        changed: u64,
        interval: Duration,
        now: Instant,
    ) -> Option<Duty> {
        let count = &findings.count;
        let interval =
            if count.open.is_empty() { interval } else { interval.saturating_mul(INTERVALS_PER_RETRY) };

        // A dispute changes nothing, but a member may have got another state since its report.
        let is_needed = changed > count.latest() || findings.is_disputed() || count.is_rollback_done();
        if !is_needed || now - self.compared_at < interval {
            return None;
        }
        self.compared_at = now;
        Some(Duty::Compare)
    }

    fn settle(&mut self, findings: &Findings, silent: &[u64], now: Instant) -> Option<Duty> {
        let build = self.build?;
        let waived = self.waived(findings, silent, now);
        let verdict = findings.verdict(self.node, self.term, &waived)?;

        // The steps of a shared build need no verdict unless they fail.
        let shared_since = findings.count.verdicts.shared_build().filter(|(shared, _)| *shared == build);
        let settled = findings.count.settled();
        let are_results_held = shared_since.is_none_or(|(_, since)| settled < Step::end_of(since));
        (are_results_held || !verdict.failed.is_empty()).then_some(Duty::Settle(verdict))
    }

    /// Returns the voters whose failures need not be awaited. Waiting for all would turn one dead machine and one bad
    /// command into an outage.
    fn waived(&mut self, findings: &Findings, silent: &[u64], now: Instant) -> Vec<u64> {
        // A voter has objected, so all get their time again.
        if findings.divergence.is_some() {
            self.late.clear();
        }

        let first = findings.first_undecided();
        let waited = time_of(&mut self.failure, first, now);
        let Some(first) = first else { return Vec::new() };
        let missing = findings.count.verdicts.missing(first, &findings.count.voters);

        // A voter whose state machine is stuck must not delay every verdict.
        self.late.retain(|(voter, since)| missing.contains(voter) && now - *since < self.tick * LATE_TICKS);
        if waited >= self.tick {
            let answering = missing.iter().filter(|voter| !silent.contains(voter) && **voter != self.node);
            self.late = answering.map(|voter| (*voter, now)).collect();
        }
        self.late.iter().map(|(voter, _)| *voter).chain(silent.iter().copied()).collect()
    }
}

/// Returns for how long `current` has been the same, and keeps track of that in `seen`.
fn time_of<T: PartialEq>(seen: &mut Option<(T, Instant)>, current: Option<T>, now: Instant) -> Duration {
    match seen {
        Some((value, since)) if Some(&*value) == current.as_ref() => now - *since,
        _ => {
            *seen = current.map(|value| (value, now));
            Duration::ZERO
        }
    }
}
