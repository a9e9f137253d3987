//! [`Switcher`]: proposes the cluster's initial state, and the switch to each new version.
//!
//! | Module | Job |
//! | --- | --- |
//! | `starting` | Checks that the release fits the stored state |
//! | `offering` | Tries the migration, and offers the version |
//! | `switching`, `backups` | Switch, and keep the state from before |

mod backups;
mod offering;
mod starting;
mod switching;

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_core::NodeId;
use quorate_runtime_tokio::BoxFuture;
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::{Control, CurrentVersion, Due, InitialPiece, Migrate};
use crate::{
    apply::{Check, Verdict},
    codec::{envelope::Envelope, names::Application},
    confirm::{self, Announcement, Confirmer, TICKS_PER_COMPARISON},
    env::Flag,
    error::{Error, Result},
    formation::JOIN_TIMEOUT,
    problem::{Problem, ProblemKind},
    task::{NodeContext, POLL, Reader},
    timers::EnvelopeWriter,
};
use offering::Offer;

/// The size of a piece of the initial state, if commands may be that large.
const PIECE_BYTES: usize = 1 << 20;

/// An upper bound of the bytes that an entry adds to a piece.
const PIECE_OVERHEAD: usize = 32;

/// The ticks between two looks for members that hold up a switch. One that is silent at both is reported.
const SILENCE_TICKS: u32 = 10;

/// What a [`Switcher`] reads from the replica.
pub(crate) trait View: confirm::View {
    fn due(&self) -> Option<Due>;
    /// Returns whether the cluster has yet to agree on its first state. No node serves until it has.
    fn is_forming(&self) -> bool;
    fn initial_hash(&self) -> Option<u64>;

    fn has_announcement(&self, announcement: &Announcement) -> bool;
    fn offers(&self) -> Vec<(NodeId, u32)>;
    /// Returns whether any member has announced that a switch needs the operator's word.
    fn is_manual(&self) -> bool;

    /// Returns why the switch to `version` would fail. During a pause, it tries exactly what the switch does. Otherwise the
    /// time comes from `envelope`.
    fn dry_run(&self, version: u32, envelope: Option<Envelope>) -> Result<(), String>;
    fn check_timers(&self) -> Result<(), String>;
    /// Begins a check of this release. Its types are those of the state after its own migration.
    fn check_release(&self, check: Check, envelope: Option<Envelope>) -> Option<BoxFuture<Verdict>>;
}

/// The release that a node runs.
#[derive(Clone)]
pub(crate) struct OwnRelease {
    pub(crate) version: u32,
    pub(crate) application: Application,
    /// See [`Builder::switch_manually`](crate::Builder::switch_manually).
    pub(crate) switches_manually: bool,
}

pub(crate) struct Switcher {
    node: Arc<NodeContext>,
    confirmer: Arc<Confirmer>,
    envelopes: Arc<EnvelopeWriter>,
    replica: Reader<dyn View>,
    version: Arc<CurrentVersion>,
    release: OwnRelease,
    offer: Mutex<Offer>,
    has_announced: Flag,
}

/// Who wants a switch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    Automatic,
    /// [`Node::switch_version`](crate::Node::switch_version).
    Operator,
}

impl Switcher {
    pub(crate) fn new(
        node: Arc<NodeContext>,
        confirmer: Arc<Confirmer>,
        envelopes: Arc<EnvelopeWriter>,
        replica: Reader<dyn View>,
        version: Arc<CurrentVersion>,
        release: OwnRelease,
    ) -> Self {
        Self {
            node,
            confirmer,
            envelopes,
            replica,
            version,
            release,
            offer: Mutex::default(),
            has_announced: Flag::default(),
        }
    }

    // ---- callers ----

