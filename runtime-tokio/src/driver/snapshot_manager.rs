//! Decides when a group takes a snapshot and compacts its log, and spawns the tasks that write and send
//! snapshots.

use std::{
    cmp::Ordering::{Equal, Greater, Less},
    collections::BTreeMap,
    sync::Arc,
    time::Duration,
};

use quorate_core::{
    Body, Event, Frozen, Index, Input, Instant, Mode, NodeId, Raft, Rebase, Recovered, SendId, SendSnapshot,
    Snapshot, Write, WriteSeq,
    driver::{SnapshotRules, SnapshotSchedule},
};
use tokio::{task::AbortHandle, time::sleep};
use tracing::{debug, info, warn};

use super::{
    checkpoints::CheckpointSchedule,
    markers::{Marker, Markers},
    repair::Repairs,
};
use crate::{
    exec::thread::Alive,
    host,
    request::{Shared, pending::SnapshotResponder},
    snapshot::{
        SnapshotEvent, Taken,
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
    log: SnapshotSchedule,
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
    sends: BTreeMap<SendId, Sending>,
    /// Peers that have received a snapshot. The log that they need is kept until they catch up.
    catching_up: BTreeMap<NodeId, CatchUp>,
    /// More of the log may be ready for compaction.
    check_compaction: bool,
    /// The outstanding compaction write. The next piece waits for it, because the store would merge the two
    /// into one long commit.
    compacting: Option<WriteSeq>,
    repairs: Repairs,
    /// Take a snapshot as soon as anything was applied, whatever the policy says.
    refresh: bool,
    /// Present if the state machine takes checkpoints.
    markers: Option<Box<Markers>>,
}

/// Why a snapshot is taken.
enum Cause {
    Automatic,
    Requested,
    /// It is a marker at this position.
    Marker(Snapshot),
}

/// A snapshot in progress. Dropping it cancels the write.
struct Taking {
    cancel: Cancel,
    requested: Vec<SnapshotResponder>,
}

impl Drop for Taking {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

/// A transfer in progress. Dropping it aborts the transfer.
struct Sending {
    to: NodeId,
    /// The lowest index at which the sent snapshot may end. The log after it must be kept.
    from: Index,
    task: AbortHandle,
}

/// The progress of a peer that replays the log after a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CatchUp {
    /// The index that it has reached.
    at: Index,
    /// The commit index when its snapshot arrived. Until it gets there, the next snapshot must not remove the entries
    /// that it is replaying, or it would need a second transfer.
    until: Index,
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.task.abort();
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
        let mut rules = policy.rules();
        let markers = shared.takes_checkpoints().then(|| {
            Markers::adapt(&mut rules);
            let mut markers = Box::<Markers>::default();
            markers.published(snapshot_bytes);
            markers
        });
        Self {
            policy: rules,
            markers,
            min_pause: policy.min_pause,
            log: SnapshotSchedule::new(recovered.base.index, snapshot, snapshot_bytes, recovered.applied),
            scheduler: shared.host.scheduler.clone(),
            store: shared.monitored(queues.snapshots.clone()),
            connector: shared.connector(),
            alive,
            taking: None,
            requested: Vec::new(),
            unsupported: false,
            keep_log: false,
            sends: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            // The node may have stopped in the middle of a compaction.
            check_compaction: true,
            repairs: Repairs::default(),
            refresh: false,
            compacting: None,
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

    pub(super) fn submitted(&mut self, last: Index, bytes: usize) {
        self.log.submitted(last, bytes as u64);
        if let Some(checkpoints) = self.checkpoints() {
            checkpoints.submitted(bytes as u64);
        }
    }

    pub(super) fn checkpoints(&mut self) -> Option<&mut CheckpointSchedule> {
        self.markers.as_mut().map(|markers| &mut markers.checkpoints)
    }

    pub(super) fn applied(&mut self, up_to: Index) {
        self.log.applied(up_to);
    }

    pub(super) fn request(&mut self, answers: impl Iterator<Item = SnapshotResponder>) {
        self.requested.extend(answers);
    }

    /// Records that a write was sent to the store.
    pub(super) fn writing(&mut self, write: &Write) {
        if matches!(write.rebase.as_deref(), Some(Rebase::Compact(_))) {
            self.compacting = Some(write.seq());
        }
    }

    /// Records that all writes up to `seq` are durable.
    pub(super) fn durable(&mut self, seq: WriteSeq) {
        if self.compacting.take_if(|write| *write <= seq).is_some() {
            self.check_compaction = true;
        }
    }

    pub(super) fn event(&mut self, event: &Event, commit: Index) {
        match event {
            Event::Compacted { base } => self.log.compacted(base.index),
            Event::Installed { last } => {
                // A snapshot in progress is older than the installed one.
                if let Some(taking) = &self.taking {
                    taking.cancel.cancel();
                }
                self.log.installed(last.index, 0);
            }
            // Transfers belong to one term of leadership.
            Event::Role { .. } => {
                self.catching_up.clear();
                self.cancel_sends(|_| true);
            }
            // The core will start a new transfer if the peer needs one.
            Event::Peer { id, mode: Mode::Probe } => self.cancel_sends(|sending| sending.to == *id),
            // The peer has the snapshot. Its acknowledgement can arrive before the transfer task ends.
            Event::Peer { id, mode: Mode::Replicate } => {
                if let Some(sending) = self.sends.values().find(|sending| sending.to == *id) {
                    self.catching_up.insert(*id, CatchUp { at: sending.from, until: commit });
                }
                self.cancel_sends(|sending| sending.to == *id);
            }
            Event::Membership { membership, .. } => {
                self.cancel_sends(|sending| !membership.contains(sending.to));
            }
            Event::Peer { mode: Mode::Snapshot, .. }
            | Event::Leader { .. }
            | Event::Truncated { .. }
            | Event::Transfer { .. }
            | Event::Asleep
            | Event::Awake
            | Event::Stopped => {}
        }
    }

    fn cancel_sends(&mut self, which: impl Fn(&Sending) -> bool) {
        let before = self.sends.len();
        self.sends.retain(|_, sending| !which(sending));
        self.check_compaction |= self.sends.len() < before;
    }

    /// Returns when the next snapshot, checkpoint, repair or scrub is due.
    pub(super) fn wake_at(&self, now: Instant, applied: Index) -> Option<Instant> {
        let waits = self.taking.is_none() && !self.unsupported;
        let due = self.policy.due_at(&self.log).filter(|_| waits);
        let due = due.map(|due| Instant(u64::try_from(due.as_micros()).unwrap_or(u64::MAX)));
        let checkpoint = self.markers.as_ref().and_then(|markers| markers.checkpoints.due_at(applied));
        // `poll` has already handled what is due now.
        [due, checkpoint, self.repairs.repair_due(), self.repairs.scrub_due()]
            .into_iter()
            .flatten()
            .filter(|due| *due > now)
            .min()
    }

    /// Cancels all snapshot work and fails the waiting callers.
    pub(super) fn stop(&mut self, stopped: &Stopped) {
        self.sends.clear();
        let taking = self.taking.take().map(|mut taking| std::mem::take(&mut taking.requested));
        for answer in taking.into_iter().flatten().chain(self.requested.drain(..)) {
            let _gone = answer.send(Err(stopped.clone().into()));
        }
    }

    /// Starts a scrub or a snapshot if one is due or was requested.
    pub(super) fn poll(&mut self, shared: &Arc<Shared>, raft: &Raft, now: Instant, applied: Index) {
        if self.log.snapshot() > Index(0) {
            self.repairs.poll_scrub(now, shared, &self.store);
        }
        if self.taking.is_some() {
            return;
        }
        let elapsed = Duration::from_micros(now.0);
        let is_sending = !self.sends.is_empty() && self.markers.as_ref().is_some_and(|it| it.is_newest_full);
        if is_sending && self.rules().due_at(&self.log).is_none() {
            // No marker replaces the snapshot while it is being sent, or between two attempts.
            self.log.attempted(elapsed, self.min_pause.max(RETRY * 5));
        }
        let due = !self.unsupported && self.policy.due_at(&self.log).is_some_and(|due| due <= elapsed);
        let repair = !self.unsupported && self.repairs.repair_due().is_some_and(|due| due <= now);
        let refresh = applied > self.log.snapshot() && std::mem::take(&mut self.refresh);
        let cause = match &self.markers {
            _ if !self.requested.is_empty() => Cause::Requested,
            _ if !(due || repair || refresh) => return,
            None => Cause::Automatic,
            Some(markers) => {
                match markers.position(raft).map(|at| (at.last.index.cmp(&self.log.snapshot()), at)) {
                    Some((Greater, at)) => Cause::Marker(at),
                    Some((Equal, at)) if repair => Cause::Marker(at),
                    // No marker can replace a damaged snapshot of the last entry.
                    _ if repair && markers.checkpoints.durable() >= applied => Cause::Requested,
                    _ => return,
                }
            }
        };
        self.log.attempted(elapsed, self.min_pause);
        self.take_snapshot(shared, cause);
    }

    /// Returns the rules that apply now.
    fn rules(&self) -> SnapshotRules {
        let is_transferring = !self.sends.is_empty() || !self.catching_up.is_empty();
        let markers = self.markers.as_ref().filter(|_| is_transferring);
        markers.map_or(self.policy, |markers| markers.during_transfer(self.policy))
    }

    fn take_snapshot(&mut self, shared: &Arc<Shared>, cause: Cause) {
        let cancel = Cancel::default();
        let answers = std::mem::take(&mut self.requested);
        self.taking = Some(Taking { cancel: cancel.clone(), requested: answers });
        let (scheduler, store, alive) = (self.scheduler.clone(), self.store.clone(), self.alive.clone());
        let newest = Newest { index: self.log.snapshot(), suspect: self.repairs.begin() };
        let (runtime, shared) = (&shared.host.runtime, shared.clone());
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
        let (node, group) = (shared.id(), shared.group);
        let waiting = self.taking.take().map(|mut taking| std::mem::take(&mut taking.requested));
        if self.repairs.finish(now, taken.is_ok()) {
            let written = matches!(taken, Ok(Taken { bytes: Some(_), .. }));
            shared.report_repair(if written { RepairSource::Memory } else { RepairSource::Newer });
            self.check_compaction = true;
        }
        match taken {
            Ok(Taken { last, bytes: Some(bytes) }) => {
                self.log.published(last.index, *bytes);
                if let Some(markers) = &mut self.markers {
                    markers.published(*bytes);
                    // A peer may be about to fetch it.
                    self.log.attempted(Duration::from_micros(now.0), self.min_pause);
                }
                if self.markers.as_ref().is_none_or(|markers| markers.is_newest_full) {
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
                self.log.attempted(Duration::from_micros(now.0), self.min_pause);
                warn!(%node, %group, %error, "snapshot not taken");
            }
        }
        waiting.unwrap_or_default()
    }

    /// Records the end of a transfer. `arrived` is the last index of the snapshot that the peer now has.
    pub(super) fn sent(&mut self, id: SendId, arrived: Option<Index>, commit: Index) {
        if let Some((sending, at)) = self.sends.remove(&id).zip(arrived) {
            self.catching_up.insert(sending.to, CatchUp { at, until: commit });
        }
        self.check_compaction = true;
    }

    pub(super) fn restored(&mut self, at: Index, bytes: u64) {
        self.log.restored(at, bytes);
        if let Some(markers) = &mut self.markers {
            markers.published(bytes);
        }
    }

    pub(super) fn damaged(&mut self, now: Instant, meter: &Meter) {
        self.repairs.damaged(now, meter);
    }

    pub(super) const fn fell_back(&mut self) {
        self.refresh = true;
    }

    pub(super) fn scrubbed(&mut self) {
        self.repairs.scrubbed();
    }

    /// Returns whether something has changed that may allow more compaction, and clears that flag.
    pub(super) fn take_compaction_check(&mut self, raft: &Raft) -> bool {
        std::mem::take(&mut self.check_compaction) || self.follower_caught_up(raft)
    }

    /// Returns the input that tells the core of the newest snapshot and removes the next piece of the log.
    pub(super) fn next_compaction(&mut self, raft: &Raft, applied: Index) -> Option<Input> {
        if self.keep_log || self.compacting.is_some() || self.log.snapshot() == Index(0) {
            return None;
        }
        if self.repairs.is_damaged() {
            // After a crash, these entries and an older snapshot may be the only way to rebuild the state.
            return None;
        }
        // An old copy of the state machine's storage may be behind a marker.
        let durable = self.checkpoints().map_or(applied, |checkpoints| checkpoints.durable());
        if self.log.snapshot() > applied.min(durable) {
            // The snapshot was taken before the apply worker reported its progress. Retry after the report.
            self.check_compaction = true;
            return None;
        }
        let mut needed = self.needed(raft);
        if self.markers.is_some() {
            // Markers are frequent, and a peer that falls behind the log costs a copy of the whole state.
            let (base, positions) = (self.log.base(), raft.progress().map(|peer| peer.match_index));
            // A new leader does not know how far a peer is that has stopped.
            let positions = positions.map(|at| if at == Index(0) { base } else { at });
            needed.extend(positions.filter(|at| *at >= base));
        }
        let (policy, log) = (self.rules(), &mut self.log);
        let piece = policy.next_piece(log, policy.base(log, needed));
        log.cutting(piece.is_some());
        let base = piece.unwrap_or(log.base());
        Some(Input::Compact { snapshot: log.snapshot(), keep: log.snapshot().0.saturating_sub(base.0) })
    }

    /// Whether a follower that received a snapshot no longer needs the entries that were kept for it.
    fn follower_caught_up(&self, raft: &Raft) -> bool {
        let Self { policy, log, catching_up, .. } = self;
        let mut peers =
            raft.progress().filter_map(|peer| Some((peer.match_index, catching_up.get(&peer.id)?)));
        !catching_up.is_empty()
            && peers.any(|(at, catch_up)| at >= policy.base(log, None).max(catch_up.until))
    }

    /// Returns the indexes after which the log is needed by peers that are receiving a snapshot or catching
    /// up.
    fn needed(&mut self, raft: &Raft) -> Vec<Index> {
        let Self { policy, log, sends, catching_up, .. } = self;
        if !catching_up.is_empty() {
            let (status, base) = (raft.status(), policy.base(log, None));
            catching_up.retain(|id, CatchUp { at, until }| {
                let Some(peer) = status.peers.iter().find(|peer| peer.id == *id) else { return false };
                let known = peer.match_index;
                *at = if peer.mode == Mode::Replicate { known } else { known.max(*at) };
                *at < base.max(*until)
            });
        }
        sends
            .values()
            .map(|sending| sending.from)
            .chain(catching_up.values().map(|catch_up| catch_up.at))
            .collect()
    }

    /// Spawns a task that sends a snapshot to a peer. Returns `false` if there is no transport.
    pub(super) fn send(&mut self, shared: &Arc<Shared>, raft: &Raft, send: SendSnapshot) -> bool {
        let at = match &send.message.body {
            Body::InstallSnapshot { snapshot } => snapshot.last.index,
            _ => Index(0),
        };
        let Some(connector) = self.connector.clone() else { return false };
        let status = raft.status();
        // The log's base, now or after the pending compaction. A helper's snapshot may be older than this
        // node's, but not older than this.
        let least = status.base.index.max(self.policy.base(&self.log, None));
        let mut helpers: Vec<_> = status.peers.iter().collect();
        helpers.retain(|peer| peer.id != send.to && peer.mode == Mode::Replicate);
        // Prefer learners, which have the least work, and then the peers that lag least.
        helpers.sort_by_key(|peer| {
            (status.membership.is_voter(peer.id), peer.inflight_bytes, std::cmp::Reverse(peer.match_index))
        });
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
        };
        let (runtime, shared, id) = (&shared.host.runtime, shared.clone(), send.id);
        let task = runtime.spawn(async move {
            if let Some(full) = full {
                // The core's snapshot may be a marker.
                match full.await {
                    Ok(snapshot) => outgoing.message.body = Body::InstallSnapshot { snapshot: Box::new(snapshot) },
                    Err(error) => {
                        info!(node = %outgoing.id, group = %outgoing.group, %error, "snapshot could not be sent");
                        sleep(RETRY).await;
                        return shared.inbox.snapshot_event(SnapshotEvent::Sent { id, arrived: None });
                    }
                }
            }
            let arrived = outgoing.run().await.ok();
            shared.inbox.snapshot_event(SnapshotEvent::Sent { id, arrived });
        });
        let sending = Sending { to: send.to, from: at.min(least), task: task.abort_handle() };
        self.sends.insert(id, sending);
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
    /// It may have been quarantined.
    suspect: bool,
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
    let failed = |why: String| SnapshotError::Failed { why };
    let no_state = |error| match error {
        ReadError::Stopped(stopped) => SnapshotError::Stopped(stopped),
        ReadError::Overloaded { what } => SnapshotError::Overloaded { what },
        ReadError::Behind { waited } => {
            failed(format!("timed out after {waited:?} waiting for the state machine to freeze its state"))
        }
        ReadError::NoLeader { .. } | ReadError::Refused { .. } | ReadError::Panicked { .. } => {
            failed(error.to_string())
        }
    };
    if matches!(cause, Cause::Automatic) {
        // Wait for a lagging state machine before taking the permit, which other groups also need.
        shared.read_internal(TIMEOUT_FACTOR, |_, _| ()).await.map_err(no_state)?;
    }
    let permit = tokio::select! {
        biased;
        stopped = shared.until_stopped() => return Err(stopped.into()),
        permit = scheduler.taking.clone().acquire_owned() => permit.map_err(|closed| failed(closed.to_string()))?,
    };
    let frozen = match cause {
        Cause::Requested => shared.freeze(Consistency::Stale).await,
        // Bypass the limit on reads, so that busy readers cannot make the log grow without bound.
        Cause::Automatic => shared.read_internal(1, Shared::freeze_now).await,
        Cause::Marker(at) => Ok(Some((at, Box::new(Marker) as Box<dyn Frozen>))),
    };
    let (snapshot, frozen) = frozen.map_err(no_state)?.ok_or(SnapshotError::Unsupported)?;
    let last = snapshot.last;
    let mut lost = false;
    if newest.suspect {
        let (store, group) = (store.clone(), shared.group);
        let listed = blocking(&scheduler.runner, move || store.list(group)).await;
        let listed = listed.map_err(|error| failed(error.to_string()))?;
        lost = newest.index > Index(0) && listed.iter().all(|info| info.snapshot.last.index != newest.index);
    }
    match last.index.cmp(&newest.index) {
        // A snapshot from the leader is installed but not restored yet, so the frozen state is obsolete.
        Less => return Err(SnapshotError::Superseded),
        Equal if !lost => return Ok(Taken { last, bytes: None }),
        Equal | Greater => {}
    }
    let (node, group, meter) = (shared.id(), shared.group, shared.meter.clone());
    let (runner, cancelled) = (scheduler.runner.clone(), cancel.clone());
    let here = runner.clone();
    let work = move || {
        // Hold both until the frozen state is dropped.
        let (_alive, _permit) = (alive, permit);
        let take = move || take(&scheduler, &*store, &meter, group, &snapshot, &*frozen, &cancelled);
        here.at_low_priority(&format!("quorate-{node}-take"), take)
    };
    match runner.blocking(work).await.map_err(failed)? {
        Ok(info) => Ok(Taken { last, bytes: Some(info.bytes) }),
        Err(TakeError::Cancelled) => Err(match shared.inbox.closed() {
            Some(stopped) => stopped.into(),
            None => SnapshotError::Superseded,
        }),
        Err(error) => Err(failed(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{Action, Config, Incarnation, Membership, Message, Store as _};

    use super::*;
    use crate::{
        MemoryStore, SnapshotLimits,
        exec::{serial::Runner, thread::track_threads},
    };

    /// A transfer to node 2 is in progress, and needs the log after index 100.
    fn sending() -> SnapshotManager {
        let task = tokio::spawn(std::future::pending::<()>());
        let sending = Sending { to: NodeId(2), from: Index(100), task: task.abort_handle() };
        SnapshotManager {
            policy: SnapshotRules::default(),
            min_pause: Duration::ZERO,
            log: SnapshotSchedule::new(Index(0), Index(0), 0, Index(0)),
            scheduler: SnapshotScheduler::new(
                SnapshotLimits::default(),
                Runner::Threads(tokio::runtime::Handle::current()),
            ),
            store: Arc::new(MemoryStore::default().snapshots()),
            connector: None,
            alive: track_threads().0,
            taking: None,
            requested: Vec::new(),
            unsupported: false,
            keep_log: false,
            sends: BTreeMap::from([(SendId::default(), sending)]),
            catching_up: BTreeMap::new(),
            check_compaction: false,
            repairs: Repairs::default(),
            refresh: false,
            compacting: None,
            markers: None,
        }
    }

    /// Otherwise the same iteration would compact the entries that the peer needs next.
    #[tokio::test]
    async fn keeps_the_log_for_a_peer_that_acknowledges_before_the_transfer_ends() {
        let catching_up = |mode| {
            let mut manager = sending();
            manager.event(&Event::Peer { id: NodeId(2), mode }, Index(150));
            assert!(manager.sends.is_empty(), "nobody waits for the transfer");
            manager.catching_up
        };
        assert_eq!(
            catching_up(Mode::Replicate),
            BTreeMap::from([(NodeId(2), CatchUp { at: Index(100), until: Index(150) })])
        );
        assert_eq!(catching_up(Mode::Probe), BTreeMap::new());
    }

    #[tokio::test]
    async fn keeps_the_entries_after_a_delivered_snapshot() {
        let membership = Membership::of_voters([NodeId(1), NodeId(2)]);
        let recovered = Recovered::fresh(Incarnation(1), membership);
        let mut raft = Raft::new(Config::new(NodeId(1)), recovered, Instant(0)).unwrap();
        raft.step(Instant(0), Input::Campaign).unwrap();
        while let Some(action) = raft.poll() {
            let reply = |term, body| Input::Receive { from: NodeId(2), message: Message { term, body } };
            let input = match action {
                Action::Write(write) => Input::Persisted(write.into_receipt()),
                Action::Send { message: Message { term, body: Body::PreVote { id, .. } }, .. } => {
                    reply(term, Body::PreVoteReply { id, granted: true })
                }
                Action::Send { message: Message { term, body: Body::Vote { commit, .. } }, .. } => {
                    reply(term, Body::VoteReply { granted: true, commit })
                }
                _ => continue,
            };
            raft.step(Instant(0), input).unwrap();
        }
        for (arrived, needed) in [(100, vec![Index(100)]), (150, vec![])] {
            let mut manager = sending();
            manager.sent(SendId::default(), Some(Index(arrived)), Index(150));
            assert_eq!(manager.needed(&raft), needed);
        }
    }
}
