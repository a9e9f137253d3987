//! [`Verdicts`]: the replicated part of settling which steps have failed. The tags are part of the log and snapshot
//! formats.

use std::collections::BTreeMap;

use super::builds::Shared;
use crate::codec::Step;

/// The most failures in one report or verdict.
pub(crate) const MAX_STEPS: usize = 256;

/// A step that has had no effect on one replica.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Failure {
    #[prost(message, required, tag = "1")]
    pub(crate) step: Step,
    /// The build on which it has failed, or one of the constants.
    #[prost(fixed64, tag = "2")]
    pub(crate) build: u64,
    /// It is a timer that the operator has skipped. Any other that fails is kept.
    #[prost(bool, tag = "3")]
    pub(crate) is_dropped: bool,
}

impl Failure {
    /// The operator has skipped the step, whatever any build would do.
    pub(crate) const EVERY_BUILD: u64 = 0;
    /// The step was skipped because of a verdict that lies ahead, which may never be committed.
    pub(crate) const NO_BUILD: u64 = 1;
}

/// The failures of one voter that await a verdict.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Vote {
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) failures: Vec<Failure>,
    /// Its state is about to be replaced, so it cannot tell.
    #[prost(bool, tag = "3")]
    pub(crate) is_aside: bool,
}

/// Settles the steps that follow `after`, up to and including `through`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Verdict {
    /// The member that has these outcomes.
    #[prost(uint64, tag = "1")]
    pub(crate) node: u64,
    /// The only term in which a verdict with failures is valid. A later leader may have replied.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
    /// Where the previous verdict has ended.
    #[prost(message, required, tag = "3")]
    pub(crate) after: Step,
    #[prost(message, required, tag = "4")]
    pub(crate) through: Step,
    /// All other steps stand.
    #[prost(message, repeated, tag = "5")]
    pub(crate) failed: Vec<Step>,
    /// Those of them that are [dropped](Failure::is_dropped).
    #[prost(message, repeated, tag = "6")]
    pub(crate) dropped: Vec<Step>,
}

impl Verdict {
    /// Returns its failed steps, as a replay has them.
    pub(crate) fn failures(&self) -> impl Iterator<Item = Failure> {
        self.failed.iter().map(|&step| Failure {
            step,
            build: Failure::NO_BUILD,
            is_dropped: self.dropped.contains(&step),
        })
    }

    /// Returns whether it is valid in an entry of `term`, if the previous one has ended at `decided`.
    pub(crate) fn follows(&self, decided: Step, term: u64) -> bool {
        // Each verdict names the one before it, so the first in the log wins.
        let is_next = self.after == decided && self.through > decided;
        // A failure is bound to its term, because a later leader may have replied.
        let is_term_valid = self.failed.is_empty() || self.term == term;
        is_next && is_term_valid
    }
}

/// The outcomes on which a result depends. It may be shown once they have been settled like this.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Unsettled {
    #[prost(message, required, tag = "1")]
    pub(crate) through: Step,
    /// How many failures had been settled when the result was computed.
    #[prost(uint64, tag = "2")]
    pub(crate) failed_before: u64,
    /// The further steps that had failed on the replica that has computed it.
    #[prost(message, repeated, tag = "3")]
    pub(crate) failed: Vec<Step>,
}

/// What every replica computes from the votes and verdicts in the log.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Verdicts {
    /// Where the last verdict has ended.
    #[prost(message, required, tag = "1")]
    pub(crate) decided: Step,
    /// How many steps have ever failed.
    #[prost(uint64, tag = "2")]
    pub(crate) failed: u64,
    /// At most one per voter.
    #[prost(message, repeated, tag = "3")]
    votes: Vec<Vote>,
    /// The builds that have been shared since the last confirmation, oldest first.
    #[prost(message, repeated, tag = "4")]
    pub(super) shared: Vec<Shared>,
    /// The last steps that have failed, up to [`MAX_STEPS`].
    #[prost(message, repeated, tag = "5")]
    recent: Vec<Step>,
    /// What each member has announced, unless it has fallen silent since.
    #[prost(btree_map = "uint64, fixed64", tag = "6")]
    pub(crate) builds: BTreeMap<u64, u64>,
}

