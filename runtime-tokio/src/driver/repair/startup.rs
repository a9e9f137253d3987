//! Finds an intact snapshot for a node that is starting.

use std::sync::Arc;

use quorate_core::{
    Action, Body, Config, Index, Input, Instant, LogId, Message, NodeId, Raft, Recovered, Snapshot,
};
use tokio::sync::oneshot;

use super::fetch::Fetcher;
use crate::{
    driver::{apply, shutdown::ShutdownGuard},
    exec::serial,
    host::{GroupHandle, Job, Open, Opening},
    request::Shared,
    snapshot::{AnyReader, SnapshotEvent, erased::StoreError},
    telemetry::metrics::RepairSource,
    types::error::StartError,
};

/// The start fails once the disk has damaged this many fetched snapshots in a row.
const MAX_FETCHES: usize = 3;

#[derive(Debug, thiserror::Error)]
#[error(
    "no intact snapshot covers the log, which starts after {base} ({damage}), and none could be fetched \
     ({reason}). The term, vote and log are intact: keep the data directory. Start a member that has the \
     data, then start this node again. If no member has it, put back a copy of {what} or, as a \
     last resort, restore a backup into a new directory"
)]
struct Unrepairable {
    base: LogId,
    damage: String,
    reason: String,
    what: &'static str,
}

/// Describes the damage when the state machine needs a snapshot, but the store has only a marker.
const LOST_STATE: &str = "the state machine's own storage is missing, damaged or older than the log";

impl Shared {
    /// Opens the snapshot to start from, repairing it first if needed, and updates `recovered` to match.
    pub(crate) async fn open_intact_snapshot(
        self: &Arc<Self>,
        recovered: &mut Recovered,
        jobs: &serial::Sender<apply::Job>,
        guard: &ShutdownGuard,
    ) -> Result<Option<Box<dyn AnyReader>>, StartError> {
        let (answer, applied) = oneshot::channel();
        drop(jobs.send(apply::Job::Applied(answer)));
        let applied = applied.await.unwrap_or_else(|_| Err("the state machine panicked".into()));

        let at = recovered.snapshot.as_ref().map_or(recovered.base, |snapshot| snapshot.last);
        let applied = applied.map_err(|source| StartError::Restore { at, source })?.index;

        let mut damaged = Vec::new();
        let mut fetches = 0;
        loop {
            // A state machine with its own storage may not need the snapshot. Any other cannot be reused
            // after a failed restore, so the snapshot is verified first.
            let must_restore = applied == Index(0) || applied < recovered.base.index;
            let last = recovered.snapshot.as_ref().map(|snapshot| snapshot.last);
            let reader = self.open_checked(last, must_restore, &mut damaged).await?;

            // A marker without its state counts as a damaged snapshot (decision 46).
            let is_log_complete = recovered.base == LogId::ZERO;
            let is_marker =
                self.takes_checkpoints() && reader.as_ref().is_some_and(|it| it.info().is_marker());
            let is_state_lost = is_marker && must_restore && !is_log_complete;
            if is_state_lost && let Some(last) = last {
                damaged.push((last, LOST_STATE.to_owned()));
            }

            // The snapshot is damaged or gone. Recover again, to see which one the store has now.
            if reader.is_none()
                && let Some(at) = last
            {
                *recovered = self.reopen(self.clone()).await?.recovered;

                // A concurrent check may have quarantined the snapshot, but then it is not recovered again.
                let is_recovered_again = recovered.snapshot.as_ref().is_some_and(|it| it.last == at);
                let is_known_damaged = damaged.iter().any(|(other, _)| *other == at);
                if is_recovered_again && !is_known_damaged {
                    return Err(StartError::NoSnapshot { at });
                }
                continue;
            }

            let is_usable = reader.is_some() && !is_state_lost;
            if is_usable || is_log_complete {
                let from = last.map_or(Index(0), |last| last.index);
                self.report_startup_repair(from, fetches, &damaged);
                return Ok(reader);
            }

            // The state machine has its state, so the running node can write a new snapshot from that.
            if !must_restore {
                recovered.snapshot = Some(base_of(recovered));
                self.inbox.snapshot_event(SnapshotEvent::Damaged);
                return Ok(None);
            }

            if fetches == MAX_FETCHES {
                let reason = "every fetched copy was damaged too; move the directory to a healthy disk";
                return Err(unrepairable(recovered, &damaged, reason.to_owned()));
            }

            fetches += 1;
            self.replace_from_peer(recovered, guard, &mut damaged).await?;
            *recovered = self.reopen(self.clone()).await?.recovered;
        }
    }

    /// Reports what has replaced a damaged snapshot, if anything, for a node that starts from the index `from`.
    fn report_startup_repair(&self, from: Index, fetches: usize, damaged: &[(LogId, String)]) {
        let has_fallen_back = damaged.iter().any(|(at, _)| at.index > from);

        if fetches > 0 {
            self.report_repair(RepairSource::Peer);
        } else if has_fallen_back {
            self.report_repair(RepairSource::Log);
            self.inbox.snapshot_event(SnapshotEvent::FellBack);
        } else if !damaged.is_empty() {
            self.report_repair(RepairSource::Newer);
        }
    }