    /// Returns why the switch to this release's version waits, if this node knows a reason.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.current_offer().problem.filter(|_| self.release.version > self.version.get())
    }

    /// Returns once the cluster has its first state. A new one gets the leader's, at the founders' version.
    pub(crate) async fn finish_forming(&self) {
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
    pub(crate) async fn offer_and_switch(&self) {
        self.announce().await;
        if let Ok(Some(Due::Switch(version))) = self.due(Cause::Automatic).await {
            let _in_the_status = self.switch(version).await;
        }
    }

    /// Implements [`Node::switch_version`](crate::Node::switch_version).
    pub(crate) async fn switch_version(&self) -> Result<u32> {
        let patience = self.node.submitter.timeout();
        let timed_out = |_| Error::Unavailable(format!("no quorum has answered within {patience:?}"));
        self.node.raft.read(|_| ()).await?;

        // The data may have been corrected since the last dry run.
        self.update_offer(|offer| *offer = Offer::default());
        self.offer().await;
        timeout(patience, self.announce()).await.map_err(timed_out)?;

        // A member that has just started may have yet to announce itself.
        for _ in 0..TICKS_PER_COMPARISON {
            let due = self.due(Cause::Operator).await?;
            if self.version.get() >= self.release.version {
                break;
            }

            match due {
                Some(Due::Switch(version)) => self.switch(version).await?,
                _ => sleep(self.node.tick / 4).await,
            }
        }

        let version = self.version.get();
        if version < self.release.version {
            return Err(Error::Refused(self.why_not_due().await?));
        }
        Ok(version)
    }

    /// Proposes what no starting node has, such as the switch after the last old member was removed. Never returns.
    pub(crate) async fn follow_versions(&self) {
        let mut applied = None;
        let mut due_since = None;
        let mut silent = Vec::new();
        for round in (1..=SILENCE_TICKS).cycle() {
            sleep(self.node.tick).await;
            if round == SILENCE_TICKS {
                silent = self.report_silent_blockers(&silent).await;
            }

            let applied_now = Some(self.node.raft.progress().borrow().applied);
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
            self.node.problems.clear("silent", ProblemKind::Migration);
        } else {
            let what = format!(
                "the switch to version {} waits for the nodes [{}], which do not answer",
                self.release.version,
                lasting.join(", ")
            );
            let advice = "Start them with this release, add a node for each, or remove them";
            self.node.problems.set("silent", Problem::new(ProblemKind::Migration, what, advice));
        }
        silent
    }

    async fn silent_blockers(&self) -> Option<Vec<NodeId>> {
        let leads_pending_switch =
            self.node.term_as_leader().is_some() && self.version.get() < self.release.version;
        if !leads_pending_switch {
            return None;
        }

        let answering = self.node.raft.status().await.ok()?.answering;
        let offers = self.replica.inspect(View::offers).await.ok()?;

        let behind =
            offers.into_iter().filter(|(_, version)| *version < self.release.version).map(|(node, _)| node);
        Some(behind.filter(|node| *node != self.node.raft.id() && !answering.contains(node)).collect())
    }

    /// On the leader, proposes what has been due for a while. Takes and returns since when something has been due.
    async fn propose_overdue(&self, since: Option<Instant>) -> Option<Instant> {
        let since = since.unwrap_or_else(Instant::now);
        let Ok(due) = self.due(Cause::Automatic).await else { return Some(since) };
        let due = due?;

        // A member that replaces itself is absent for a moment, and may return with its old release.
        if self.node.term_as_leader().is_none() || since.elapsed() <= JOIN_TIMEOUT {
            return Some(since);
        }

        self.propose_due(due).await;
        Some(Instant::now())
    }

    /// Refuses a command with these leading `variants`, if the release before a pending switch lacks the first. With a
    /// manual switch, no member may be left to ask.
    pub(crate) fn refuse_unknown_to_rollback(&self, variants: &str) -> Result<()> {
        let outermost = variants.split("::").next().unwrap_or_default();
        if !self.version.is_unknown_to_rollback(outermost) {
            return Ok(());
        }

        Err(Error::Refused(format!(
            "the command was not proposed, because a rollback could not decode `{outermost}`. Repeat it after the \
             switch to version {}",
            self.release.version
        )))
    }

    // ---- what is due ----

    /// Returns the next entry that the cluster needs, and that this node may propose.
    async fn due(&self, cause: Cause) -> Result<Option<Due>> {
        let (due, is_manual) = self.replica.inspect(|replica| (replica.due(), replica.is_manual())).await?;
        let waits_for_operator = (is_manual || self.release.switches_manually) && cause == Cause::Automatic;

        Ok(match due {
            Some(Due::Switch(_)) if waits_for_operator => None,
            // A node offers a version only after a dry run.
            Some(Due::Migrate(version) | Due::Switch(version)) if version > self.offer().await => None,
            _ => due,
        })
    }

    async fn why_not_due(&self) -> Result<String> {
        let own_problem = self.current_offer().problem;
        let offers = self.replica.inspect(View::offers).await?;
        if let Some(problem) = own_problem {
            return Ok(problem.to_string());
        }

        let behind = offers
            .iter()
            .filter(|(_, version)| *version < self.release.version)
            .map(|(node, _)| node.to_string());
        Ok(format!(
            "the cluster cannot switch to version {} yet: the nodes [{}] have not started with a release that \
             has it, or its migration has failed there. Check their status, or remove them",
            self.release.version,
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
                if let Err(error) =
                    self.submit_control(Control::Migrate(Migrate { version, pause: 0 }).into()).await
                {
                    debug!(node = %self.node.raft.id(), %error, "the switch to version {version} will be retried");
                }
            }
        }
    }

    /// Proposes an entry with an envelope, and waits until this node has applied it.
    async fn submit_control(&self, control: Bytes) -> Result<()> {
        let deadline = Instant::now() + self.node.tick * TICKS_PER_COMPARISON;
        self.node.submitter.submit_alone(control, deadline).await?;
        self.node.raft.read(|_| ()).await?;
        Ok(())
    }

    /// On the leader, replicates its state, to which no command has been applied. Gives up at the first failure.
    async fn propose_initial_state(&self) -> Option<()> {
        let term = self.node.term_as_leader()?;
        let state = self.replica.read_slowly(confirm::View::export).await?.unwrap_or_else(|error| {
            warn!(%error, "the initial state cannot be replicated, so every node must be started with the same one");
            Bytes::new()
        });

        // An empty state is sent as one empty piece.
        let size = self.node.submitter.entry_bytes().saturating_sub(PIECE_OVERHEAD).clamp(1, PIECE_BYTES);
        for offset in (0..state.len().max(1)).step_by(size) {
            let bytes = state.slice(offset..state.len().min(offset + size));
            let piece =
                InitialPiece { term: term.0, offset: offset as u64, bytes, total: state.len() as u64 };
            self.node.raft.propose(Control::Initial(piece)).await.ok()?;
        }
        Some(())
    }
}
