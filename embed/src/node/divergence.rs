//! Keeps a node from serving a state that is not its cluster's (decision 41).
//!
//! [`NodeShared::prepare`] runs before a start returns, and [`NodeShared::watch`] from then on.

use std::{
    future::pending,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{Index, RoleKind, StateMachine, Term};
use quorate_runtime_tokio::{self as runtime, Agreement};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep, timeout},
};
use tracing::{debug, error, warn};

use super::submit::Submitter;
use crate::{
    cluster::{JOIN_TIMEOUT, NodeFile, REMINDER, Survey},
    env::RecordedHash,
    error::Stopped,
    members::Registry as _,
    node::backup,
    replica::{Control, Due, InitialPiece, Replica},
    state::Monitor,
};

/// How often a starting node checks whether the entries that it waits for have been applied.
const POLL: Duration = Duration::from_millis(10);

/// The size of a piece of the initial state, if commands may be that large.
const PIECE_BYTES: usize = 1 << 20;

/// An upper bound of the bytes that an entry adds to a piece.
const PIECE_OVERHEAD: usize = 32;

/// How often a starting node asks for a comparison that nobody answers. Its peers may have turned them off.
const UNANSWERED: u32 = 3;

/// The pause between two hashes is at least this many times as long as a hash takes.
const PAUSE_PER_HASH: u32 = 100;

/// Replicas are compared at least once in this many ticks.
const TICKS_PER_COMPARISON: u32 = 10;

/// The parts of a node that its handles and its background tasks share.
pub(crate) struct NodeShared<M: StateMachine> {
    pub(crate) raft: runtime::Node<Replica<M>>,
    pub(crate) submitter: Submitter<M>,
    pub(crate) monitor: Arc<Monitor>,
    pub(crate) file: NodeFile,
    pub(crate) survey: Survey,
    pub(crate) policy: Policy,
    pub(crate) stopped: watch::Receiver<Option<Stopped>>,
    pub(crate) backups: watch::Receiver<backup::Progress>,
    /// Equal states were found to have different hashes.
    pub(crate) is_hash_arbitrary: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    /// The shortest pause between two checks: the election timeout.
    pub(crate) tick: Duration,
    /// Whether replicas compare their hashes.
    pub(crate) compares: bool,
    /// Whether a diverged node stops.
    pub(crate) stops: bool,
}

impl<M: StateMachine> NodeShared<M> {
    /// Returns once the node, which has caught up, may serve. Never returns if the node stops first.
    pub(crate) async fn prepare(&self, initial_hash: Option<u64>) {
        let mut prepared = pin!(self.prepare_silently(initial_hash));
        while timeout(REMINDER, &mut prepared).await.is_err() {
            warn!(node = %self.raft.id(), "this node is waiting to agree with a quorum on its version and state");
        }
    }

    async fn prepare_silently(&self, initial_hash: Option<u64>) {
        // A snapshot may have skipped the entry of the recorded hash.
        self.monitor.set_replaying(false);
        while self.raft.inspect(has_published(self.raft.id().0)).await != Ok(true) {
            sleep(POLL).await;
        }
        if self.submitter.envelopes().needs_time() {
            // If this fails, the node still serves reads, and its commands wait for a later survey.
            self.submitter.envelopes().clock.refresh().await;
        }
        loop {
            match self.raft.inspect(Replica::due).await {
                Ok(None) => break,
                Ok(Some(due)) => self.propose(due).await,
                Err(_) => {}
            }
            sleep(POLL).await;
        }
        let recorded = self.raft.inspect(Replica::initial_hash).await.unwrap_or_default();
        if initial_hash.zip(recorded).is_some_and(|(ours, recorded)| ours != recorded) {
            warn!(
                node = %self.raft.id(),
                "this node's initial state is ignored, because the cluster was formed with another one; use a \
                 command or `migrate` to change the state"
            );
        }
        if self.policy.compares && self.policy.stops {
            tokio::select! {
                biased;
                () = self.stop_if_outvoted() => {}
                () = self.until_confirmed() => {}
            }
        }
    }

