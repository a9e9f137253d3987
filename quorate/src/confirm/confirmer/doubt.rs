//! Waits for a doubt to end, and tells the operator about one that lasts (decision 67).

use quorate_core::Index;
use quorate_runtime_tokio::{self as runtime, AnyMachine};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::error;

use super::{Confirmer, View, reporting::TICKS_PER_COMPARISON};
use crate::{
    codec::Step,
    confirm::{Findings, Obstacle, Shared, Unsettled},
    error::{Error, Result, Stopped},
    problem::{Problem, ProblemKind},
};

/// How long a read or a backup waits for a doubt to end.
const WAIT_TICKS: u32 = 5;

/// A failure is overdue after this many ticks without its verdict.
const OVERDUE_TICKS: u32 = 2;

pub(crate) const UNDECIDED: &str = "a command has failed on this node, and awaits its verdict";

pub(crate) fn dispute() -> Problem {
    let advice = "Start the missing members, roll back a new release, or restart a node whose memory may be corrupt. If \
        that does not help, or `apply` depends on a clock, on random numbers or on hash order, call `keep_state` or run \
        `quorate cluster keep-state` for the member whose state to keep";
    Problem::new(ProblemKind::Disputed, "the members' states differ, and no majority agrees on one", advice)
}

/// Waits until the steps of a result are settled. Returns whether it may be shown.
pub(crate) async fn until_settled(
    raft: &runtime::Node<AnyMachine>,
    shared: &Shared,
    result: &Unsettled,
) -> bool {
    tokio::select! {
        biased;
        holds = shared.until(|findings| findings.count.judge(result)) => holds,
        _ = raft.stopped() => false,
    }
}

impl Confirmer {
    // ---- for callers ----

    /// Returns when a call gives up waiting. The first wait sets the `deadline`.
    fn doubt_deadline(&self, deadline: &mut Option<Instant>) -> Instant {
        *deadline.get_or_insert_with(|| Instant::now() + self.node.tick * WAIT_TICKS)
    }

    /// Waits until a read that has met a failure or a dispute may be repeated.
    pub(crate) async fn outwait_doubt(&self, deadline: &mut Option<Instant>) -> Result<()> {
        let deadline = self.doubt_deadline(deadline);
        let failures = &self.shared.failures;
        let ended =
            self.shared.until(|it| (!failures.are_undecided.get() && !it.is_disputed()).then_some(()));

        if timeout_at(deadline, ended).await.is_ok() && Instant::now() < deadline {
            return Ok(());
        }
        Err(Error::Unavailable(if self.shared.findings().is_disputed() {
            dispute().to_string()
        } else {
            UNDECIDED.into()
        }))
    }

    /// Waits until the result of a read may be shown.
    pub(crate) async fn release_read(
        &self,
        result: &Unsettled,
        deadline: &mut Option<Instant>,
    ) -> Result<()> {
        let settled = until_settled(&self.node.raft, &self.shared, result);
        let why = match timeout_at(self.doubt_deadline(deadline), settled).await {
            Ok(true) => return Ok(()),
            Ok(false) => "the read has seen a command that may have failed; try again",
            Err(_) => {
                "the members run different builds or are restarting, and the last commands await their verdict"
            }
        };
        Err(Error::Unavailable(why.into()))
    }

    /// Returns the error for the caller of a step that has failed.
    pub(crate) async fn failed_step(&self, step: Step, deadline: Instant) -> Error {
        // A follower knows the panic's text only once it has run the step itself.
        let _behind = timeout_at(deadline, self.node.raft.read_stale(|_| ())).await;
        let why = self.shared.failures.explain(step);

        // A voter under repair may have the fix. If it returns while a step is being failed without it, it needs another
        // repair, so a caller that repeats the command at once must leave it a pause.
        let has_returned = self.shared.until(|it| it.count.verdicts.aside().next().is_none().then_some(()));
        let _still_aside = timeout_at(deadline.min(Instant::now() + self.node.tick), has_returned).await;

        Error::Panicked { index: Index(step.index), why }
    }

    // ---- the task ----

