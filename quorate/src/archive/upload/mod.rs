//! [`Uploader`]: keeps the archive of a running node's cluster (decision 63).
//!
//! Committed entries are the same on every node, and no segment or backup ever changes. So the leader needs no lock, and a
//! deposed one does no harm. Nothing here makes the node wait: entries that the bucket does not take in time leave a gap.
//!
//! | Module | Job |
//! | --- | --- |
//! | `times` | Records when entries are committed |
//! | `check` | Finds out whether the location is the cluster's archive, and where that ends |
//! | `audit` | Compares all of it with the inventory, and records losses |
//! | `fork`, `origin`, `verdict` | Notice a copy of the cluster that writes to the same archive |
//! | `log`, `full` | Upload new entries, and full backups |
//! | `enroll` | Reads a full backup back, and adds it to the inventory |
//! | `prune` | Deletes what is older than the retention |
//! | `progress` | Says what is wrong |

mod audit;
mod check;
mod enroll;
mod fork;
mod full;
mod log;
mod origin;
mod progress;
mod prune;
mod times;
mod verdict;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    future::pending,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{RoleKind, Term};
use quorate_runtime_tokio::{self as runtime, AnyMachine};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout, timeout_at},
};
use tracing::warn;

use super::{
    Archive, DAY, Inventory, Keeper, fork::Overlap, inventory::Position, names::SegmentName, objects::Objects,
};
use crate::{
    codec::Step,
    env::{BoxedFuture, space::Space},
    formation::{Survey, WallClock},
    problem::Backoff,
};
use enroll::Uploaded;
use progress::Job;
use times::CommitTimes;

/// Every node keeps this much of its log in memory, so that an upload does not depend on when the log is compacted.
const RECENT_BYTES: usize = 32 << 20;

/// The archive is checked once in this many intervals, and in this many while that finds a problem.
const INTERVALS_PER_CHECK: u32 = 60;
const INTERVALS_PER_RECHECK: u32 = 4;

/// Nothing announces a migration, and its full backup must not wait for a long interval.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// How long a shutdown waits for the last entries to be uploaded.
const FLUSH_TIME: Duration = Duration::from_secs(5);
const FLUSH_POLL: Duration = Duration::from_millis(10);

/// What an application's node knows besides its log.
pub(crate) trait Host: Sync {
    /// Returns the last entry at which the state was not simply the result of the log, or 0.
    fn replaced_at(&self) -> u64 {
        0
    }

    /// Returns the steps of the entries `first..=last` that have had no effect on this node, or `None` if it has yet to
    /// run some of them.
    fn failed_steps(&self, _first: u64, _last: u64) -> Option<Vec<Step>> {
        Some(Vec::new())
    }

    /// Returns the free space of the state's disk, if a full backup in progress can use it up.
    fn space(&self) -> Option<Space> {
        None
    }
}

impl Host for () {}

pub(crate) struct Uploader {
    raft: runtime::Node<AnyMachine>,
    cluster: u64,
    /// The node's data directory.
    dir: Option<PathBuf>,
    objects: Objects,
    inventory: Arc<Keeper>,
    interval: Duration,
    retention: Duration,
    clock: WallClock,
    times: Arc<CommitTimes>,
    state: Mutex<State>,
    /// Whether the node's state can be trusted.
    has_begun: watch::Sender<bool>,
    /// Notified when a full backup may have become due.
    changed: Notify,
    /// Notified when the node is about to shut down.
    flushed: Notify,
}

#[derive(Default)]
struct State {
    /// Why this node must not use its location, if so. It is `None` until that has been listed.
    identity: Option<Result<(), String>>,
    /// The term in which this node has created the cluster's folder, until the inventory names the location.
    prepared_in: Option<Term>,
    /// Up to here, the archive is known to have each entry that is not in one of the inventory's gaps.
    end: Position,
    /// A listing has shown that up to here, so the next one begins here.
    listed: Position,
    /// Up to here, those entries are known to be this cluster's, and not a copy's.
    own: Position,
    /// The last check could not tell whose the archive's last segment is.
    is_end_unknown: bool,
    audit: Option<audit::Cursor>,
    /// When a check is due before the usual time.
    recheck_at: Option<Instant>,

    /// Oldest first.
    uploaded: VecDeque<Uploaded>,
    /// The index of the newest full backup, and about the size of the segments after it.
    log_from: u64,
    log_bytes: u64,
    /// A restore of the latest entries needs a full backup at or after this index.
    backup_needed_at: u64,
    /// Since when the leader has known that there is none.
    lacks_backup_since: Option<Instant>,
    /// A backup file that has yet to be [added](Uploader::add_file).
    file: Option<PathBuf>,

