//! The [`StateMachine`] that runs an [`Engine`].
//!
//! Its snapshot is its [`Timing`], [`HEADER`], and the engine's export.

mod adapter;
mod background;
mod dir;

use std::{
    fmt,
    io::{BufReader, Read as _, Write as _},
    mem,
    sync::Arc,
};

use bytes::Bytes;
use quorate_core::{Entry, Frozen, LogId, PendingCheckpoint, Sink, Source, StateError, StateMachine};
use quorate_storage_redb::Identity;

use crate::{
    app::{Engine, Export, Managed, OnDisk},
    apply::{Executor, Sinks},
    codec::{
        markers::ON_DISK,
        stream::{BUFFER_BYTES, Stream, stream},
    },
    env::{MachineContext, StateDir, state_dir::UNFINISHED},
    error::Error,
    once::{Keys, Remembered},
    timers::Timing,
    upgrade::dry_run,
};
use dir::{EngineDir, Opened, Saved};

pub(crate) use dir::{DamagedPage, Rejected, checkpoint_position, is_damage};

/// The marker, and the format's version.
const HEADER: [u8; 2] = [ON_DISK, 1];

/// Runs an [`Engine`] as a [`StateMachine`].
pub struct DiskMachine<E> {
    opened: Opened<E>,
    pub(crate) executor: Executor,
    /// The position of the checkpoint from which it started.
    resumed_at: LogId,
    /// The wrappers' data in that checkpoint.
    resumed_wrappers: Bytes,
    /// The state may have changed since the last checkpoint began.
    is_dirty: bool,
}

impl<E: Engine> DiskMachine<E> {
    /// Opens the engine on another thread, and continues from its last checkpoint.
    pub(crate) async fn open(
        context: MachineContext,
        open: Arc<impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError> + Send + Sync + 'static>,
        sinks: Sinks<OnDisk<E>>,
    ) -> Result<Self, Error> {
        let (opened, saved) = dir::open(context, sinks.monitor.clone(), open).await?;
        Ok(Self::new(opened, saved, sinks))
    }

    fn new(opened: Opened<E>, saved: Saved, sinks: Sinks<OnDisk<E>>) -> Self {
        let mut executor = Executor::NEW;
        executor.connect(sinks);
        executor.restore::<OnDisk<E>>(saved.timing);

        let machine =
            Self { opened, executor, resumed_at: saved.at, resumed_wrappers: saved.wrappers, is_dirty: true };
        machine.publish_usage();
        machine
    }

    fn publish_usage(&self) {
        if let Some(managed) = self.opened.engine.managed() {
            self.opened.dir.monitor.set_usage(managed.usage());
        }
    }

    /// Opens a machine that belongs to no node. Its files, if it has any, come from one of `identities`.
    pub(crate) fn standalone(
        dir: Arc<dyn StateDir>,
        identities: &[Identity],
        open: &impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError>,
        sinks: Sinks<OnDisk<E>>,
    ) -> Result<Self, StateError> {
        let dir = EngineDir::new(dir, None, sinks.monitor.clone());
        let (opened, saved) = dir.open(identities, open)?;
        Ok(Self::new(opened, saved, sinks))
    }

    /// Lets `change` write to the engine outside any entry.
    pub(crate) fn change<R>(&mut self, change: impl FnOnce(&mut E) -> R) -> R {
        self.is_dirty = true;
        change(&mut self.opened.engine)
    }

    /// Takes over the clock, the timers and the keys of a state in memory. `convert` returns each key's new reply.
    pub(crate) fn adopt(
        &mut self,
        mut timing: Timing,
        convert: impl Fn(&[u8]) -> Bytes,
    ) -> Result<(), StateError> {
        dry_run::check_timers::<OnDisk<E>>(&timing, true)?;

        // Tables keep the keys as rows, and any other engine leaves them in the `Timing` (decision 60).
        if let Some(managed) = self.opened.engine.managed_mut() {
            let keys = mem::replace(&mut timing.keys, Keys::NONE);
            for (key, remembered) in keys.iter() {
                let reply = convert(&remembered.reply)[..].into();
                managed.keys().insert(*key, Remembered { reply, ..*remembered })?;
            }
        }

        self.is_dirty = true;
        self.executor.restore::<OnDisk<E>>(timing);
        Ok(())
    }

