//! [`Findings`]: how this replica's state relates to the confirmed one.

use std::collections::BTreeMap;

use super::{Count, Failure, HashReport, MAX_STEPS, Pause, Report, Verdict};
use crate::codec::{Step, hash::StateHash};

/// What a replica knows beyond the replicated [`Count`].
#[derive(Clone, Default, Debug)]
pub(crate) struct Findings {
    /// A copy of the replica's count.
    pub(crate) count: Count,
    /// This replica's hashes at the open comparisons, `None` if it has none. It lacks a comparison that it has skipped,
    /// or that precedes its snapshot.
    pub(crate) own: BTreeMap<u64, Option<StateHash>>,
    /// The latest confirmation at which this replica has computed a matching hash, or 0.
    pub(crate) matched: u64,
    /// That match proves its state right. It does not if the replica abstains.
    pub(crate) is_witness: bool,
    pub(crate) divergence: Option<Divergence>,
    /// A [rollback](Count::rollback) has been under way since the last match, so a difference is expected.
    pub(crate) is_rolling_back: bool,
    /// The state comes from an earlier run's checkpoint, and has not matched a confirmation since.
    pub(crate) is_inherited: bool,
    /// How often the state was replaced by a snapshot.
    pub(crate) restores: u64,
    /// The first of this replica's failures that await a verdict: one more than a verdict can list.
    undecided: Vec<Failure>,
    /// The entry of a failed step that has left the state half changed, until the state is rebuilt.
    pub(crate) broken_at: Option<u64>,
}

/// A replica's state is not the confirmed one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Divergence {
    /// Where that showed. A snapshot from here on repairs it.
    pub(crate) index: u64,
    /// The node had not caught up yet, so its release has failed to reproduce the past.
    pub(crate) is_in_replay: bool,
    /// This release is not to blame, because an earlier run computed the state.
    pub(crate) is_inherited: bool,
    pub(crate) cause: Cause,
    /// Its own snapshot and log may still lead to the confirmed state.
    pub(crate) may_rebuild: bool,
}

/// How a divergence has shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// Another hash was confirmed.
    Hash,
    /// Another member's state was chosen.
    Choice,
    /// A state was confirmed that includes this step, which has failed here.
    Failure(Step),
    /// A step's verdict is not this replica's outcome, but that of the `witness`.
    Verdict { step: Step, witness: u64 },
    /// The state on disk cannot be read.
    Damage,
}

impl Cause {
    /// Returns whether it concerns the outcome of a step.
    pub(crate) const fn is_outcome(self) -> bool {
        matches!(self, Self::Failure(_) | Self::Verdict { .. })
    }
}

