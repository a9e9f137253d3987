//! The journal: a write-ahead log for append-only commits, which are later flushed into the database in
//! bulk.
//!
//! redb is a copy-on-write B-tree, and each of its commits writes about six pages scattered over the file. A
//! journal commit is the fast path: one sequential write and the watermark. See
//! `docs/decisions/0023-write-ahead-log.md`.
//!
//! The journal lies between the file header and the database, so one `fdatasync` covers all three. Each
//! record is one commit:
//!
//! | Offset | Contents |
//! | --- | --- |
//! | 0 | the record's length, including this field |
//! | 4 | CRC-32C of the rest of the record |
//! | 8 | the commit number |
//! | 16 | the writes, then the commit hints |
//! | after the record | four zero bytes (an invalid length), until the next record overwrites them |
//!
//! Replay accepts records with consecutive commit numbers that continue from the database's newest commit. It
//! stops at the first record that is out of sequence, which is stale, or invalid, which was torn. If that
//! record was acknowledged and later damaged, the watermark reveals the loss.
//!
//! The zeros keep stale bytes from directly following the newest record. Those bytes contain commands, which
//! a client could have crafted to look like the next record.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use quorate_core::{GroupId, HardState, Index, NodeId, Run, Term, Write};
use redb::{Database, Durability, StorageBackend};

use crate::{
    Damage, Error, Lost, RedbStore,
    database::{
        record::{GROUPS, LOG, RUN_HEADER, RunHeader, decode_run, encode_run, state_key},
        recovery::bad_entry,
        writer::{Changed, LogTable, Staged, regresses},
    },
    error::from_redb,
    file::header::{Cursor, HEADER_LEN},
    store::Group,
};

/// The size of a record's header: length, checksum and commit number.
const HEAD: usize = 16;

/// The terminator after the newest record.
const END: [u8; 4] = [0; 4];

/// Follows the group id of a commit hint, where a write has 0 or 1 for whether it has a hard state.
const HINT: u8 = 2;

/// The unit that a disk writes atomically.
const SECTOR: u64 = 512;

/// Larger commits bypass the journal. Saving six pages matters little when their data would be written twice,
/// and they would fill the journal every few commits, making other writes wait for the journal flush.
const LARGE: usize = 96 << 10;

/// The journal's write position, and the changes that are not yet flushed.
#[derive(Debug)]
pub(crate) struct Journal {
    /// The capacity in bytes; 0 if the journal is disabled.
    len: u64,
    /// The offset of the next record.
    at: u64,
    tail: Tail,
}

/// An in-memory copy of the changes that are not yet flushed, shared with readers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tail(Arc<RwLock<Additions>>);

pub(crate) type Additions = BTreeMap<GroupId, Added>;

/// One group's changes in the journal.
#[derive(Clone, Debug, Default)]
pub(crate) struct Added {
    pub(crate) runs: Vec<Run>,
    /// The term, vote or commit hint changed too.
    state: bool,
}