    fn import(&mut self, input: &mut BufReader<impl std::io::Read>) -> Result<(), StateError> {
        let timing = Timing::read(input)?;

        let mut header = [0; HEADER.len()];
        input.read_exact(&mut header)?;
        let [marker, format] = header;
        if marker != ON_DISK {
            return Err("it is a state in memory, not one on disk; start the node with `start`".into());
        }
        if header != HEADER {
            return Err(format!("it has the unknown format {format}; run a newer release of quorate").into());
        }

        // If the node ends before the next checkpoint, this mark makes its next start discard the files.
        self.opened.dir.files.open(UNFINISHED)?;
        self.opened.is_unfinished = true;
        self.is_dirty = true;
        self.opened.engine.import(input)?;
        self.opened.dir.note_replaced()?;

        self.publish_usage();
        self.executor.restore::<OnDisk<E>>(timing);
        Ok(())
    }
}

impl<E: Engine> StateMachine for DiskMachine<E> {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.is_dirty = true;
        let reply = self.executor.execute::<OnDisk<E>>(&mut self.opened, entry, true);
        self.publish_usage();
        reply
    }

    fn is_tidy(&self) -> bool {
        self.opened.engine.managed().is_none_or(Managed::is_tidy)
    }

    fn tidy(&mut self) {
        if let Some(managed) = self.opened.engine.managed_mut() {
            managed.tidy();
        }
        self.publish_usage();
    }

    fn apply_error(&self) -> Option<StateError> {
        self.executor.error.as_deref().map(StateError::from)
    }

    fn applied(&self) -> LogId {
        self.resumed_at
    }

    fn checkpoint_data(&self) -> Option<Bytes> {
        Some(self.resumed_wrappers.clone())
    }

    fn begin_checkpoint(
        &mut self,
        at: LogId,
        data: Vec<u8>,
    ) -> Result<Option<PendingCheckpoint>, StateError> {
        let dir = self.opened.dir.clone();
        let lock = self.opened.lock.clone();
        let data = dir.encode(at, &self.executor.timing, data)?;
        let finish = self.opened.engine.checkpoint(data).map_err(|error| dir.fail(&error))?;
        self.is_dirty = false;
        let is_unfinished = mem::take(&mut self.opened.is_unfinished);

        Ok(Some(Box::new(move || {
            // The directory stays locked until the checkpoint has ended.
            let _lock = lock;

            let mut result = finish();
            if result.is_ok() && is_unfinished {
                result = dir.files.remove(UNFINISHED).map_err(StateError::from);
            }

            let Err(error) = result else { return Ok(()) };
            match dir.fail(&error) {
                // A state that is marked as damaged is never opened again, so its checkpoint does not matter.
                Error::Unavailable(_) => Ok(()),
                error => Err(error.into()),
            }
        })))
    }

    fn state_hash(&self) -> Option<u64> {
        if self.executor.error.is_some() {
            return None;
        }
        Some(self.opened.engine.state_hash() ^ self.executor.timing.hash())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        let export = if self.is_dirty {
            Err("a state on disk can only be copied at a checkpoint".into())
        } else {
            self.opened.engine.export()
        };

        Some(Box::new(FrozenEngine {
            dir: self.opened.dir.clone(),
            timing: self.executor.timing.clone(),
            export,
        }))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let mut stream = Stream::new(state);
        let imported = self.import(&mut BufReader::with_capacity(BUFFER_BYTES, &mut stream));

        // An error of the source is reported first, because it also makes the import fail.
        stream.finish()?;
        imported
    }
}

impl<E> fmt::Debug for DiskMachine<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DiskMachine").field(&self.opened.dir.files).finish()
    }
}

struct FrozenEngine {
    dir: Arc<EngineDir>,
    timing: Timing,
    export: Result<Export, StateError>,
}

impl Frozen for FrozenEngine {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        // The copy would fail at the damaged page.
        if self.dir.monitor.confirm.has_idle_damage() {
            return Err(Error::Unavailable("this node's state is damaged; use another node".into()).into());
        }

        // Only damage is reported to the node. Any other error may concern only the copy, such as a full disk.
        let report = |error: &StateError| {
            if is_damage(error) {
                StateError::from(self.dir.fail_read(error))
            } else {
                error.to_string().into()
            }
        };

        let export = self.export.as_ref().map_err(report)?;
        stream(out, |out| {
            self.timing.write(out)?;
            out.write_all(&HEADER)?;
            export(out).map_err(|error| report(&error))
        })
    }
}