/// Why a leader cannot declare a step failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Obstacle {
    /// These voters may have applied it.
    Missing(Vec<u64>),
    /// A build on which no voter has failed may have acknowledged it.
    OtherBuild,
}

impl Verdicts {
    /// Returns the verdicts with which a restored or recovered cluster continues: without the votes and the builds.
    pub(crate) fn for_new_cluster(&self) -> Self {
        Self { decided: self.decided, failed: self.failed, ..Self::default() }
    }

    /// Adds a vote. A voter's earlier failures remain, because they tell what its earlier build does.
    pub(super) fn vote(&mut self, mut vote: Vote, confirmed: u64) {
        vote.failures.retain(|failure| failure.step > self.decided && failure.step.index > confirmed);

        match self.votes.iter_mut().find(|earlier| earlier.node == vote.node) {
            Some(earlier) => {
                vote.failures.retain(|failure| !earlier.failures.contains(failure));
                earlier.failures.extend(vote.failures);
                earlier.is_aside = vote.is_aside;
            }
            None => self.votes.push(vote),
        }
        self.retain_failures(|_| true);
    }

    /// Applies a verdict from an entry of `term`. Returns whether it is valid.
    pub(crate) fn decide(&mut self, verdict: &Verdict, term: u64) -> bool {
        if !verdict.follows(self.decided, term) {
            return false;
        }

        self.decided = verdict.through;
        self.failed += verdict.failed.len() as u64;
        self.recent.extend(&verdict.failed);
        self.recent.drain(..self.recent.len().saturating_sub(MAX_STEPS));
        self.retain_failures(|step| step > verdict.through);
        true
    }

    /// Returns whether the steps of a result, which are all settled, are known to have had its outcomes.
    pub(super) fn agree_with(&self, result: &Unsettled) -> bool {
        let since = self.failed.checked_sub(result.failed_before).and_then(|since| since.try_into().ok());
        let Some(start) = since.and_then(|since| self.recent.len().checked_sub(since)) else { return false };

        self.recent[start..].iter().filter(|step| **step <= result.through).eq(&result.failed)
    }

    /// Forgets what a confirmation at `index` has settled.
    pub(super) fn confirm(&mut self, index: u64) {
        self.retain_failures(|step| step.index > index);
        self.shared.retain(|shared| shared.until.is_none_or(|until| until > index));
    }

    pub(super) fn retain_voters(&mut self, voters: &[u64]) {
        self.votes.retain(|vote| voters.contains(&vote.node));
    }

    fn retain_failures(&mut self, is_kept: impl Fn(Step) -> bool) {
        for vote in &mut self.votes {
            vote.failures.retain(|failure| is_kept(failure.step));
        }
        self.votes.retain(|vote| vote.is_aside || !vote.failures.is_empty());
    }

    /// Returns whether another build than the one on which the step has failed may have shown it.
    pub(crate) fn may_be_acknowledged(&self, failure: &Failure) -> bool {
        let is_other = |build| failure.build != build && failure.build != Failure::EVERY_BUILD;
        self.builds_since(failure.step).any(is_other)
    }

    /// Returns the voters that have said that their state is being replaced.
    pub(crate) fn aside(&self) -> impl Iterator<Item = u64> {
        self.votes.iter().filter(|vote| vote.is_aside).map(|vote| vote.node)
    }

    /// Returns the voters that count, and have not reported a failure at `step`.
    pub(super) fn missing(&self, step: Step, voters: &[u64]) -> Vec<u64> {
        let has_voted = |vote: &Vote| vote.is_aside || vote.failures.iter().any(|it| it.step == step);
        voters.iter().copied().filter(|node| !self.vote_of(*node).is_some_and(has_voted)).collect()
    }

    pub(super) fn vote_of(&self, node: u64) -> Option<&Vote> {
        self.votes.iter().find(|vote| vote.node == node)
    }

    /// Returns the first step that some voter has failed at.
    pub(super) fn first_contested(&self) -> Option<Step> {
        self.votes.iter().flat_map(|vote| &vote.failures).map(|failure| failure.step).min()
    }