    /// Since when this node has been in charge of the uploads, and whether it has checked the archive since.
    in_charge_since: Option<Instant>,
    has_taken_over: bool,
    /// The entries up to here do not wait for the interval.
    flush_to: u64,

    /// The archive has entries that this cluster does not have.
    is_forked: bool,
    /// The segments from `listed` on that this node has seen or uploaded.
    known: BTreeSet<SegmentName>,
    /// The last segment that this node has uploaded or compared with its log, and the outcome.
    compared: Option<(SegmentName, origin::Origin)>,
    /// The overlaps that this node has compared.
    overlaps: BTreeSet<Overlap>,
    /// The marker that this node has stored, once it has compared the archive with its log after that.
    marker: Option<Bytes>,

    errors: BTreeMap<Job, String>,
}

impl State {
    /// Returns whether the location is known to be this cluster's archive, or may begin one.
    const fn is_usable(&self) -> bool {
        matches!(self.identity, Some(Ok(()))) && !self.is_forked
    }

    /// Resets the count if the newest full backup is now at `index`.
    fn count_log_from(&mut self, index: u64) {
        if self.log_from != index {
            self.log_from = index;
            self.log_bytes = 0;
        }
    }
}

impl Uploader {
    /// Begins to record the commits of `raft`, a member of `cluster`. The archive's settings must be valid.
    pub(crate) fn new(
        archive: &Archive,
        raft: &runtime::Node<AnyMachine>,
        inventory: Arc<Keeper>,
        cluster: u64,
        dir: Option<PathBuf>,
        survey: Survey,
    ) -> Self {
        let times = Arc::new(CommitTimes::default());
        let observer = times.clone();
        let recent_bytes = if archive.objects.is_simulated() { 2 << 10 } else { RECENT_BYTES };
        raft.follow_log(recent_bytes, Box::new(move |entries, elected| observer.record(entries, elected)));
        times.record_past(raft.progress().borrow().commit);

        Self {
            raft: raft.clone(),
            cluster,
            dir,
            objects: archive.objects.clone(),
            inventory,
            interval: archive.interval,
            retention: archive.retention,
            clock: WallClock::new(survey),
            times,
            state: Mutex::default(),
            has_begun: watch::Sender::new(false),
            changed: Notify::new(),
            flushed: Notify::new(),
        }
    }

    /// Call it once the node's state can be trusted.
    pub(crate) fn begin(&self) {
        self.has_begun.send_replace(true);
    }

    /// Keeps the archive from the [beginning](Uploader::begin) until the node stops.
    pub(crate) fn run<'a>(&'a self, host: &'a dyn Host) -> BoxedFuture<'a, ()> {
        Box::pin(async move {
            _ = self.has_begun.subscribe().wait_for(|has_begun| *has_begun).await;

            tokio::select! {
                biased;
                _ = self.raft.stopped() => {}
                () = self.bound_commit_times() => {}
                () = self.upload_log(host) => {}
                () = self.maintain(host) => {}
            }
        })
    }

    /// Never returns.
    async fn bound_commit_times(&self) {
        // A shutdown would wait for a pending read, which does not end if the other nodes have stopped first.
        tokio::select! {
            biased;
            () = self.flushed.notified() => pending().await,
            () = self.times.keep_reading(&self.raft) => {}
        }
    }

