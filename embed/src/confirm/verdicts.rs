//! [`Verdicts`]: the replicated part of deciding which steps have failed (decision 53). The tags are part of the log and
//! snapshot formats.

/// The most steps in one vote.
pub(super) const MAX_STEPS: usize = 256;

/// One command or timer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct Step {
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// Its position among the steps of that log entry.
    #[prost(uint32, tag = "2")]
    pub(crate) position: u32,
}

/// A step that has had no effect on one replica.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Failure {
    #[prost(message, required, tag = "1")]
    pub(crate) step: Step,
    /// The build on which it has failed, or one of the constants.
    #[prost(fixed64, tag = "2")]
    pub(crate) build: u64,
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

/// Decides the steps that follow `after`, up to and including `through`.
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
}

impl Verdict {
    /// Returns whether it is valid in an entry of `term`, if the previous one has ended at `decided`.
    pub(crate) fn follows(&self, decided: Step, term: u64) -> bool {
        // Each verdict names the one before it, so the first in the log wins.
        let is_next = self.after == decided && self.through > decided;
        // A failure is bound to its term, because a later leader may have replied.
        let is_term_valid = self.failed.is_empty() || self.term == term;
        is_next && is_term_valid
    }
}

/// Says which build replies from here on.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Replies {
    #[prost(fixed64, tag = "1")]
    pub(crate) build: u64,
    /// The term of the leader that runs it. The entry has no effect in another.
    #[prost(uint64, tag = "2")]
    pub(crate) term: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Replier {
    #[prost(fixed64, tag = "1")]
    build: u64,
    /// The entry at which another build took over, if one has.
    #[prost(uint64, optional, tag = "2")]
    until: Option<u64>,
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
    /// The builds that may have replied since the last confirmation.
    #[prost(message, repeated, tag = "4")]
    repliers: Vec<Replier>,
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
    /// Returns the verdicts with which a restored or recovered cluster continues: without the votes and the repliers.
    pub(crate) fn for_new_cluster(&self) -> Self {
        Self { decided: self.decided, failed: self.failed, ..Self::default() }
    }

    /// Adds a vote. A voter's earlier failures remain, because they tell what its earlier build does.
    pub(super) fn vote(&mut self, mut vote: Vote, confirmed: u64) {
        vote.failures.retain(|failure| failure.step > self.decided && failure.step.index > confirmed);

        let Some(earlier) = self.votes.iter_mut().find(|earlier| earlier.node == vote.node) else {
            self.votes.push(vote);
            return;
        };

        vote.failures.retain(|failure| !earlier.failures.contains(failure));
        earlier.failures.extend(vote.failures);
        earlier.is_aside = vote.is_aside;
    }

    /// Applies a verdict from an entry of `term`. Returns whether it is valid.
    pub(crate) fn decide(&mut self, verdict: &Verdict, term: u64) -> bool {
        if !verdict.follows(self.decided, term) {
            return false;
        }

        self.decided = verdict.through;
        self.failed += verdict.failed.len() as u64;
        self.retain_failures(|step| step > verdict.through);
        true
    }

    /// Forgets what a confirmation at `index` has settled.
    pub(super) fn confirm(&mut self, index: u64) {
        self.retain_failures(|step| step.index > index);
        self.repliers.retain(|replier| replier.until.is_none_or(|until| until > index));
    }

    pub(super) fn retain_voters(&mut self, voters: &[u64]) {
        self.votes.retain(|vote| voters.contains(&vote.node));
    }

    /// Also drops the votes that stand aside, whose senders may have been repaired since.
    fn retain_failures(&mut self, is_kept: impl Fn(Step) -> bool) {
        for vote in &mut self.votes {
            vote.failures.retain(|failure| is_kept(failure.step));
        }
        self.votes.retain(|vote| !vote.failures.is_empty());
    }

    /// Notes that `build` replies from `index` on, in place of any other.
    pub(crate) fn set_replier(&mut self, build: u64, index: u64) {
        self.repliers.retain(|replier| replier.build != build);
        for replier in &mut self.repliers {
            replier.until.get_or_insert(index);
        }
        self.repliers.push(Replier { build, until: None });
    }

    /// Returns whether a leader with `build` may reply.
    pub(crate) fn is_replier(&self, build: u64) -> bool {
        self.repliers.last().is_some_and(|replier| replier.build == build)
    }

    /// Returns whether a leader may have acknowledged the step, on another build than the one on which it has failed.
    pub(crate) fn may_be_acknowledged(&self, failure: &Failure) -> bool {
        let is_other = |build| failure.build != build && failure.build != Failure::EVERY_BUILD;
        self.repliers_since(failure.step).any(is_other)
    }

    /// Returns the builds that may have replied to `step`.
    fn repliers_since(&self, step: Step) -> impl Iterator<Item = u64> {
        let since =
            self.repliers.iter().filter(move |replier| replier.until.is_none_or(|until| until > step.index));
        since.map(|replier| replier.build)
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
        let is_aside = |node: &u64| self.vote_of(*node).is_some_and(|vote| vote.is_aside);
        let has_failed = |node: &u64| {
            self.vote_of(*node).is_some_and(|vote| vote.failures.iter().any(|failure| failure.step == step))
        };

        let counted = voters.iter().copied().filter(|node| !is_aside(node));
        let (failed, missing): (Vec<u64>, Vec<u64>) = counted.partition(has_failed);

        // A majority is not enough: a success outranks a failure, and a missing voter may have applied the step.
        let has_majority = failed.len() > missing.len();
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
        if self.repliers_since(step).all(fails_on) { Ok(()) } else { Err(Obstacle::OtherBuild) }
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
        verdicts.vote(Vote { node, failures: vec![Failure { step: STEP, build }], is_aside: false }, 0);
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
            verdicts.set_replier(FIXED, 1);
            verdicts.set_replier(OLD, old_since);
            vote(&mut verdicts, 1, OLD);
            vote(&mut verdicts, 2, Failure::NO_BUILD);
            assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[3]), expected);

            vote(&mut verdicts, 2, Failure::EVERY_BUILD);
            assert_eq!(verdicts.check_failure(STEP, &VOTERS, &[3]), Ok(()));
        }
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
