//! [`Remains`]: what can still be read of a damaged store, and a new store that is built from that.

use std::{
    io,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use quorate_core::{
    GroupId, HardState, Index, LogId, Membership, Run, Snapshot, SnapshotInfo, SnapshotWriter as _,
    Snapshots as _, Store as _,
};
use redb::{
    BackendError, ConcurrencyMode, Database, ReadOnlyDatabase, ReadableDatabase as _, ReadableTable as _,
    StorageBackend,
};

use crate::{
    ArchiveReader, Directory as _, Error, Identity, Options, RedbStore,
    database::record::{
        Base, COMMIT_KEY, GROUPS, LOG, LogKey, State, base_key, check_run, decode_commit, decode_run,
        index_of, log_key, state_key,
    },
    file::{
        directory::FsDirectory,
        header::{Owner, read_watermark},
        medium::{self, FILE, OffsetBackend},
    },
    journal,
    snapshots::{Name, Stage},
    store::open,
};

/// The only group that a recovery knows.
const GROUP: GroupId = GroupId(0);

/// A new store commits this much of its log at a time.
const BATCH_BYTES: usize = 16 << 20;

/// The parts of a store's directory that have the right checksums. Reading them changes nothing. Not a stable interface.
#[derive(Debug)]
pub struct Remains {
    /// Whose store it is, unless neither its header nor a snapshot says.
    pub identity: Option<Identity>,
    /// The intact snapshots, and whether each is only a [marker](SnapshotInfo::MARKER).
    pub snapshots: Vec<(Snapshot, bool)>,
    /// The last entry that the log is known to have had.
    pub last: Index,
    /// Whether the store still has its record of where the log ended.
    pub has_watermark: bool,
    /// The membership before the first entry, if the log was never compacted.
    pub first_membership: Option<Membership>,
    directory: FsDirectory,
    db: Option<Log>,
    /// The entries in the journal that had yet to reach the database.
    journal: Vec<Run>,
}

struct Log(ReadOnlyDatabase);

impl std::fmt::Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Log")
    }
}

/// What the log of a rebuilt store begins with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Beginning {
    /// Its first entry, which follows this membership.
    Nothing(Membership),
    /// One of [`Remains::snapshots`].
    Snapshot(Snapshot),
    /// A marker, for a state on disk.
    Marker(Snapshot),
}

impl Beginning {
    /// Returns the last entry that the state has without the log.
    #[must_use]
    pub const fn last(&self) -> LogId {
        match self {
            Self::Nothing(_) => LogId::ZERO,
            Self::Snapshot(snapshot) | Self::Marker(snapshot) => snapshot.last,
        }
    }
}

impl Remains {
    /// Reads the directory of a stopped node.
    ///
    /// # Errors
    /// If it cannot be listed, or its store is from a later release.
    pub fn of(dir: &Path) -> Result<Self, Error> {
        let directory = FsDirectory::new(dir);
        let names = directory
            .list()
            .map_err(|source| Error::Io { doing: "listing the store's directory", source })?;
        let mut remains = Self {
            identity: None,
            snapshots: Vec::new(),
            last: Index(0),
            has_watermark: false,
            first_membership: None,
            directory,
            db: None,
            journal: Vec::new(),
        };

        for name in names.iter().filter_map(|name| Name::parse(name)) {
            if name.group == GROUP && name.stage == Stage::Published {
                remains.add_snapshot(name.last);
            }
        }
        if names.iter().any(|name| name == FILE) {
            let file: Arc<dyn StorageBackend> = Arc::new(medium::open_read_only(dir)?);
            remains.read_file(&file)?;
        }
        Ok(remains)
    }

    /// Opens one of the [snapshots](Remains::snapshots).
    ///
    /// # Errors
    /// If it cannot be read.
    pub fn snapshot(&self, last: LogId) -> Result<ArchiveReader, Error> {
        let name = Name { group: GROUP, last, stage: Stage::Published };
        ArchiveReader::open(self.directory.describe(&name.text()))
    }

    /// Shows `visit` the entries that follow `base`, up to the first that is missing or damaged. Returns the last one.
    ///
    /// # Errors
    /// Those of `visit`.
    pub fn log_after(
        &self,
        base: LogId,
        visit: &mut dyn FnMut(Run) -> Result<(), Error>,
    ) -> Result<LogId, Error> {
        let mut chain = Chain { last: base, visit, error: None };

        // The journal continues the database, so it is of no use after a gap in that.
        let is_whole = self.db.as_ref().is_none_or(|db| guarded(|| chain.add_stored(&db.0)).unwrap_or(false));
        if is_whole {
            let _has_no_gap = self.journal.iter().all(|run| chain.add(run));
        }
        chain.error.map_or(Ok(chain.last), Err)
    }

