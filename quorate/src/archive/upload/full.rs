//! Uploads full backups, a part at a time.

use std::{cell::RefCell, fmt::Display, future::pending, mem, path::PathBuf, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use quorate_core::{Frozen, Index, Sink, Snapshot, SnapshotReader as _, StateError};
use quorate_storage_redb::ArchiveReader;
use tokio::{
    sync::mpsc::{self, error::TrySendError},
    time::{Instant, sleep},
};
use tracing::info;

use super::{Host, Uploader, enroll::Uploaded};
use crate::{
    archive::{
        format::Manifest,
        inventory::Backup,
        names::{BackupId, Name, micros},
    },
    codec::markers::SNAPSHOT_MAGIC,
    env::backup_file::blocking,
    error::Error,
};

const PART_BYTES: usize = 4 << 20;
const SIMULATED_PART_BYTES: usize = 4 << 10;

/// How often the transfer of one object is tried before the backup is given up.
pub(super) const ATTEMPTS: u32 = 5;

/// A log that has outgrown the last backup causes a new one, but only from this size and after this many intervals.
const MIN_LOG_BYTES: u64 = 64 << 20;
const MIN_INTERVALS_BETWEEN: u32 = 120;

const SPACE_POLL: Duration = Duration::from_millis(200);

/// What has been sent of a backup.
#[derive(Default)]
struct Sent {
    /// Includes a part whose upload has failed, which may have arrived.
    parts: u64,
    /// The size of their objects.
    bytes: u64,
    is_application: bool,
}

impl Uploader {
    pub(super) fn require_backup(&self, least: u64) {
        let mut state = self.state();
        state.backup_needed_at = state.backup_needed_at.max(least);
        self.changed.notify_one();
    }

    /// Returns whether the latest entries cannot be restored without a new full backup.
    pub(super) fn lacks_backup(&self) -> bool {
        self.latest_backup().is_err()
    }

    /// Returns the full backup from which the latest entries can be restored, or else the lowest index that one needs.
    fn latest_backup(&self) -> Result<Backup, u64> {
        let inventory = self.inventory.known();
        let state = self.state();
        let needed_at = inventory.gaps.last().map_or(0, |gap| gap.last).max(state.backup_needed_at);

        let listed = inventory.backups.last();
        let newest = state.uploaded.iter().map(|it| &it.backup).chain(listed).max_by_key(|backup| backup.id);
        newest.copied().filter(|backup| backup.id.index >= needed_at).ok_or(needed_at)
    }

    /// Returns the lowest index of the full backup that is due, if one is.
    pub(super) fn due_backup(&self, host: &dyn Host) -> Option<u64> {
        let inventory = self.inventory.known();
        let replaced_at = host.replaced_at();
        {
            // Later releases need not be able to replay a migration, and no release can replay an operator's choice.
            let mut state = self.state();
            state.backup_needed_at = state.backup_needed_at.max(replaced_at);

            // Without a backup in the inventory, nothing is known about the log so far.
            if inventory.backups.is_empty() && state.uploaded.is_empty() {
                state.backup_needed_at = state.backup_needed_at.max(state.end.index);
            }
        }

        let latest = self.latest_backup();
        let mut state = self.state();
        let Backup { id: last, bytes, .. } = match latest {
            Ok(backup) => backup,
            Err(needed_at) => {
                state.lacks_backup_since.get_or_insert_with(Instant::now);
                return Some(needed_at);
            }
        };
        state.lacks_backup_since = None;
        state.count_log_from(last.index);

        // The difference is absolute, because a backup that is dated in the future would otherwise put off all others.
        let age = self.approximate_time().abs_diff(Duration::from_micros(last.time));

        let has_new_entries = state.end.index > last.index;
        let is_old = age >= self.backup_period();
        let is_outgrown =
            state.log_bytes >= bytes.max(MIN_LOG_BYTES) && age >= self.interval * MIN_INTERVALS_BETWEEN;
        let is_due = has_new_entries && (is_old || is_outgrown) && state.uploaded.is_empty();

        // A snapshot that the node has anyway will do, if it saves half of the replay.
        is_due.then(|| last.index + (state.end.index - last.index).div_ceil(2))
    }

    pub(super) async fn back_up(&self, least: u64, host: &dyn Host) -> Result<(), String> {
        // The manifest names its last entry, so the log must still have that.
        let is_in_log = self.own_entry(least).await.map_err(failed)?.is_some();
        let least = if is_in_log { least } else { self.raft.progress().borrow().applied.0 };

        let (snapshot, state) = self.raft.state_for_backup(Index(least)).await.map_err(failed)?;
        self.send_backup(&snapshot, state, host).await
    }

    /// Adds the backup in `file`, which is of this cluster. A later release may be unable to replay the log up to it.
    pub(crate) fn add_file(&self, file: PathBuf) {
        self.state().file = Some(file);
        self.changed.notify_one();
    }

    /// Uploads that file, if there is one. This node need not be the leader, because no backup ever changes.
    pub(super) async fn upload_file(&self, host: &dyn Host) -> Result<(), String> {
        let Some(file) = self.state().file.clone() else { return Ok(()) };

        let path = file.clone();
        let reader =
            blocking(move || ArchiveReader::open(path).map_err(|error| Error::Backup(error.to_string())))
                .await;

        // The operator may have deleted it.
        if let Ok(reader) = reader {
            let snapshot = reader.header().snapshot.clone();
            self.send_backup(&snapshot, Box::new(FromFile(RefCell::new(reader))), host).await?;
        }
        self.state().file.take_if(|newest| *newest == file);
        Ok(())
    }

    async fn send_backup(
        &self,
        snapshot: &Snapshot,
        state: Box<dyn Frozen>,
        host: &dyn Host,
    ) -> Result<(), String> {
        let now = self.now().await.ok_or_else(|| failed(self.clock.problem()))?;
        let id = BackupId {
            index: snapshot.last.index.0,
            time: micros(now.latest),
            node: self.raft.id().0,
            key: self.objects.key(),
        };

        // The entry may leave the log during the upload.
        let last_entry = self.own_entry(id.index).await.map_err(failed)?;

        let mut sent = Sent::default();
        let result = tokio::select! {
            biased;
            result = self.send_parts(id, state, &mut sent) => result,
            () = until_space_runs_out(host) => Err("the upload is so slow that this node's disk would fill".to_owned()),
        };

        // The segments go first, or the archive would seem to have a gap before this backup until the next segment.
        if result.is_ok() {
            self.flush_through(id.index).await;
        }
        if let Err(why) = result.and_then(|()| self.refuse_fork()) {
            self.delete_parts(id, sent.parts).await;
            return Err(failed(why));
        }

        // After a failure the manifest may still arrive, so the parts stay.
        let manifest = Manifest::new(snapshot, sent.is_application, last_entry).encode_to_vec();
        let manifest_bytes =
            self.send(Name::Manifest(id, sent.parts), manifest.into()).await.map_err(failed)?;
        info!(node = %self.raft.id(), index = id.index, bytes = sent.bytes, "uploaded a full backup");

        let backup = Backup { id, parts: sent.parts, bytes: sent.bytes, manifest_bytes };
        self.state().uploaded.push_back(Uploaded { backup, is_read_back: false });
        self.changed.notify_one();
        Ok(())
    }

    /// Parts that cannot be deleted now are pruned with the segments of their time.
    pub(super) async fn delete_parts(&self, id: BackupId, parts: u64) {
        let names: Vec<Name> = (0..parts).map(|number| Name::Part(id, number)).collect();
        let _remain = self.objects.delete(self.cluster, &names).await;
    }

    async fn send_parts(&self, id: BackupId, state: Box<dyn Frozen>, sent: &mut Sent) -> Result<(), String> {
        let is_simulated = self.objects.is_simulated();
        let (sender, mut parts) = mpsc::channel(if is_simulated { 1 << 20 } else { 1 });
        let part_bytes = if is_simulated { SIMULATED_PART_BYTES } else { PART_BYTES };

        let write = move || {
            let mut sink = PartSink { part: Vec::new(), part_bytes, sender };
            state
                .write(&mut sink)
                .and_then(|()| sink.send())
                .map_err(|error| Error::Backup(error.to_string()))
        };
        let write = async {
            let written = if is_simulated { write() } else { blocking(write).await };
            written.map_err(|error| error.to_string())
        };

        let upload = async move {
            while let Some(part) = parts.recv().await {
                let number = sent.parts;
                if number == 0 {
                    sent.is_application = part.starts_with(SNAPSHOT_MAGIC);
                }
                sent.parts += 1;
                sent.bytes += self.send(Name::Part(id, number), part).await?;
            }
            Ok(())
        };

        tokio::try_join!(biased; upload, write).map(drop)
    }

    /// Returns the size of the object.
    async fn send(&self, name: Name, contents: Bytes) -> Result<u64, String> {
        let object = self.objects.seal(self.cluster, name, vec![contents]).await?;

        let mut failures = 0;
        while let Err(why) = self.objects.put(self.cluster, name, object.clone(), failures).await {
            failures += 1;
            if failures == ATTEMPTS {
                return Err(why);
            }
            sleep(self.interval * failures / 10).await;
        }
        Ok(object.len() as u64)
    }
}

fn failed(why: impl Display) -> String {
    format!("a full backup has failed: {why}")
}

/// The state in a backup file.
struct FromFile(RefCell<ArchiveReader>);

impl Frozen for FromFile {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let mut chunk = vec![0; 64 << 10];
        let mut at = 0;
        loop {
            let read = self.0.borrow_mut().read_at(at, &mut chunk)?;
            if read == 0 {
                return Ok(());
            }
            out.put(&chunk[..read])?;
            at += read as u64;
        }
    }
}

