//! [`Rows`]: the [`Engine`] that runs a [`TableService`].
//!
//! Its export is [`EXPORT`], and each key and row after its length as 4 little-endian bytes. An empty key and the
//! state's hash, as 8 little-endian bytes, end it.

use std::{
    convert::Infallible,
    fmt,
    io::{self, BufRead, Read as _, Write},
    marker::PhantomData,
    mem,
    panic::resume_unwind,
    sync::{Arc, OnceLock},
    thread::sleep,
    time::{Duration, Instant},
};

use quorate_core::{PendingCheckpoint, StateError};

use super::{
    TableService, Tables, Tx, View,
    file::{FILE, StoredRows, TableFile},
    pace::Pace,
    tx::{OVERHEAD, hash_of},
    view::{Layer, Raw},
};
use crate::{
    env::StateDir,
    state::{Context, Damaged, Engine, Export, disk::Rejected},
};

const EXPORT: &[u8; 5] = b"QTBL\x01";

/// How much of a snapshot is committed at a time.
const IMPORT_BYTES: usize = 8 << 20;

/// Between checkpoints, commands are paced only beyond this backlog, which small commands with many writes can reach.
const UNPACED_BYTES: usize = 12 << 20;

/// The result of a checkpoint: its rows, and how long it took to write.
type Written = OnceLock<(Arc<StoredRows>, Duration)>;

/// The tables of a [`TableService`].
pub struct Rows<S> {
    tx: Tx,
    /// `None` after an import has failed.
    file: Option<Arc<TableFile>>,
    /// Set once the last checkpoint is durable.
    written: Arc<Written>,
    /// The size of its changes, until they are freed.
    sealed_bytes: usize,
    pace: Pace,
    dir: Arc<dyn StateDir>,
    cache_bytes: usize,
    service: PhantomData<fn(S)>,
}

impl<S: TableService> Rows<S> {
    pub(crate) fn open(dir: Arc<dyn StateDir>, cache_bytes: usize) -> Result<Self, StateError> {
        let file = TableFile::open(&*dir, cache_bytes)?;
        let hash = file.checkpoint()?.map_or(0, |(hash, _)| hash);
        Ok(Self {
            tx: Tx::on(file.rows()?, hash),
            file: Some(Arc::new(file)),
            written: Arc::default(),
            sealed_bytes: 0,
            pace: Pace::default(),
            dir,
            cache_bytes,
            service: PhantomData,
        })
    }

    fn file(&self) -> Result<&Arc<TableFile>, StateError> {
        Ok(self.file.as_ref().ok_or("the tables are closed")?)
    }

    /// Frees the changes that have reached the file.
    fn catch_up(&mut self) {
        if let Some((stored, took)) = self.written.get() {
            self.pace.written(mem::take(&mut self.sealed_bytes), *took);
            self.tx.rebase(stored.clone());
            self.written = Arc::default();
        }
    }

    /// Runs a command, and undoes all its effects unless it returns `Ok`.
    fn run<T, E>(
        &mut self,
        cx: &mut Context<Tables<S>>,
        command: impl FnOnce(&mut Tx, &mut Context<Tables<S>>) -> Result<T, E>,
    ) -> Result<Result<T, E>, StateError> {
        self.catch_up();
        let before = self.tx.unsealed_bytes;
        cx.begin();
        let result = self.tx.run(|tx| command(tx, cx));
        cx.end(matches!(result, Ok(Ok(_))));
        if (self.sealed_bytes > 0 || before > UNPACED_BYTES)
            && let Some(pause) = self.pace.pause(before, self.tx.unsealed_bytes.saturating_sub(before))
        {
            sleep(pause);
        }
        result
    }
}

impl<S: TableService> Engine for Rows<S> {
    type Command = S::Command;
    type Reply = Result<S::Reply, S::Error>;
    type Event = S::Event;
    type View = View;

    const VERSION: u32 = S::VERSION;
    const USES_CONTEXT: bool = S::USES_CONTEXT;

    fn apply(&mut self, command: S::Command, cx: &mut Context<Tables<S>>) -> Result<Self::Reply, StateError> {
        let result = self.run(cx, |tx, cx| S::apply(tx, command, cx));

        // A row of another type is a bug in the release, and every replica would stop at it.
        if let Err(error) = &result
            && matches!(error.downcast_ref(), Some(Rejected::Decode(_)))
            && cfg!(panic = "unwind")
        {
            resume_unwind(Box::new(error.to_string()));
        }
        result
    }

    /// [`Tx::run`] has done that.
    fn roll_back(&mut self) -> Result<bool, StateError> {
        Ok(true)
    }