    /// Creates a store for `identity` in `dir`, which has none. Its log has the entries that follow `beginning`, or else
    /// those in `instead`.
    ///
    /// # Errors
    /// As [`RedbStore::create`].
    pub fn rebuild(
        &self,
        dir: &Path,
        identity: Identity,
        beginning: &Beginning,
        instead: Option<Run>,
    ) -> Result<(), Error> {
        let membership = match beginning {
            Beginning::Nothing(membership) => membership,
            Beginning::Snapshot(snapshot) | Beginning::Marker(snapshot) => &snapshot.membership,
        };

        let seed = |store: &mut RedbStore| {
            match beginning {
                Beginning::Nothing(_) => {}
                Beginning::Snapshot(snapshot) => {
                    store.begin_with(GROUP, snapshot, &mut self.snapshot(snapshot.last)?)?;
                }
                Beginning::Marker(snapshot) => store.begin_with_marker(snapshot)?,
            }
            match instead {
                Some(run) => store.append_all(&[run]),
                None => self.copy_log(beginning.last(), store),
            }
        };
        let groups = [(GROUP, membership.clone())];
        open::create_seeded(Options::default(), &open::create_directory(dir)?, identity, &groups, seed)?
            .close()
    }

    fn copy_log(&self, base: LogId, store: &mut RedbStore) -> Result<(), Error> {
        let (mut batch, mut bytes) = (Vec::new(), 0_usize);
        self.log_after(base, &mut |run| {
            bytes = bytes.saturating_add(run.bytes());
            batch.push(run);
            if bytes < BATCH_BYTES {
                return Ok(());
            }
            bytes = 0;
            store.append_all(&std::mem::take(&mut batch))
        })?;
        store.append_all(&batch)
    }

    fn add_snapshot(&mut self, last: LogId) {
        self.last = self.last.max(last.index);
        let Ok(mut reader) = self.snapshot(last) else { return };
        let Ok(info) = reader.verify() else { return };

        self.identity = Some(reader.header().identity);
        self.snapshots.push((reader.header().snapshot.clone(), info.is_marker()));
    }

    fn read_file(&mut self, file: &Arc<dyn StorageBackend>) -> Result<(), Error> {
        let owner = match open::owner_in(&**file, &self.directory.describe(FILE)) {
            Ok(owner) => {
                self.identity = Some(owner.identity);
                owner
            }
            Err(error @ Error::UnknownVersion { .. }) => return Err(error),
            // Every record has its own checksum, so a wrong guess of the layout finds nothing.
            Err(_) => Owner {
                journal: Options::default().journal_bytes,
                ..Owner::new(self.identity.unwrap_or(NOBODY))
            },
        };

        if let Ok(Some((watermark, _))) = read_watermark(&**file) {
            self.has_watermark = true;
            let facts = watermark.facts.iter().filter(|fact| fact.group == GROUP);
            self.last = facts.map(|fact| fact.last.index).fold(self.last, Index::max);
        }

        // A repair gives up at the first damaged page. A reader beside a writer repairs nothing.
        let backend = BesideWriter {
            file: OffsetBackend::new(Arc::clone(file), owner.database_offset()),
            has_writer: AtomicBool::new(false),
        };
        let mut builder = Database::builder();
        builder.set_cache_size(BATCH_BYTES).set_concurrency_mode(ConcurrencyMode::SingleWriter);
        self.db = guarded(|| builder.open_read_only_with_backend(backend).ok()).map(Log);

        let commit = self.read_records();
        self.journal = journal::runs_after(&**file, owner.journal, GROUP, commit);
        self.last = self.journal.iter().map(Run::last).fold(self.last, Index::max);
        Ok(())
    }