impl Findings {
    /// Returns whether this replica's state may be wrong, or is about to be replaced.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.divergence.is_some() || self.is_disputed() || self.is_choosing() || !self.is_decided()
    }

    pub(crate) const fn is_disputed(&self) -> bool {
        self.count.disputed > 0
    }

    /// Notes that the state differs from a confirmed one. A differing hash adds nothing to an earlier divergence.
    pub(crate) fn diverge(&mut self, index: u64, is_in_replay: bool, cause: Cause) {
        if self.divergence.is_none() || cause != Cause::Hash {
            let is_inherited = self.is_inherited;
            self.divergence =
                Some(Divergence { index, is_in_replay, is_inherited, cause, may_rebuild: false });
        }
    }

    /// Returns the report of `node`, if it has anything that the count lacks.
    pub(crate) fn due_report(&self, node: u64) -> Option<Report> {
        let matched = self.due_match(node);
        if !self.count.voters.contains(&node) {
            return matched.map(|matched| Report { node, matched, ..Report::default() });
        }

        // If it stood aside, it would leave the state to a peer whose memory may have failed too.
        if self.divergence.is_some_and(|divergence| divergence.may_rebuild) {
            return None;
        }

        // A replica that has diverged stands aside, so that the remaining voters can be a majority.
        let is_aside = self.divergence.is_some();
        let failures = self.undecided.iter().take(MAX_STEPS).filter(|_| self.broken_at.is_none());
        let failures: Vec<Failure> = failures.copied().collect();

        let vote = self.count.verdicts.vote_of(node).cloned().unwrap_or_default();
        let is_vote_counted =
            vote.is_aside == is_aside && failures.iter().all(|it| vote.failures.contains(it));
        let due_hash = self.due_hash(node);
        if is_vote_counted && due_hash.is_none() && matched.is_none() {
            return None;
        }

        let HashReport { comparison, hash, .. } = due_hash.unwrap_or_default();
        let matched = matched.unwrap_or(0);
        Some(Report { node, comparison, hash, basis: self.confirmed(), is_aside, failures, matched })
    }

    /// Returns the oldest hash of the voter `node` that the count lacks.
    fn due_hash(&self, node: u64) -> Option<HashReport> {
        if self.is_choosing() {
            return None;
        }

        let contested = self.count.verdicts.first_contested();
        self.count.open.iter().find_map(|open| {
            let comparison = open.index;
            let is_aside = self.divergence.is_some();
            let hash = match contested {
                _ if is_aside => None,
                // An objection goes first. Otherwise a verdict could fail a step that is part of a confirmed state.
                Some(step) if step.index <= comparison => return None,
                _ => self.hash_at(comparison)?,
            };

            let report = HashReport { node, comparison, hash, basis: self.confirmed(), is_aside };
            (!open.reports.contains(&report)).then_some(report)
        })
    }

    /// Returns this replica's hash at an open comparison, if it may report one.
    #[expect(clippy::option_option, reason = "a replica that abstains reports `None`")]
    pub(crate) fn hash_at(&self, comparison: u64) -> Option<Option<StateHash>> {
        // A confirmation lets the steps stand that have no verdict, so a hash must wait for the verdicts before it.
        let has_earlier_failure = self.first_undecided().is_some_and(|step| step.index <= comparison);
        if self.broken_at.is_some() || has_earlier_failure {
            return None;
        }
        self.own.get(&comparison).copied()
    }

    /// Returns a match of `node` that the cluster needs to know of: to promote it, or to ask it for a snapshot.
    fn due_match(&self, node: u64) -> Option<u64> {
        let count = &self.count;
        if self.divergence.is_some() || self.matched == 0 {
            return None;
        }

        let proves_learner = count.unproven.get(&node).is_some_and(|added| self.matched > *added);

        // In a busy cluster, the next report shows that this voter can provide a snapshot.
        let is_at_rest = count.open.is_empty() && count.changed <= count.confirmed.index;
        let is_source =
            count.voters.contains(&node) && self.is_witness && self.matched == count.confirmed.index;
        let announces_source = is_at_rest && is_source && !count.confirmed.members.contains(&node);

        let is_due = proves_learner || announces_source;
        is_due.then_some(self.matched)
    }

    /// Returns whether `node` is a learner that needs a new comparison to prove its state.
    pub(crate) fn needs_comparison(&self, node: u64) -> bool {
        let Some(&added) = self.count.unproven.get(&node) else { return false };

        // Only a comparison that follows the learner's admission proves anything.
        self.matched <= added && !self.has_compared_since(added + 1) && !self.is_in_doubt()
    }

    /// Returns whether this replica has a hash for an open comparison at or after `index`.
    pub(crate) fn has_compared_since(&self, index: u64) -> bool {
        self.own.range(index..).next().is_some()
    }

    /// Returns the index of the latest confirmation, or 0.
    pub(crate) const fn confirmed(&self) -> u64 {
        self.count.confirmed.index
    }

    pub(crate) const fn pause(&self) -> Option<&Pause> {
        self.count.pause.as_ref()
    }

    /// Returns whether one member's state is being chosen.
    pub(crate) fn is_choosing(&self) -> bool {
        self.pause().is_some_and(|pause| pause.keeps_state)
    }
}

/// Failed steps.
impl Findings {
    pub(crate) fn set_undecided(&mut self, failures: &[Failure]) {
        self.undecided = failures.iter().take(MAX_STEPS + 1).copied().collect();
    }

    pub(crate) fn first_undecided(&self) -> Option<Step> {
        if self.broken_at.is_some() {
            return None;
        }
        self.undecided.first().map(|failure| failure.step)
    }

    pub(crate) const fn is_decided(&self) -> bool {
        self.undecided.is_empty() && self.broken_at.is_none()
    }

    /// Returns the verdict that a step stands, if `node` has applied one that another voter has failed at.
    pub(crate) fn due_objection(&self, node: u64) -> Option<Verdict> {
        let verdicts = &self.count.verdicts;
        let through = verdicts.first_contested()?;

        let has_applied = self.may_settle(node) && self.first_undecided().is_none_or(|own| own > through);
        has_applied.then(|| Verdict { node, after: verdicts.decided, through, ..Verdict::default() })
    }

    /// Returns the verdict that `node`, which leads in `term`, may give without the `waived` voters. It settles as many
    /// steps as possible the way that they were here.
    pub(super) fn verdict(&self, node: u64, term: u64, waived: &[u64]) -> Option<Verdict> {
        let Count { verdicts, voters, changed, .. } = &self.count;
        let may_fail = |own: &&Failure| verdicts.check_failure(own.step, voters, waived).is_ok();
        let failures: Vec<&Failure> = self.undecided.iter().take(MAX_STEPS).take_while(may_fail).collect();

        // It ends before the first failure that cannot be declared yet.
        let next = self.undecided.get(failures.len());
        let through = next.map_or(Step::end_of(*changed), |next| next.step.previous());

        let failed = failures.iter().map(|failure| failure.step).collect();
        let dropped = failures.iter().filter(|it| it.is_dropped).map(|failure| failure.step).collect();
        let is_valid = self.may_settle(node) && through > self.count.settled();
        is_valid.then_some(Verdict { node, term, after: verdicts.decided, through, failed, dropped })
    }

    fn may_settle(&self, node: u64) -> bool {
        self.count.voters.contains(&node) && self.divergence.is_none() && self.broken_at.is_none()
    }
}
