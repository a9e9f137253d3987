//! Uploads the new log entries while this node leads.

use std::{future::pending, time::Duration};

use bytes::Bytes;
use quorate_core::{Index, RoleKind, Run};
use quorate_runtime_tokio::{Feed, FeedError, FeedItem};
use tokio::time::{Instant, sleep};

use super::{Host, Uploader, origin::Origin, progress::Job};
use crate::{
    archive::{
        Segment,
        format::Fingerprint,
        inventory::{Gap, Position},
        names::{Name, SegmentName},
    },
    formation::Estimate,
};

/// A segment is uploaded early once it has this size.
const SEGMENT_BYTES: usize = 8 << 20;
const SIMULATED_SEGMENT_BYTES: usize = 2 << 10;

/// The time between two looks at the log while a segment fills, so that no commit has to wake this task.
const POLL: Duration = Duration::from_millis(50);

/// This much of the clock's possible error is not recorded. No survey is instant, so right clocks would otherwise date
/// each entry too late, and a restore to the moment after a write would lack it.
const CLOCK_PRECISION: Duration = Duration::from_millis(250);

/// The place in the log from which the uploads go on.
struct Cursor {
    feed: Feed,
    /// The entry before the feed's next, if this node still has it.
    previous: Option<Fingerprint>,
    last_upload: Option<Instant>,
    /// This node's id as a writer, in this term.
    writer: u64,
}

impl Uploader {
    /// Never returns.
    pub(super) async fn upload_log(&self, host: &dyn Host) {
        loop {
            self.until_leading(true).await;
            self.state().in_charge_since = Some(Instant::now());

            if let Some(cursor) = self.retry(|_| self.take_over()).await {
                self.upload_from(cursor, host).await;
            }

            let mut state = self.state();
            state.in_charge_since = None;
            state.has_taken_over = false;
            state.lacks_backup_since = None;
            state.errors.remove(&Job::Log);
        }
    }

    /// Repeats `attempt` until it succeeds, or fails while this node does not lead. It gets the number of failures so far.
    async fn retry<T, F: Future<Output = Result<T, String>>>(&self, attempt: impl Fn(u32) -> F) -> Option<T> {
        let mut pause = self.interval / 16;
        let mut failures = 0;
        loop {
            let result = self.report(Job::Log, attempt(failures).await);
            if result.is_some() || self.term_as_leader().is_none() {
                return result;
            }

            sleep(pause).await;
            pause = (pause * 2).min(self.interval * 2);
            failures = failures.saturating_add(1);
        }
    }

    async fn until_leading(&self, leads: bool) {
        let mut leadership = self.raft.leadership();
        if leadership.wait_for(|now| (now.role == RoleKind::Leader) == leads).await.is_err() {
            pending::<()>().await;
        }
    }

    // ---- taking over ----

    async fn take_over(&self) -> Result<Cursor, String> {
        let inventory = self.inventory.read().await;
        let inventory =
            inventory.map_err(|error| format!("can't confirm this node's leadership: {error}"))?;
        let term = self.term_as_leader().ok_or("this node no longer leads")?;

        let end = self.list_end(&inventory).await?;
        self.catch_up(&end).await?;
        self.compare_end(&end).await?;
        self.record_losses(&inventory, &end, 0).await?;

        // An empty archive begins at the commit index, with a full backup.
        let start = match end.start {
            Some(start) => self.inventory.known().follow(&end.catalog, start),
            None => Position::at(self.raft.progress().borrow().commit.0),
        };
        if end.start.is_none() {
            // One from an earlier term may be on its way, and no segment will continue it.
            self.require_backup(start.index);
        }

        let index = end.index().unwrap_or_default().max(start.index);
        let index = self.skip_unconfirmed(&end, index).await?;
        let previous = self.own_entry(index).await.map_err(|error| error.to_string())?;
        let writer = self.record_writer(term, &end).await?;

        let mut state = self.state();
        state.end = Position { index, ..start };
        state.listed = state.end;
        state.has_taken_over = true;
        self.changed.notify_one();

        let feed = self.raft.subscribe(Index(index + 1));
        Ok(Cursor { feed, previous, last_upload: None, writer })
    }

    // ---- uploading ----

    /// Returns once this node no longer leads, and has tried to upload what it had then.
    async fn upload_from(&self, mut cursor: Cursor, host: &dyn Host) {
        loop {
            let Ok(runs) = self.collect(&mut cursor).await else { return pending().await };
            let Some(last) = runs.last().and_then(|run| run.iter().last()).map(Fingerprint::of) else {
                return;
            };

            cursor.last_upload = Some(Instant::now());
            let previous = cursor.previous.replace(last);
            let segment = Segment { runs, previous, writer: cursor.writer, ..Segment::default() };

            let is_deposed = self.term_as_leader().is_none();
            if self.refuse_fork().and_then(|()| self.refuse_other_location()).is_err() {
                return;
            }

            let is_uploaded = self.upload(segment, host).await;
            if !is_uploaded || is_deposed {
                return;
            }
        }
    }

