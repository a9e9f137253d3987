//! The format of the database's records: keys, values and checksums.
//!
//! There are two tables. `log` maps (group, first index) to a run of entries: a header followed by the
//! unmodified block. `groups` maps (group, kind) to the group's other state. Every value starts with its
//! format version and contains a CRC-32C of both key and value, so a value under the wrong key is detected
//! too.

use bytes::Bytes;
use quorate_core::{BlockError, GroupId};
use quorate_core::{HardState, Incarnation, Index, LogId, Membership, Run, Term};
use redb::TableDefinition;

use crate::file::header::Cursor;

/// (group, first index), big-endian so that keys sort numerically.
pub(crate) type LogKey = [u8; 16];
/// (group, kind).
pub(crate) type GroupKey = [u8; 9];

pub(crate) const LOG: TableDefinition<'static, &LogKey, &[u8]> = TableDefinition::new("log");
pub(crate) const GROUPS: TableDefinition<'static, &GroupKey, &[u8]> = TableDefinition::new("groups");

/// The record version that this release writes.
const VERSION: u8 = 1;
/// The record versions that this release reads.
pub(crate) const KNOWN: &str = "1";

const KIND_BASE: u8 = 0;
const KIND_STATE: u8 = 1;
const KIND_REMOVED: u8 = 3;
/// The key of the number of a commit that changed no group, such as a bootstrap without groups.
pub(crate) const COMMIT_KEY: GroupKey = [0, 0, 0, 0, 0, 0, 0, 0, 2];
/// The key of the store's [`Metadata`].
pub(crate) const METADATA_KEY: GroupKey = [0, 0, 0, 0, 0, 0, 0, 0, 4];

/// The size of the header before a run's block.
pub(crate) const RUN_HEADER: usize = 44;
const STATE_LEN: usize = 4 + 6 * 8 + 8 + 4;
const REMOVED_LEN: usize = 4 + 2 * 8 + 4;

const FLAG_MEMBERSHIP: u8 = 1;

/// The reason why a record is unusable.
#[derive(Debug)]
pub(crate) enum RecordError {
    /// It has an unknown version.
    Version(u8),
    /// It is corrupt.
    Damaged(String),
}

impl From<&str> for RecordError {
    fn from(what: &str) -> Self {
        Self::Damaged(what.to_owned())
    }
}

pub(crate) fn log_key(group: GroupId, first: Index) -> LogKey {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&group.0.to_be_bytes());
    key[8..].copy_from_slice(&first.0.to_be_bytes());
    key
}

/// Returns the index in a log key.
pub(crate) fn index_of(key: &LogKey) -> Index {
    let [.., a, b, c, d, e, f, g, h] = *key;
    Index(u64::from_be_bytes([a, b, c, d, e, f, g, h]))
}

/// Returns the key of a group's [`State`].
pub(crate) fn state_key(group: GroupId) -> GroupKey {
    group_key(group, KIND_STATE)
}

/// Returns the key of a group's [`Base`].
pub(crate) fn base_key(group: GroupId) -> GroupKey {
    group_key(group, KIND_BASE)
}

/// Returns the key of a group's [tombstone](Removed).
pub(crate) fn removed_key(group: GroupId) -> GroupKey {
    group_key(group, KIND_REMOVED)
}

/// The kind of a record in the `groups` table, as given by its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// A [`State`]. Every group has one.
    State(GroupId),
    /// A [`Removed`].
    Removed(GroupId),
    /// A [`Base`], which accompanies a state, or a store-wide record.
    Other,
}

pub(crate) fn kind_of(key: &GroupKey) -> Kind {
    let [a, b, c, d, e, f, g, h, kind] = *key;
    let group = GroupId(u64::from_be_bytes([a, b, c, d, e, f, g, h]));
    match kind {
        KIND_STATE => Kind::State(group),
        KIND_REMOVED => Kind::Removed(group),
        _ => Kind::Other,
    }
}

fn group_key(group: GroupId, kind: u8) -> GroupKey {
    let mut key = [kind; 9];
    key[..8].copy_from_slice(&group.0.to_be_bytes());
    key
}

/// A group's state apart from its entries. It is written when the term, vote, incarnation or commit hint
/// changes, or entries are removed. Appends do not rewrite it, because each run records its own commit
/// number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct State {
    /// The number of the commit that wrote this record.
    pub(crate) commit: u64,
    /// The group's latest incarnation.
    pub(crate) incarnation: Incarnation,
    /// The term and vote.
    pub(crate) hard_state: HardState,
    /// The last entry as of that commit. Runs of later commits may follow it.
    pub(crate) last: LogId,
    /// The commit hint, or 0.
    pub(crate) hint: Index,
}

