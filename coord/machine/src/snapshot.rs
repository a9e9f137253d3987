//! Snapshot encoding and decoding.
//!
//! # Format
//!
//! Numbers are little-endian. A `string` is a `u32` length followed by that many bytes.
//!
//! ```text
//! magic       8 bytes   "QRTCOORD"
//! version     u32       6
//! revision    i64       current revision, at least 1
//! compacted   i64       revision of the last compaction, or -1
//! keys        u64       number of keys
//! recoveries  u32       number of recoveries that follow, oldest first
//!   recovery  string    a `ForcedRecovery` from `proto/quorate/coord/v1/command.proto`
//! for each key, in strictly ascending order:
//!   key       string
//!   versions  u32       number of versions that follow, at least 1, oldest first
//!     modified  i64     revision that created this version, from 2 to `revision`
//!     order     u32     number of earlier changes in that revision; (modified, order) strictly increases
//!     is        u8      0: deleted; 1: stored, followed by:
//!       created i64     from 2 to `modified`
//!       version i64     at least 1
//!       lease   i64
//!       value   string
//! leases      string    these four parts are messages from `proto/quorate/coord/v1/state.proto`
//! members     string
//! alarms      string
//! auth        string
//! timeline    string    a `TimelineState`, only if the members have a timeline
//! messaging   strings   each a `Record` from `proto/quorate/messaging/v1/state.proto`, then an empty one
//! digest      u64       `Machine::digest` of the state
//! ```
//!
//! Protobuf messages must be encoded exactly as this release encodes them.
//!
//! Nothing may follow the digest. The encoding is canonical: equal states produce equal bytes, so replicas
//! can be compared by their snapshots. The digest detects any single changed byte, since that always changes
//! an FNV-1a hash. It is weak against larger damage, so snapshot files add stronger checksums.

use bytes::Bytes;
use prost::Message;
use quorate_coord_api::pb::{command::ForcedRecovery, messaging::Record};
use quorate_core::{Frozen, Sink, Source, StateError};

use super::{
    Machine,
    alarm::Alarms,
    auth::Auth,
    hash::Hasher,
    lease::Leases,
    legacy::{self, OLDEST_SNAPSHOT},
    members::Members,
    store::{self, Store, Stored, Version, Versions},
};

const MAGIC: &[u8; 8] = b"QRTCOORD";

/// The format that this release writes.
pub const SNAPSHOT_FORMAT: u32 = 6;

/// Target size of the chunks passed to the sink. Small fields are buffered up to this size, and large values
/// are split at it.
const CHUNK: usize = 64 << 10;

/// An error reading a snapshot. The state machine is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The data does not start with the snapshot magic.
    #[error("not a key-value store snapshot: it does not start with \"QRTCOORD\"")]
    Magic,
    /// The snapshot's format is unsupported.
    #[error("unsupported snapshot format {0}: this release supports {OLDEST_SNAPSHOT} to {SNAPSHOT_FORMAT}")]
    Version(u32),
    /// The data ends early.
    #[error("the snapshot is truncated after {at} bytes")]
    Truncated {
        /// The number of bytes read.
        at: u64,
    },
    /// Extra data follows the snapshot.
    #[error("unexpected data after the end of the snapshot at byte {at}")]
    Trailing {
        /// The length of the snapshot in bytes.
        at: u64,
    },
    /// The snapshot describes an impossible state.
    #[error("the snapshot is inconsistent: {what}, at byte {at}")]
    Inconsistent {
        /// The inconsistency.
        what: &'static str,
        /// The number of bytes read when it was detected.
        at: u64,
    },
    /// The contents do not match the stored digest.
    #[error("the snapshot is damaged: its digest is {written:016x}, but its contents hash to {found:016x}")]
    Digest {
        /// The digest stored in the snapshot.
        written: u64,
        /// The digest computed from the contents.
        found: u64,
    },
    /// Reading from the source failed.
    #[error("cannot read the snapshot: {0}")]
    Read(#[source] StateError),
}

