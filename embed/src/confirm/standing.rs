//! [`Standing`]: how this replica's state relates to the confirmed one.

use std::collections::BTreeMap;

use super::{Count, Failure, Hold, Matched, Report, Step, Verdict, Vote, verdicts::MAX_STEPS};
use crate::format::hash::StateHash;

/// What a replica knows beyond the replicated [`Count`].
#[derive(Clone, Default, Debug)]
pub(crate) struct Standing {
    /// A copy of the replica's count.
    pub(crate) count: Count,
    /// This replica's hashes at the open comparisons, `None` if it has none. It lacks a comparison that it has skipped,
    /// or that precedes its snapshot.
    pub(crate) own: BTreeMap<u64, Option<StateHash>>,
    /// The latest confirmation at which this replica has computed a matching hash, or 0.
    pub(crate) matched: u64,
    /// That match proves its state right. It does not if the replica abstains.
    pub(crate) is_witness: bool,
    pub(crate) departure: Option<Departure>,
    /// Equal states were found to have different hashes, so this replica abstains.
    pub(crate) is_arbitrary: bool,
    /// The state comes from an earlier run's checkpoint, and has not matched a confirmation since.
    pub(crate) is_inherited: bool,
    /// How often the state was replaced by a snapshot.
    pub(crate) restores: u64,
    /// The first of this replica's failures that await a verdict.
    undecided: Vec<Failure>,
    /// The entry of a failed step that has left the state half changed, until the state is rebuilt.
    pub(crate) broken_at: Option<u64>,
}

/// A replica's state is not the confirmed one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Departure {
    /// Where that showed. A snapshot from here on repairs it.
    pub(crate) index: u64,
    /// The node had not caught up yet, so its release has failed to reproduce the past.
    pub(crate) is_in_replay: bool,
    /// This release is not to blame, because an earlier run computed the state.
    pub(crate) is_inherited: bool,
    pub(crate) cause: Cause,
}

/// How a departure has shown.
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
    /// Returns whether it concerns the outcome of a step, which no setting lets a replica keep.
    pub(crate) const fn is_outcome(self) -> bool {
        matches!(self, Self::Failure(_) | Self::Verdict { .. })
    }

    /// Returns whether the state must be replaced whatever the settings are. The replica stands aside meanwhile.
    pub(crate) const fn is_binding(self) -> bool {
        self.is_outcome() || matches!(self, Self::Damage)
    }
}

impl Standing {
    /// Returns whether this replica's state may be wrong, or is about to be replaced.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.departure.is_some() || self.is_disputed() || self.is_choosing() || !self.is_decided()
    }

    pub(crate) const fn is_disputed(&self) -> bool {
        self.count.disputed > 0
    }

    /// Returns whether some voter has said in an open comparison that its state is being replaced.
    pub(crate) fn has_voter_aside(&self) -> bool {
        self.count.open.iter().flat_map(|comparison| &comparison.reports).any(|report| report.is_aside)
    }

    /// Notes that the state differs from a confirmed one. A differing hash adds nothing to an earlier departure.
    pub(crate) fn depart(&mut self, index: u64, is_in_replay: bool, cause: Cause) {
        if self.departure.is_none() || cause != Cause::Hash {
            self.departure = Some(Departure { index, is_in_replay, is_inherited: self.is_inherited, cause });
        }
    }

    /// Returns the oldest report of `node` that the count lacks. A replica that has departed sends none, unless it
    /// `goes_on` with its state, in which case it abstains, or it stands aside.
    pub(crate) fn due_report(&self, node: u64, goes_on: bool) -> Option<Report> {
        let count = self.count_of_voter(node)?;
        if count.chooser().is_some() {
            return None;
        }

        let report_for = |comparison: u64| match self.departure {
            Some(departure) if departure.cause.is_binding() => {
                Some(Report { node, comparison, hash: None, basis: count.confirmed.index, is_aside: true })
            }
            Some(_) if goes_on => self.report(node, comparison).map(|report| Report { hash: None, ..report }),
            Some(_) => None,
            // An objection goes first. Otherwise a verdict could fail a step that is part of a confirmed state.
            None if count.verdicts.first_contested().is_some_and(|step| step.index <= comparison) => None,
            None => self.report(node, comparison),
        };

        count.open.iter().find_map(|comparison| {
            report_for(comparison.index).filter(|report| !comparison.reports.contains(report))
        })
    }

    /// Returns this replica's report for an open comparison, if it has hashed its state there.
    pub(crate) fn report(&self, node: u64, comparison: u64) -> Option<Report> {
        // A confirmation lets the steps stand that have no verdict, so a report must wait for the verdicts before it.
        let has_earlier_failure = self.first_undecided().is_some_and(|step| step.index <= comparison);
        if self.broken_at.is_some() || has_earlier_failure {
            return None;
        }

        let own = *self.own.get(&comparison)?;
        let hash = if self.is_arbitrary { None } else { own };
        Some(Report { node, comparison, hash, basis: self.count.confirmed.index, is_aside: false })
    }

    /// Returns a match of `node` that the cluster needs to know of: to promote it, or to ask it for a snapshot.
    pub(crate) fn due_match(&self, node: u64) -> Option<Matched> {
        let count = &self.count;
        if self.departure.is_some() || self.matched == 0 {
            return None;
        }

        let proves_learner = count.unproven.get(&node).is_some_and(|added| self.matched > *added);

        // In a busy cluster, the next report shows that this voter can provide a snapshot.
        let is_at_rest = count.open.is_empty() && count.changed <= count.confirmed.index;
        let is_source =
            count.voters.contains(&node) && self.is_witness && self.matched == count.confirmed.index;
        let announces_source = is_at_rest && is_source && !count.confirmed.members.contains(&node);

        let is_due = proves_learner || announces_source;
        is_due.then_some(Matched { node, comparison: self.matched })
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

    pub(crate) const fn hold(&self) -> Option<&Hold> {
        self.count.hold.as_ref()
    }

    /// Returns whether one member's state is being chosen.
    pub(crate) fn is_choosing(&self) -> bool {
        self.hold().is_some_and(|hold| hold.keeps_state)
    }
}

