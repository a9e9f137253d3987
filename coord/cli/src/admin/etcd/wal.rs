//! Checks that etcd's write-ahead log holds no change that its database lacks.
//!
//! A segment is a sequence of frames: a little-endian `u64`, a protobuf [`Record`], and padding. The low 56
//! bits of the number are the record's length, and the next three the padding's. Zero marks the end.
//!
//! Comparing the last index with the database's consistent index is not enough. etcd 3.4 does not save that
//! index for leases, compactions and requests that change nothing, so it lags even after a clean stop. The
//! later entries are therefore replayed on a copy of the state, which they must leave unchanged.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read},
    path::Path,
};

use bytes::Bytes;
use prost::Message;
use quorate_coord_api::pb::{
    command::Author,
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, TxnRequest,
    },
};
use quorate_coord_machine::{Command, Machine};

/// Record types.
const ENTRY: i64 = 2;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

const BEHIND: &str = "its log has changes that its database lacks";

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// The CRC-32C of the data of all records so far.
    #[prost(uint32, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
}

#[derive(Message)]
struct Entry {
    /// 0 for a request, otherwise a membership change.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// The parts of etcd's `InternalRaftRequest` that can change imported data.
#[derive(Message)]
struct Request {
    #[prost(message, optional, tag = "100")]
    header: Option<Header>,
    #[prost(
        oneof = "Change",
        tags = "4, 5, 6, 7, 8, 9, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204"
    )]
    change: Option<Change>,
}

#[derive(Message)]
struct Header {
    #[prost(string, tag = "2")]
    user: String,
}

#[derive(prost::Oneof)]
enum Change {
    #[prost(message, tag = "4")]
    Put(PutRequest),
    #[prost(message, tag = "5")]
    DeleteRange(DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(TxnRequest),
    #[prost(message, tag = "7")]
    Compact(CompactionRequest),
    #[prost(message, tag = "8")]
    LeaseGrant(LeaseGrantRequest),
    #[prost(message, tag = "9")]
    LeaseRevoke(LeaseRevokeRequest),
    #[prost(message, tag = "1000")]
    AuthEnable(()),
    #[prost(message, tag = "1011")]
    AuthDisable(()),
    #[prost(message, tag = "1100")]
    UserAdd(()),
    #[prost(message, tag = "1101")]
    UserDelete(()),
    #[prost(message, tag = "1103")]
    UserChangePassword(()),
    #[prost(message, tag = "1104")]
    UserGrantRole(()),
    #[prost(message, tag = "1105")]
    UserRevokeRole(()),
    #[prost(message, tag = "1200")]
    RoleAdd(()),
    #[prost(message, tag = "1201")]
    RoleDelete(()),
    #[prost(message, tag = "1203")]
    RoleGrantPermission(()),
    #[prost(message, tag = "1204")]
    RoleRevokePermission(()),
}

/// Checks the log in `dir` against `machine`, which has the entries up to `applied`.
pub(super) fn check(dir: &Path, applied: u64, machine: &Machine) -> Result<(), String> {
    let unreadable = |error: io::Error| format!("can't read {}: {error}", dir.display());
    let (mut segments, mut is_closed) = (Vec::new(), true);
    for entry in fs::read_dir(dir).map_err(unreadable)? {
        let name = entry.map_err(unreadable)?.file_name().to_string_lossy().into_owned();
        // etcd preallocates its next segment under such a name, and removes it on a clean stop.
        is_closed &= !name.ends_with(".tmp");
        // The name is the sequence number and the first index, each as 16 hexadecimal digits.
        let first = name.strip_suffix(".wal").and_then(|name| name.split_once('-'));
        if let Some(first) = first.and_then(|(_, first)| u64::from_str_radix(first, 16).ok()) {
            segments.push((name, first));
        }
    }
    segments.sort();
    let start = segments.iter().rposition(|(_, first)| *first <= applied.saturating_add(1));
    let start = start.ok_or_else(|| format!("{} lacks the log after index {applied}", dir.display()))?;
    let mut tail = Tail::after(applied);
    for (name, _) in &segments[start..] {
        let file = File::open(dir.join(name)).map_err(unreadable)?;
        tail.read(BufReader::new(file)).map_err(|why| format!("{why} (segment {name})"))?;
    }
    tail.check(machine, is_closed)
}

/// The entries after the database's consistent index. They include uncommitted ones, because etcd does not
/// sync the commit index before it acknowledges a write.
pub(super) struct Tail {
    applied: u64,
    entries: Vec<Entry>,
}

impl Tail {
    pub(super) const fn after(applied: u64) -> Self {
        Self { applied, entries: Vec::new() }
    }