    /// Opens the snapshot at `last` unless it is damaged or gone. Adds what was quarantined to `damaged`.
    async fn open_checked(
        &self,
        last: Option<LogId>,
        verify: bool,
        damaged: &mut Vec<(LogId, String)>,
    ) -> Result<Option<Box<dyn AnyReader>>, StartError> {
        let store = self.host.queues().ok_or(StartError::HostClosed)?.snapshots;
        let group = self.group;
        let check = move || {
            // Verify before opening, because a reader would outlive a quarantine by a concurrent check.
            let mut found = store.quarantine_damaged(group, last.filter(|_| verify))?;
            let opened = match last {
                Some(last) => store.open(group, last),
                None => Ok(None),
            };
            if opened.is_err() {
                found.extend(store.quarantine_damaged(group, last)?);
            }
            Ok::<_, StoreError>((opened, found))
        };

        let checked = self.host.runner.blocking(check).await.map_err(|_| StartError::StorePanicked)?;
        if self.host.queues().is_none() {
            return Err(StartError::HostClosed);
        }
        let (opened, found) = checked.map_err(StartError::Store)?;

        let is_intact = last.is_some_and(|last| found.iter().all(|(at, _)| *at != last));
        for (at, reason) in &found {
            self.report_damage(*at, reason);
        }
        damaged.extend(found);

        if is_intact { opened.map_err(StartError::Store) } else { Ok(None) }
    }

    /// Fetches a snapshot from a peer, and installs it unless the stored copy is damaged too.
    async fn replace_from_peer(
        self: &Arc<Self>,
        recovered: &Recovered,
        guard: &ShutdownGuard,
        damaged: &mut Vec<(LogId, String)>,
    ) -> Result<(), StartError> {
        let _gauge = self.meter.damaged();
        let (fetcher, streams) = Fetcher::new(self.clone(), recovered);
        guard.route_to(fetcher.clone()).map_err(|_| StartError::HostClosed)?;

        // A later fence stops the fetcher. After an earlier one, no peer would answer it.
        if let Some(mismatch) = self.host.verifier.fenced() {
            return Err(StartError::Store(mismatch.into()));
        }

        let fetched = tokio::select! {
            biased;
            error = fetcher.stopped() => return Err(error),
            fetched = fetcher.fetch(streams) => fetched,
        };
        let (peer, snapshot) = fetched.map_err(|reason| unrepairable(recovered, damaged, reason))?;

        let is_intact = self.open_checked(Some(snapshot.last), true, damaged).await?.is_some();
        if is_intact {
            // Receipts of this incarnation go to the fetcher, which drops them.
            let Open { mut recovered, commit_hint } = self.reopen(fetcher).await?;

            // The core treats applied entries as committed, and refuses a snapshot that contradicts them.
            recovered.applied = recovered.applied.max(commit_hint);
            self.install(recovered, peer, snapshot)?;
        }
        Ok(())
    }

    /// Queues the writes that make `snapshot` part of the log. A temporary core applies Raft's
    /// InstallSnapshot rule (§7): a log that contains the snapshot's last entry is kept, and any other is
    /// replaced. The core's messages are discarded.
    fn install(&self, mut recovered: Recovered, from: NodeId, snapshot: Snapshot) -> Result<(), StartError> {
        let at = snapshot.last;
        let term = recovered.hard_state.term.max(at.term);

        recovered.snapshot = Some(base_of(&recovered));
        let mut config = Config::new(self.id());
        config.group = self.group;
        let mut raft = Raft::new(config, recovered, Instant(0))?;

        let message = Message { term, body: Body::InstallSnapshot { snapshot: Box::new(snapshot) } };
        raft.step(Instant(0), Input::Receive { from, message }).map_err(|rejected| {
            let text = format!(
                "the snapshot at {at} from node {from} contradicts committed entries ({rejected}); keep the \
                 data directories of both nodes and check that they belong to the same cluster"
            );
            StartError::Store(text.into())
        })?;

        for action in raft.drain() {
            if let Action::Write(write) = action {
                self.submit(Job::Write(write, None))?;
            }
        }
        Ok(())
    }

    /// Recovers the group again, after all queued writes are durable.
    async fn reopen(&self, handle: Arc<dyn GroupHandle>) -> Result<Open, StartError> {
        let (answer, opened) = oneshot::channel();
        self.submit(Job::Open(Opening { group: self.group, handle, answer }))?;
        opened.await.map_err(|_| StartError::HostClosed)?
    }

    fn submit(&self, job: Job) -> Result<(), StartError> {
        let queues = self.host.queues().ok_or(StartError::HostClosed)?;
        queues.writes.send(job).map_err(|_| StartError::HostClosed)
    }
}

/// The core requires a snapshot for a compacted log. This names one at the base, without any bytes.
fn base_of(recovered: &Recovered) -> Snapshot {
    Snapshot { last: recovered.base, membership: recovered.base_membership.clone() }
}

fn unrepairable(recovered: &Recovered, damaged: &[(LogId, String)], reason: String) -> StartError {
    let damage = damaged.first().map_or("the snapshot is missing", |(_, damage)| damage).to_owned();
    let what = if damage == LOST_STATE { "that storage" } else { "the snapshot file" };
    StartError::Store(Box::new(Unrepairable { base: recovered.base, damage, reason, what }))
}