    fn has_applied_more(&self, cursor: &Cursor) -> bool {
        cursor.feed.position() <= self.raft.progress().borrow().applied
    }

    /// Returns the entries of the next segment once it is due, or none if this node has been deposed while it was idle.
    async fn collect(&self, cursor: &mut Cursor) -> Result<Vec<Run>, FeedError> {
        let max_bytes = if self.objects.is_simulated() { SIMULATED_SEGMENT_BYTES } else { SEGMENT_BYTES };
        let mut runs = Vec::new();
        let mut bytes = 0;

        while bytes < max_bytes {
            let has_all_entries = !runs.is_empty() && !self.has_applied_more(cursor);
            if has_all_entries {
                let is_due = cursor.last_upload.is_none_or(|time| time.elapsed() >= self.interval);
                let is_awaited = runs.first().is_some_and(|run: &Run| run.first().0 <= self.state().flush_to);
                if is_due || is_awaited || self.term_as_leader().is_none() {
                    break;
                }

                sleep(POLL).await;
                continue;
            }

            let item = tokio::select! {
                biased;
                item = cursor.feed.next() => item?,
                () = self.until_leading(false), if !self.has_applied_more(cursor) => break,
            };

            match item {
                FeedItem::Entries(entries) => {
                    bytes += entries.bytes();
                    runs.extend_from_slice(entries.runs());
                }
                // The entries before the gap are uploaded first.
                FeedItem::Gap { from, .. } if !runs.is_empty() => {
                    cursor.feed = self.raft.subscribe(from);
                    break;
                }
                FeedItem::Gap { from, to, .. } => {
                    let what = format!(
                        "the entries {from} to {to} had left the log before they could be uploaded, so no restore \
                         can pass them"
                    );

                    // The inventory must have the gap before any later entry counts as restorable.
                    let gap = Gap { after: self.state().end, last: to.0 };
                    if self.retry(|_| self.record_gap(gap, &what)).await.is_none() {
                        break;
                    }
                    cursor.previous = None;
                    self.state().end.index = to.0;
                }
            }
        }

        Ok(runs)
    }

    /// Returns whether it has succeeded.
    async fn upload(&self, mut segment: Segment, host: &dyn Host) -> bool {
        let first = segment.runs.first().map_or(0, |run| run.first().0);
        let last = segment.runs.last().map_or(0, |run| run.last().0);

        // The archive may end before a verdict, and a restore then applies each step that is not listed.
        segment.failed = loop {
            match host.failed_steps(first, last) {
                Some(failed) => break failed,
                None if self.term_as_leader().is_none() => return false,
                None => sleep(POLL).await,
            }
        };

        let now = self.now().await;
        segment.marks = self.times.marks(first, last, now);

        let time = segment.marks.last().map_or(0, |mark| mark.time);
        let name = SegmentName { first, last, time, key: self.objects.key(), bytes: None };

        let sealed =
            self.retry(|_| self.objects.seal(self.cluster, Name::Segment(name), segment.encode())).await;
        let Some(object) = sealed else { return false };
        drop(segment);

        let name = SegmentName { bytes: Some(object.len() as u64), ..name };
        let stored = self.retry(|failures| self.put_segment(name, object.clone(), failures)).await;
        if stored != Some(true) {
            return false;
        }

        self.times.forget_through(last);
        self.note_own(name);
        let mut state = self.state();
        state.end = Position { index: last, time: time.max(state.end.time) };
        state.known.insert(name);
        state.compared = Some((name, Origin::Own));
        state.log_bytes += object.len() as u64;
        true
    }

    /// Returns `false` if a copy of the cluster has got ahead.
    async fn put_segment(&self, name: SegmentName, object: Bytes, failures: u32) -> Result<bool, String> {
        let checked = self.check_writer(failures).await;
        if self.refuse_fork().is_err() {
            return Ok(false);
        }
        checked?;

        self.objects.put(self.cluster, Name::Segment(name), object, failures).await?;
        Ok(true)
    }

    /// Returns the time since the Unix epoch, if peers confirm it. One wrong clock must not decide it.
    pub(super) async fn now(&self) -> Option<Estimate> {
        if self.clock.now(None).is_none() {
            self.clock.refresh().await;
        }

        let Estimate { earliest, time, latest } = self.clock.estimate()?;
        let earliest = time.min(earliest + CLOCK_PRECISION);
        let latest = time.max(latest.saturating_sub(CLOCK_PRECISION));
        Some(Estimate { earliest, time, latest })
    }
}