impl Tail {
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Additions> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hold this across a journal flush's commit and the clearing of the tail, so that readers see both or
    /// neither.
    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, Additions> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Journal {
    /// Returns an empty journal that uses most of `len` bytes, depending on the node.
    ///
    /// Replicas write the same entries. With equal capacities they would all flush at the same commit, and no
    /// majority could acknowledge it sooner.
    pub(crate) fn new(len: u32, node: NodeId) -> Self {
        let unused = u64::from(len / 32).saturating_mul(node.0.saturating_sub(1) % 8);
        Self { len: u64::from(len).saturating_sub(unused), at: 0, tail: Tail::default() }
    }

    pub(crate) const fn tail(&self) -> &Tail {
        &self.tail
    }

    /// Restarts at the beginning after a journal flush.
    pub(crate) const fn reset(&mut self) {
        self.at = 0;
    }
}

impl RedbStore {
    /// Commits `writes` to the journal if they are append-only, small, and fit. Returns whether it did.
    pub(crate) fn try_journal(&mut self, writes: &[Write]) -> Result<bool, Error> {
        let adds = |write: &Write| write.rebase.is_none() && write.truncate.is_none();
        let large = || writes.iter().map(Write::bytes).sum::<usize>() > LARGE;
        if self.journal.len == 0 || !writes.iter().all(adds) || large() {
            return Ok(false);
        }
        let number = self.commit.saturating_add(1);
        let mut staged = Staged::new(&self.groups, &self.removed, &self.file, number, &self.catalog);
        writes.iter().try_for_each(|write| staged.check(write))?;
        staged.hints(&self.hints)?;
        let changed: Vec<_> =
            staged.changed.into_iter().map(|(group, changed)| (group, changed.group)).collect();
        let mut record = encode(self.journal.at, number, writes, &self.hints);
        let end = self.journal.at.saturating_add(record.len() as u64);
        if end > self.journal.len {
            return Ok(false);
        }
        record.extend_from_slice(&END);
        let io = |source| Error::Io { doing: "writing a commit into the journal", source };
        self.medium.write(HEADER_LEN.saturating_add(self.journal.at), &record).map_err(io)?;
        self.medium.sync_data().map_err(io)?;
        self.journal.at = end;
        for group in self.hints.keys() {
            self.journal.tail.write().entry(*group).or_default().state = true;
        }
        self.acknowledge(number, changed, &BTreeMap::new())?;
        let mut tail = self.journal.tail.write();
        for write in writes {
            tail.entry(write.receipt().group()).or_default().add(write.hard_state, write.entries.iter());
        }
        Ok(true)
    }

    /// Moves the journal's contents into the database.
    pub(crate) fn flush_journal(&mut self) -> Result<(), Error> {
        if self.journal.tail.read().is_empty() {
            return Ok(());
        }
        self.poison_on_error(|store| store.transact(|_, _| Ok(())))
    }
}

impl Added {
    fn add<'a>(&mut self, hard_state: Option<HardState>, runs: impl Iterator<Item = &'a Run>) {
        self.state |= hard_state.is_some();
        self.runs.extend(runs.cloned());
    }

    /// Writes these entries to the `log` table. The group's in-memory state already includes them.
    pub(crate) fn write_to(&self, changed: &mut Changed<'_>, log: &mut LogTable<'_>) -> Result<(), Error> {
        changed.state_changed |= self.state;
        self.runs.iter().try_for_each(|run| changed.append(log, run))
    }
}

/// Encodes a commit's record, to be written at offset `at` in the journal.
fn encode(at: u64, number: u64, writes: &[Write], hints: &BTreeMap<GroupId, Index>) -> Vec<u8> {
    let mut record = vec![0; 8];
    record.extend_from_slice(&number.to_le_bytes());
    for write in writes {
        let group = write.receipt().group();
        record.extend_from_slice(&group.0.to_le_bytes());
        record.push(u8::from(write.hard_state.is_some()));
        if let Some(HardState { term, vote }) = write.hard_state {
            record.extend_from_slice(&term.0.to_le_bytes());
            record.extend_from_slice(&vote.map_or(0, |vote| vote.0).to_le_bytes());
        }
        record.extend_from_slice(&u32::try_from(write.entries.len()).unwrap_or(u32::MAX).to_le_bytes());
        for run in &write.entries {
            let len = RUN_HEADER.saturating_add(run.bytes());
            record.extend_from_slice(&run.first().0.to_le_bytes());
            record.extend_from_slice(&(len as u64).to_le_bytes());
            let at = record.len();
            record.resize(at.saturating_add(len), 0);
            let header = RunHeader {
                commit: number,
                term: run.term(),
                first: run.first(),
                count: u32::try_from(run.count()).unwrap_or(u32::MAX),
                has_membership: run.has_membership(),
            };
            let value = record.get_mut(at..).unwrap_or_default();
            encode_run(group, header, std::slice::from_ref(run.block()), value);
        }
    }
    for (group, hint) in hints {
        record.extend_from_slice(&group.0.to_le_bytes());
        record.push(HINT);
        record.extend_from_slice(&hint.0.to_le_bytes());
    }
    // The terminator must share the record's last sector, so that a power failure keeps both or neither. If
    // it would not, pad the record with an empty write.
    let within = at.saturating_add(record.len() as u64) % SECTOR;
    if let Some(group) =
        writes.iter().map(|write| write.receipt().group()).chain(hints.keys().copied()).next()
        && !(1..=SECTOR - END.len() as u64).contains(&within)
    {
        record.extend_from_slice(&group.0.to_le_bytes());
        record.extend_from_slice(&[0; 5]);
    }
    let len = u32::try_from(record.len()).unwrap_or(u32::MAX).to_le_bytes();
    let sum = crc32c::crc32c(record.get(8..).unwrap_or_default()).to_le_bytes();
    record.splice(..8, len.into_iter().chain(sum));
    record
}

