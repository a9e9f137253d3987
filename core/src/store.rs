//! Durable storage for logs and snapshots. Drivers call these traits; the protocol itself never does.

use alloc::{string::String, vec::Vec};

use crate::{GroupId, HardState, Incarnation, Index, Load, Loaded, LogId, Membership, Snapshot, Term, Write};

/// The durable state of one or more groups.
///
/// One writer thread owns the store. Other threads use [`Store::reader`] and [`Store::snapshots`].
///
/// Groups can be [created](Store::create), [listed](Store::groups) and [removed](Store::remove) while the
/// store is open. A removed group can never be created again: its replica has forgotten its votes and
/// acknowledgements, and could contradict them under the same id.
pub trait Store: Send + 'static {
    /// The store's error type. After an error from [`Store::commit`], the store is not written again, except
    /// as described for [`Store::refused`].
    type Error: core::error::Error + Send + Sync + 'static;
    /// Reads the log concurrently with the writer.
    type Reader: LogReader<Error = Self::Error>;
    /// Stores snapshot data.
    type Snapshots: Snapshots<Error = Self::Error>;

    /// Lists the groups that were created and not removed, in ascending order.
    ///
    /// # Errors
    /// If the list cannot be read.
    fn groups(&self) -> Result<Vec<GroupId>, Self::Error>;

    /// Creates a group with this membership, an empty log and no vote, atomically and durably. The group
    /// accepts writes once it has been recovered.
    ///
    /// # Errors
    /// If the group exists or was removed; the store is then unchanged and remains usable. Other errors are
    /// as for [`Store::commit`].
    fn create(&mut self, group: GroupId, membership: &Membership) -> Result<(), Self::Error>;

    /// Creates several groups in order, as [`Store::create`] does. A store may do so in one transaction; the
    /// default creates them one by one.
    ///
    /// # Errors
    /// The first error, as for [`Store::create`]. Earlier groups may have been created; later ones have not.
    fn create_many(&mut self, groups: &[(GroupId, Membership)]) -> Result<(), Self::Error> {
        for (group, membership) in groups {
            self.create(*group, membership)?;
        }
        Ok(())
    }

    /// Removes a group's log, votes and snapshots, staged or published, atomically and durably. Their space
    /// is eventually reused. A tombstone remains, so that the group cannot be created again.
    ///
    /// Afterwards the store rejects the group's writes (including those issued earlier), recovery, loads and
    /// snapshot operations, and an open [`SnapshotWriter`] fails. An open [`SnapshotReader`] can still be
    /// read to the end.
    ///
    /// # Errors
    /// If the group does not exist; the store is then unchanged and remains usable. Other errors are as for
    /// [`Store::commit`].
    fn remove(&mut self, group: GroupId) -> Result<(), Self::Error>;

    /// Starts a new incarnation of `group` and returns its durable state, without payloads. The incarnation
    /// number is durable on return.
    ///
    /// [`Recovered::snapshot`] is the newest published snapshot whose last entry is in the log or is its
    /// base, and [`Recovered::applied`] is its index. The caller must restore the state machine from that
    /// snapshot first.
    ///
    /// # Errors
    /// If the group does not exist or any of its state is damaged or missing. That includes a compacted log
    /// with no snapshot at or after its base.
    fn recover(&mut self, group: GroupId) -> Result<Recovered, Self::Error>;

    /// Like [`Store::recover`], for a driver that repairs snapshots: a damaged or missing snapshot is not an
    /// error. [`Recovered::snapshot`] is the newest usable one, and may be `None` even for a compacted log.
    ///
    /// The default calls [`Store::recover`], so a node without a usable snapshot does not start.
    ///
    /// # Errors
    /// If the group does not exist, or its term, vote or log is damaged.
    fn recover_for_repair(&mut self, group: GroupId) -> Result<Recovered, Self::Error> {
        self.recover(group)
    }

    /// Recovers several groups in order, as [`Store::recover`] does. A store may persist all the new
    /// incarnations together, so that ten thousand groups start with one sync; the default recovers them one
    /// by one.
    ///
    /// # Errors
    /// The first error, as for [`Store::recover`]. No group counts as recovered then, although each may have
    /// used up an incarnation.
    fn recover_many(&mut self, groups: &[GroupId]) -> Result<Vec<Recovered>, Self::Error> {
        let mut states = Vec::new();
        for group in groups {
            let recovered = self.recover(*group)?;
            states.push(recovered);
        }
        Ok(states)
    }

    /// Makes `writes` durable, in order and each atomically, in one transaction if possible. They may belong
    /// to several groups. On success, their receipts may be returned to the cores. After an interruption, the
    /// writes that survive are a prefix of `writes`.
    ///
    /// The store rejects any write that is inconsistent with its state, which a correct core never issues.
    /// Neither that write nor any later one is stored. Inconsistent writes are:
    ///
    /// * a [`Rebase`](crate::Rebase) without a published snapshot to replace the discarded entries. A
    ///   compaction needs a snapshot of an entry in the log at or after the new base; an installation needs
    ///   that exact snapshot;
    /// * a rebase that does not move the base forward, or a compaction to an entry that is not in the log;
    /// * a write that is not the next one of the newest incarnation;
    /// * a lower term, or a different vote in the same term;
    /// * entries that leave a gap, or have a lower term than the last entry;
    /// * a truncation at or before the base.
    ///
    /// # Errors
    /// If any write is rejected or may not be durable. No receipt may be returned then. After an I/O error
    /// the disk's contents are unknown, so all later operations fail, including recovery. For errors that
    /// concern only one group, see [`Store::refused`].
    fn commit(&mut self, writes: &[Write]) -> Result<(), Self::Error>;

    /// Returns the group at fault, if `error` came from a commit that wrote nothing *and* left the store
    /// usable. This happens when a group's writes are inconsistent, or the group does not exist, for example
    /// because a write was still queued when it was removed.
    ///
    /// The driver then drops that group's writes, never returns their receipts, and commits the others again,
    /// so one group cannot stop the rest. The default, `None`, means that the store has stopped.
    fn refused(error: &Self::Error) -> Option<GroupId> {
        let _ = error;
        None
    }

    /// Syncs anything that the store deferred to its next commit, such as a watermark that protects the last
    /// one. Drivers call this when the store is idle. Does nothing by default.
    ///
    /// # Errors
    /// As [`Store::commit`].
    #[doc(alias = "idle_sync")]
    fn settle(&mut self) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Releases unused space to the file system, and returns the size before and after. Commits wait
    /// meanwhile, so this runs only on request. An interruption loses no durable state. The default, `None`,
    /// means that the store retains no unused space.
    ///
    /// # Errors
    /// As [`Store::commit`].
    #[doc(alias = "defragment")]
    fn reclaim(&mut self) -> Result<Option<Reclaimed>, Self::Error> {
        Ok(None)
    }

    /// Notes that `group` is committed up to `index`, which is already durable in its log.
    ///
    /// This does no I/O. The hint becomes durable with the next [`Store::commit`] or [`Store::settle`], and
    /// not ahead of that commit's writes. A crash may lose it.
    fn set_commit_hint(&mut self, group: GroupId, index: Index);

    /// The highest durable commit hint of `group`, for [`Raft::detect_loss`](crate::Raft::detect_loss), or 0.
    fn commit_hint(&self, group: GroupId) -> Index;

    /// The bytes last passed to [`Store::set_metadata`]; empty in a new store. This must not block.
    ///
    /// The driver keeps its run history here, which lets peers detect a wiped or stale store. With `None`,
    /// the node does not start.
    fn metadata(&self) -> Option<Vec<u8>>;

    /// Replaces the metadata, atomically and durably. Keep it in the same file or database as the log, so
    /// that an old copy of one is an old copy of both.
    ///
    /// # Errors
    /// As [`Store::commit`].
    fn set_metadata(&mut self, metadata: &[u8]) -> Result<(), Self::Error>;

    /// Like [`Store::commit`] followed by [`Store::set_metadata`], which the default calls. Override it if one sync can
    /// cover both. If a write is [refused](Store::refused), the metadata must be unchanged.
    ///
    /// # Errors
    /// As [`Store::commit`].
    fn commit_with_metadata(&mut self, writes: &[Write], metadata: &[u8]) -> Result<(), Self::Error> {
        if !writes.is_empty() {
            self.commit(writes)?;
        }
        self.set_metadata(metadata)
    }

    /// The group that this store was bootstrapped or restored with, and a fingerprint of its initial state.
    /// This must not block.
    ///
    /// Nodes with different fingerprints for the same group refuse each other. The empty state has the
    /// fingerprint 0. The default, `None`, matches any origin, as suits a node that joins an existing
    /// cluster.
    fn origin(&self) -> Option<(GroupId, u64)> {
        None
    }

    /// Returns a handle for reading the log from another thread.
    fn reader(&self) -> Self::Reader;

    /// Returns a handle for using snapshots from other threads. Staging or reading one does not block
    /// commits.
    fn snapshots(&self) -> Self::Snapshots;
}