    /// Reads what the database says about the log, and returns the number of its newest commit.
    fn read_records(&mut self) -> u64 {
        let Some(Log(db)) = &self.db else { return 0 };
        let record = |key| {
            guarded(|| Some(db.begin_read().ok()?.open_table(GROUPS).ok()?.get(&key).ok()??.value().to_vec()))
        };

        let state = record(state_key(GROUP)).and_then(|bytes| State::decode(GROUP, &bytes).ok());
        let base = record(base_key(GROUP)).and_then(|bytes| Base::decode(GROUP, &bytes).ok());
        let commit = record(COMMIT_KEY).and_then(|bytes| decode_commit(&bytes).ok());
        let newest = guarded(|| {
            let log = db.begin_read().ok()?.open_table(LOG).ok()?;
            let (key, value) = log.last().ok()??;
            Some(check_run(GROUP, index_of(key.value()), value.value()).ok()?.0)
        });

        self.first_membership = base.filter(|base| base.id == LogId::ZERO).map(|base| base.membership);
        let ends = [state.as_ref().map(|it| it.last.index), newest.as_ref().map(|it| it.last_id().index)];
        self.last = ends.into_iter().flatten().fold(self.last, Index::max);
        [commit, state.map(|it| it.commit), newest.map(|it| it.commit)]
            .into_iter()
            .flatten()
            .max()
            .unwrap_or(0)
    }
}

const NOBODY: Identity = Identity { cluster: 0, node: quorate_core::NodeId(0) };

/// redb trusts its pages, so a damaged one can make it panic.
fn guarded<T>(read: impl FnOnce() -> Option<T>) -> Option<T> {
    catch_unwind(AssertUnwindSafe(read)).ok().flatten()
}

/// The entries that follow a base without a gap.
struct Chain<'a> {
    last: LogId,
    visit: &'a mut dyn FnMut(Run) -> Result<(), Error>,
    error: Option<Error>,
}

impl Chain<'_> {
    /// Returns whether all entries of the database after the base could be added.
    fn add_stored(&mut self, db: &ReadOnlyDatabase) -> Option<bool> {
        let log = db.begin_read().ok()?.open_table(LOG).ok()?;
        let [start, next, end] =
            [Index(0), self.last.index.next(), Index(u64::MAX)].map(|index| log_key(GROUP, index));

        // The run that has the next entry may begin before it.
        let holder = log.range::<&LogKey>(&start..=&next).ok()?.next_back();
        let later = log.range::<&LogKey>((Bound::Excluded(&next), Bound::Included(&end))).ok()?;
        for found in holder.into_iter().chain(later) {
            let (key, value) = found.ok()?;
            let first = index_of(key.value());
            match decode_run(GROUP, first, value.value()) {
                Ok(run) if self.add(&run) => {}
                // The base may have all of it. If not, the next run shows the gap.
                Err(_) if first <= self.last.index => {}
                Ok(_) | Err(_) => return Some(false),
            }
        }
        Some(true)
    }

    /// Returns `false` if `run` does not continue the log.
    fn add(&mut self, run: &Run) -> bool {
        let has_base = (run.first()..=run.last()).contains(&self.last.index);
        if has_base && run.term() != self.last.term {
            return false;
        }

        let next = self.last.index.next();
        if run.last() < next {
            return true;
        }
        let rest = run.starting_at(next).filter(|rest| rest.first() == next && rest.term() >= self.last.term);
        let Some(rest) = rest else { return false };

        self.last = rest.last_id();
        self.error = (self.visit)(rest).err();
        self.error.is_none()
    }
}

impl RedbStore {
    fn begin_with_marker(&mut self, snapshot: &Snapshot) -> Result<(), Error> {
        let mut writer = self.snapshots().take(GROUP, snapshot)?;
        writer.write(SnapshotInfo::MARKER)?;
        writer.publish()?;
        self.begin_at(GROUP, Base { id: snapshot.last, membership: snapshot.membership.clone() }, 0)
    }

    fn append_all(&mut self, runs: &[Run]) -> Result<(), Error> {
        let Some(last) = runs.last() else { return Ok(()) };
        self.transact(|staged, log| {
            let changed = staged.group(GROUP)?;
            changed.group.hard_state = HardState { term: last.term(), vote: None };
            changed.state_changed = true;
            runs.iter().try_for_each(|run| changed.append(log, run))
        })
    }
}

/// A file that no other process uses, and that tells redb that a writer is alive.
#[derive(Debug)]
struct BesideWriter {
    file: OffsetBackend,
    /// Until redb locks the header to read it, it takes any lock for that of an incompatible process.
    has_writer: AtomicBool,
}

impl StorageBackend for BesideWriter {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn try_lock_shared_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(true)
    }

    fn lock_shared_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        self.has_writer.store(true, Relaxed);
        Ok(())
    }

    fn unlock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<(), BackendError> {
        Ok(())
    }

    fn query_lock_range(&self, _: Bound<u64>, _: Bound<u64>) -> Result<bool, BackendError> {
        Ok(self.has_writer.load(Relaxed))
    }
}