/// A database cannot reuse its pages while it is copied, so it grows with every write. Half of the room may go to that.
async fn until_space_runs_out(host: &dyn Host) {
    let Some(before) = host.space() else { return pending().await };
    let allowance = (before.free.saturating_sub(before.reserve()) / 2).max(before.reserve() / 8);

    while host.space().is_none_or(|now| now.free + allowance >= before.free) {
        sleep(SPACE_POLL).await;
    }
}

/// Cuts a state into parts, and waits while the uploads are behind.
struct PartSink {
    part: Vec<u8>,
    part_bytes: usize,
    sender: mpsc::Sender<Bytes>,
}

impl PartSink {
    fn send(&mut self) -> Result<(), StateError> {
        let part = Bytes::from(mem::take(&mut self.part));

        // A simulation has room for all parts, and must not block.
        let is_sent = match self.sender.try_send(part) {
            Ok(()) => true,
            Err(TrySendError::Full(part)) => self.sender.blocking_send(part).is_ok(),
            Err(TrySendError::Closed(_)) => false,
        };
        if is_sent { Ok(()) } else { Err("the upload has ended".into()) }
    }
}

impl Sink for PartSink {
    fn put(&mut self, mut bytes: &[u8]) -> Result<(), StateError> {
        while !bytes.is_empty() {
            if self.part.len() == self.part_bytes {
                self.send()?;
            }

            let room = self.part_bytes - self.part.len();
            let (head, rest) = bytes.split_at(bytes.len().min(room));
            self.part.reserve_exact(room);
            self.part.extend_from_slice(head);
            bytes = rest;
        }

        Ok(())
    }
}