/// The size of the store's file around a call to [`Store::reclaim`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reclaimed {
    /// The size before, in bytes.
    pub before: u64,
    /// The size after, in bytes.
    pub after: u64,
}

/// Reads log entries while another thread writes.
pub trait LogReader: Clone + Send + 'static {
    /// The reader's error type.
    type Error: core::error::Error + Send + Sync + 'static;

    /// Reads the entries that `load` requests. It may return only a prefix of them, but at least one. If they
    /// have since been truncated, the request is stale and the result has no entries.
    ///
    /// # Errors
    /// If the entries cannot be read or are damaged.
    fn load(&self, group: GroupId, load: &Load) -> Result<Loaded, Self::Error>;
}

/// A group's durable state, from which a node starts.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Recovered {
    /// The new incarnation, never used before.
    pub incarnation: Incarnation,
    /// The term and vote.
    pub hard_state: HardState,
    /// The last entry removed by compaction, or [`LogId::ZERO`]. The log starts after it.
    pub base: LogId,
    /// The membership as of `base`.
    pub base_membership: Membership,
    /// The newest snapshot, at or after `base`. It may be `None` only if nothing was compacted.
    pub snapshot: Option<Snapshot>,
    /// The first index of each term in the log, in order.
    pub terms: Vec<TermStart>,
    /// The last index in the log, or that of `base` if the log is empty.
    pub last: Index,
    /// The membership entries after `base`, in order.
    pub memberships: Vec<(Index, Membership)>,
    /// The index that the state machine already reflects: what it applied durably, or the snapshot that the
    /// driver restored before starting. A value below `base` counts as `base`.
    pub applied: Index,
}