    /// Records and compares hashes, switches versions and drives the clock, until the node stops.
    pub(crate) async fn watch(self: Arc<Self>) {
        let envelopes = self.submitter.envelopes();
        tokio::select! {
            biased;
            _ = self.raft.stopped() => {}
            () = self.stop_if_outvoted(), if self.policy.stops => {}
            () = self.monitor.must_stop.notified() => self.raft.shutdown().await,
            () = self.check_forever() => {}
            () = self.drive_timers() => {}
            () = envelopes.keep_surveying(self.policy.tick), if envelopes.uses_context => {}
        }
    }

    /// Returns the current term if this node leads.
    pub(crate) fn term_as_leader(&self) -> Option<Term> {
        let leadership = *self.raft.leadership().borrow();
        (leadership.role == RoleKind::Leader).then_some(leadership.term)
    }

    /// Returns why the node has stopped, if it has.
    pub(crate) fn stop_reason(&self) -> Option<Stopped> {
        self.monitor.fault().cloned().or_else(|| self.stopped.borrow().clone())
    }

    /// Returns the index at which a majority had another state, unless one has shared this node's since.
    pub(crate) fn outvoted_at(&self, agreement: &Agreement) -> Option<Index> {
        let is_proof = self.monitor.comparable_since().is_some_and(|since| agreement.outvoted >= since);
        (is_proof && agreement.outvoted >= agreement.confirmed).then_some(agreement.outvoted)
    }

    /// Records the hash of the current state, so that the next start can verify its replay up to here.
    pub(crate) async fn record_hash(&self) {
        if self.read_slowly(Replica::record_hash).await.is_some() {
            self.save().await;
        }
    }

    /// Proposes the initial state or a migration. The caller retries if it is still due afterwards.
    async fn propose(&self, due: Due) {
        let Due::Migrate(to) = due else {
            self.propose_initial_state().await;
            return;
        };
        let deadline = Instant::now() + self.policy.tick * TICKS_PER_COMPARISON;
        if let Err(error) = self.submitter.submit_alone(Control::Migrate(to).into(), deadline).await {
            debug!(node = %self.raft.id(), %error, "the switch to version {to} will be retried");
        }
        // The leader may have replied before this node applied the entry.
        let _retried_anyway = self.raft.read(|_| ()).await;
    }

    /// On the leader, replicates its state, to which no command has been applied. Gives up at the first failure.
    async fn propose_initial_state(&self) -> Option<()> {
        let term = self.term_as_leader()?;
        let state = self.read_slowly(Replica::export).await?.unwrap_or_else(|error| {
            warn!(%error, "the initial state cannot be replicated, so every node must be started with the same one");
            Bytes::new()
        });
        let size = self.submitter.limits().entry_bytes.saturating_sub(PIECE_OVERHEAD).clamp(1, PIECE_BYTES);
        for offset in (0..state.len().max(1)).step_by(size) {
            let bytes = state.slice(offset..state.len().min(offset + size));
            let piece =
                InitialPiece { term: term.0, offset: offset as u64, bytes, total: state.len() as u64 };
            self.raft.propose(Control::Initial(piece)).await.ok()?;
        }
        Some(())
    }

    /// Waits until a majority has the same state, or no member is known to have another.
    async fn until_confirmed(&self) {
        let from = self.raft.progress().borrow().applied;
        let mut unanswered = 0;
        while self.monitor.comparable_since().is_some() && unanswered < UNANSWERED {
            let was_applied = self.raft.propose(Control::Compare(())).await.is_ok();
            // This waits for the node's own hash, which can take longer than a read may.
            while self.raft.read(|_| ()).await.is_err() {
                sleep(POLL).await;
            }
            let patience = match self.agreement().disputed > from {
                true => self.pause() * TICKS_PER_COMPARISON,
                false => self.policy.tick + self.monitor.hashed().took * 2,
            };
            let confirmed = async {
                while self.agreement().confirmed <= from {
                    sleep(POLL).await;
                }
            };
            if timeout(patience, confirmed).await.is_ok() {
                return;
            }
            if self.agreement().disputed <= from {
                unanswered += u32::from(was_applied);
            } else if self.has_arbitrary_hash().await {
                return;
            } else {
                error!(
                    node = %self.raft.id(),
                    "this node is waiting: its state differs from another member's, and no majority agrees on one. \
                     Start the missing members, or set `stop_on_divergence(false)` on the node whose state to keep \
                     and start the others with empty directories, one at a time"
                );
            }
        }
    }

