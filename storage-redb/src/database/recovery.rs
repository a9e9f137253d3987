//! Scans a group's log at recovery, one value at a time. Every checksum is verified, and no payload is kept.

use quorate_core::{GroupId, Index, LogId, Membership, Term, TermStart};
use redb::{Database, ReadableDatabase, ReadableTable};

use crate::{
    Damage, Error,
    database::record::{KNOWN, LOG, LogKey, RecordError, State, check_run, decode_run, index_of, log_key},
    error::from_redb,
};

/// A summary of a log, without its payloads.
#[derive(Debug, Default)]
pub(crate) struct Scanned {
    pub(crate) terms: Vec<TermStart>,
    pub(crate) memberships: Vec<(Index, Membership)>,
    /// The log's stored size in bytes.
    pub(crate) bytes: u64,
}

impl Scanned {
    /// Returns whether `id` is `base`, or an entry of the log from `base` to `last`.
    pub(crate) fn holds(&self, base: LogId, last: LogId, id: LogId) -> bool {
        let start = self.terms.iter().rev().find(|start| start.first <= id.index);
        let within = base.index < id.index && id.index <= last.index;
        id == base || within && start.is_some_and(|start| start.term == id.term)
    }
}

/// Ends the description of a missing snapshot, which is repairable unlike other damage to a log.
pub(crate) const NO_SNAPSHOT: &str = "there is no snapshot at it or later";

/// The error for a compacted log that no snapshot covers.
pub(crate) fn no_snapshot(file: &str, group: GroupId, base: LogId) -> Error {
    let what = format!("the log begins after {base}, but {NO_SNAPSHOT}");
    bad_entry(file, group, base.index, RecordError::Damaged(what))
}

/// Scans the log of `group`, which must run from `base` to `last` without a gap.
pub(crate) fn scan(
    db: &Database,
    file: &str,
    group: GroupId,
    base: LogId,
    last: LogId,
) -> Result<Scanned, Error> {
    let failed = |error: redb::Error| from_redb(file, "reading the log", error);
    let txn = db.begin_read().map_err(|error| failed(error.into()))?;
    let log = txn.open_table(LOG).map_err(|error| failed(error.into()))?;
    let (start, end) = (log_key(group, Index(0)), log_key(group, Index(u64::MAX)));
    let mut scanned = Scanned::default();
    let mut at = base;
    for entry in log.range::<&LogKey>(&start..=&end).map_err(|error| failed(error.into()))? {
        let (key, value) = entry.map_err(|error| failed(error.into()))?;
        let first = index_of(key.value());
        let bad = |error| bad_entry(file, group, first, error);
        let (header, _) = check_run(group, first, value.value()).map_err(bad)?;
        if first != at.index.next() {
            return Err(bad(RecordError::Damaged(format!(
                "the entry before it should be {}, but {at} is",
                first.prev()
            ))));
        }
        if header.term < at.term {
            return Err(bad(RecordError::Damaged(format!(
                "its term {} is below the one before it",
                header.term
            ))));
        }
        if scanned.terms.last().map_or(Term(0), |start| start.term) != header.term {
            scanned.terms.push(TermStart { first, term: header.term });
        }
        if header.has_membership {
            let run = decode_run(group, first, value.value()).map_err(bad)?;
            scanned.memberships.extend(run.memberships());
        }
        scanned.bytes = scanned.bytes.saturating_add(value.value().len() as u64);
        at = header.last_id();
    }
    if at != last {
        let what = format!("the log ends with {at}, but was written up to {last}");
        return Err(bad_entry(file, group, at.index, RecordError::Damaged(what)));
    }
    Ok(scanned)
}

/// Returns the group's newest commit number and last entry, from its newest run and its state record.
pub(crate) fn end_of_log(
    log: &impl ReadableTable<&'static LogKey, &'static [u8]>,
    file: &str,
    group: GroupId,
    base: LogId,
    state: &State,
) -> Result<(u64, LogId), Error> {
    let failed = |error: redb::StorageError| from_redb(file, "reading the log", error);
    let (start, end) = (log_key(group, Index(0)), log_key(group, Index(u64::MAX)));
    let (commit, last) = match log.range::<&LogKey>(&start..=&end).map_err(failed)?.next_back() {
        None => (0, base),
        Some(newest) => {
            let (key, value) = newest.map_err(failed)?;
            let first = index_of(key.value());
            let (header, _) =
                check_run(group, first, value.value()).map_err(|bad| bad_entry(file, group, first, bad))?;
            (header.commit, header.last_id())
        }
    };
    if commit > state.commit {
        // Only entries were written after the state record.
        return Ok((commit, last));
    }
    if last != state.last {
        let what = format!("the log ends with {last}, but was written up to {}", state.last);
        return Err(bad_entry(file, group, last.index, RecordError::Damaged(what)));
    }
    Ok((state.commit, last))
}

/// The error for an unusable run.
pub(crate) fn bad_entry(file: &str, group: GroupId, index: Index, bad: RecordError) -> Error {
    error(file, Some(group), Some(index), bad)
}

/// The error for an unusable record of a group.
pub(crate) fn bad_group(file: &str, group: GroupId, bad: RecordError) -> Error {
    error(file, Some(group), None, bad)
}