impl Frozen for Machine {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let mut out = Writer { out, chunk: Vec::with_capacity(2 * CHUNK) };
        out.bytes(MAGIC)?;
        out.number(SNAPSHOT_FORMAT.to_le_bytes())?;
        out.number(self.revision().to_le_bytes())?;
        out.number(self.compacted().to_le_bytes())?;
        out.number((self.store.len() as u64).to_le_bytes())?;
        let recoveries: Vec<Vec<u8>> = self.recoveries.iter().map(ForcedRecovery::encode_to_vec).collect();
        out.count(recoveries.len())?;
        recoveries.iter().try_for_each(|recovery| out.string(recovery))?;
        let mut hasher = self.begin_digest();
        for (key, count, versions) in self.store.iter() {
            out.string(key)?;
            out.count(count)?;
            for version in versions {
                version.hash(&mut hasher);
                hasher.number(version.order.into());
                out.number(version.modified.to_le_bytes())?;
                out.number(version.order.to_le_bytes())?;
                let Some(stored) = &version.stored else {
                    out.number([0])?;
                    continue;
                };
                out.number([1])?;
                for number in [stored.created, stored.version, stored.lease] {
                    out.number(number.to_le_bytes())?;
                }
                out.string(stored.value)?;
            }
        }
        recoveries.iter().for_each(|recovery| hasher.bytes(recovery));
        for part in self.parts().into_iter().chain(self.messaging_records()) {
            hasher.bytes(&part);
            out.string(&part)?;
        }
        out.number(hasher.finish().to_le_bytes())?;
        out.end()
    }
}

/// The fixed-size header of a snapshot.
#[doc(alias = "header")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotHead {
    /// The snapshot format.
    pub format: u32,
    /// The current revision.
    pub revision: i64,
    /// The revision of the last compaction; -1 if there was none.
    pub compacted: i64,
    /// The number of keys, including deleted keys that still have history.
    pub keys: u64,
}

impl SnapshotHead {
    /// The size of the header. [`SnapshotHead::read`] reads no more than this.
    pub const BYTES: usize = 36;

    /// Reads the header of a snapshot.
    ///
    /// # Errors
    /// As [`Machine::read_snapshot`].
    pub fn read(source: &mut dyn Source) -> Result<Self, RestoreError> {
        Self::take(&mut Reader::new(source, Self::BYTES))
    }

    fn take(input: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut magic = [0; MAGIC.len()];
        // Input shorter than the magic is reported as a wrong magic.
        if input.fill(&mut magic).map_or_else(cut_short, |()| Ok(false))? || magic != *MAGIC {
            return Err(RestoreError::Magic);
        }
        let format = u32::from_le_bytes(input.array()?);
        if !(OLDEST_SNAPSHOT..=SNAPSHOT_FORMAT).contains(&format) {
            return Err(RestoreError::Version(format));
        }
        let (revision, compacted) = (input.signed()?, input.signed()?);
        input.check(revision >= 1, "the revision is below 1")?;
        input.check(compacted <= revision, "the last compaction is above the revision")?;
        let keys = u64::from_le_bytes(input.array()?);
        Ok(Self { format, revision, compacted, keys })
    }

    /// Reads the header and the forced recoveries that follow it, oldest first.
    ///
    /// # Errors
    /// As [`Machine::read_snapshot`].
    pub fn read_with_recoveries(
        source: &mut dyn Source,
    ) -> Result<(Self, Vec<ForcedRecovery>), RestoreError> {
        let mut input = Reader::new(source, CHUNK);
        let head = Self::take(&mut input)?;
        let recoveries = input.recoveries()?.into_iter().map(|(_, recovery)| recovery).collect();
        Ok((head, recoveries))
    }
}

impl Machine {
    /// Reads a snapshot written by [`Frozen::write`]. Memory use is bounded by the actual input, whatever its
    /// length fields claim.
    ///
    /// # Errors
    /// If the input is not a snapshot, has an unsupported format, is damaged, or cannot be read.
    pub fn read_snapshot(source: &mut dyn Source) -> Result<Self, RestoreError> {
        let mut input = Reader::new(source, CHUNK);
        let head = SnapshotHead::take(&mut input)?;
        let SnapshotHead { revision, compacted, keys, .. } = head;
        let recoveries = input.recoveries()?;
        let mut machine = Self { store: Store::at_revision(revision, compacted), ..Self::new() };
        let mut hasher = machine.begin_digest();
        // Leases come later in the snapshot, so keys are attached afterwards.
        let mut bound = Vec::new();
        let (mut key, mut before, mut value) = (Vec::new(), Vec::new(), Vec::new());
        for n in 0..keys {
            input.string_into(&mut key)?;
            input.check(n == 0 || before < key, "a key is out of order")?;
            let versions = input.versions(&key, &mut value, &head, &mut hasher)?;
            if let Some(current) = versions.current().filter(|current| current.lease() != 0) {
                bound.push((current.lease(), key.clone()));
            }
            machine.store.append(&key, versions);
            std::mem::swap(&mut key, &mut before);
        }
        recoveries.iter().for_each(|(bytes, _)| hasher.bytes(bytes));
        machine.recoveries = recoveries.into_iter().map(|(_, recovery)| recovery).collect();
        machine.leases = input.part(&mut hasher, Leases::of_state, "invalid lease")?;
        machine.members = input.part(&mut hasher, Members::of_list, "invalid member")?;
        machine.alarms = input.part(&mut hasher, Alarms::of_state, "invalid alarm")?;
        machine.auth = input.part(&mut hasher, Auth::of_state, "invalid user or role")?;
        if machine.timeline().number > 0 {
            input.part(&mut hasher, |state| machine.set_timeline_state(state), "invalid timeline")?;
        }
        if legacy::has_messaging_section(head.format) {
            let mut restore = |record: &Record| match record.record {
                Some(_) => machine.messaging.restore(record).map(|()| true),
                None => Some(false),
            };
            while input.part(&mut hasher, &mut restore, "invalid queue, stream or access key")? {}
        }
        for (lease, key) in bound {
            input.check(machine.leases.has(lease), "a key is attached to a missing lease")?;
            machine.leases.bind(lease, &key);
        }
        let (written, found) = (u64::from_le_bytes(input.array()?), hasher.finish());
        if written != found {
            return Err(RestoreError::Digest { written, found });
        }
        input.finish()?;
        Ok(machine)
    }