/// Replays the journal after an unclean shutdown. This advances `groups` and `commit` from the database's
/// state to the state at shutdown, and returns the changes that must be flushed.
pub(crate) fn replay(
    medium: &dyn StorageBackend,
    len: u32,
    name: &str,
    groups: &mut BTreeMap<GroupId, Group>,
    commit: &mut u64,
) -> Result<Additions, Error> {
    let mut added = Additions::new();
    let (mut at, end) = (HEADER_LEN, HEADER_LEN.saturating_add(u64::from(len)));
    while let Some((number, writes)) = read_record(medium, at, end)? {
        if number > commit.saturating_add(1) && at == HEADER_LEN {
            // A record is written only after the previous commit was acknowledged, so the database has lost
            // that commit.
            let (acknowledged, found) = (number.saturating_sub(1), *commit);
            return Err(
                Box::new(Lost { file: name.to_owned(), acknowledged, found, facts: Vec::new() }).into()
            );
        }
        if number != commit.saturating_add(1) {
            break;
        }
        replay_record(&writes, name, groups, &mut added)?;
        *commit = number;
        at = at.saturating_add((HEAD as u64).saturating_add(writes.len() as u64));
    }
    Ok(added)
}

/// Returns the entries of `group` in the consecutive intact records after commit `flushed`, for a damaged store.
pub(crate) fn runs_after(medium: &dyn StorageBackend, len: u32, group: GroupId, flushed: u64) -> Vec<Run> {
    let (mut at, end) = (HEADER_LEN, HEADER_LEN.saturating_add(u64::from(len)));
    let (mut runs, mut previous) = (Vec::new(), None);

    while let Ok(Some((number, writes))) = read_record(medium, at, end) {
        let is_next = previous.map_or(number > flushed, |previous: u64| number == previous.saturating_add(1));
        if !is_next {
            break;
        }

        let mut rest = Cursor(&writes);
        while !rest.0.is_empty() {
            if parse_hint(&mut rest).is_none() {
                let Ok((id, _, written)) = parse_write(&mut rest, "") else { return runs };
                runs.extend(written.into_iter().filter(|_| id == group));
            }
        }
        previous = Some(number);
        at = at.saturating_add((HEAD as u64).saturating_add(writes.len() as u64));
    }
    runs
}

/// Returns the commit number and body of the record at `at`, if it is valid.
fn read_record(medium: &dyn StorageBackend, at: u64, end: u64) -> Result<Option<(u64, Vec<u8>)>, Error> {
    let io = |source| Error::Io { doing: "reading the journal", source };
    let room = end.saturating_sub(at);
    if room < HEAD as u64 {
        return Ok(None);
    }
    let mut head = [0; HEAD];
    medium.read(at, &mut head).map_err(io)?;
    let mut rest = Cursor(&head);
    let (Some(len), Some(sum), Some(number)) = (rest.u32(), rest.u32(), rest.u64()) else { return Ok(None) };
    let Some(len) = (len as usize).checked_sub(HEAD).filter(|_| u64::from(len) <= room) else {
        return Ok(None);
    };
    let mut writes = vec![0; len];
    medium.read(at.saturating_add(HEAD as u64), &mut writes).map_err(io)?;
    let found = crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), &writes);
    Ok((found == sum).then_some((number, writes)))
}