    /// Before a shutdown, waits briefly until what is committed now can be restored, if that is this node's job.
    pub(crate) fn flush(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            let deadline = Instant::now() + FLUSH_TIME;
            let commit = self.raft.progress().borrow().commit.0;
            self.flush_through(commit).await;

            // Segments restore nothing without a full backup before them.
            let awaits_backup = || self.may_write() && self.lacks_backup();
            let has_failed =
                || [Job::Log, Job::Backup].iter().any(|job| self.state().errors.contains_key(job));
            self.wait_until(deadline, &|| !awaits_backup() || has_failed()).await;

            self.wait_until(deadline, &|| !self.has_file_to_add()).await;

            // The next leader would replace a full backup that the inventory lacks.
            let awaits_inventory = || self.may_write() && !self.state().uploaded.is_empty();
            self.wait_until(deadline, &|| {
                !awaits_inventory() || self.state().errors.contains_key(&Job::Enroll)
            })
            .await;
            self.flushed.notify_one();

            let is_uploaded = self.state().end.index >= commit;
            let is_restorable = is_uploaded && !awaits_backup();
            if !is_restorable && self.term_as_leader().is_some() {
                warn!(
                    node = %self.raft.id(),
                    "the archive cannot restore the last entries, up to index {commit}. Keep the nodes' directories until \
                     a leader has uploaded them"
                );
            }
        })
    }

    /// Waits briefly until the entries up to `index` are uploaded, if that is this node's job.
    pub(crate) fn flush_through(&self, index: u64) -> BoxedFuture<'_, ()> {
        Box::pin(async move {
            {
                let mut state = self.state();
                state.flush_to = state.flush_to.max(index);
            }

            let is_done = || {
                let state = self.state();
                let is_in_charge = state.in_charge_since.is_some() || self.term_as_leader().is_some();
                let is_uploaded = state.end.index >= index;
                let has_failed = state.errors.contains_key(&Job::Log);
                !is_in_charge || is_uploaded || has_failed
            };
            self.wait_until(Instant::now() + FLUSH_TIME, &is_done).await;
        })
    }

    /// Also returns at the `deadline`, or once the node has stopped.
    async fn wait_until(&self, deadline: Instant, is_done: &(dyn Fn() -> bool + Sync)) {
        let until_done = async {
            while !is_done() {
                sleep(FLUSH_POLL).await;
            }
        };

        tokio::select! {
            biased;
            _ = self.raft.stopped() => {}
            _ = timeout_at(deadline, until_done) => {}
        }
    }

    /// Checks the archive now and then. On the leader, also adds full backups and deletes old ones. Never returns.
    async fn maintain(&self, host: &dyn Host) {
        let mut next_check = Instant::now();
        let mut backoff = Backoff::new(self.interval / 2);
        let mut unusable_base = None;

        loop {
            let now = Instant::now();
            let is_check_due =
                self.state().recheck_at.take_if(|time| now >= *time).is_some() || now >= next_check;
            if is_check_due {
                let result = self.check_periodically().await;
                let is_sound = result.and_then(|result| self.report(Job::Check, result)).is_some();
                next_check = Instant::now() + self.interval * INTERVALS_PER_CHECK;
                if !is_sound {
                    self.recheck_soon();
                }
            }

            if self.has_file_to_add() {
                let result = self.upload_file(host).await;
                self.report(Job::File, result);
            }

            let mut has_failed = false;
            if self.may_write() {
                let recorded = self.record_replacement(host.replaced_at()).await;
                let due = self.due_backup(host);
                let result = match due {
                    Some(least) => self.back_up(least, host).await,
                    None => Ok(()),
                };
                let result = result.and(recorded);
                has_failed = result.is_err();
                self.report(Job::Backup, result);

                // Prune after a failure too: a full bucket accepts no backup until old ones are gone.
                if is_check_due || due.is_some() {
                    let result = self.prune(&mut unusable_base).await;
                    self.report(Job::Prune, result);
                }
            } else if self.term_as_leader().is_none() {
                // Only a leader backs up and prunes, so no later success would clear those errors.
                self.state().errors.retain(|job, _| matches!(job, Job::Check | Job::Log | Job::File));
            }

            if !self.state().uploaded.is_empty() {
                let result = self.enroll_backups().await;
                has_failed |= result.is_err();
                self.report(Job::Enroll, result);
            }

            if has_failed {
                backoff.wait().await;
                continue;
            }
            let _timed_out = timeout(self.interval.min(MAX_PAUSE), self.changed.notified()).await;
        }
    }

    fn recheck_soon(&self) {
        self.state().recheck_at = Some(Instant::now() + self.interval * INTERVALS_PER_RECHECK);
    }

    fn has_file_to_add(&self) -> bool {
        let state = self.state();
        state.file.is_some() && state.is_usable()
    }

    fn may_write(&self) -> bool {
        let state = self.state();
        state.has_taken_over && state.is_usable() && self.term_as_leader().is_some()
    }

    /// Returns the longest time between two full backups.
    fn backup_period(&self) -> Duration {
        (self.retention / 7).min(DAY)
    }

    /// Returns the time since the Unix epoch, by this node's own clock if the peers confirm none.
    fn approximate_time(&self) -> Duration {
        self.clock.now(None).unwrap_or_else(|| self.clock.own())
    }

    async fn update(&self, change: &(dyn Fn(&mut Inventory) + Sync)) -> Result<(), String> {
        self.inventory
            .update(change)
            .await
            .map_err(|error| format!("can't update the archive's inventory: {error}"))
    }

    fn term_as_leader(&self) -> Option<Term> {
        let leadership = *self.raft.leadership().borrow();
        (leadership.role == RoleKind::Leader).then_some(leadership.term)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Uploader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Uploader").field(&self.objects.location()).finish()
    }
}
