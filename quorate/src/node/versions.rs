//! Proposes the cluster's initial state, and the switch to each new version (decision 67).

use std::sync::PoisonError;

use bytes::Bytes;
use quorate_core::NodeId;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, error, warn};

use super::{
    confirmation::TICKS_PER_COMPARISON,
    shared::{NodeShared, POLL},
};
use crate::{
    cluster::backup::Series,
    confirm::{Hold, STOPPING, Standing},
    env::backup_file::Source,
    error::{Error, Result, Stopped},
    formation::JOIN_TIMEOUT,
    problem::{Problem, ProblemKind},
    replica::{Announcement, Control, Due, InitialPiece, Migrate, SetHold},
};

/// The size of a piece of the initial state, if commands may be that large.
const PIECE_BYTES: usize = 1 << 20;

/// An upper bound of the bytes that an entry adds to a piece.
const PIECE_OVERHEAD: usize = 32;

/// The ticks between two looks for members that hold up a switch. One that is silent at both is reported.
const SILENCE_TICKS: u32 = 10;

/// A backup that has failed is tried again after this many times its duration, because it writes as much again.
const RETRY_FACTOR: u32 = 20;

/// What to do about a failed rehearsal.
const CORRECT_IT: &str = "Correct the release, or roll it back. If the data is the cause, correct that, and then restart \
    this node or run `quorate cluster switch-version`";

/// What this node has found out about the switch to its release's version.
#[derive(Clone, Default, Debug)]
pub(super) struct Offer {
    /// The version that it offers, or `None` until it has rehearsed.
    version: Option<u32>,
    /// Why it does not offer its release's, or why its last attempt to switch has failed.
    pub(super) problem: Option<Problem>,
    /// The backup before the switch has failed, and is not tried again before then.
    retry_at: Option<Instant>,
}

/// Who wants a switch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    Automatic,
    /// [`Node::switch_version`](crate::Node::switch_version).
    Operator,
}

impl NodeShared {
    // ---- callers ----

    /// Returns once the cluster has its first state. A new one gets the leader's, at the founders' version.
    pub(super) async fn finish_forming(&self) {
        loop {
            match self.due(Cause::Automatic).await {
                Ok(None | Some(Due::Switch(_))) => return,
                Ok(Some(due)) => self.propose_due(due).await,
                Err(_) => {}
            }
            sleep(POLL).await;
        }
    }

    /// Offers this release's version, and switches if that was the last offer that was missing.
    pub(super) async fn offer_and_switch(&self) {
        self.announce().await;
        if let Ok(Some(Due::Switch(version))) = self.due(Cause::Automatic).await {
            let _in_the_status = self.switch(version).await;
        }
    }

    /// Implements [`Node::switch_version`](crate::Node::switch_version).
    pub(super) async fn switch_version(&self) -> Result<u32> {
        let patience = self.submitter.limits().timeout;
        let timed_out = |_| Error::Unavailable(format!("no quorum has answered within {patience:?}"));
        self.raft.read(|_| ()).await?;

        // The data may have been corrected since the last rehearsal.
        self.update_offer(|offer| *offer = Offer::default());
        self.offer().await;
        timeout(patience, self.announce()).await.map_err(timed_out)?;

        // A member that has just started may have yet to announce itself.
        for _ in 0..TICKS_PER_COMPARISON {
            let due = self.due(Cause::Operator).await?;
            if self.monitor.version() >= self.release {
                break;
            }

            match due {
                Some(Due::Switch(version)) => self.switch(version).await?,
                _ => sleep(self.policy.tick / 4).await,
            }
        }

        let version = self.monitor.version();
        if version < self.release {
            return Err(Error::Refused(self.why_not_due().await?));
        }
        Ok(version)
    }

    /// Proposes what no starting node has, such as the switch after the last old member was removed. Never returns.
    pub(super) async fn follow_versions(&self) {
        let mut applied = None;
        let mut due_since = None;
        let mut silent = Vec::new();
        for round in (1..=SILENCE_TICKS).cycle() {
            sleep(self.policy.tick).await;
            if round == SILENCE_TICKS {
                silent = self.report_silent_blockers(&silent).await;
            }

            let applied_now = Some(self.raft.progress().borrow().applied);
            let has_applied_more = applied != applied_now;
            applied = applied_now;
            if has_applied_more || due_since.is_some() {
                due_since = self.propose_overdue(due_since).await;
            }
        }
    }