    /// Encodes the messaging section.
    pub(super) fn messaging_records(&self) -> impl Iterator<Item = Vec<u8>> {
        self.messaging.records().chain([Record::default()]).map(|record| record.encode_to_vec())
    }

    /// Encodes the leases, members, alarms, auth state and timeline.
    pub(super) fn parts(&self) -> Vec<Vec<u8>> {
        let mut parts = vec![
            self.leases.to_state().encode_to_vec(),
            self.members.list().encode_to_vec(),
            self.alarms.to_state().encode_to_vec(),
            self.auth.to_state().encode_to_vec(),
        ];
        parts.extend(self.timeline_state().map(|state| state.encode_to_vec()));
        parts
    }
}

fn cut_short(error: RestoreError) -> Result<bool, RestoreError> {
    match error {
        RestoreError::Truncated { .. } => Ok(true),
        other => Err(other),
    }
}

/// Buffers output into chunks.
struct Writer<'a> {
    out: &'a mut dyn Sink,
    chunk: Vec<u8>,
}

impl Writer<'_> {
    fn bytes(&mut self, mut bytes: &[u8]) -> Result<(), StateError> {
        // Pass large values through in pieces without copying them.
        while self.chunk.len() + bytes.len() >= 2 * CHUNK {
            let (piece, rest) = bytes.split_at(CHUNK.min(bytes.len()));
            self.flush()?;
            self.out.put(piece)?;
            bytes = rest;
        }
        self.chunk.extend_from_slice(bytes);
        if self.chunk.len() >= CHUNK { self.flush() } else { Ok(()) }
    }

    fn number<const N: usize>(&mut self, number: [u8; N]) -> Result<(), StateError> {
        self.bytes(&number)
    }

    fn count(&mut self, count: usize) -> Result<(), StateError> {
        let count = u32::try_from(count).map_err(|_| "cannot write a snapshot field of 4 GiB or more")?;
        self.number(count.to_le_bytes())
    }

    fn string(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        self.count(bytes.len())?;
        self.bytes(bytes)
    }

    fn flush(&mut self) -> Result<(), StateError> {
        if !self.chunk.is_empty() {
            self.out.put(&self.chunk)?;
            self.chunk.clear();
        }
        Ok(())
    }

    fn end(mut self) -> Result<(), StateError> {
        self.flush()
    }
}

/// A buffered reader that decodes snapshot fields.
struct Reader<'a> {
    source: &'a mut dyn Source,
    chunk: Vec<u8>,
    /// The unread part of `chunk`.
    begin: usize,
    end: usize,
    /// Number of bytes consumed.
    at: u64,
}

impl<'a> Reader<'a> {
    /// Creates a reader with a buffer of `chunk` bytes.
    fn new(source: &'a mut dyn Source, chunk: usize) -> Self {
        Self { source, chunk: vec![0; chunk], begin: 0, end: 0, at: 0 }
    }

    /// Reads the forced recoveries, each with its encoded form.
    fn recoveries(&mut self) -> Result<Vec<(Bytes, ForcedRecovery)>, RestoreError> {
        let mut recoveries = Vec::new();
        for _ in 0..self.count()? {
            let bytes = self.string()?;
            let recovery = ForcedRecovery::decode(bytes.clone()).ok();
            let recovery = recovery.filter(|recovery| recovery.encode_to_vec() == bytes);
            let at = self.at;
            let recovery =
                recovery.ok_or(RestoreError::Inconsistent { what: "invalid recovery record", at })?;
            recoveries.push((bytes, recovery));
        }
        Ok(recoveries)
    }

