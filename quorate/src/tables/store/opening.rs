//! Opens the file for use, or to verify it without a change.

use std::{
    fs::File,
    path::Path,
    sync::{Arc, OnceLock},
};

use prost::Message as _;
use quorate_core::StateError;
use quorate_storage_redb::Overlay;
use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, StorageBackend,
    backends::{FileBackend, InMemoryBackend},
};

use super::{
    BASE, CHECKPOINT, FILE, FORMAT, LAYOUT, Result, Stored,
    checked::{CheckedFile, Handle, as_writer},
    close, corrupted, guard,
    layout::{Layout, Sizes},
    stamps,
    stored::table_if_exists,
};
use crate::{
    app::Damaged,
    env::StateDir,
    legacy::TABLES_WITHOUT_LAYOUT,
    tables::{View, catalog::Summary, export::for_each_row},
};

/// The cache of a database that is only verified.
const SMALL_CACHE: usize = 1 << 20;

pub(super) struct StoredCheckpoint {
    hash: u64,
    pub(super) data: Vec<u8>,
    sum: u32,
    needs_layout: bool,
}

/// The checkpoint's data ends with its own CRC-32C, which a plain one of the whole would cancel out.
pub(super) fn checksum(checkpoint: &[u8]) -> u32 {
    crate::codec::hash::mix_bytes(0, checkpoint) as u32
}

pub(super) fn open(
    dir: &dyn StateDir,
    cache_bytes: usize,
    sizes: Sizes,
) -> Result<(Database, Arc<CheckedFile>, Stored), StateError> {
    check_redb()?;

    let raw: Arc<dyn StorageBackend> = dir.open(FILE)?.into();
    if stamps::may_be_torn(&*raw)? {
        Inspection::open(raw.clone())?.verify_structure()?;
    }

    let mut opened = Opened::new(raw.clone(), cache_bytes)?;
    let (mut layout, summary) = opened.read_layout()?;

    let is_space_low = dir.space().is_some_and(|space| space.free < space.reserve());
    if layout.is_compaction_due(sizes, is_space_low) {
        let database = opened.database.as_mut().ok_or("the tables are closed")?;
        let compacted = as_writer(|| guard(&opened.file, || Ok(database.compact()?)));
        match compacted {
            Ok(_) => layout.peak_bytes = layout.bytes(),
            Err(error) if error.is::<Damaged>() => return Err(error),
            // The disk may be too full even for that. After an error, redb must be opened again.
            Err(_) => {
                drop(opened);
                opened = Opened::new(raw, cache_bytes)?;
            }
        }
    }

    let stored = opened.stored(layout, summary)?;
    let database = opened.database.take().ok_or("the tables are closed")?;
    Ok((database, opened.file.clone(), stored))
}

/// Reads all of the tables in the directory `state`, if it has any.
///
/// # Errors
/// [Damage](crate::machine::is_damage), or an error of the disk.
pub(crate) fn verify_file(state: &Path) -> Result<(), StateError> {
    if !state.join(FILE).try_exists()? {
        return Ok(());
    }

    let mut inspection = Inspection::of_directory(state)?;
    inspection.verify_structure()?;
    inspection.verify_rows()
}

pub(super) fn read_checkpoint(
    database: &Database,
    file: &CheckedFile,
) -> Result<Option<StoredCheckpoint>, StateError> {
    let Some(value) = guard(file, || read_single(database, CHECKPOINT))? else { return Ok(None) };

    let known = value.split_first().filter(|(format, _)| [TABLES_WITHOUT_LAYOUT, FORMAT].contains(format));
    let (hash, data) = known
        .and_then(|(_, rest)| rest.split_first_chunk())
        .ok_or("the tables have an unknown format; run a newer release of quorate")?;

    Ok(Some(StoredCheckpoint {
        hash: u64::from_le_bytes(*hash),
        data: data.to_vec(),
        sum: checksum(&value),
        needs_layout: value[0] != TABLES_WITHOUT_LAYOUT,
    }))
}

fn read_single(
    database: &Database,
    table: redb::TableDefinition<'_, (), &'static [u8]>,
) -> Result<Option<Vec<u8>>> {
    let Some(table) = table_if_exists(&database.begin_read()?, table)? else { return Ok(None) };
    Ok(table.get(())?.map(|value| value.value().to_vec()))
}

/// A database that is closed safely if it is not used after all.
struct Opened {
    database: Option<Database>,
    file: Arc<CheckedFile>,
}

impl Opened {
    fn new(raw: Arc<dyn StorageBackend>, cache_bytes: usize) -> Result<Self, StateError> {
        let file = Arc::new(CheckedFile::new(raw)?);
        let create = || {
            Ok(Database::builder().set_cache_size(cache_bytes).create_with_backend(Handle(file.clone()))?)
        };

        let database = guard(&file, create)?;
        Ok(Self { database: Some(database), file })
    }

    fn database(&self) -> Result<&Database, StateError> {
        Ok(self.database.as_ref().ok_or("the tables are closed")?)
    }