/// Failed steps.
impl Standing {
    pub(crate) fn set_undecided(&mut self, failures: &[Failure]) {
        self.undecided = failures.iter().take(MAX_STEPS).copied().collect();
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

    pub(crate) fn voters(&self) -> Vec<u64> {
        self.count.voters.clone()
    }

    /// Returns the voters that have not voted on `step`.
    pub(crate) fn voters_without(&self, step: Step) -> Vec<u64> {
        let count = &self.count;
        let has_voted =
            |vote: &Vote| vote.is_aside || vote.failures.iter().any(|failure| failure.step == step);
        count
            .voters
            .iter()
            .copied()
            .filter(|node| !count.verdicts.vote_of(*node).is_some_and(has_voted))
            .collect()
    }

    /// Returns the count, if `node` is a voter.
    fn count_of_voter(&self, node: u64) -> Option<&Count> {
        self.count.voters.contains(&node).then_some(&self.count)
    }

    /// Returns the vote of `node`, unless the count has it.
    pub(crate) fn due_vote(&self, node: u64) -> Option<Vote> {
        let verdicts = &self.count_of_voter(node)?.verdicts;
        let counted = verdicts.vote_of(node);

        // A replica that has departed stands aside, so that the remaining voters can be a majority.
        if self.departure.is_some() && self.undecided.is_empty() {
            let is_due = verdicts.first_contested().is_some() && counted.is_none_or(|vote| !vote.is_aside);
            return is_due.then_some(Vote { node, failures: Vec::new(), is_aside: true });
        }

        let is_counted =
            |failure| counted.is_some_and(|vote| !vote.is_aside && vote.failures.contains(failure));
        let is_due = self.broken_at.is_none() && !self.undecided.iter().all(is_counted);
        is_due.then(|| Vote { node, failures: self.undecided.clone(), is_aside: false })
    }

    /// Returns the verdict that a step stands, if `node` has applied one that another voter has failed at.
    pub(crate) fn due_objection(&self, node: u64) -> Option<Verdict> {
        let verdicts = &self.count_of_voter(node)?.verdicts;
        let through = verdicts.first_contested()?;

        let is_sound = self.departure.is_none() && self.broken_at.is_none();
        let has_applied = is_sound && self.first_undecided().is_none_or(|own| own > through);
        has_applied.then_some(Verdict { node, term: 0, after: verdicts.decided, through, failed: Vec::new() })
    }

    /// Returns the verdict that `node`, which leads in `term`, may give on its own failures without the `waived` voters.
    pub(crate) fn due_failure(&self, node: u64, term: u64, waived: &[u64]) -> Option<Verdict> {
        let Count { verdicts, voters, .. } = self.count_of_voter(node)?;
        if self.broken_at.is_some() {
            return None;
        }

        // A verdict decides every step up to its last, so it ends before the first failure that cannot be declared.
        let own = self.undecided.iter().map(|failure| failure.step);
        let failed: Vec<_> =
            own.take_while(|step| verdicts.check_failure(*step, voters, waived).is_ok()).collect();

        let through = *failed.last()?;
        Some(Verdict { node, term, after: verdicts.decided, through, failed })
    }
}