    /// Reads up to `max` bytes. Returns an empty slice only at the end of the input.
    fn some(&mut self, max: usize) -> Result<&[u8], RestoreError> {
        if self.begin == self.end && max > 0 {
            self.begin = 0;
            let read = self.source.read(&mut self.chunk).map_err(RestoreError::Read)?;
            self.end = read.min(self.chunk.len());
        }
        let from = self.begin;
        self.begin = self.end.min(from.saturating_add(max));
        let some = self.chunk.get(from..self.begin).unwrap_or_default();
        self.at = self.at.saturating_add(some.len() as u64);
        Ok(some)
    }

    fn fill(&mut self, mut out: &mut [u8]) -> Result<(), RestoreError> {
        while !out.is_empty() {
            let some = self.some(out.len())?;
            if some.is_empty() {
                return Err(RestoreError::Truncated { at: self.at });
            }
            let (head, rest) = out.split_at_mut(some.len());
            head.copy_from_slice(some);
            out = rest;
        }
        Ok(())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], RestoreError> {
        let mut out = [0; N];
        self.fill(&mut out)?;
        Ok(out)
    }

    fn signed(&mut self) -> Result<i64, RestoreError> {
        Ok(i64::from_le_bytes(self.array()?))
    }

    fn count(&mut self) -> Result<u32, RestoreError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    fn string(&mut self) -> Result<Bytes, RestoreError> {
        let mut out = Vec::new();
        self.string_into(&mut out)?;
        Ok(out.into_boxed_slice().into())
    }

    /// Replaces the contents of `out` with the next string.
    fn string_into(&mut self, out: &mut Vec<u8>) -> Result<(), RestoreError> {
        let len = self.count()? as usize;
        out.clear();
        // The length is untrusted: preallocate at most one chunk.
        out.reserve_exact(len.min(CHUNK));
        while out.len() < len {
            let some = self.some(len - out.len())?;
            if some.is_empty() {
                return Err(RestoreError::Truncated { at: self.at });
            }
            out.extend_from_slice(some);
        }
        Ok(())
    }

    /// Reads the versions of `key`. `value` is a reusable buffer.
    fn versions(
        &mut self,
        key: &[u8],
        value: &mut Vec<u8>,
        head: &SnapshotHead,
        hasher: &mut Hasher,
    ) -> Result<Versions, RestoreError> {
        let count = self.count()?;
        let mut versions: Option<Versions> = None;
        let mut before: Option<(i64, u32)> = None;
        for _ in 0..count {
            let modified = self.signed()?;
            let order = self.count()?;
            let within = (2..=head.revision).contains(&modified) && before < Some((modified, order));
            self.check(within, "a version's revision is out of order or out of range")?;
            before = Some((modified, order));
            let [is] = self.array()?;
            self.check(is <= 1, "a version is neither stored nor deleted")?;
            let stored = if is == 1 {
                let (created, version, lease) = (self.signed()?, self.signed()?, self.signed()?);
                self.check((2..=modified).contains(&created), "a key was created after it was written")?;
                self.check(version >= 1, "a version's number is below 1")?;
                self.string_into(value)?;
                Some(Stored { created, version, value, lease })
            } else {
                None
            };
            let version = Version { key, modified, order, stored };
            version.hash(hasher);
            hasher.number(order.into());
            let record = store::Record::new(&version);
            match &mut versions {
                Some(versions) => versions.push(record),
                None => versions = Some(Versions::new(record)),
            }
        }
        versions.ok_or(RestoreError::Inconsistent { what: "a key has no versions", at: self.at })
    }

    /// Reads one part of the state, which must be canonically encoded.
    fn part<M: Message + Default, P>(
        &mut self,
        hasher: &mut Hasher,
        of_state: impl FnOnce(&M) -> Option<P>,
        what: &'static str,
    ) -> Result<P, RestoreError> {
        let bytes = self.string()?;
        hasher.bytes(&bytes);
        let state = M::decode(bytes.clone()).ok().filter(|state| state.encode_to_vec() == bytes);
        let part = state.as_ref().and_then(of_state);
        part.ok_or(RestoreError::Inconsistent { what, at: self.at })
    }

    const fn check(&self, holds: bool, what: &'static str) -> Result<(), RestoreError> {
        if holds { Ok(()) } else { Err(RestoreError::Inconsistent { what, at: self.at }) }
    }

    /// Checks that no data follows.
    fn finish(mut self) -> Result<(), RestoreError> {
        let at = self.at;
        if self.some(1)?.is_empty() { Ok(()) } else { Err(RestoreError::Trailing { at }) }
    }
}