impl Recovered {
    /// Returns the state of a new node: an empty log and the given membership.
    ///
    /// The founding nodes of a cluster must all use the same membership. A node that joins later may use any
    /// membership that excludes itself, such as the cluster's current one, and learns the rest from the log.
    #[must_use]
    pub const fn fresh(incarnation: Incarnation, membership: Membership) -> Self {
        Self {
            incarnation,
            hard_state: HardState { term: Term(0), vote: None },
            base: LogId::ZERO,
            base_membership: membership,
            snapshot: None,
            terms: Vec::new(),
            last: Index(0),
            memberships: Vec::new(),
            applied: Index(0),
        }
    }
}

/// The point in the log at which a term's entries start.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TermStart {
    /// The first index of that term.
    pub first: Index,
    /// The term.
    pub term: Term,
}

/// Stores snapshot data, concurrently with the thread that writes the log.
///
/// A snapshot is staged in chunks and then published atomically. The store deletes snapshots that are older
/// than the newest one whose entry is in the log or is its base. It never deletes that one, because the log
/// depends on it, nor any later one, which may be about to be installed.
///
/// A failed sync of a file or directory is as fatal as an error from [`Store::commit`]: all later operations
/// fail. After other errors, such as a full disk, the store may continue, and the snapshot can be staged
/// again.
pub trait Snapshots: Clone + Send + Sync + 'static {
    /// The error type of snapshot operations.
    type Error: core::error::Error + Send + Sync + 'static;
    /// Stages a snapshot.
    type Writer: SnapshotWriter<Error = Self::Error>;
    /// Reads a snapshot.
    type Reader: SnapshotReader<Error = Self::Error>;

    /// Lists the published snapshots of `group` in index order.
    ///
    /// # Errors
    /// If the group does not exist or the list cannot be read.
    fn list(&self, group: GroupId) -> Result<Vec<SnapshotInfo>, Self::Error>;

    /// Starts staging a locally taken snapshot, from its first byte.
    ///
    /// # Errors
    /// If one is already being taken, one exists at the same or a later index, or it cannot be written.
    fn take(&self, group: GroupId, snapshot: &Snapshot) -> Result<Self::Writer, Self::Error>;

    /// Starts staging a snapshot from a peer. An interrupted transfer of *the same* bytes is resumed (see
    /// [`SnapshotWriter::staged`]), and any other partial transfer is deleted. An existing snapshot at the
    /// same entry remains until this one replaces it.
    ///
    /// # Errors
    /// If one is already being received, a later one exists, or it cannot be written.
    fn receive(&self, group: GroupId, info: &SnapshotInfo) -> Result<Self::Writer, Self::Error>;

    /// Opens the published snapshot at `last`, if there is one. It stays readable even if the store deletes
    /// it.
    ///
    /// # Errors
    /// If the snapshot cannot be read or is damaged.
    fn open(&self, group: GroupId, last: LogId) -> Result<Option<Self::Reader>, Self::Error>;

    /// Like [`Snapshots::open`], but reads from the medium instead of a cache where possible. Used for
    /// scrubs.
    ///
    /// # Errors
    /// As [`Snapshots::open`], which the default calls.
    fn open_uncached(&self, group: GroupId, last: LogId) -> Result<Option<Self::Reader>, Self::Error> {
        self.open(group, last)
    }

    /// Verifies every byte of the snapshot at `suspect`, then quarantines all snapshots of `group` that are
    /// known to be damaged. Returns those newly quarantined, each with a description of the damage.
    ///
    /// A quarantined snapshot is no longer listed, opened or recovered, and another can be taken or received
    /// at its index. Its bytes must be kept until a replacement exists. A compaction that it covered may
    /// already be queued, and must still be accepted.
    ///
    /// The default quarantines nothing, which disables repair.
    ///
    /// # Errors
    /// If verification fails for a reason other than damage, such as running out of file descriptors.
    fn quarantine_damaged(
        &self,
        group: GroupId,
        suspect: Option<LogId>,
    ) -> Result<Vec<(LogId, String)>, Self::Error> {
        let _ = (group, suspect);
        Ok(Vec::new())
    }
}

