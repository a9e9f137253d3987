//! The redb database that holds the tables (decision 57).
//!
//! | redb table | Holds |
//! | --- | --- |
//! | [`BASE`] | One entry for each row |
//! | `run N`, `runs` | The [runs](run): newer changes that hide those of the base |
//! | [`RECENT`] | The last [steps](super::recent) |
//! | [`LAYOUT`] | The [`Layout`](layout::Layout) |
//! | [`CHECKPOINT`] | The format, the state's hash as 8 little-endian bytes, and the data of the checkpoint |

mod checked;
mod layout;
mod opening;
mod run;
mod scrub;
mod stamps;
mod stored;
mod writer;

use std::{
    fmt::Display,
    io::{self, ErrorKind},
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use prost::Message as _;
use quorate_core::StateError;
use redb::{Database, ReadOnlyTable, TableDefinition};

use super::{
    catalog::{Summary, size_of_row},
    layer::Layer,
    recent::Recent,
};
use crate::{
    app::{Damaged, Maintenance},
    env::{Flag, StateDir},
    machine::Rejected,
};
use checked::{CheckedFile, as_writer};
use layout::Sizes;
use scrub::Scrub;
use writer::Writer;

pub(super) use opening::Inspection;
pub(crate) use opening::verify_file;
pub(super) use run::{Run, RunCursor};
pub(super) use stored::Stored;

pub(super) const FILE: &str = crate::env::state_dir::TABLES;

/// The file keeps this many of the last steps, unless they are larger.
pub(super) const MAX_RECENT_STEPS: usize = 1000;
pub(super) const MAX_RECENT_BYTES: usize = 256 << 10;

const FORMAT: u8 = 2;

const BASE: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("rows");
const RECENT: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("recent");
const LAYOUT: TableDefinition<'_, (), &[u8]> = TableDefinition::new("layout");
const CHECKPOINT: TableDefinition<'_, (), &[u8]> = TableDefinition::new("checkpoint");

/// How much of a snapshot is committed at a time.
const LOAD_BYTES: u64 = 32 << 20;

/// Without commands, each step of a fold is this many times as large.
const IDLE_FOLD_STEPS: u64 = 4;

pub(super) type Result<T, E = redb::Error> = std::result::Result<T, E>;
pub(super) type ByteTable = ReadOnlyTable<&'static [u8], &'static [u8]>;
pub(super) type ByteRange = redb::Range<'static, &'static [u8], &'static [u8]>;

/// Reads the next key and row of a snapshot, or returns `false` at its end.
type ReadRow<'a> = dyn FnMut(&mut Vec<u8>, &mut Vec<u8>, &mut Summary) -> io::Result<bool> + 'a;

pub(super) struct Checkpoint {
    pub(super) number: u64,
    pub(super) layers: Vec<Arc<Layer>>,
    pub(super) summary: Summary,
    pub(super) recent: Recent,
    pub(super) data: Vec<u8>,
}

/// Dropping it closes the file, even while its maintenance runs.
pub(super) struct TableFile(Arc<Shared>);

struct Shared {
    /// Locked during a write. `None` once the file is closed.
    database: Mutex<Option<Database>>,
    file: Arc<CheckedFile>,
    dir: Arc<dyn StateDir>,
    sizes: Sizes,

    latest: Mutex<Arc<Stored>>,
    /// A copy of `latest.commits`, so that each command can read it without the lock.
    commits: AtomicU64,

    is_space_low: Flag,
    /// The last checkpoint at the previous maintenance.
    checkpoint_seen: AtomicU64,
    scrub: Mutex<Scrub>,
}

impl TableFile {
    pub(super) fn open(dir: &Arc<dyn StateDir>, cache_bytes: usize) -> Result<Self, StateError> {
        let sizes = if dir.is_simulated() { Sizes::SIMULATED } else { Sizes::REAL };
        let (database, file, stored) = opening::open(&**dir, cache_bytes, sizes)?;

        Ok(Self(Arc::new(Shared {
            database: Mutex::new(Some(database)),
            file,
            dir: dir.clone(),
            sizes,
            latest: Mutex::new(Arc::new(stored)),
            commits: AtomicU64::new(0),
            is_space_low: Flag::default(),
            checkpoint_seen: AtomicU64::new(0),
            scrub: Mutex::default(),
        })))
    }

    pub(super) fn latest(&self) -> Arc<Stored> {
        self.0.latest()
    }

    pub(super) fn is_latest(&self, stored: &Stored) -> bool {
        self.0.commits.load(Relaxed) == stored.commits
    }

    pub(super) fn checkpoint_data(&self) -> Result<Option<Vec<u8>>, StateError> {
        let database = self.0.database();
        let database = database.as_ref().ok_or(Rejected::Closed)?;

        let checkpoint = opening::read_checkpoint(database, &self.0.file)?;
        Ok(checkpoint.map(|checkpoint| checkpoint.data))
    }

    /// Durably commits a checkpoint.
    pub(super) fn commit(&self, checkpoint: Checkpoint) -> Result<(), StateError> {
        let Checkpoint { number, layers, summary, recent, data } = checkpoint;
        let began = Instant::now();

        let change = |writer: &mut Writer<'_>| {
            writer.layout.live_bytes = summary.bytes;
            writer.layout.tables = summary.to_stored();
            writer.add(&layers, self.0.is_space_low.get())?;
            writer.add_steps(recent)?;

            let value = [&[FORMAT][..], &summary.hash.to_le_bytes(), &data].concat();
            writer.transaction.open_table(CHECKPOINT)?.insert((), &*value)?;
            writer.layout.checkpoint_sum = opening::checksum(&value);
            Ok(summary)
        };

        self.0.write(change, |stored| {
            stored.checkpoint = number;
            stored.took = began.elapsed();
        })
    }

    /// Fills an empty file with rows, which come in the order of their keys.
    pub(super) fn load(&self, read_row: &mut ReadRow<'_>) -> Result<(), StateError> {
        let mut key = Vec::new();
        let mut row = Vec::new();
        let mut has_more = true;

        self.0.file.is_loading.set(true);
        while has_more {
            let change = |writer: &mut Writer<'_>| {
                let mut summary = writer.before.summary.clone();
                let mut base = writer.transaction.open_table(BASE)?;
                let mut end = base.upper_bound_mut(Bound::<&[u8]>::Unbounded)?;

                let limit = summary.bytes + LOAD_BYTES;
                while summary.bytes < limit {
                    has_more = read_row(&mut key, &mut row, &mut summary)?;
                    if !has_more {
                        break;
                    }

                    end.insert_before(&*key, &*row)?;
                    summary.replace(&key, None, Some(&row));
                    writer.layout.base_bytes += size_of_row(&key, &row);
                }

                end.close()?;
                Ok(summary)
            };
            self.0.write(change, |_| {})?;
        }

        self.0.file.is_loading.set(false);
        Ok(())
    }

    /// Returns a job that checks some pages, and that folds if no checkpoint has done so since the last job.
    pub(super) fn maintenance(&self, is_space_low: bool) -> Maintenance {
        let shared = self.0.clone();
        shared.is_space_low.set(is_space_low);

        Box::new(move || {
            let result = shared.fold_if_idle().and_then(|()| shared.scrub());

            // Another process may be using the file by now.
            if shared.file.is_closed() { Ok(None) } else { result }
        })
    }
}