    /// Looks at the replica once per tick. Never returns.
    ///
    /// It must not wait until this node has caught up: after a restart, that may need a voter that needs this state.
    pub(crate) async fn watch_doubts(&self) {
        let mut failure: Option<(Step, Instant)> = None;
        let mut counted: Option<u64> = None;
        let mut saved = 0;
        let mut last_round = Instant::now();
        loop {
            let seen = |findings: &Findings| (findings.first_undecided(), findings.count.verdicts.failed);
            let before = seen(&self.shared.findings());
            let changed = self.shared.until(|findings| (seen(findings) != before).then_some(()));
            let _tick = timeout(self.node.tick, changed).await;
            let (first, failed) = seen(&self.shared.findings());

            failure = first.map(|step| failure.filter(|it| it.0 == step).unwrap_or((step, Instant::now())));
            match failure.filter(|(_, since)| since.elapsed() >= self.node.tick * OVERDUE_TICKS) {
                Some((step, _)) => self.report_overdue(step).await,
                None => self.node.problems.clear("verdict", ProblemKind::Stalled),
            }

            // The metric leaves out the steps that a replay finds.
            if self.shared.has_caught_up.get() {
                let earlier = counted.unwrap_or(before.1);
                self.node.raft.count_failed_steps(failed.saturating_sub(earlier));
                counted = Some(failed.max(earlier));
            }

            let unreproducible = self.shared.unreproducible();
            if unreproducible > saved && first.is_none() && self.leave_the_past().await {
                saved = unreproducible;
            }

            if last_round.elapsed() >= self.check_interval() * TICKS_PER_COMPARISON {
                self.check_at_leisure().await;
                last_round = Instant::now();
            }
        }
    }

    /// Does what takes a pass over the state, or need not be timely.
    async fn check_at_leisure(&self) {
        if self.shared.findings().is_disputed() {
            error!(node = %self.node.raft.id(), "this node serves nothing: {}", dispute());
            self.report_arbitrary_hash().await;
        } else if self.node.has_started.get() {
            // An idle replica compares its state with the confirmed hash, which needs no entry.
            self.replica.read_slowly(View::check_at_rest).await;
        }

        // Only a replay from before the node's snapshot would need these.
        if let Ok(status) = self.node.raft.status().await
            && status.raft.base.index.0 > 0
        {
            self.shared.failures.forget_through(status.raft.base.index.0);
            self.shared.origin.set(None);
        }
    }

    /// Names a field whose hash differs between equal states, if there is one. Returns it.
    pub(super) async fn report_arbitrary_hash(&self) -> Option<String> {
        let field = self.replica.read_slowly(View::arbitrary_field).await??;
        let what = format!("equal states have different hashes, because of {field}");
        let advice = "Sort a hash map or set that is serialized as a list, or override `state_hash`";
        self.node.problems.log_and_set("arbitrary", Problem::new(ProblemKind::Application, what, advice));
        Some(field)
    }

    /// Lets a failure that stays undecided be stored, and says what its verdict waits for.
    async fn report_overdue(&self, step: Step) {
        self.shared.failures.set_overdue(step);
        if !self.shared.has_caught_up.get() {
            return;
        }

        let count = self.shared.findings().count.clone();
        let obstacle = count.verdicts.check_failure(step, &count.voters, &count.voters).err();
        let Step { index, position } = step;

        if obstacle != Some(Obstacle::OtherBuild) {
            let what = format!(
                "a step at index {index} has failed here, and most voters have not said whether it did there"
            );
            let advice = "Check that they run, and that they have caught up";
            return self
                .node
                .problems
                .log_and_set("verdict", Problem::new(ProblemKind::Stalled, what, advice));
        }

        let what =
            format!("a step at index {index} has failed here, but another build may have acknowledged it");
        let advice = "Start one voter with the build that was running then, or with a corrected one. To have the nodes \
            drop the step even so,";
        let problem =
            Problem::new(ProblemKind::Stalled, what, advice).skippable(format_args!("{index}.{position}"));

        // No other member is going to run that build.
        if count.voters == [self.node.raft.id().0] {
            let why = format!("{}; {problem}", self.shared.failures.explain(step));
            return self.node.stop_and_wait(Stopped::Incompatible { why }).await;
        }
        self.node.problems.log_and_set("verdict", problem);
    }

    // ---- for the status ----

    /// Returns why this node's state cannot be trusted.
    pub(crate) fn state_problem(&self) -> Option<Problem> {
        if self.shared.is_withdrawn.get() {
            return Some(self.repair_problem());
        }
        self.shared.findings().is_disputed().then(dispute)
    }

    pub(crate) fn rollback_problem(&self) -> Option<Problem> {
        let what = "a build is being rolled back, so a node that computes another state fetches one instead of stopping";
        let advice = "Restart the remaining nodes with the previous release. To call that off, run `quorate cluster \
            keep-state MEMBER` without `--rollback`";
        let is_rolling_back = self.shared.findings().count.rollback.is_some();
        is_rolling_back.then(|| Problem::new(ProblemKind::Migration, what, advice))
    }
}
