//! Writes and reads one backup file.

use std::{
    fmt::Display,
    io::Write,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
};

use quorate_core::{Frozen, Sink, SnapshotReader as _, StateError, StateMachine as _};
use quorate_runtime_tokio::{AnyMachine, SnapshotSource};
use quorate_storage_redb::{ArchiveHeader, ArchiveReader, ArchiveWriter};
use tokio::{runtime::Handle, task::spawn_blocking};

use super::partial::{Partial, Unpublished, failed, refuse_existing};
use crate::{
    codec::markers::SNAPSHOT_MAGIC,
    error::{Error, Result},
};

/// Which state a backup may have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    /// Only one that the cluster has confirmed.
    Confirmed,
    /// Whatever this node has.
    Own,
}

/// Saves the state that `freeze` returns as `file`, which must not exist.
pub(crate) async fn save(
    freeze: impl Future<Output = Result<(ArchiveHeader, Box<dyn Frozen>)>>,
    file: PathBuf,
    is_simulated: bool,
    leave_room: impl FnOnce(&Path, Box<dyn Frozen>) -> Box<dyn Frozen>,
) -> Result<()> {
    let check = move || refuse_existing(&file).map(|()| file);
    let file = if is_simulated { check() } else { blocking(check).await }?;

    let (header, state) = freeze.await?;

    let state = leave_room(&file, state);
    let write = move || {
        let unpublished = write_verified(&file, &header, &*state)?;
        unpublished.publish_new(&file)
    };
    if is_simulated { write() } else { blocking(write).await }
}

/// Writes a backup under a temporary name next to `file`, syncs it, and reads it back.
pub(crate) fn write_verified(file: &Path, header: &ArchiveHeader, state: &dyn Frozen) -> Result<Unpublished> {
    let partial = Partial::create(file)?;
    write_archive(partial.file(), header, state).map_err(|error| match error.downcast::<Error>() {
        // The node's state is damaged, and the file is not to blame.
        Ok(error) => *error,
        Err(error) => failed("can't write", partial.path(), error),
    })?;
    let written = partial.finish()?;

    let verified = ArchiveReader::open(written.path()).and_then(|mut reader| reader.verify());
    verified.map_err(|error| failed("can't verify", written.path(), error))?;
    Ok(written)
}

/// Writes `state` as an archive, without syncing it.
///
/// # Errors
/// If the state cannot be serialized, or `out` fails.
pub fn write_archive(out: impl Write, header: &ArchiveHeader, state: &dyn Frozen) -> Result<(), StateError> {
    struct ArchiveSink<W>(ArchiveWriter<W>);

    impl<W: Write> Sink for ArchiveSink<W> {
        fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
            Ok(self.0.write(bytes)?)
        }
    }

    let mut sink = ArchiveSink(ArchiveWriter::new(out, header)?);
    state.write(&mut sink)?;
    sink.0.finish()?;
    Ok(())
}

/// Returns whether a backup or snapshot holds the state of a [`Node`](crate::Node), and not the server's.
pub fn is_application(reader: &mut ArchiveReader) -> bool {
    // The server writes no markers.
    if reader.info().is_marker() {
        return true;
    }

    let mut start = [0; SNAPSHOT_MAGIC.len()];
    let read = reader.read_at(0, &mut start);
    read.is_ok() && start == *SNAPSHOT_MAGIC
}

/// A backup whose checksums have been verified.
pub(crate) struct Verified {
    pub(crate) path: PathBuf,
    /// The [origin](quorate_core::Store::origin) of the clusters that are restored from it.
    pub(crate) fingerprint: u64,
    /// See [`Disk::is_simulated`](crate::cluster::environment::Disk::is_simulated).
    is_simulated: bool,
}

impl Verified {
    pub(crate) async fn open(path: PathBuf, is_simulated: bool) -> Result<Self> {
        let verify = move || {
            let fingerprint = ArchiveReader::open(&path).and_then(|mut reader| {
                reader.verify()?;
                reader.fingerprint()
            });

            let is_directory_or_url = path.is_dir() || path.to_string_lossy().contains("://");
            let advice = if is_directory_or_url {
                "Give a backup file. For an archive or a node's directory, see \"Restore\" in the manual"
            } else {
                "Check the path, or use another backup. If this node was restored before, remove the setting `restore` (QUORATE_RESTORE)"
            };
            let fingerprint = fingerprint.map_err(|error| refusal(&path, &error, advice))?;
            Ok(Self { path, fingerprint, is_simulated })
        };

        if is_simulated { verify() } else { blocking(verify).await }
    }

    /// Checks that `machine` can load the state, and returns the archive.
    pub(crate) async fn check_with(&self, mut machine: AnyMachine) -> Result<ArchiveReader> {
        let path = self.path.clone();
        let mut check = move || {
            let open = || ArchiveReader::open(&path).map_err(|error| refusal(&path, &error, "Try again"));

            let loaded = machine.restore(&mut SnapshotSource::new(open()?));
            let advice = "Restore it with the application that wrote it, in the same or a later release";
            loaded.map_err(|error| refusal(&path, &error, advice))?;

            // The trial has consumed the first reader.
            open()
        };

        if self.is_simulated { check() } else { blocking(check).await }
    }

    /// Returns the error for a restore that was refused before it changed anything.
    pub(crate) fn refusal(&self, why: &dyn Display, advice: &str) -> Error {
        refusal(&self.path, why, advice)
    }
}

fn refusal(path: &Path, why: &dyn Display, advice: &str) -> Error {
    let why = why.to_string();
    Error::Backup(format!("{} was not restored: {}. {advice}", path.display(), why.trim_end_matches('.')))
}

/// Runs `job`, which may block forever on a hung mount.
///
/// A runtime waits for its blocking tasks when it is dropped, so the job gets a thread of its own. A blocking task still
/// waits for it, until this call is cancelled, because that keeps the paused clock of a test from running ahead.
pub(crate) async fn blocking<T: Send + 'static>(
    job: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    struct CancelOnDrop<T>(mpsc::Sender<Option<T>>);

    impl<T> Drop for CancelOnDrop<T> {
        fn drop(&mut self) {
            let _finished = self.0.send(None);
        }
    }

    let (sender, receiver) = mpsc::channel();
    let _cancel = CancelOnDrop(sender.clone());

    let runtime = Handle::current();
    let spawned = thread::Builder::new().name("quorate-backup".into()).spawn(move || {
        // The job runs the application's code, which may expect a runtime.
        let _context = runtime.enter();
        let outcome = catch_unwind(AssertUnwindSafe(job));
        let _cancelled = sender.send(Some(outcome));
    });
    spawned.map_err(|error| Error::Backup(format!("can't start a thread: {error}")))?;

    let received = spawn_blocking(move || receiver.recv()).await;
    let Ok(Ok(Some(outcome))) = received else {
        return Err(Error::Backup("the runtime is shutting down".into()));
    };

    match outcome {
        Ok(result) => result,
        Err(panic) => resume_unwind(panic),
    }
}