/// The error for an unusable store-wide record.
pub(crate) fn bad_record(file: &str, bad: RecordError) -> Error {
    error(file, None, None, bad)
}

fn error(file: &str, group: Option<GroupId>, index: Option<Index>, bad: RecordError) -> Error {
    match bad {
        RecordError::Version(found) => {
            let (file, what) = (file.to_owned(), "a record in the store");
            Error::UnknownVersion { file, what, found: u32::from(found), known: KNOWN }
        }
        RecordError::Damaged(what) => Box::new(Damage { file: file.to_owned(), group, index, what }).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::record::{RUN_HEADER, RunHeader, encode_run};
    use quorate_core::{HardState, Incarnation, Run};
    use redb::backends::InMemoryBackend;

    const GROUP: GroupId = GroupId(1);

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(Term(term), Index(index))
    }

    /// Builds a log from `(term, first index, count)` runs, each valid in itself.
    fn log(runs: &[(u64, u64, usize)]) -> Database {
        let db = Database::builder().create_with_backend(InMemoryBackend::new()).unwrap();
        let txn = db.begin_write().unwrap();
        {
            let mut log = txn.open_table(LOG).unwrap();
            for (commit, (term, first, count)) in (1..).zip(runs) {
                let run = Run::commands(Term(*term), Index(*first), &vec![b"x"; *count]).unwrap();
                let header = RunHeader {
                    commit,
                    term: run.term(),
                    first: run.first(),
                    count: u32::try_from(*count).unwrap(),
                    has_membership: false,
                };
                let mut value = vec![0; RUN_HEADER + run.bytes()];
                encode_run(GROUP, header, &[run.block().clone()], &mut value);
                log.insert(&log_key(GROUP, run.first()), &value[..]).unwrap();
            }
        }
        txn.commit().unwrap();
        db
    }

    fn scanned(runs: &[(u64, u64, usize)], base: LogId, last: LogId) -> Result<Vec<(u64, u64)>, String> {
        let scanned = scan(&log(runs), "file", GROUP, base, last).map_err(|error| error.to_string())?;
        Ok(scanned.terms.iter().map(|start| (start.first.0, start.term.0)).collect())
    }

    #[test]
    fn scan_rejects_gaps_decreasing_terms_and_a_wrong_end() {
        let runs = [(2, 4, 3), (2, 7, 1), (3, 8, 2)];
        assert_eq!(scanned(&runs, id(1, 3), id(3, 9)), Ok(vec![(4, 2), (8, 3)]));
        assert_eq!(scanned(&[], id(1, 3), id(1, 3)), Ok(vec![]));
        let error = |runs: &[(u64, u64, usize)], base, last| scanned(runs, base, last).unwrap_err();
        for (error, part) in [
            (error(&runs, id(1, 2), id(3, 9)), "the entry before it should be 3"),
            (error(&runs, id(1, 4), id(3, 9)), "the entry before it should be 3"),
            (error(&runs, id(3, 3), id(3, 9)), "its term 2 is below"),
            (error(&[(2, 4, 3), (2, 8, 1)], id(1, 3), id(2, 8)), "the entry before it should be 7"),
            (error(&[(2, 4, 3), (2, 6, 1)], id(1, 3), id(2, 6)), "the entry before it should be 5"),
            (error(&[(2, 4, 3), (1, 7, 1)], id(1, 3), id(1, 7)), "its term 1 is below"),
            (error(&runs, id(1, 3), id(3, 10)), "the log ends with 9@T3"),
            (error(&runs, id(1, 3), id(2, 9)), "the log ends with 9@T3"),
            (error(&[], id(1, 3), id(1, 4)), "the log ends with 3@T1"),
        ] {
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn log_end_comes_from_the_newer_of_last_run_and_state_record() {
        let state = |commit, last| State {
            commit,
            incarnation: Incarnation(1),
            hard_state: HardState::default(),
            last,
            hint: Index(0),
        };
        let end = |runs: &[(u64, u64, usize)], state: State| {
            let db = log(runs);
            let txn = db.begin_read().unwrap();
            let log = txn.open_table(LOG).unwrap();
            end_of_log(&log, "file", GROUP, id(1, 3), &state).map_err(|error| error.to_string())
        };
        // The last run was appended after the state record, with it, and long before it.
        assert_eq!(end(&[(2, 4, 3), (2, 7, 1)], state(1, id(2, 6))), Ok((2, id(2, 7))));
        assert_eq!(end(&[(2, 4, 3), (2, 7, 1)], state(2, id(2, 7))), Ok((2, id(2, 7))));
        assert_eq!(end(&[(2, 4, 3)], state(9, id(2, 6))), Ok((9, id(2, 6))));
        assert_eq!(end(&[], state(9, id(1, 3))), Ok((9, id(1, 3))));
        // Entries are missing, or should have been removed.
        for (runs, last) in [(&[][..], id(2, 6)), (&[(2, 4, 2)], id(2, 6)), (&[(2, 4, 3)], id(2, 5))] {
            let error = end(runs, state(9, last)).unwrap_err();
            assert!(error.contains("but was written up to"), "{error}");
        }
    }
}
