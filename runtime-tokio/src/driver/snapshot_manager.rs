//! Decides when a group takes a snapshot and compacts its log, and spawns the tasks that write and send
//! snapshots.

use std::{
    cmp::Ordering::{Equal, Greater, Less},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_core::{
    Body, Event, Frozen, Index, Input, Instant, Mode, Raft, Recovered, SendId, SendSnapshot, Snapshot,
    SnapshotInfo, Write, WriteSeq,
    driver::{SnapshotRules, SnapshotSchedule, internal::Compaction},
};
use tokio::{sync::oneshot, task::AbortHandle, time::sleep};
use tracing::{debug, info, warn};

use super::{
    checkpoints::CheckpointSchedule,
    markers::{Marker, Markers},
    repair::Repairs,
};
use crate::{
    exec::thread::Alive,
    host,
    request::{Shared, large_snapshot::LargeSnapshot, pending::SnapshotResponder},
    snapshot::{
        SnapshotEvent, SnapshotGuard, Taken,
        erased::AnySnapshots,
        error::TakeError,
        scheduler::SnapshotScheduler,
        take::{Cancel, take},
        transfer::{
            outgoing::{Connector, OutgoingSnapshot},
            receive::blocking,
        },
    },
    telemetry::metrics::{Meter, RepairSource},
    types::{
        config::SnapshotPolicy,
        consistency::Consistency,
        error::{ReadError, SnapshotError, Stopped},
    },
};

/// The snapshot state of one group.
pub(crate) struct SnapshotManager {
    policy: SnapshotRules,
    min_pause: Duration,
    compaction: Compaction<Transfer>,
    scheduler: Arc<SnapshotScheduler>,
    store: Arc<dyn AnySnapshots>,
    connector: Option<Arc<dyn Connector>>,
    alive: Alive,
    taking: Option<Taking>,
    /// Callers that wait for the next snapshot to start.
    requested: Vec<SnapshotResponder>,
    /// The state machine cannot take snapshots, so no more automatic ones are attempted.
    unsupported: bool,
    /// The state machine cannot restore snapshots, so the log is never compacted.
    keep_log: bool,
    repairs: Repairs,
    /// Take a snapshot as soon as anything was applied, whatever the policy says.
    refresh: bool,
    /// Present if the state machine takes checkpoints.
    markers: Option<Box<Markers>>,
    guard: Arc<OnceLock<Arc<dyn SnapshotGuard>>>,
    /// The guard's [`obsolete_through`](SnapshotGuard::obsolete_through) at the last check for compaction.
    last_obsolete: Index,
    /// The size of the newest snapshot, or 0 if there is none.
    snapshot_bytes: u64,
    /// The size of the entries that were applied since the start.
    applied_bytes: u64,
    /// Whether any snapshot so far had [`Cause::Large`], so that one may have been fetched from a follower.
    has_waited: bool,
    /// Whether the group lacks a voter, so that transfers should run faster. Shared with those in progress.
    is_urgent: Arc<AtomicBool>,
}

/// Why a snapshot is taken.
enum Cause {
    /// The policy, a repair or a refresh calls for it.
    Automatic,
    /// An automatic snapshot of a large state, which first waits for this node's turn or for a follower's
    /// snapshot (decision 59). The receiver completes if it must give way to another snapshot.
    Large(LargeSnapshot, oneshot::Receiver<()>),
    /// A caller has asked for it, or a repair needs the whole state.
    Requested,
    /// A marker at this position.
    Marker(Snapshot),
}

/// A snapshot in progress. Dropping it cancels the write.
struct Taking {
    cancel: Cancel,
    requested: Vec<SnapshotResponder>,
    /// Dropping this ends the wait of a [`Cause::Large`].
    waiting: Option<oneshot::Sender<()>>,
}

impl Drop for Taking {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

/// A transfer in progress. Dropping it aborts the transfer.
struct Transfer(AbortHandle);

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl SnapshotManager {
    pub(crate) fn new(
        policy: &SnapshotPolicy,
        shared: &Arc<Shared>,
        queues: &host::StoreQueues,
        alive: Alive,
        recovered: &Recovered,
        snapshot_bytes: u64,
    ) -> Self {
        let snapshot = recovered.snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.last.index);
        let log = SnapshotSchedule::new(recovered.base.index, snapshot, snapshot_bytes, recovered.applied);

        let mut rules = policy.rules();
        let markers = if shared.takes_checkpoints() {
            Markers::adapt(&mut rules);
            let mut markers = Box::<Markers>::default();
            markers.published(snapshot_bytes);
            Some(markers)
        } else {
            None
        };

        Self {
            policy: rules,
            markers,
            guard: shared.guard.clone(),
            last_obsolete: Index(0),
            snapshot_bytes,
            applied_bytes: 0,
            has_waited: false,
            is_urgent: Arc::default(),
            min_pause: policy.min_pause,
            compaction: Compaction::new(log),
            scheduler: shared.host.scheduler.clone(),
            store: shared.monitored(queues.snapshots.clone()),
            connector: shared.connector(),
            alive,
            taking: None,
            requested: Vec::new(),
            unsupported: false,
            keep_log: false,
            repairs: Repairs::default(),
            refresh: false,
        }
    }

    pub(crate) const fn scrub_every(mut self, interval: Duration) -> Self {
        self.repairs.scrub_interval = interval;
        self
    }

    /// Disables compaction and automatic snapshots. Requested snapshots are still written.
    pub(crate) const fn keep_log(&mut self) {
        self.keep_log = true;
        self.unsupported = true;
    }

    #[cfg(feature = "record")]
    pub(crate) const fn alive(&self) -> &Alive {
        &self.alive
    }

    /// Records that entries up to `last`, of `bytes` in total, were sent to the apply worker.
    pub(super) fn submitted(&mut self, last: Index, bytes: usize) {
        self.compaction.log.submitted(last, bytes as u64);
        self.applied_bytes = self.applied_bytes.saturating_add(bytes as u64);
        if let Some(checkpoints) = self.checkpoints() {
            checkpoints.submitted(bytes as u64);
        }
    }

    pub(super) fn checkpoints(&mut self) -> Option<&mut CheckpointSchedule> {
        self.markers.as_mut().map(|markers| &mut markers.checkpoints)
    }

    /// Returns the last index of the newest snapshot.
    pub(super) const fn newest(&self) -> Index {
        self.compaction.log.snapshot()
    }

    pub(super) fn applied(&mut self, up_to: Index) {
        self.compaction.log.applied(up_to);
    }

    pub(super) fn request(&mut self, answers: impl Iterator<Item = SnapshotResponder>) {
        self.requested.extend(answers);
    }

    /// Records that a write was sent to the store.
    pub(super) fn writing(&mut self, write: &Write) {
        self.compaction.writing(write);
    }

    /// Records that all writes up to `seq` are durable.
    pub(super) fn durable(&mut self, seq: WriteSeq) {
        self.compaction.durable(seq);
    }

    pub(super) fn event(&mut self, event: &Event, commit: Index) {
        // A snapshot in progress is older than the installed one.
        if let Event::Installed { .. } = event
            && let Some(taking) = &mut self.taking
        {
            taking.cancel.cancel();
            taking.waiting = None;
        }

        self.compaction.event(event, commit);
    }

    /// Returns when the next snapshot, checkpoint, repair or scrub is due.
    pub(super) fn wake_at(&self, now: Instant, applied: Index) -> Option<Instant> {
        let can_start = self.taking.is_none() && !self.unsupported;
        let snapshot_due = self.due_at(applied).filter(|_| can_start);
        let snapshot_due =
            snapshot_due.map(|due| Instant(u64::try_from(due.as_micros()).unwrap_or(u64::MAX)));
        let checkpoint_due = self.markers.as_ref().and_then(|markers| markers.checkpoints.due_at(applied));

        // `poll` has already handled what is due now.
        [snapshot_due, checkpoint_due, self.repairs.repair_due(), self.repairs.scrub_due()]
            .into_iter()
            .flatten()
            .filter(|due| *due > now)
            .min()
    }

    /// Cancels all snapshot work and fails the waiting callers.
    pub(super) fn stop(&mut self, stopped: &Stopped) {
        self.compaction.cancel_sends(|_| true);

        let waiting = self.end_taking();
        for answer in waiting.into_iter().chain(self.requested.drain(..)) {
            let _gone = answer.send(Err(stopped.clone().into()));
        }
    }

    /// Drops the snapshot in progress, if any, and returns the callers that wait for it.
    fn end_taking(&mut self) -> Vec<SnapshotResponder> {
        let Some(mut taking) = self.taking.take() else { return Vec::new() };
        std::mem::take(&mut taking.requested)
    }

    /// Starts a scrub or a snapshot if one is due or was requested.
    pub(super) fn poll(&mut self, shared: &Arc<Shared>, raft: &Raft, now: Instant, applied: Index) {
        if self.newest() > Index(0) {
            self.repairs.poll_scrub(now, shared, &self.store);
        }

        let elapsed = Duration::from_micros(now.0);
        if self.taking.is_some() {
            self.interrupt_wait(elapsed, applied);
            return;
        }

        // No marker replaces a snapshot of the whole state while it is being sent, or between two attempts.
        let is_sending =
            self.compaction.is_sending() && self.markers.as_ref().is_some_and(|it| it.is_newest_full);
        if is_sending && self.rules().due_at(&self.compaction.log).is_none() {
            self.compaction.log.attempted(elapsed, self.min_pause.max(RETRY * 5));
        }

        // A state that may be wrong is stored only on request (decision 67).
        let is_requested = !self.requested.is_empty();
        if !is_requested && self.is_in_doubt() {
            return;
        }

        let is_due = !self.unsupported && self.due_at(applied).is_some_and(|due| due <= elapsed);
        let is_repair_due = !self.unsupported && self.repairs.repair_due().is_some_and(|due| due <= now);
        let is_refresh_due = self.refresh && applied > self.newest();
        if is_refresh_due {
            self.refresh = false;
        }

        let is_wanted = is_requested || is_due || is_repair_due || is_refresh_due;
        if !is_wanted {
            return;
        }

        let mut waiting = None;
        let cause = if is_requested {
            Cause::Requested
        } else if let Some(markers) = &self.markers {
            let Some(cause) = self.cause_with_markers(markers, raft, applied, is_repair_due) else { return };
            cause
        } else if let Some(large) = self.large_snapshot(raft, applied)
            && !is_refresh_due
        {
            let (sender, interrupted) = oneshot::channel();
            waiting = Some(sender);
            Cause::Large(large, interrupted)
        } else {
            Cause::Automatic
        };

        self.compaction.log.attempted(elapsed, self.min_pause);
        self.take_snapshot(shared, cause, waiting);
    }

    /// Returns what takes the place of an automatic snapshot for a state machine with checkpoints, or `None` if
    /// nothing can yet.
    fn cause_with_markers(
        &self,
        markers: &Markers,
        raft: &Raft,
        applied: Index,
        is_repair: bool,
    ) -> Option<Cause> {
        if let Some(at) = markers.position(raft) {
            // A store takes no second snapshot at an index, but a damaged one has been quarantined.
            let is_newer = at.last.index > self.newest();
            let replaces_damaged = is_repair && at.last.index == self.newest();
            if is_newer || replaces_damaged {
                return Some(Cause::Marker(at));
            }
        }

        // No marker can replace a damaged snapshot of the last entry.
        let needs_whole_state = is_repair && markers.checkpoints.durable() >= applied;
        needs_whole_state.then_some(Cause::Requested)
    }

    /// Returns the plan for an automatic snapshot, if the state is large and the snapshot can wait (decision 59).
    fn large_snapshot(&self, raft: &Raft, applied: Index) -> Option<LargeSnapshot> {
        let guard = self.guard.get()?;
        if self.is_pressing(applied) {
            return None;
        }

        // Until there is a snapshot, only the log hints at the state's size.
        let bytes = if self.snapshot_bytes > 0 { self.snapshot_bytes } else { self.applied_bytes };
        let turn = guard.turn_length(bytes)?;

        // Each fetch removes half of the log or more, so a follower that lags cannot let it grow without bound.
        let least = self.newest().plus(applied.since(self.newest()).div_ceil(2));
        Some(LargeSnapshot { guard: guard.clone(), turn, least, voters: raft.membership().voters().len() })
    }

    /// Returns whether a snapshot is needed for more than a shorter log.
    fn is_pressing(&self, applied: Index) -> bool {
        !self.requested.is_empty() || self.repairs.is_damaged() || self.has_obsolete_entries(applied)
    }

    /// Ends the wait of a [`Cause::Large`] that is in the way, so that the next snapshot can start at once.
    fn interrupt_wait(&mut self, elapsed: Duration, applied: Index) {
        let waiting = self.taking.as_ref().and_then(|taking| taking.waiting.as_ref());
        if waiting.is_none_or(oneshot::Sender::is_closed) {
            return;
        }

        // A state in doubt may have to be replaced, and a group receives one snapshot at a time.
        let is_in_the_way = self.is_pressing(applied) || self.is_in_doubt();
        if is_in_the_way && let Some(taking) = &mut self.taking {
            taking.waiting = None;
            self.compaction.log.attempted(elapsed, Duration::ZERO);
        }
    }

    fn is_in_doubt(&self) -> bool {
        self.guard.get().is_some_and(|guard| guard.is_in_doubt())
    }

    /// Returns whether the last entry that no replica should apply again is applied, but in no snapshot yet.
    fn has_obsolete_entries(&self, applied: Index) -> bool {
        (self.newest().next()..=applied).contains(&self.obsolete_through())
    }

    /// Returns when the next automatic snapshot is due.
    fn due_at(&self, applied: Index) -> Option<Duration> {
        let mut rules = self.policy;
        if self.has_obsolete_entries(applied) {
            rules.entries = 1;
            rules.size_percent = 0;
        }
        rules.due_at(&self.compaction.log)
    }

    /// Returns the rules that apply now.
    fn rules(&self) -> SnapshotRules {
        let mut rules = self.policy;

        // No entries are kept behind a snapshot while the log has any that no replica should apply again.
        if self.compaction.log.base() < self.obsolete_through() {
            rules.keep_entries = 0;
        }

        // A disk that is nearly full holds less log for peers that lag (decision 58).
        let is_transferring = self.compaction.is_holding_log();
        if let Some(limit) = self.guard.get().and_then(|guard| guard.max_held_bytes(is_transferring)) {
            rules.hold_bytes = rules.hold_bytes.min(limit);
        }

        match &self.markers {
            Some(markers) if is_transferring => markers.during_transfer(rules),
            Some(_) | None => rules,
        }
    }

    fn obsolete_through(&self) -> Index {
        self.guard.get().map_or(Index(0), |guard| guard.obsolete_through())
    }

    /// Spawns the task that takes a snapshot. Its result arrives as [`SnapshotEvent::Taken`].
    fn take_snapshot(&mut self, shared: &Arc<Shared>, cause: Cause, waiting: Option<oneshot::Sender<()>>) {
        self.has_waited |= waiting.is_some();

        let cancel = Cancel::default();
        let answers = std::mem::take(&mut self.requested);
        self.taking = Some(Taking { cancel: cancel.clone(), requested: answers, waiting });

        let is_repair = self.repairs.begin();
        let newest =
            Newest { index: self.newest(), may_be_quarantined: is_repair, may_be_fetched: self.has_waited };

        let scheduler = self.scheduler.clone();
        let store = self.store.clone();
        let alive = self.alive.clone();
        let runtime = &shared.host.runtime;
        let shared = shared.clone();
        drop(runtime.spawn(async move {
            let taken = freeze_and_write(&shared, cause, scheduler, store, newest, cancel, alive).await;
            shared.inbox.snapshot_event(SnapshotEvent::Taken(taken));
        }));
    }

    /// Records the result of taking a snapshot, and returns the callers that wait for it.
    pub(super) fn taken(
        &mut self,
        shared: &Shared,
        now: Instant,
        taken: &Result<Taken, SnapshotError>,
    ) -> Vec<SnapshotResponder> {
        let node = shared.id();
        let group = shared.group;
        let waiting = self.end_taking();

        let is_repaired = self.repairs.finish(now, taken.is_ok());
        if is_repaired {
            let is_new = matches!(taken, Ok(Taken { bytes: Some(_), .. }));
            shared.report_repair(if is_new { RepairSource::Memory } else { RepairSource::Newer });
            self.compaction.check_again();
        }

        match taken {
            Ok(Taken { last, bytes: Some(bytes) }) => {
                self.compaction.log.published(last.index, *bytes);
                self.snapshot_bytes = *bytes;
                if let Some(markers) = &mut self.markers {
                    markers.published(*bytes);
                    // A peer may be about to fetch it.
                    self.compaction.log.attempted(Duration::from_micros(now.0), self.min_pause);
                }

                let is_full = self.markers.as_ref().is_none_or(|markers| markers.is_newest_full);
                if is_full {
                    info!(%node, %group, at = %last, bytes, "snapshot taken");
                }
            }
            Ok(Taken { bytes: None, .. }) => {}
            Err(SnapshotError::Unsupported) => {
                self.unsupported = true;
                warn!(
                    %node, %group,
                    "the state machine does not support snapshots: the log will grow without bound"
                );
            }
            Err(error @ (SnapshotError::Superseded | SnapshotError::Stopped(_))) => {
                debug!(%node, %group, %error, "snapshot not taken");
            }
            Err(error) => {
                self.compaction.log.attempted(Duration::from_micros(now.0), self.min_pause);
                warn!(%node, %group, %error, "snapshot not taken");
            }
        }

        waiting
    }

    /// Tells the transfers in progress whether they are urgent.
    pub(super) fn update_urgency(&self, lacks_voter: impl FnOnce() -> bool) {
        if self.compaction.is_sending() && self.guard.get().is_some_and(|guard| guard.prioritizes_recovery())
        {
            self.is_urgent.store(lacks_voter(), Relaxed);
        }
    }

    /// Records the end of a transfer. `arrived` is the last index of the snapshot that the peer now has.
    pub(super) fn sent(&mut self, id: SendId, arrived: Option<Index>, commit: Index) {
        self.compaction.sent(id, arrived, commit);
    }

    /// Records that the state machine was restored from an installed snapshot.
    pub(super) fn restored(&mut self, at: Index, bytes: u64) {
        self.compaction.log.restored(at, bytes);
        self.snapshot_bytes = bytes;
        if let Some(markers) = &mut self.markers {
            markers.published(bytes);
        }
    }

    /// Records that the state machine is going back to a snapshot that was fetched from a peer.
    pub(super) fn rewinding(&mut self, info: &SnapshotInfo) {
        self.compaction.log.published(info.snapshot.last.index, info.bytes);
        self.snapshot_bytes = info.bytes;
        self.compaction.check_again();
        if let Some(markers) = &mut self.markers {
            markers.published(info.bytes);
            markers.checkpoints.forget();
        }
    }

    pub(super) fn damaged(&mut self, now: Instant, meter: &Meter) {
        self.repairs.damaged(now, meter);
    }

    /// Records that the node has started from before a damaged snapshot.
    pub(super) const fn fell_back(&mut self) {
        self.refresh = true;
    }

    pub(super) const fn is_damaged(&self) -> bool {
        self.repairs.is_damaged()
    }

    pub(super) fn scrubbed(&mut self) {
        self.repairs.scrubbed();
    }

    /// Returns whether something has changed that may allow more compaction, and clears that flag.
    pub(super) fn take_compaction_check(&mut self, raft: &Raft) -> bool {
        let obsolete = self.obsolete_through();
        if self.last_obsolete != obsolete {
            self.last_obsolete = obsolete;
            self.compaction.check_again();
        }

        self.compaction.take_check(raft, &self.policy)
    }

    pub(super) fn compact_later(&mut self) {
        self.compaction.check_again();
    }

    /// Returns the input that tells the core of the newest snapshot and removes the next piece of the log.
    pub(super) fn next_compaction(&mut self, raft: &Raft, applied: Index) -> Option<Input> {
        // After a crash, the entries and an older snapshot may be the only way to rebuild a damaged one.
        if self.keep_log || self.repairs.is_damaged() {
            return None;
        }

        // An old copy of the state machine's storage may be behind a marker.
        let durable = self.checkpoints().map_or(applied, |checkpoints| checkpoints.durable());
        if !self.compaction.is_ready(applied.min(durable)) {
            return None;
        }

        let mut needed = self.compaction.needed(raft, &self.policy);
        if self.markers.is_some() {
            // Markers are frequent, and a peer that falls behind the log costs a copy of the whole state.
            let base = self.compaction.log.base();
            let positions = raft.progress().map(|peer| peer.match_index);

            // A new leader does not know the position of a peer that has stopped, so it assumes the base.
            let positions = positions.map(|at| if at == Index(0) { base } else { at });
            needed.extend(positions.filter(|at| *at >= base));
        }

        let rules = self.rules();
        Some(self.compaction.next_piece(&rules, needed))
    }

    /// Spawns a task that sends a snapshot to a peer. Returns `false` if there is no transport.
    pub(super) fn send(&mut self, shared: &Arc<Shared>, raft: &Raft, send: SendSnapshot) -> bool {
        let at = match &send.message.body {
            Body::InstallSnapshot { snapshot } => snapshot.last.index,
            _ => Index(0),
        };
        let Some(connector) = self.connector.clone() else { return false };

        // The log's base, now or after the pending compaction. A helper's snapshot may be older than this
        // node's, but not older than this.
        let status = raft.status();
        let least = status.base.index.max(self.policy.base(&self.compaction.log, None));

        // Prefer learners, which have the least work, and then the peers that lag least.
        let mut helpers: Vec<_> = status.peers.iter().collect();
        helpers.retain(|peer| peer.id != send.to && peer.mode == Mode::Replicate);
        helpers.sort_by_key(|peer| {
            (status.membership.is_voter(peer.id), peer.inflight_bytes, std::cmp::Reverse(peer.match_index))
        });

        // The core's snapshot may be a marker, and the peer needs the whole state.
        let full =
            self.markers.as_ref().map(|markers| markers.full_snapshot(shared, self.store.clone(), least));

        let mut outgoing = OutgoingSnapshot {
            scheduler: self.scheduler.clone(),
            meter: shared.meter.clone(),
            id: shared.id(),
            group: shared.group,
            store: self.store.clone(),
            connector,
            to: send.to,
            message: send.message,
            least,
            helpers: helpers.iter().map(|peer| peer.id).collect(),
            may_send_own: self.guard.get().is_none_or(|guard| guard.may_send(at)),
            is_urgent: self.is_urgent.clone(),
        };

        let id = send.id;
        let runtime = &shared.host.runtime;
        let shared = shared.clone();
        let task = runtime.spawn(async move {
            if let Some(full) = full {
                match full.await {
                    Ok(snapshot) => outgoing.message.body = Body::InstallSnapshot { snapshot: Box::new(snapshot) },
                    Err(error) => {
                        info!(node = %outgoing.id, group = %outgoing.group, %error, "snapshot could not be sent");
                        sleep(RETRY).await;
                        shared.inbox.snapshot_event(SnapshotEvent::Sent { id, arrived: None });
                        return;
                    }
                }
            }

            let arrived = outgoing.run().await.ok();
            shared.inbox.snapshot_event(SnapshotEvent::Sent { id, arrived });
        });

        self.compaction.sending(id, send.to, at.min(least), Transfer(task.abort_handle()));
        true
    }
}

/// The delay before reporting that no snapshot could be sent, because the core retries immediately.
const RETRY: Duration = Duration::from_secs(1);

/// An automatic snapshot waits for the state machine for this many request timeouts.
const TIMEOUT_FACTOR: u32 = 20;

/// The newest snapshot that the driver knows of.
struct Newest {
    index: Index,
    /// Set during a repair, when the store may no longer have it.
    may_be_quarantined: bool,
    /// The store may have a later one from a follower.
    may_be_fetched: bool,
}

/// Waits for the host's permit, freezes the state and writes it on a low-priority thread.
async fn freeze_and_write(
    shared: &Arc<Shared>,
    cause: Cause,
    scheduler: Arc<SnapshotScheduler>,
    store: Arc<dyn AnySnapshots>,
    newest: Newest,
    cancel: Cancel,
    alive: Alive,
) -> Result<Taken, SnapshotError> {
    // A large state first waits for this node's turn. A leader may get a follower's snapshot meanwhile.
    let cause = match cause {
        Cause::Large(large, interrupted) => {
            let fetched = tokio::select! {
                biased;
                stopped = shared.until_stopped() => return Err(stopped.into()),
                _ = interrupted => return Err(SnapshotError::Superseded),
                fetched = large.wait_or_fetch(shared) => fetched,
            };
            if let Some(info) = fetched {
                return Ok(Taken { last: info.snapshot.last, bytes: Some(info.bytes) });
            }
            Cause::Automatic
        }
        cause => cause,
    };

    if matches!(cause, Cause::Automatic) {
        // Wait for a lagging state machine before taking the permit, which other groups also need.
        shared.read_internal(TIMEOUT_FACTOR, |_, _| ()).await.map_err(freeze_error)?;
    }
    let permit = tokio::select! {
        biased;
        stopped = shared.until_stopped() => return Err(stopped.into()),
        permit = scheduler.taking.clone().acquire_owned() => permit.map_err(|closed| failed(closed.to_string()))?,
    };

    let is_marker = matches!(cause, Cause::Marker(_));
    let frozen = match cause {
        Cause::Requested => shared.freeze(Consistency::Stale).await,
        // Bypass the limit on reads, so that busy readers cannot make the log grow without bound.
        Cause::Automatic | Cause::Large(..) => shared.read_internal(1, Shared::freeze_now).await,
        Cause::Marker(at) => Ok(Some((at, Box::new(Marker) as Box<dyn Frozen>))),
    };
    let (snapshot, frozen) = frozen.map_err(freeze_error)?.ok_or(SnapshotError::Unsupported)?;
    let last = snapshot.last;

    let mut is_newest_lost = false;
    if newest.may_be_quarantined {
        let store = store.clone();
        let group = shared.group;
        let listed = blocking(&scheduler.runner, move || store.list(group)).await;
        let listed = listed.map_err(|error| failed(error.to_string()))?;
        let is_listed = listed.iter().any(|info| info.snapshot.last.index == newest.index);
        is_newest_lost = newest.index > Index(0) && !is_listed;
    }
    match last.index.cmp(&newest.index) {
        // A snapshot from the leader is installed but not restored yet, so the frozen state is obsolete.
        Less => return Err(SnapshotError::Superseded),
        // The store has this snapshot already.
        Equal if !is_newest_lost => return Ok(Taken { last, bytes: None }),
        Equal | Greater => {}
    }

    // The guard keeps a doubtful state from being stored (decision 67). A marker has no state.
    if !is_marker {
        tokio::select! {
            biased;
            stopped = shared.until_stopped() => return Err(stopped.into()),
            approved = shared.approve_snapshot(last.index) => approved.map_err(failed)?,
        }
    }

    let frozen = match shared.guard.get() {
        Some(guard) => guard.leave_room(frozen),
        None => frozen,
    };

    let node = shared.id();
    let group = shared.group;
    let meter = shared.meter.clone();
    let cancelled = cancel.clone();
    let runner = scheduler.runner.clone();
    let work_runner = runner.clone();
    let work = move || {
        // Hold both until the frozen state is dropped.
        let _alive = alive;
        let _permit = permit;

        let take = move || take(&scheduler, &*store, &meter, group, &snapshot, &*frozen, &cancelled);
        work_runner.at_low_priority(&format!("quorate-{node}-take"), take)
    };

    let began = tokio::time::Instant::now();
    let written = runner.blocking(work).await;
    *host::lock(&shared.writing_time) += began.elapsed();

    match written.map_err(failed)? {
        Ok(info) => Ok(Taken { last, bytes: Some(info.bytes) }),
        Err(TakeError::Cancelled) => Err(match shared.inbox.closed() {
            Some(stopped) => stopped.into(),
            None => SnapshotError::Superseded,
        }),
        // A fetch that was given up may have stored a snapshot of the same entry, and the store takes no second one.
        Err(error @ TakeError::Store(_)) if newest.may_be_fetched => {
            match shared.stored_snapshot(last.index).await {
                Some(info) => Ok(Taken { last, bytes: Some(info.bytes) }),
                None => Err(failed(error.to_string())),
            }
        }
        Err(error) => Err(failed(error.to_string())),
    }
}

/// Explains why the state machine supplied no state for a snapshot.
fn freeze_error(error: ReadError) -> SnapshotError {
    match error {
        ReadError::Stopped(stopped) => SnapshotError::Stopped(stopped),
        ReadError::Overloaded { what } => SnapshotError::Overloaded { what },
        ReadError::Behind { waited } => {
            failed(format!("timed out after {waited:?} waiting for the state machine to freeze its state"))
        }
        ReadError::NoLeader { .. } | ReadError::Refused { .. } | ReadError::Panicked { .. } => {
            failed(error.to_string())
        }
    }
}

const fn failed(why: String) -> SnapshotError {
    SnapshotError::Failed { why }
}