    /// On the leader, returns the silent members that the switch to its release waits for. Reports those that were silent
    /// `earlier` too.
    async fn report_silent_blockers(&self, earlier: &[NodeId]) -> Vec<NodeId> {
        let silent = self.silent_blockers().await.unwrap_or_default();
        let lasting: Vec<_> =
            silent.iter().filter(|node| earlier.contains(node)).map(NodeId::to_string).collect();

        if lasting.is_empty() {
            self.monitor.problems.clear("silent", ProblemKind::Migration);
        } else {
            let what = format!(
                "the switch to version {} waits for the nodes [{}], which do not answer",
                self.release,
                lasting.join(", ")
            );
            let advice = "Start them with this release, add a node for each, or remove them";
            self.monitor.problems.set("silent", Problem::new(ProblemKind::Migration, what, advice));
        }
        silent
    }

    async fn silent_blockers(&self) -> Option<Vec<NodeId>> {
        let leads_pending_switch = self.term_as_leader().is_some() && self.monitor.version() < self.release;
        if !leads_pending_switch {
            return None;
        }

        let answering = self.raft.status().await.ok()?.answering;
        let offers = self.inspect(|replica| replica.offers()).await.ok()?;

        let behind = offers.into_iter().filter(|(_, version)| *version < self.release).map(|(node, _)| node);
        Some(behind.filter(|node| *node != self.raft.id() && !answering.contains(node)).collect())
    }

    /// On the leader, proposes what has been due for a while. Takes and returns since when something has been due.
    async fn propose_overdue(&self, since: Option<Instant>) -> Option<Instant> {
        let since = since.unwrap_or_else(Instant::now);
        let Ok(due) = self.due(Cause::Automatic).await else { return Some(since) };
        let due = due?;

        // A member that replaces itself is absent for a moment, and may return with its old release.
        if self.term_as_leader().is_none() || since.elapsed() <= JOIN_TIMEOUT {
            return Some(since);
        }

        self.propose_due(due).await;
        Some(Instant::now())
    }

    /// Refuses a command with these leading `variants`, if the release before a pending switch lacks the first. With a
    /// manual switch, no member may be left to ask.
    pub(super) fn refuse_unknown_to_rollback(&self, variants: &str) -> Result<()> {
        let outermost = variants.split("::").next().unwrap_or_default();
        if !self.monitor.is_unknown_to_rollback(outermost) {
            return Ok(());
        }

        Err(Error::Refused(format!(
            "the command was not proposed, because a rollback could not decode `{outermost}`. Repeat it after the \
             switch to version {}",
            self.release
        )))
    }

    // ---- what is due ----

    /// Returns the next entry that the cluster needs, and that this node may propose.
    async fn due(&self, cause: Cause) -> Result<Option<Due>> {
        let (due, is_manual) = self.inspect(|replica| (replica.due(), replica.is_manual())).await?;
        let waits_for_operator = (is_manual || self.policy.switches_manually) && cause == Cause::Automatic;

        Ok(match due {
            Some(Due::Switch(_)) if waits_for_operator => None,
            // A node offers a version only after a rehearsal.
            Some(Due::Migrate(version) | Due::Switch(version)) if version > self.offer().await => None,
            _ => due,
        })
    }

    async fn why_not_due(&self) -> Result<String> {
        let own_problem = self.current_offer().problem;
        let offers = self.inspect(|replica| replica.offers()).await?;
        if let Some(problem) = own_problem {
            return Ok(problem.to_string());
        }

        let behind =
            offers.iter().filter(|(_, version)| *version < self.release).map(|(node, _)| node.to_string());
        Ok(format!(
            "the cluster cannot switch to version {} yet: the nodes [{}] have not started with a release that \
             has it, or its migration has failed there. Check their status, or remove them",
            self.release,
            behind.collect::<Vec<_>>().join(", ")
        ))
    }

    /// The caller retries if it is still due afterwards.
    async fn propose_due(&self, due: Due) {
        match due {
            Due::Initial => {
                let _repeated = self.propose_initial_state().await;
            }
            Due::Switch(version) => {
                let _repeated = self.switch(version).await;
            }
            Due::Migrate(version) => {
                if let Err(error) = self.submit_control(Control::Migrate(Migrate { version, hold: 0 })).await
                {
                    debug!(node = %self.raft.id(), %error, "the switch to version {version} will be retried");
                }
            }
        }
    }