    /// Stops the node once a majority has another state. Never returns.
    async fn stop_if_outvoted(&self) {
        let is_outvoted = |agreement: &Agreement| self.outvoted_at(agreement).is_some();
        let outvoted = self.raft.agreement().wait_for(is_outvoted).await.map(|found| found.outvoted);
        if let Ok(index) = outvoted
            && !self.has_arbitrary_hash().await
        {
            // The recorded hash is of the wrong state. If the fault was in memory, a replay gives the right one.
            self.monitor.hashed().is_wrong = true;
            self.save().await;
            let reason = Stopped::Diverged { node: self.raft.id(), index };
            error!("{reason}");
            self.monitor.fail(reason);
            self.raft.shutdown().await;
        }
        pending::<()>().await;
    }

    pub(crate) async fn has_arbitrary_hash(&self) -> bool {
        if !self.is_hash_arbitrary.load(Relaxed)
            && self.read_slowly(Replica::has_arbitrary_hash).await == Some(true)
        {
            self.is_hash_arbitrary.store(true, Relaxed);
        }
        self.is_hash_arbitrary.load(Relaxed)
    }

    /// Runs a read of the whole state. Once it has begun, it may take longer than the runtime's timeout.
    async fn read_slowly<R: Send + 'static>(&self, read: fn(&Replica<M>) -> R) -> Option<R> {
        let (sender, result) = oneshot::channel();
        let _timed_out = self.raft.inspect(move |replica| drop(sender.send(read(replica)))).await;
        result.await.ok()
    }

    async fn check_forever(&self) {
        let mut work = 0;
        let mut due_since = None;
        for tick in (1..=TICKS_PER_COMPARISON).cycle() {
            sleep(self.pause()).await;
            let progress = *self.raft.progress().borrow();
            // A cluster that only waits for a timer is at rest.
            let work_now = progress.applied.0.saturating_sub(self.monitor.stopwatch.idle_ticks());
            let is_busy = work_now > work;
            work = work.max(work_now);
            let is_leader = progress.leadership.role == RoleKind::Leader;
            if is_busy || due_since.is_some() {
                due_since = self.propose_overdue(due_since, is_leader).await;
            }
            let is_comparison = tick == TICKS_PER_COMPARISON;
            if !self.policy.compares || !(is_busy || is_comparison) {
                continue;
            }
            if self.raft.compare_state().await.is_ok() {
                self.save().await;
            }
            // Replicas that are at rest hash at the same index, and need no entry for that.
            if is_comparison && is_busy && is_leader && self.monitor.comparable_since().is_some() {
                let _repeated_later = self.raft.propose(Control::Compare(())).await;
            }
        }
    }

    /// Proposes what no starting node has, such as the switch after the last old member was removed. Returns since
    /// when something has been due.
    async fn propose_overdue(&self, since: Option<Instant>, is_leader: bool) -> Option<Instant> {
        let since = since.unwrap_or_else(Instant::now);
        let Ok(due) = self.raft.inspect(Replica::due).await else { return Some(since) };
        let due = due?;
        // A member that replaces itself is absent for a moment, and may return with its old release.
        if is_leader && since.elapsed() > JOIN_TIMEOUT {
            self.propose(due).await;
        }
        Some(since)
    }

    pub(crate) fn agreement(&self) -> Agreement {
        *self.raft.agreement().borrow()
    }

    fn pause(&self) -> Duration {
        self.policy.tick.max(self.monitor.hashed().took.saturating_mul(PAUSE_PER_HASH))
    }

    /// Writes the latest hash to the node file.
    async fn save(&self) {
        let update = |stored: &mut Option<RecordedHash>| {
            let hashed = self.monitor.hashed();
            *stored = hashed.recorded_hash.or(*stored).filter(|_| !hashed.is_wrong);
        };
        if let Err(error) = self.file.update_recorded_hash(update).await {
            warn!(node = %self.raft.id(), %error, "cannot record the state's hash in the node file");
        }
    }
}

/// Returns a read that tells whether the member list has the release that node `id` runs now.
fn has_published<M: StateMachine>(id: u64) -> impl FnOnce(&Replica<M>) -> bool {
    move |replica| {
        let mut members = replica.member_list().members.iter();
        members.any(|member| member.id == id && member.version == replica.supported_version())
    }
}