    /// Checks that `step` may be declared failed without the votes of the `waived` voters.
    pub(crate) fn check_failure(&self, step: Step, voters: &[u64], waived: &[u64]) -> Result<(), Obstacle> {
        let missing = self.missing(step, voters);
        let counted = voters.len().saturating_sub(self.aside().count());

        // A majority is not enough: a success outranks a failure, and a missing voter may have applied the step.
        let has_majority = missing.len() * 2 < counted;
        let are_missing_waived = missing.iter().all(|node| waived.contains(node));
        if !has_majority || !are_missing_waived {
            return Err(Obstacle::Missing(missing));
        }

        // The step must have failed on every build that may have acknowledged it.
        let fails_on = |build| {
            let failures = self.votes.iter().flat_map(|vote| &vote.failures);
            let mut of_step = failures.filter(|failure| failure.step == step);
            of_step.any(|failure| failure.build == build || failure.build == Failure::EVERY_BUILD)
        };
        if self.builds_since(step).all(fails_on) { Ok(()) } else { Err(Obstacle::OtherBuild) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Step = Step { index: 10, position: 0 };
    const VOTERS: [u64; 3] = [1, 2, 3];
    const OLD: u64 = 7;
    const FIXED: u64 = 8;

    fn vote(verdicts: &mut Verdicts, node: u64, build: u64) {
        let failures = vec![Failure { step: STEP, build, is_dropped: false }];
        verdicts.vote(Vote { node, failures, is_aside: false }, 0);
    }

    #[test]
    fn a_failure_needs_a_majority_and_no_voter_that_may_object() {
        let mut verdicts = Verdicts::default();
        vote(&mut verdicts, 1, OLD);
        assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[2, 3]), Err(Obstacle::Missing(vec![2, 3])));

        vote(&mut verdicts, 2, OLD);
        assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[]), Err(Obstacle::Missing(vec![3])));
        assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[3]), Ok(()));

        verdicts.vote(Vote { node: 3, failures: Vec::new(), is_aside: true }, 0);
        assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[]), Ok(()));
    }

    #[test]
    fn a_step_must_fail_on_every_build_that_may_have_replied() {
        for (old_since, expected) in [(9, Ok(())), (11, Err(Obstacle::OtherBuild))] {
            let mut verdicts = Verdicts::default();
            verdicts.share(Some(FIXED), 1);
            verdicts.share(Some(OLD), old_since);
            vote(&mut verdicts, 1, OLD);
            vote(&mut verdicts, 2, Failure::NO_BUILD);
            assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[3]), expected);

            vote(&mut verdicts, 2, Failure::EVERY_BUILD);
            assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[3]), Ok(()));
        }
    }

    #[test]
    fn any_build_may_fail_a_step_that_follows_the_shared_build() {
        let mut verdicts = Verdicts::default();
        verdicts.share(Some(OLD), 1);
        verdicts.share(None, STEP.index - 1);
        vote(&mut verdicts, 1, FIXED);
        vote(&mut verdicts, 2, FIXED);
        assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[3]), Ok(()));
    }

    #[test]
    fn a_result_holds_only_if_the_same_steps_have_failed() {
        let later = Step { index: 11, position: 0 };
        let mut verdicts = Verdicts::default();
        verdicts.decide(&Verdict { through: later, failed: vec![STEP, later], ..Verdict::default() }, 0);

        let agrees = |through, failed_before, failed: &[Step]| {
            verdicts.agree_with(&Unsettled { through, failed_before, failed: failed.to_vec() })
        };
        assert!(agrees(STEP.previous(), 0, &[]) && agrees(STEP, 0, &[STEP]) && agrees(later, 1, &[later]));
        assert!(!agrees(STEP, 0, &[]) && !agrees(later, 0, &[STEP]) && !agrees(later, 3, &[]));
    }

    #[test]
    fn the_first_verdict_wins_and_a_failure_is_bound_to_its_term() {
        let stands = Verdict { through: STEP, ..Verdict::default() };
        let fails = Verdict { term: 4, failed: vec![STEP], ..stands.clone() };

        let mut verdicts = Verdicts::default();
        assert!(!verdicts.decide(&fails, 5));
        assert!(verdicts.decide(&fails, 4));
        assert!(!verdicts.decide(&stands, 4));
        assert_eq!(verdicts.failed, 1);

        vote(&mut verdicts, 1, OLD);
        assert_eq!(verdicts.first_contested(), None);
    }
}