    fn migrate(&mut self, version: u32, cx: &mut Context<Tables<S>>) -> Result<(), StateError> {
        let migrate = |tx: &mut Tx, cx: &mut _| {
            S::migrate(tx, version, cx);
            Ok::<(), Infallible>(())
        };
        self.run(cx, migrate).map(drop)
    }

    fn required_version(command: &S::Command) -> u32 {
        S::required_version(command)
    }

    fn view(&self) -> &View {
        &self.tx
    }

    fn detach(&self) -> Option<View> {
        Some(self.tx.copy())
    }

    fn scratch(&self) -> Option<Self> {
        Some(Self {
            tx: self.tx.scratch(),
            file: None,
            written: Arc::default(),
            sealed_bytes: 0,
            pace: Pace::default(),
            dir: self.dir.clone(),
            cache_bytes: 0,
            service: PhantomData,
        })
    }

    fn run_read<R>(view: &View, read: impl FnOnce(&View) -> R) -> Result<R, StateError> {
        view.guard(read)
    }

    fn state_hash(&self) -> u64 {
        self.tx.hash
    }

    fn checkpoint(&mut self, data: Vec<u8>) -> Result<PendingCheckpoint, StateError> {
        self.catch_up();
        let (file, written) = (self.file()?.clone(), self.written.clone());
        self.sealed_bytes = self.tx.unsealed_bytes;
        let (layers, hash) = (self.tx.seal(), self.tx.hash);
        Ok(Box::new(move || {
            let began = Instant::now();
            file.commit(&layers, hash, &data)?;
            let _first = file.rows()?.map(|rows| written.set((rows, began.elapsed())));
            Ok(())
        }))
    }

    fn checkpoint_data(&self) -> Result<Option<Vec<u8>>, StateError> {
        Ok(self.file()?.checkpoint()?.map(|(_, data)| data))
    }

    fn export(&self) -> Result<Export, StateError> {
        let view = self.tx.copy();
        Ok(Box::new(move |out| view.guard(|view| export(view, out))?))
    }

    fn import(&mut self, from: &mut dyn BufRead) -> Result<(), StateError> {
        let mut header = [0; EXPORT.len()];
        if from.read_exact(&mut header).is_err() || header != *EXPORT {
            return Err(
                "it holds no tables in a known format; run the release that wrote it, or a later one".into(),
            );
        }
        // The old rows go first, so that the disk need not hold both.
        (self.tx, self.written, self.sealed_bytes, self.file) = Default::default();
        self.dir.remove(FILE)?;
        let file = TableFile::open(&*self.dir, self.cache_bytes)?;
        let hash = import(from, &file)?;
        self.tx = Tx::on(file.rows()?, hash);
        self.file = Some(Arc::new(file));
        Ok(())
    }
}

impl<S> fmt::Debug for Rows<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Rows").field(&self.dir).finish()
    }
}

fn export(view: &View, out: &mut dyn Write) -> Result<(), StateError> {
    out.write_all(EXPORT)?;
    let mut hash = 0_u64;
    for (key, row) in view.all() {
        for part in [&key, &row] {
            out.write_all(&u32::try_from(part.len())?.to_le_bytes())?;
            out.write_all(part)?;
        }
        hash = hash.wrapping_add(hash_of(Some(&row)));
    }
    if hash != view.hash {
        return Err(Damaged("the rows do not add up to the state's hash".into()).into());
    }
    out.write_all(&[0; 4])?;
    Ok(out.write_all(&hash.to_le_bytes())?)
}

/// Writes the rows of an export to `file`, and returns their hash.
fn import(from: &mut dyn BufRead, file: &TableFile) -> Result<u64, StateError> {
    let (mut rows, mut buffer) = (Vec::new(), Vec::new());
    let (mut bytes, mut hash) = (0, 0_u64);
    loop {
        let key = read_part(from, &mut buffer)?;
        if key.is_empty() || bytes >= IMPORT_BYTES {
            file.load(Layer::from_iter(rows.drain(..)))?;
            bytes = 0;
        }
        if key.is_empty() {
            break;
        }
        let row = read_part(from, &mut buffer)?;
        hash = hash.wrapping_add(hash_of(Some(&row)));
        bytes += key.len() + row.len() + OVERHEAD;
        rows.push((key, Some(row)));
    }
    let mut expected = [0; 8];
    from.read_exact(&mut expected)?;
    if hash.to_le_bytes() == expected { Ok(hash) } else { Err("its rows do not add up to its hash".into()) }
}

/// Allocates only as much as the input holds, whatever a damaged length says.
fn read_part(from: &mut dyn BufRead, buffer: &mut Vec<u8>) -> io::Result<Raw> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    buffer.clear();
    if from.take(length.into()).read_to_end(buffer)? != length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(buffer[..].into())
}