impl State {
    pub(crate) fn encode(&self, group: GroupId) -> [u8; STATE_LEN] {
        let mut value = [0; STATE_LEN];
        value[0] = VERSION;
        let numbers = [
            self.commit,
            self.incarnation.0,
            self.hard_state.term.0,
            self.hard_state.vote.map_or(0, |vote| vote.0),
            self.last.term.0,
            self.last.index.0,
            self.hint.0,
        ];
        for (to, number) in value[4..].chunks_exact_mut(8).zip(numbers) {
            to.copy_from_slice(&number.to_le_bytes());
        }
        let body = STATE_LEN - 4;
        let sum = checksum(&state_key(group), &[&value[..body]]);
        value[body..].copy_from_slice(&sum.to_le_bytes());
        value
    }

    pub(crate) fn decode(group: GroupId, value: &[u8]) -> Result<Self, RecordError> {
        let mut rest = checked(&state_key(group), value)?;
        let mut parse = || {
            Some(Self {
                commit: rest.u64()?,
                incarnation: Incarnation(rest.u64()?),
                hard_state: HardState { term: Term(rest.u64()?), vote: rest.vote()? },
                last: LogId::new(Term(rest.u64()?), Index(rest.u64()?)),
                hint: Index(rest.u64()?),
            })
        };
        parse().ok_or_else(|| "its state is truncated".into())
    }
}

/// The start of a group's log. A snapshot at or after it must exist, unless it is zero.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Base {
    /// The last entry removed by compaction.
    pub(crate) id: LogId,
    /// The membership as of that entry.
    pub(crate) membership: Membership,
}

impl Base {
    pub(crate) fn encode(&self, group: GroupId) -> Vec<u8> {
        let membership = self.membership.encode();
        let mut value = vec![VERSION, 0, 0, 0];
        value.extend_from_slice(&self.id.term.0.to_le_bytes());
        value.extend_from_slice(&self.id.index.0.to_le_bytes());
        value.extend_from_slice(&membership);
        let sum = checksum(&base_key(group), &[&value]);
        value.extend_from_slice(&sum.to_le_bytes());
        value
    }

    pub(crate) fn decode(group: GroupId, value: &[u8]) -> Result<Self, RecordError> {
        let mut rest = checked(&base_key(group), value)?;
        let (Some(term), Some(index)) = (rest.u64(), rest.u64()) else {
            return Err("its base record is truncated".into());
        };
        let membership =
            Membership::decode(rest.0).map_err(|error| RecordError::Damaged(error.to_string()))?;
        Ok(Self { id: LogId::new(Term(term), Index(index)), membership })
    }
}

/// The tombstone of a removed group, which prevents creating it again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Removed {
    /// The number of the commit that removed the group.
    pub(crate) commit: u64,
    /// The group's last incarnation.
    pub(crate) incarnation: Incarnation,
}

impl Removed {
    pub(crate) fn encode(self, group: GroupId) -> [u8; REMOVED_LEN] {
        let mut value = [0; REMOVED_LEN];
        value[0] = VERSION;
        value[4..12].copy_from_slice(&self.commit.to_le_bytes());
        value[12..20].copy_from_slice(&self.incarnation.0.to_le_bytes());
        let sum = checksum(&removed_key(group), &[&value[..20]]);
        value[20..].copy_from_slice(&sum.to_le_bytes());
        value
    }

    pub(crate) fn decode(group: GroupId, value: &[u8]) -> Result<Self, RecordError> {
        let mut rest = checked(&removed_key(group), value)?;
        let mut parse = || Some(Self { commit: rest.u64()?, incarnation: Incarnation(rest.u64()?) });
        parse().ok_or_else(|| "its tombstone is truncated".into())
    }
}

/// Store-wide metadata.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Metadata {
    /// See [`Store::origin`](quorate_core::Store::origin).
    pub(crate) origin: Option<(GroupId, u64)>,
    /// See [`Store::metadata`](quorate_core::Store::metadata).
    pub(crate) bytes: Vec<u8>,
}

impl Metadata {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (group, fingerprint) = self.origin.unwrap_or_default();
        let mut value = vec![VERSION, 0, 0, 0, u8::from(self.origin.is_some())];
        value.extend_from_slice(&group.0.to_le_bytes());
        value.extend_from_slice(&fingerprint.to_le_bytes());
        value.extend_from_slice(&self.bytes);
        value.extend_from_slice(&checksum(&METADATA_KEY, &[&value]).to_le_bytes());
        value
    }

    pub(crate) fn decode(value: &[u8]) -> Result<Self, RecordError> {
        let mut rest = checked(&METADATA_KEY, value)?;
        let (Some([known]), Some(group), Some(fingerprint)) = (rest.take(), rest.u64(), rest.u64()) else {
            return Err("the metadata record is truncated".into());
        };
        Ok(Self { origin: (known != 0).then_some((GroupId(group), fingerprint)), bytes: rest.0.to_vec() })
    }
}

