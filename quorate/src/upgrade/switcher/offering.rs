//! Tries this release's migration, and tells the cluster which version this node offers.

use std::sync::PoisonError;

use tokio::time::{Instant, sleep};
use tracing::error;

use super::Switcher;
use crate::{
    confirm::{Announcement, Control, Findings, STOPPING},
    error::Stopped,
    problem::{Problem, ProblemKind},
    task::POLL,
};

/// What to do about a failed dry run.
pub(super) const CORRECT_IT: &str = "Correct the release, or roll it back. If the data is the cause, correct that, and then restart \
    this node or run `quorate cluster switch-version`";

/// What this node has found out about the switch to its release's version.
#[derive(Clone, Default, Debug)]
pub(super) struct Offer {
    /// The version that it offers, or `None` before its dry run.
    pub(super) version: Option<u32>,
    /// Why it does not offer its release's, or why its last attempt to switch has failed.
    pub(super) problem: Option<Problem>,
    /// The backup before the switch has failed, and is not tried again before then.
    pub(super) retry_at: Option<Instant>,
}

impl Switcher {
    /// Returns the version that this node offers. It tries the migration first, once.
    pub(super) async fn offer(&self) -> u32 {
        loop {
            if let Some(version) = self.current_offer().version {
                return version;
            }
            if self.release.version <= self.version.get() {
                return self.release.version;
            }

            let release = self.release.version;
            let envelope = self.envelopes.for_dry_run();
            let dry_run = self
                .replica
                .read_slowly(move |replica| (replica.dry_run(release, envelope), replica.is_forming()));
            let Some((result, is_forming)) = dry_run.await else {
                sleep(POLL).await;
                continue;
            };

            match result {
                Ok(()) => self.update_offer(|offer| offer.version = Some(release)),
                // There is no previous version to go on with.
                Err(why) if is_forming => {
                    return self.node.stop_and_wait(Stopped::Incompatible { why }).await;
                }
                Err(why) => self.withdraw_offer(&why, CORRECT_IT),
            }
        }
    }

    pub(super) fn withdraw_offer(&self, why: &str, advice: &str) {
        let version = self.version.get();
        let what = format!(
            "the cluster stays at version {version}, and does not switch to {}: {why}",
            self.release.version
        );
        let problem = Problem::new(ProblemKind::Migration, what, advice);

        error!(node = %self.node.raft.id(), "{problem}");
        self.update_offer(|offer| {
            *offer = Offer { version: Some(version), problem: Some(problem), retry_at: None }
        });
    }

    /// Tells the cluster which build this node runs, and what that offers.
    pub(super) async fn announce(&self) {
        while self.node.kind.is_typed() {
            self.offer().await;
            let announcement = self.announcement();
            let proposal = Control::Announce(announcement.clone());

            match self.replica.read(move |replica| replica.has_announcement(&announcement)).await {
                Ok(true) => return self.has_announced.set(true),
                Ok(false) => {
                    let _repeated = self.node.raft.propose(proposal).await;
                }
                Err(_) => sleep(POLL).await,
            }
        }
    }

    /// Returns this node's announcement, if the log has another build for it or none.
    pub(crate) fn due_announcement(&self, findings: &Findings) -> Option<Announcement> {
        // A release must pass its checks first. In a rollback that may take long, and the newer release must not
        // propose more commands that this one cannot decode.
        let is_rollback = findings.is_rolling_back && self.release.version <= self.version.get();
        let may_announce = self.node.kind.is_typed() && (self.has_announced.get() || is_rollback);

        let announced = findings.count.verdicts.builds.get(&self.node.raft.id().0);
        (may_announce && announced != Some(&self.announced_build())).then(|| self.announcement())
    }

    fn announced_build(&self) -> u64 {
        if self.node.is_stopping.get() { STOPPING } else { self.node.build }
    }

    fn announcement(&self) -> Announcement {
        Announcement {
            node: self.node.raft.id().0,
            offers: self.current_offer().version.unwrap_or(self.release.version.min(self.version.get())),
            is_manual: self.release.switches_manually,
            application: self.release.application.clone(),
            build: self.announced_build(),
            is_silent: false,
        }
    }

    pub(super) fn current_offer(&self) -> Offer {
        self.offer.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn update_offer(&self, update: impl FnOnce(&mut Offer)) {
        update(&mut self.offer.lock().unwrap_or_else(PoisonError::into_inner));
    }
}
