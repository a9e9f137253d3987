//! One attempt to switch: a backup, a pause, a dry run on the paused state, and the entry that migrates.

use tokio::time::{Instant, timeout};
use tracing::warn;

use super::{
    Switcher,
    offering::{CORRECT_IT, Offer},
};
use crate::{
    cluster::backup::Series,
    confirm::{self, Findings, Pause, SetPause},
    env::backup_file::Source,
    error::{Error, Result},
    problem::{Problem, ProblemKind},
    upgrade::{Control, Migrate},
};

/// A backup that has failed is tried again after this many times its duration, because it writes as much again.
const RETRY_FACTOR: u32 = 20;

impl Switcher {
    /// Tries once to switch the cluster to `version`. Another member may do it meanwhile.
    pub(super) async fn switch(&self, version: u32) -> Result<()> {
        let _turn = self.confirmer.begin_switch().await;
        let result = self.try_switch(version).await;

        // The version tells whether the switch has happened, whichever member has proposed it.
        if self.version.get() >= version {
            self.update_offer(|offer| offer.problem = None);
            return Ok(());
        }

        if let Err(error) = &result {
            warn!(node = %self.node.raft.id(), %error, "the switch to version {version} has failed");
        }
        result
    }

    /// Always returns an error, which applies only if the version has not been switched afterwards.
    async fn try_switch(&self, version: u32) -> Result<()> {
        let busy = || {
            Error::Unavailable("the state is disputed or is being replaced, so it was not switched".into())
        };
        if self.version.get() >= version || self.confirmer.shared.findings().is_in_doubt() {
            return Err(busy());
        }
        let backups = self.back_up_unless_impossible(version).await?;

        // The switch compacts the log, and the uploader has no copy of the entries from before this start.
        self.node.operations.flush_archive().await;

        // Pause the cluster, so that the dry run sees the very state that the switch will change.
        let node = self.node.raft.id().0;
        self.submit_control(confirm::Control::Pause(SetPause { node, ..SetPause::default() }).into()).await?;
        let pause = self.confirmer.shared.findings().pause().cloned().ok_or_else(busy)?;
        let is_own_pause = pause.node == node && !pause.keeps_state;
        if !is_own_pause {
            self.confirmer.until_ended(&pause).await;
            return Err(busy());
        }

        let tried = self.dry_run_paused(&pause, version).await;
        let end = match tried {
            Ok(()) => Control::Migrate(Migrate { version, pause: pause.index }).into(),
            Err(_) => confirm::Control::end_pause(pause.index).into(),
        };

        // Writing it now would pause the cluster for that long.
        let kept = match backups.filter(|_| tried.is_ok()) {
            Some(series) => Some((series, self.node.operations.freeze(Source::Confirmed).await)),
            None => None,
        };
        self.confirmer.end_pause(&pause, end).await;

        if let Some((series, state)) = kept.filter(|_| self.version.get() >= version) {
            self.keep_switched_state(series, version, state).await;
        }
        tried?;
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
        let is_unwritable = self.replica.read_slowly(|replica| replica.export().is_err()).await;
        if is_unwritable == Some(true) {
            warn!(node = %self.node.raft.id(), %error, "switching to version {version} without a backup");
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

    /// Checks that the paused state is confirmed, and that its migration succeeds.
    async fn dry_run_paused(&self, pause: &Pause, version: u32) -> Result<()> {
        let is_confirmed = |findings: &Findings| {
            let has_ended = findings.pause() != Some(pause) || findings.divergence.is_some();
            if has_ended {
                return Some(false);
            }
            (findings.confirmed() >= pause.index).then_some(true)
        };
        if timeout(self.confirmer.report_patience(), self.confirmer.shared.until(is_confirmed)).await
            != Ok(true)
        {
            return Err(Error::Unavailable(
                "no majority has confirmed the state, so it was not switched".into(),
            ));
        }

        match self.replica.read_slowly(move |replica| replica.dry_run(version, None)).await {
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