impl Drop for TableFile {
    fn drop(&mut self) {
        self.0.file.set_closed();

        let mut database = self.0.database();
        close(database.take());
    }
}

impl Shared {
    fn database(&self) -> MutexGuard<'_, Option<Database>> {
        self.database.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn latest(&self) -> Arc<Stored> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Commits a change, which returns the summary of the rows. `annotate` sees the new commit before anyone else.
    fn write(
        &self,
        change: impl FnOnce(&mut Writer<'_>) -> Result<Summary>,
        annotate: impl FnOnce(&mut Stored),
    ) -> Result<(), StateError> {
        let database = self.database();
        let database = database.as_ref().ok_or(Rejected::Closed)?;
        let before = self.latest();

        let commit = || {
            let mut transaction = database.begin_write()?;
            // Otherwise the start after a crash would read the whole file.
            transaction.set_quick_repair(true);

            let layout = before.layout.clone();
            let mut writer = Writer { transaction: &transaction, before: &before, layout, sizes: self.sizes };
            let summary = change(&mut writer)?;
            writer.note_peak();

            let layout = writer.layout;
            transaction.open_table(LAYOUT)?.insert((), &*layout.encode_to_vec())?;
            transaction.commit()?;
            Stored::open(database, self.file.clone(), layout, summary, Some(&before))
        };

        let mut stored = as_writer(|| guard(&self.file, commit))?;
        annotate(&mut stored);

        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        self.commits.store(stored.commits, Relaxed);
        *latest = Arc::new(stored);
        Ok(())
    }

    fn fold_if_idle(&self) -> Result<(), StateError> {
        let latest = self.latest();
        let is_space_low = self.is_space_low.get();

        let seen_before = self.checkpoint_seen.swap(latest.checkpoint, Relaxed);
        let is_idle = seen_before == latest.checkpoint;
        let has_work = latest.layout.fold.is_some() || latest.layout.is_fold_due(self.sizes, is_space_low);
        drop(latest);
        if !is_idle || !has_work {
            return Ok(());
        }

        let fold = |writer: &mut Writer<'_>| {
            writer.fold(self.sizes.fold_step * IDLE_FOLD_STEPS, is_space_low)?;
            Ok(writer.before.summary.clone())
        };
        self.write(fold, |_| {})
    }
}

/// Closing commits, which may meet damage too. The next start finds that.
fn close(database: Option<Database>) {
    let _damaged = catch_unwind(AssertUnwindSafe(|| as_writer(|| drop(database))));
}

/// Runs code that uses redb, and tells damage from other errors.
#[inline]
fn guard<T>(file: &CheckedFile, code: impl FnOnce() -> Result<T>) -> Result<T, StateError> {
    // redb trusts its pages. One that is intact but from another commit can make it panic.
    let result = crate::problem::catch(code).unwrap_or_else(|panic| Err(corrupted(format!("redb {panic}"))));
    result.map_err(|error| classify(file, error))
}

#[cold]
fn classify(file: &CheckedFile, error: redb::Error) -> StateError {
    let damage = file.damage();
    if matches!(error, redb::Error::DatabaseClosed) || file.is_closed() {
        return Rejected::Closed.into();
    }

    // After the first error, redb only says that there has been one.
    if let Some(what) = damage {
        return Damaged(what.to_owned()).into();
    }

    match error {
        redb::Error::Corrupted(what) => Damaged(what).into(),
        redb::Error::Io(error) if error.kind() == ErrorKind::InvalidData => Damaged(error.to_string()).into(),
        redb::Error::Io(error) => error.into(),
        // Only this module creates tables.
        redb::Error::TableDoesNotExist(_)
        | redb::Error::TableTypeMismatch { .. }
        | redb::Error::TableIsMultimap(_)
        | redb::Error::TypeDefinitionChanged { .. } => Damaged(error.to_string()).into(),
        _ => error.into(),
    }
}

fn corrupted(what: impl Display) -> redb::Error {
    redb::Error::Corrupted(what.to_string())
}