    /// Proposes an entry with an envelope, and waits until this node has applied it.
    async fn submit_control(&self, control: Control) -> Result<()> {
        let deadline = Instant::now() + self.policy.tick * TICKS_PER_COMPARISON;
        self.submitter.submit_alone(control.into(), deadline).await?;
        self.raft.read(|_| ()).await?;
        Ok(())
    }

    /// On the leader, replicates its state, to which no command has been applied. Gives up at the first failure.
    async fn propose_initial_state(&self) -> Option<()> {
        let term = self.term_as_leader()?;
        let state = self.read_slowly(|replica| replica.export()).await?.unwrap_or_else(|error| {
            warn!(%error, "the initial state cannot be replicated, so every node must be started with the same one");
            Bytes::new()
        });

        // An empty state is sent as one empty piece.
        let size = self.submitter.limits().entry_bytes.saturating_sub(PIECE_OVERHEAD).clamp(1, PIECE_BYTES);
        for offset in (0..state.len().max(1)).step_by(size) {
            let bytes = state.slice(offset..state.len().min(offset + size));
            let piece =
                InitialPiece { term: term.0, offset: offset as u64, bytes, total: state.len() as u64 };
            self.raft.propose(Control::Initial(piece)).await.ok()?;
        }
        Some(())
    }

    // ---- offering a version ----

    /// Returns the version that this node offers. It rehearses the migration first, once.
    async fn offer(&self) -> u32 {
        loop {
            if let Some(version) = self.current_offer().version {
                return version;
            }
            if self.release <= self.monitor.version() {
                return self.release;
            }

            let release = self.release;
            let envelope = self.submitter.envelopes().for_rehearsal();
            let rehearsal =
                self.read_slowly(move |replica| (replica.rehearse(release, envelope), replica.is_forming()));
            let Some((result, is_forming)) = rehearsal.await else {
                sleep(POLL).await;
                continue;
            };

            match result {
                Ok(()) => self.update_offer(|offer| offer.version = Some(release)),
                // There is no previous version to go on with.
                Err(why) if is_forming => return self.stop_and_wait(Stopped::Incompatible { why }).await,
                Err(why) => self.withdraw_offer(&why, CORRECT_IT),
            }
        }
    }

    fn withdraw_offer(&self, why: &str, advice: &str) {
        let version = self.monitor.version();
        let what =
            format!("the cluster stays at version {version}, and does not switch to {}: {why}", self.release);
        let problem = Problem::new(ProblemKind::Migration, what, advice);

        error!(node = %self.raft.id(), "{problem}");
        self.update_offer(|offer| {
            *offer = Offer { version: Some(version), problem: Some(problem), retry_at: None }
        });
    }

    /// Tells the cluster which build this node runs, and what that offers.
    pub(super) async fn announce(&self) {
        while self.kind.is_typed() {
            self.offer().await;
            let announcement = self.announcement();
            let proposal = Control::Announce(announcement.clone());

            match self.read(move |replica| replica.has_announcement(&announcement)).await {
                Ok(true) => return self.has_announced.set(true),
                Ok(false) => {
                    let _repeated = self.raft.propose(proposal).await;
                }
                Err(_) => sleep(POLL).await,
            }
        }
    }

    /// Returns this node's announcement, if the log has another build for it or none.
    pub(super) fn due_announcement(&self, standing: &Standing) -> Option<Announcement> {
        // A release must pass its checks first. In a rollback that may take long, and the newer release must not
        // propose more commands that this one cannot decode.
        let is_rollback = standing.is_rolling_back && self.release <= self.monitor.version();
        let may_announce = self.kind.is_typed() && (self.has_announced.get() || is_rollback);

        let announced = standing.count.verdicts.builds.get(&self.raft.id().0);
        (may_announce && announced != Some(&self.announced_build())).then(|| self.announcement())
    }

    fn announced_build(&self) -> u64 {
        if self.is_stopping.get() { STOPPING } else { self.policy.build }
    }

    fn announcement(&self) -> Announcement {
        Announcement {
            node: self.raft.id().0,
            offers: self.current_offer().version.unwrap_or(self.release.min(self.monitor.version())),
            is_manual: self.policy.switches_manually,
            application: self.application.clone(),
            build: self.announced_build(),
            is_silent: false,
        }
    }