/// Describes a published snapshot.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct SnapshotInfo {
    /// Its position in the log and its membership.
    pub snapshot: Snapshot,
    /// The size of its data in bytes.
    pub bytes: u64,
    /// The CRC-32C of its data. Two snapshots of the same entry can differ, for example if different releases
    /// took them, and a resumed transfer must continue with the same bytes.
    pub checksum: u32,
}

impl SnapshotInfo {
    /// The data of a *marker*: a snapshot that only records that the state machine's own storage has a
    /// [checkpoint](crate::StateMachine::begin_checkpoint) after its entry. It lets the log be compacted, and must
    /// never be sent or restored.
    pub const MARKER: &[u8] = b"quorate marker 1: the state machine's own storage has the state\n";

    /// The CRC-32C of [`SnapshotInfo::MARKER`].
    const MARKER_CHECKSUM: u32 = 0xe774_ab4c;

    /// Returns whether the data has the length and checksum of a [marker](SnapshotInfo::MARKER).
    #[must_use]
    pub const fn is_marker(&self) -> bool {
        self.bytes == Self::MARKER.len() as u64 && self.checksum == Self::MARKER_CHECKSUM
    }
}

/// Stages a snapshot.
///
/// Dropping the writer of a received snapshot keeps at least what [`SnapshotWriter::sync`] made durable, so
/// that the transfer can resume, unless the disk was full. Dropping the writer of a local snapshot discards
/// it.
pub trait SnapshotWriter: Send + 'static {
    /// The writer's error type.
    type Error: core::error::Error + Send + Sync + 'static;

    /// Returns the number of bytes staged, which is the offset of the next write. A resumed transfer starts
    /// above 0.
    fn staged(&self) -> u64;

    /// Appends a chunk of any size.
    ///
    /// # Errors
    /// If the write fails or exceeds the announced size. The writer is unusable afterwards.
    fn write(&mut self, bytes: &[u8]) -> Result<(), Self::Error>;

    /// Makes the staged data durable, up to the last point from which the store can resume. Call this
    /// periodically.
    ///
    /// # Errors
    /// If the data may not be durable.
    fn sync(&mut self) -> Result<(), Self::Error>;

    /// Completes the snapshot. On return it is durable and listed.
    ///
    /// # Errors
    /// If the data differs from what was announced, or may not be durable. The snapshot is not listed then.
    fn publish(self) -> Result<SnapshotInfo, Self::Error>;
}

/// Reads a snapshot at arbitrary offsets.
pub trait SnapshotReader: Send + 'static {
    /// The reader's error type.
    type Error: core::error::Error + Send + Sync + 'static;

    /// Returns the snapshot's description.
    fn info(&self) -> &SnapshotInfo;

    /// Reads into `out` from `offset` and returns the number of bytes read. A short read occurs only at the
    /// end of the data, and reads beyond it return 0. Every byte is verified before it is returned.
    ///
    /// # Errors
    /// If the data cannot be read or is damaged.
    fn read_at(&mut self, offset: u64, out: &mut [u8]) -> Result<usize, Self::Error>;
}
