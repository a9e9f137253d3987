//! Reads log entries concurrently with the writer. Each load sees the newest commit and does not hold up the
//! writer.

use std::sync::Arc;

use quorate_core::{Few, GroupId, Index, Load, Loaded, LogReader, Run};
use redb::{ReadOnlyTable, ReadTransaction, ReadableDatabase};

use crate::{
    Damage, Error,
    database::{
        handle::{OwnedDb, SharedDb},
        record::{
            Base, GROUPS, GroupKey, LOG, LogKey, State, base_key, decode_run, index_of, log_key, removed_key,
            state_key,
        },
        recovery::{bad_entry, bad_group, end_of_log},
    },
    error::from_redb,
    journal::Tail,
};

/// Reads the log of a [`RedbStore`](crate::RedbStore) from another thread. It is cheap to clone and does not
/// keep the store open.
#[derive(Clone, Debug)]
pub struct RedbReader {
    db: SharedDb,
    file: Arc<str>,
    tail: Tail,
}

impl LogReader for RedbReader {
    type Error = Error;

    /// See [`LogReader::load`]. The result has no entries if they were truncated after the request was made.
    fn load(&self, group: GroupId, load: &Load) -> Result<Loaded, Error> {
        // This lock is shared with the writer. Only reclaiming space and closing take it exclusively.
        let db = self.db.read();
        // Read the journal and start the transaction under one lock, because a journal flush moves entries
        // from one to the other.
        let (txn, added) = {
            let tail = self.tail.read();
            let wanted = |run: &&Run| run.last() >= load.first && run.first() <= load.last;
            let runs = tail.get(&group).into_iter().flat_map(|added| &added.runs);
            let added: Vec<Run> = runs.filter(wanted).cloned().collect();
            (db.db()?.begin_read().map_err(|error| self.failed(error))?, added)
        };
        let base = self.record(&txn, group, &base_key(group), Base::decode)?;
        if load.first <= base.id.index {
            return Ok(Loaded::Compacted);
        }
        let state = self.record(&txn, group, &state_key(group), State::decode)?;
        let log = txn.open_table(LOG).map_err(|error| self.failed(error))?;
        let (_, last) = end_of_log(&log, &self.file, group, base.id, &state)?;
        let last = last.index.min(load.last);
        let mut found = self.entries(&log, group, load.first, last, load.max_bytes)?;
        extend_from_journal(&mut found, added, load);
        Ok(Loaded::Entries(found))
    }
}

impl RedbReader {
    pub(crate) fn new(db: &OwnedDb, file: &Arc<str>, tail: &Tail) -> Self {
        Self { db: db.shared().clone(), file: Arc::clone(file), tail: tail.clone() }
    }

    /// Reads `first..=last` from the database, up to `max_bytes` but at least one entry.
    fn entries(
        &self,
        log: &ReadOnlyTable<&'static LogKey, &'static [u8]>,
        group: GroupId,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Few<Run>, Error> {
        let mut found = Few::new();
        if last < first {
            return Ok(found);
        }
        // The value that contains `first` may start before it.
        let (start, middle, end) = (log_key(group, Index(0)), log_key(group, first), log_key(group, last));
        let holds = log.range::<&LogKey>(&start..=&middle).map_err(|error| self.failed(error))?.next_back();
        let after =
            log.range::<&LogKey>((std::ops::Bound::Excluded(&middle), std::ops::Bound::Included(&end)));
        let after = after.map_err(|error| self.failed(error))?;
        let mut next = first;
        let mut room = max_bytes;
        for entry in holds.into_iter().chain(after) {
            let (key, value) = entry.map_err(|error| self.failed(error))?;
            let at = index_of(key.value());
            if !found.is_empty()
                && value.value().len() > room.saturating_add(crate::database::record::RUN_HEADER)
            {
                // Part of this value might fit, but the next load would have to read it again.
                break;
            }
            let run =
                decode_run(group, at, value.value()).map_err(|bad| bad_entry(&self.file, group, at, bad))?;
            let wanted = run.ending_before(last.next()).and_then(|run| run.starting_at(next));
            let Some(run) = wanted.filter(|run| run.first() == next) else {
                return Err(self.hole(group, next));
            };
            let part = run.within(room);
            next = part.last().next();
            room = room.saturating_sub(part.bytes());
            let whole = part.count() == run.count();
            found.push(part);
            if !whole || room == 0 {
                break;
            }
        }
        if found.is_empty() { Err(self.hole(group, first)) } else { Ok(found) }
    }

    fn record<T>(
        &self,
        txn: &ReadTransaction,
        group: GroupId,
        key: &GroupKey,
        decode: impl FnOnce(GroupId, &[u8]) -> Result<T, crate::database::record::RecordError>,
    ) -> Result<T, Error> {
        let groups = txn.open_table(GROUPS).map_err(|error| self.failed(error))?;
        let Some(value) = groups.get(key).map_err(|error| self.failed(error))? else {
            let removed = groups.get(&removed_key(group)).map_err(|error| self.failed(error))?.is_some();
            return Err(if removed { Error::GroupRemoved(group) } else { Error::UnknownGroup(group) });
        };
        decode(group, value.value()).map_err(|bad| bad_group(&self.file, group, bad))
    }

    fn failed(&self, error: impl Into<redb::Error>) -> Error {
        from_redb(&self.file, "reading the log", error)
    }

    fn hole(&self, group: GroupId, index: Index) -> Error {
        let what = "an entry is missing".to_owned();
        Box::new(Damage { file: self.file.to_string(), group: Some(group), index: Some(index), what }).into()
    }
}

/// Extends `found` with the following entries from the journal, as far as they fit.
fn extend_from_journal(found: &mut Few<Run>, added: Vec<Run>, load: &Load) {
    let mut room = load.max_bytes.saturating_sub(found.iter().map(Run::bytes).sum());
    let mut next = found.last().map_or(load.first, |run| run.last().next());
    for run in added {
        let wanted = run.ending_before(load.last.next()).and_then(|run| run.starting_at(next));
        let Some(run) = wanted.filter(|run| run.first() == next) else { continue };
        let part = run.within(room);
        if part.bytes() > room && !found.is_empty() {
            return;
        }
        next = part.last().next();
        room = room.saturating_sub(part.bytes());
        let whole = part.count() == run.count();
        found.push(part);
        if !whole {
            return;
        }
    }
}