    pub(super) fn current_offer(&self) -> Offer {
        self.offer.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn update_offer(&self, update: impl FnOnce(&mut Offer)) {
        update(&mut self.offer.lock().unwrap_or_else(PoisonError::into_inner));
    }

    // ---- switching ----

    /// Tries once to switch the cluster to `version`. Another member may do it meanwhile.
    async fn switch(&self, version: u32) -> Result<()> {
        let _turn = self.switching.lock().await;
        let result = self.try_switch(version).await;

        // The version tells whether the switch has happened, whichever member has proposed it.
        if self.monitor.version() >= version {
            self.update_offer(|offer| offer.problem = None);
            return Ok(());
        }

        if let Err(error) = &result {
            warn!(node = %self.raft.id(), %error, "the switch to version {version} has failed");
        }
        result
    }

    /// Always returns an error, which applies only if the version has not been switched afterwards.
    async fn try_switch(&self, version: u32) -> Result<()> {
        let busy = || {
            Error::Unavailable("the state is disputed or is being replaced, so it was not switched".into())
        };
        if self.monitor.version() >= version || self.monitor.standing().is_in_doubt() {
            return Err(busy());
        }
        let backups = self.back_up_unless_impossible(version).await?;

        // The switch compacts the log, and the uploader has no copy of the entries from before this start.
        self.operations.flush_archive().await;

        // Hold the cluster, so that the rehearsal runs on the very state that the switch will change.
        let node = self.raft.id().0;
        self.submit_control(Control::Hold(SetHold { node, ..SetHold::default() })).await?;
        let hold = self.monitor.standing().hold().cloned().ok_or_else(busy)?;
        let is_own_hold = hold.node == node && !hold.keeps_state;
        if !is_own_hold {
            self.until_ended(&hold).await;
            return Err(busy());
        }

        let rehearsed = self.rehearse_held(&hold, version).await;
        let switch_to = rehearsed.is_ok().then_some(version);

        // Writing it now would pause the cluster for that long.
        let held = match backups.filter(|_| rehearsed.is_ok()) {
            Some(series) => Some((series, self.operations.freeze(Source::Confirmed).await)),
            None => None,
        };
        self.end_hold(&hold, switch_to).await;

        if let Some((series, state)) = held.filter(|_| self.monitor.version() >= version) {
            self.keep_switched_state(series, version, state).await;
        }
        rehearsed?;
        Err(busy())
    }

    async fn back_up_unless_impossible(&self, version: u32) -> Result<Option<Series>> {
        let began = Instant::now();
        if let Offer { retry_at: Some(retry_at), problem: Some(problem), .. } = self.current_offer()
            && began < retry_at
        {
            return Err(Error::Backup(problem.what));
        }
        let error = match self.back_up_before_switch(version).await {
            Ok(series) => return Ok(series),
            Err(error) => error,
        };

        // The migration may be what corrects a state that cannot be written.
        let is_unwritable = self.read_slowly(|replica| replica.export().is_err()).await;
        if is_unwritable == Some(true) {
            warn!(node = %self.raft.id(), %error, "switching to version {version} without a backup");
            return Ok(None);
        }

        if matches!(error, Error::Backup(_)) {
            let what =
                format!("the switch to version {version} waits, because it needs a backup first ({error})");
            let advice =
                "Make room, or set `Builder::backups` to a directory that has some. The leader then switches";
            let problem = Problem::new(ProblemKind::Migration, what, advice);

            let retry_at = Instant::now() + began.elapsed() * RETRY_FACTOR;
            self.update_offer(|offer| (offer.problem, offer.retry_at) = (Some(problem), Some(retry_at)));
        }
        Err(error)
    }

    /// Checks that the held state is confirmed, and that its migration succeeds.
    async fn rehearse_held(&self, hold: &Hold, version: u32) -> Result<()> {
        let is_confirmed = |standing: &Standing| {
            let has_ended = standing.hold() != Some(hold) || standing.departure.is_some();
            if has_ended {
                return Some(false);
            }
            (standing.confirmed() >= hold.index).then_some(true)
        };
        if timeout(self.report_patience(), self.monitor.until(is_confirmed)).await != Ok(true) {
            return Err(Error::Unavailable(
                "no majority has confirmed the state, so it was not switched".into(),
            ));
        }

        match self.read_slowly(move |replica| replica.rehearse(version, None)).await {
            Some(Ok(())) => Ok(()),
            Some(Err(why)) => {
                // Otherwise the switch would still be due, and each attempt would pause the cluster.
                self.withdraw_offer(&why, CORRECT_IT);
                self.announce().await;
                Err(Error::Refused(self.current_offer().problem.map_or(why, |problem| problem.to_string())))
            }
            None => {
                Err(Error::Unavailable("the state machine is busy, so the state was not switched".into()))
            }
        }
    }
}