/// Encodes the number of a commit that changed no group.
pub(crate) fn encode_commit(commit: u64) -> [u8; 16] {
    let mut value = [0; 16];
    value[0] = VERSION;
    value[4..12].copy_from_slice(&commit.to_le_bytes());
    let sum = checksum(&COMMIT_KEY, &[&value[..12]]);
    value[12..].copy_from_slice(&sum.to_le_bytes());
    value
}

pub(crate) fn decode_commit(value: &[u8]) -> Result<u64, RecordError> {
    checked(&COMMIT_KEY, value)?.u64().ok_or_else(|| "the commit number is truncated".into())
}

/// Verifies a record's leading version and trailing checksum, and returns the fields between them.
fn checked<'a>(key: &[u8], value: &'a [u8]) -> Result<Cursor<'a>, RecordError> {
    let version = *value.first().ok_or("a record is empty")?;
    if version != VERSION {
        return Err(RecordError::Version(version));
    }
    let (body, sum) = value.split_last_chunk::<4>().ok_or("a record is truncated")?;
    if checksum(key, &[body]) != u32::from_le_bytes(*sum) {
        return Err("the checksum of a record does not match".into());
    }
    Ok(Cursor(body.get(4..).unwrap_or_default()))
}

/// The header of a stored run. Recovery needs nothing else, unless the run contains a membership.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RunHeader {
    /// The number of the commit that wrote the run.
    pub(crate) commit: u64,
    pub(crate) term: Term,
    pub(crate) first: Index,
    pub(crate) count: u32,
    pub(crate) has_membership: bool,
}

impl RunHeader {
    /// Returns the id of the run's last entry.
    pub(crate) fn last_id(&self) -> LogId {
        LogId::new(self.term, self.first.plus(u64::from(self.count)).prev())
    }

    /// Returns whether the run contains this entry.
    pub(crate) fn holds(&self, id: LogId) -> bool {
        id.term == self.term && (self.first..=self.last_id().index).contains(&id.index)
    }
}

/// Encodes a run, whose block is given in parts, into `value`, which must have exactly the right size.
pub(crate) fn encode_run(group: GroupId, header: RunHeader, block: &[Bytes], value: &mut [u8]) {
    let len: usize = block.iter().map(Bytes::len).sum();
    debug_assert_eq!(value.len(), RUN_HEADER + len, "the value was reserved for this run");
    let mut head = Vec::with_capacity(RUN_HEADER);
    head.extend_from_slice(&[VERSION, if header.has_membership { FLAG_MEMBERSHIP } else { 0 }, 0, 0]);
    head.extend_from_slice(&header.count.to_le_bytes());
    head.extend_from_slice(&header.commit.to_le_bytes());
    head.extend_from_slice(&header.term.0.to_le_bytes());
    head.extend_from_slice(&header.first.0.to_le_bytes());
    head.extend_from_slice(&(len as u64).to_le_bytes());
    let mut sum = checksum(&log_key(group, header.first), &[&head]);
    for part in block {
        sum = crc32c::crc32c_append(sum, part);
    }
    head.extend_from_slice(&sum.to_le_bytes());
    let (front, mut rest) = value.split_at_mut(RUN_HEADER);
    front.copy_from_slice(&head);
    for part in block {
        let (to, after) = rest.split_at_mut(part.len());
        to.copy_from_slice(part);
        rest = after;
    }
}

/// Verifies a stored run's checksum, and returns its header and block.
pub(crate) fn check_run(
    group: GroupId,
    first: Index,
    value: &[u8],
) -> Result<(RunHeader, &[u8]), RecordError> {
    let version = *value.first().ok_or("the record is empty")?;
    if version != VERSION {
        return Err(RecordError::Version(version));
    }
    let (head, block) = value.split_at_checked(RUN_HEADER).ok_or("the record is truncated")?;
    let (fields, sum) = head.split_last_chunk::<4>().ok_or("the record is truncated")?;
    if checksum(&log_key(group, first), &[fields, block]) != u32::from_le_bytes(*sum) {
        return Err("the checksum does not match".into());
    }
    let mut rest = Cursor(fields);
    let mut parse = || {
        let ([_, flags, ..], count, commit) = (rest.take::<4>()?, rest.u32()?, rest.u64()?);
        let (term, at, len) = (Term(rest.u64()?), Index(rest.u64()?), rest.u64()?);
        let header =
            RunHeader { commit, term, first: at, count, has_membership: flags & FLAG_MEMBERSHIP != 0 };
        Some((header, len))
    };
    let (header, len) = parse().ok_or("the record is truncated")?;
    if header.first != first || len != block.len() as u64 || header.count == 0 {
        return Err("the header contradicts its key or its length".into());
    }
    Ok((header, block))
}