    /// Reads the next segment.
    pub(super) fn read(&mut self, mut segment: impl Read) -> Result<(), String> {
        let damaged = |_| "its log has a torn or damaged record".to_owned();
        let mut crc = 0;
        while let Some(frame) = frame(&mut segment).map_err(|error| format!("can't read its log: {error}"))? {
            let record = Record::decode(frame).map_err(damaged)?;
            crc = if record.kind == CRC { record.crc } else { crc32c::crc32c_append(crc, &record.data) };
            if crc != record.crc {
                return Err("its log has a record with a wrong checksum".into());
            }
            if record.kind == ENTRY {
                let entry = Entry::decode(record.data).map_err(damaged)?;
                let position = entry.index.saturating_sub(self.applied).saturating_sub(1);
                if position > self.entries.len() as u64 {
                    return Err(BEHIND.into());
                }
                // A new leader's entry replaces those from its index on.
                self.entries.truncate(position as usize);
                if entry.index > self.applied {
                    self.entries.push(entry);
                }
            } else if record.kind == SNAPSHOT {
                let index = Snapshot::decode(record.data).map_err(damaged)?.index;
                if index.saturating_sub(self.applied) > self.entries.len() as u64 {
                    return Err(BEHIND.into());
                }
            }
        }
        Ok(())
    }

    /// Replays the entries. `is_closed` is whether etcd stopped cleanly.
    pub(super) fn check(self, machine: &Machine, is_closed: bool) -> Result<(), String> {
        let mut replayed = machine.clone();
        for entry in self.entries.into_iter().filter(|entry| entry.kind == 0) {
            // As in etcd, anything else is a request of the v2 API.
            let Ok(Request { header, change: Some(change) }) = Request::decode(entry.data) else { continue };
            // After a clean stop, a write that etcd denied must be denied here too.
            let caller = is_closed.then(|| header.map(|header| header.user).unwrap_or_default());
            let (command, user) = match change {
                Change::Put(put) => (Command::Put(put), caller),
                Change::DeleteRange(delete) => (Command::DeleteRange(delete), caller),
                Change::Txn(txn) => (Command::Txn(txn), caller),
                Change::Compact(compact) => (Command::Compact(compact), None),
                Change::LeaseGrant(grant) => (Command::LeaseGrant(grant), None),
                Change::LeaseRevoke(revoke) => (Command::LeaseRevoke(revoke), None),
                // Changes of users and roles can't be replayed, because 3.4 salts passwords as it applies them.
                _ if is_closed => continue,
                _ => return Err(BEHIND.into()),
            };
            let user = user.unwrap_or_else(|| "root".to_owned());
            replayed.apply_as(Some(&Author { user, revision: machine.auth_revision() }), command);
        }
        let summary = |machine: &Machine| (machine.revision(), machine.compacted(), machine.leases());
        if summary(&replayed) == summary(machine) { Ok(()) } else { Err(BEHIND.into()) }
    }
}

/// Reads the next frame's record, or `None` at the end of the segment.
fn frame(segment: &mut impl Read) -> io::Result<Option<Bytes>> {
    let mut head = [0; 8];
    if segment.read(&mut head[..1])? == 0 {
        return Ok(None);
    }
    segment.read_exact(&mut head[1..])?;
    let head = u64::from_le_bytes(head);
    if head == 0 {
        return Ok(None);
    }
    let (len, padding) = (head & (u64::MAX >> 8), (head >> 56) & 7);
    // The length is untrusted, so the buffer grows only as data arrives.
    let mut record = Vec::with_capacity((len + padding).min(64 << 10) as usize);
    if (segment.take(len + padding).read_to_end(&mut record)? as u64) < len + padding {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    record.truncate(len as usize);
    Ok(Some(record.into()))
}