    fn read_layout(&self) -> Result<(Layout, Summary), StateError> {
        let database = self.database()?;
        let Some(checkpoint) = read_checkpoint(database, &self.file)? else { return Ok(Default::default()) };

        let decode = |bytes: Vec<u8>| Layout::decode(&bytes[..]).map_err(corrupted);
        let layout = guard(&self.file, || read_single(database, LAYOUT)?.map(decode).transpose())?;
        if let Some(layout) = layout
            && layout.checkpoint_sum == checkpoint.sum
        {
            let summary = Summary::from_stored(checkpoint.hash, layout.live_bytes, &layout.tables);
            return Ok((layout, summary));
        }

        // The layout is missing or stale, which only a legacy checkpoint allows. All its rows are in the base.
        let summary = guard(&self.file, || count_rows(database))?;
        if checkpoint.needs_layout || summary.hash != checkpoint.hash {
            return Err(Damaged("the rows do not belong to the checkpoint".into()).into());
        }

        let bytes = summary.bytes;
        Ok((Layout { live_bytes: bytes, base_bytes: bytes, peak_bytes: bytes, ..Layout::default() }, summary))
    }

    fn stored(&self, layout: Layout, summary: Summary) -> Result<Stored, StateError> {
        let database = self.database()?;
        guard(&self.file, || Stored::open(database, self.file.clone(), layout, summary, None))
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        close(self.database.take());
    }
}

fn count_rows(database: &Database) -> Result<Summary> {
    let mut summary = Summary::default();
    let Some(base) = table_if_exists(&database.begin_read()?, BASE)? else { return Ok(summary) };

    for found in base.iter()? {
        let (key, row) = found?;
        summary.replace(key.value(), None, Some(row.value()));
    }
    Ok(summary)
}

/// A database of its own on a file, with its own cache. What it writes goes to memory.
pub(in crate::tables) struct Inspection(Opened);

impl Inspection {
    pub(super) fn open(raw: Arc<dyn StorageBackend>) -> Result<Self, StateError> {
        let overlay = Overlay::new(Box::new(Handle(raw)))?;
        Opened::new(Arc::new(overlay), SMALL_CACHE).map(Self)
    }

    pub(in crate::tables) fn of_directory(state: &Path) -> Result<Self, StateError> {
        Self::open(Arc::new(FileBackend::new(File::open(state.join(FILE))?)?))
    }

    /// Returns the rows, which are read as they are used, and the data of the checkpoint.
    pub(in crate::tables) fn contents(&self) -> Result<(View, Vec<u8>), StateError> {
        let checkpoint =
            read_checkpoint(self.0.database()?, &self.0.file)?.ok_or("the tables have no checkpoint")?;
        let (layout, summary) = self.0.read_layout()?;
        Ok((View::on(Arc::new(self.0.stored(layout, summary)?)), checkpoint.data))
    }

    /// Has redb check that each page is the one that its parent expects. Nothing else may write to the file meanwhile.
    fn verify_structure(&mut self) -> Result<(), StateError> {
        let Opened { database, file } = &mut self.0;
        let database = database.as_mut().ok_or("the tables are closed")?;

        // After a crash, redb may have rebuilt its list of free pages, which is no damage.
        let _is_unchanged = guard(file, || Ok(database.check_integrity()?))?;
        Ok(())
    }

    /// Reads every page that holds rows or steps.
    pub(super) fn verify_rows(&self) -> Result<(), StateError> {
        let (layout, summary) = self.0.read_layout()?;
        let stored = self.0.stored(layout, summary)?;

        stored.recent()?;
        for_each_row(&View::on(Arc::new(stored)), |_, _| Ok(()))
    }
}

impl Drop for Inspection {
    fn drop(&mut self) {
        // Otherwise redb would commit, on pages that the real database may have reused.
        self.0.file.refuse_access();
    }
}

/// Checks, once, that the version of redb which the application has resolved uses its file as [`CheckedFile`] expects.
fn check_redb() -> Result<(), StateError> {
    static FAILURE: OnceLock<Option<String>> = OnceLock::new();

    let failure = FAILURE.get_or_init(|| try_redb().err().map(|error| error.to_string()));
    let Some(why) = failure else { return Ok(()) };

    Err(format!("tables cannot use this version of redb ({why}); run `cargo update redb --precise 4.6.0`")
        .into())
}

/// Commits a few rows to a file in memory, and verifies it.
fn try_redb() -> Result<(), StateError> {
    let raw: Arc<dyn StorageBackend> = Arc::new(InMemoryBackend::new());
    let sizes = [1, 3000, 20_000];

    for size in sizes {
        let opened = Opened::new(raw.clone(), 0)?;
        let mut transaction = opened.database()?.begin_write()?;
        transaction.set_quick_repair(true);
        transaction.open_table(BASE)?.insert(&[size as u8][..], &vec![7; size][..])?;
        transaction.commit()?;
    }

    let mut inspection = Inspection::open(raw)?;
    inspection.verify_structure()?;

    let summary = count_rows(inspection.0.database()?)?;
    let is_complete = summary.bytes > sizes.iter().sum::<usize>() as u64;
    if is_complete { Ok(()) } else { Err("it has lost a row".into()) }
}