/// Verifies and decodes a stored run.
pub(crate) fn decode_run(group: GroupId, first: Index, value: &[u8]) -> Result<Run, RecordError> {
    let (header, block) = check_run(group, first, value)?;
    let run = Run::parse(header.term, first, Bytes::copy_from_slice(block))
        .map_err(|error: BlockError| RecordError::Damaged(error.to_string()))?;
    if run.count() != u64::from(header.count) {
        return Err("the header contradicts the number of entries".into());
    }
    Ok(run)
}

fn checksum(key: &[u8], parts: &[&[u8]]) -> u32 {
    parts.iter().fold(crc32c::crc32c(key), |sum, part| crc32c::crc32c_append(sum, part))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::NodeId;

    const GROUP: GroupId = GroupId(3);

    fn every_flip(value: &[u8], whole: impl Fn(&[u8]) -> bool) {
        assert!(whole(value));
        let mut flipped = value.to_vec();
        for bit in 0..value.len() * 8 {
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!whole(&flipped), "bit {bit}");
            flipped[bit / 8] ^= 1 << (bit % 8);
        }
        for len in 0..value.len() {
            assert!(!whole(&value[..len]), "cut to {len}");
        }
    }

    #[test]
    fn detects_bit_flips_and_truncation_in_every_record() {
        let state = State {
            commit: 9,
            incarnation: Incarnation(2),
            hard_state: HardState { term: Term(7), vote: Some(NodeId(1)) },
            last: LogId::new(Term(6), Index(12)),
            hint: Index(11),
        };
        let metadata = Metadata { origin: Some((GROUP, 7)), bytes: b"runs".to_vec() };
        every_flip(&metadata.encode(), |value| Metadata::decode(value).is_ok_and(|found| found == metadata));
        every_flip(&state.encode(GROUP), |value| {
            State::decode(GROUP, value).is_ok_and(|found| found == state)
        });
        let base = Base { id: LogId::new(Term(1), Index(4)), membership: Membership::of_voters([NodeId(1)]) };
        every_flip(&base.encode(GROUP), |value| Base::decode(GROUP, value).is_ok_and(|found| found == base));
        let removed = Removed { commit: 8, incarnation: Incarnation(3) };
        every_flip(&removed.encode(GROUP), |value| {
            Removed::decode(GROUP, value).is_ok_and(|found| found == removed)
        });
        every_flip(&encode_commit(77), |value| decode_commit(value).is_ok_and(|found| found == 77));
        let run = Run::commands(Term(2), Index(5), &[b"one".as_slice(), b"", b"three"]).unwrap();
        every_flip(&encoded(&run), |value| {
            decode_run(GROUP, Index(5), value).is_ok_and(|found| found == run)
        });
    }

    #[test]
    fn detects_a_record_stored_under_the_wrong_key() {
        let run = Run::commands(Term(2), Index(5), &[b"x"]).unwrap();
        let value = encoded(&run);
        assert!(decode_run(GROUP, Index(6), &value).is_err());
        assert!(decode_run(GroupId(4), Index(5), &value).is_err());
    }

    #[test]
    fn unknown_version_is_distinguished_from_damage() {
        let mut value = encoded(&Run::noop(Term(2), Index(5)));
        value[0] = 2;
        assert!(matches!(check_run(GROUP, Index(5), &value), Err(RecordError::Version(2))));
    }

    #[test]
    fn keys_sort_by_group_then_index() {
        assert!(log_key(GroupId(1), Index(u64::MAX)) < log_key(GroupId(2), Index(0)));
        assert!(log_key(GroupId(1), Index(255)) < log_key(GroupId(1), Index(256)));
        assert_eq!(index_of(&log_key(GROUP, Index(1 << 40))), Index(1 << 40));
        assert_eq!(kind_of(&state_key(GROUP)), Kind::State(GROUP));
        assert_eq!(kind_of(&removed_key(GROUP)), Kind::Removed(GROUP));
        assert_eq!([base_key(GROUP), COMMIT_KEY].map(|key| kind_of(&key)), [Kind::Other; 2]);
    }

    fn encoded(run: &Run) -> Vec<u8> {
        let mut value = vec![0; RUN_HEADER + run.bytes()];
        let count = u32::try_from(run.count()).unwrap();
        let header = RunHeader {
            commit: 8,
            term: run.term(),
            first: run.first(),
            count,
            has_membership: run.has_membership(),
        };
        encode_run(GROUP, header, &[run.block().clone()], &mut value);
        value
    }
}