/// Applies one record to the in-memory state of its groups.
fn replay_record(
    writes: &[u8],
    name: &str,
    groups: &mut BTreeMap<GroupId, Group>,
    added: &mut Additions,
) -> Result<(), Error> {
    let mut rest = Cursor(writes);
    while !rest.0.is_empty() {
        if let Some((id, hint)) = parse_hint(&mut rest) {
            groups.get_mut(&id).ok_or_else(|| damaged(name, id, "a commit hint has no group"))?.hint = hint;
            added.entry(id).or_default().state = true;
            continue;
        }
        let (id, hard_state, runs) = parse_write(&mut rest, name)?;
        let group = groups.get_mut(&id).ok_or_else(|| damaged(name, id, "there is no such group"))?;
        if hard_state.is_some_and(|new| regresses(group.hard_state, new)) {
            return Err(damaged(name, id, "a record lowers the term or changes the vote"));
        }
        group.hard_state = hard_state.unwrap_or(group.hard_state);
        for run in &runs {
            if run.first() != group.last.index.next() {
                return Err(damaged(name, id, "its entries do not follow those of the log"));
            }
            group.last = run.last_id();
        }
        added.entry(id).or_default().add(hard_state, runs.iter());
    }
    Ok(())
}

/// Consumes a commit hint, if that is what comes next.
fn parse_hint(rest: &mut Cursor<'_>) -> Option<(GroupId, Index)> {
    let mut ahead = Cursor(rest.0);
    let (group, [HINT], hint) = (ahead.u64()?, ahead.take()?, ahead.u64()?) else { return None };
    *rest = ahead;
    Some((GroupId(group), Index(hint)))
}

type Written = (GroupId, Option<HardState>, Vec<Run>);

fn parse_write(rest: &mut Cursor<'_>, name: &str) -> Result<Written, Error> {
    let short = |group| damaged(name, group, "a record is truncated");
    let group = GroupId(rest.u64().ok_or_else(|| short(GroupId(0)))?);
    let mut parse = || {
        let [has_state] = rest.take()?;
        let state = if has_state == 0 {
            None
        } else {
            Some(HardState { term: Term(rest.u64()?), vote: rest.vote()? })
        };
        Some((state, rest.u32()?))
    };
    let (state, count) = parse().ok_or_else(|| short(group))?;
    let mut runs = Vec::new();
    for _ in 0..count {
        let (first, len) = rest.u64().zip(rest.u64()).ok_or_else(|| short(group))?;
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let (value, after) = rest.0.split_at_checked(len).ok_or_else(|| short(group))?;
        rest.0 = after;
        let first = Index(first);
        runs.push(decode_run(group, first, value).map_err(|bad| bad_entry(name, group, first, bad))?);
    }
    Ok((group, state, runs))
}

/// The error for a record that has a valid checksum but contents that no release writes.
fn damaged(name: &str, group: GroupId, what: &str) -> Error {
    let what = format!("its journal: {what}");
    Box::new(Damage { file: name.to_owned(), group: Some(group), index: None, what }).into()
}

/// Flushes the changes found by [`replay`] into the database, as commit `number`.
pub(crate) fn flush_replayed(
    db: &Database,
    name: &str,
    number: u64,
    groups: &BTreeMap<GroupId, Group>,
    added: &Additions,
) -> Result<(), Error> {
    let failed = |error: redb::Error| from_redb(name, "flushing the journal", error);
    let mut txn = db.begin_write().map_err(|error| failed(error.into()))?;
    txn.set_durability(Durability::Immediate).map_err(|error| failed(error.into()))?;
    {
        let mut log = txn.open_table(LOG).map_err(|error| failed(error.into()))?;
        let mut records = txn.open_table(GROUPS).map_err(|error| failed(error.into()))?;
        for (id, added) in added {
            let group = groups.get(id).ok_or(Error::UnknownGroup(*id))?;
            let mut changed = Changed::new(name, number, *id, *group);
            added.write_to(&mut changed, &mut log)?;
            changed.flush(&mut log)?;
            if let Some(state) = changed.state() {
                records
                    .insert(&state_key(*id), &state.encode(*id)[..])
                    .map_err(|error| failed(error.into()))?;
            }
        }
    }
    txn.commit().map_err(|error| failed(error.into()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn replicas_fill_their_journals_at_different_commits() {
        let capacities: BTreeSet<u64> = (1..=8).map(|node| Journal::new(1 << 20, NodeId(node)).len).collect();
        assert_eq!(capacities.len(), 8);
        assert!(capacities.iter().all(|len| (3 << 18..=1 << 20).contains(len)), "{capacities:?}");
    }
}
