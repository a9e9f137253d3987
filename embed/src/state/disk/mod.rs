//! The [`StateMachine`] that runs an [`Engine`].
//!
//! Its snapshot is its [`Timeline`], [`HEADER`], and the engine's export.

pub(crate) mod dir;

use std::{
    fmt,
    io::{BufReader, Read as _, Write as _},
    mem,
    ops::RangeInclusive,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use bytes::Bytes;
use quorate_core::{Entry, Frozen, LogId, PendingCheckpoint, Sink, Source, StateError, StateMachine};
use tokio::sync::oneshot;

use super::{
    context::Context,
    engine::{Damaged, Engine, Export, OnDisk},
    executor::Executor,
    replicate::Reading,
    run::{Failure, Steps},
    sinks::Sinks,
    timeline::Timeline,
};
#[cfg(feature = "virtual-time")]
use crate::env::StateDir;
use crate::{
    env::state_dir::UNFINISHED,
    error::Error,
    format::{
        envelope::Envelope,
        markers::ON_DISK,
        stream::{BUFFER_BYTES, Stream, stream},
    },
};
use dir::{EngineDir, Opened, Rejected, Saved};

/// The marker, and the format's version.
const HEADER: [u8; 2] = [ON_DISK, 1];

/// Runs an [`Engine`] as a [`StateMachine`].
pub struct DiskMachine<E> {
    opened: Opened<E>,
    pub(crate) executor: Executor,
    /// The position and the wrappers' data of the checkpoint from which it started.
    resumed: (LogId, Bytes),
    /// The state may have changed since the last checkpoint began.
    is_dirty: bool,
}

impl<E: Engine> DiskMachine<E> {
    pub(super) fn new((opened, saved): (Opened<E>, Saved), sinks: Sinks<OnDisk<E>>) -> Self {
        let mut executor = Executor::NEW;
        executor.connect(sinks);
        executor.restore::<OnDisk<E>>(saved.timeline);
        Self { opened, executor, resumed: (saved.at, saved.wrappers), is_dirty: true }
    }

    /// Opens a machine that belongs to no node.
    #[cfg(feature = "virtual-time")]
    pub(crate) fn standalone(
        dir: Arc<dyn StateDir>,
        open: &impl Fn(&Arc<dyn StateDir>) -> Result<E, StateError>,
        sinks: Sinks<OnDisk<E>>,
    ) -> Result<Self, StateError> {
        Ok(Self::new(EngineDir::new(dir, None, sinks.monitor.clone()).open(&[], open)?, sinks))
    }

    pub(super) fn view(&self) -> &E::View {
        self.opened.engine.view()
    }

    pub(crate) fn migrate(
        &mut self,
        entry: LogId,
        envelope: Option<Envelope>,
        versions: RangeInclusive<u32>,
    ) {
        self.is_dirty = true;
        self.executor.migrate::<OnDisk<E>>(&mut self.opened, entry, envelope, versions);
    }

    pub(crate) fn reset_clock(&mut self, entry: LogId, envelope: Envelope) {
        self.is_dirty = true;
        self.executor.reset_clock::<OnDisk<E>>(entry, envelope);
    }

    pub(super) fn begin_read<R: Send + 'static>(
        &self,
        read: impl FnOnce(&E::View) -> R + Send + 'static,
    ) -> Reading<R> {
        let Some(view) = self.opened.engine.detach() else { return Reading::Done(read(self.view())) };
        let dir = self.opened.dir.clone();
        Reading::Running(Box::pin(async move {
            let permit = dir.readers.clone().acquire_owned().await;
            let (sender, result) = oneshot::channel();
            dir.files.clone().spawn(Box::new(move || {
                let result = run_read::<E, R>(&dir, &view, read);
                let _cancelled = sender.send(result);
                drop(permit);
            }));
            result
                .await
                .unwrap_or_else(|_| Err(Error::Unavailable("the node's runtime was shut down".into())))
        }))
    }

    fn import(&mut self, input: &mut BufReader<impl std::io::Read>) -> Result<(), StateError> {
        let timeline = Timeline::read(input)?;
        let mut header = [0; HEADER.len()];
        input.read_exact(&mut header)?;
        if header[0] != HEADER[0] {
            return Err("it is a state in memory, not one on disk; start the node with `start`".into());
        }
        if header != HEADER {
            return Err(
                format!("it has the unknown format {}; run a newer release of quorate", header[1]).into()
            );
        }
        self.opened.dir.files.open(UNFINISHED)?;
        self.opened.is_unfinished = true;
        self.is_dirty = true;
        self.opened.engine.import(input)?;
        self.executor.restore::<OnDisk<E>>(timeline);
        Ok(())
    }
}

fn run_read<E: Engine, R>(
    dir: &EngineDir,
    view: &E::View,
    read: impl FnOnce(&E::View) -> R,
) -> Result<R, Error> {
    let result = catch_unwind(AssertUnwindSafe(|| E::run_read(view, read))).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
        Error::Refused(format!("the read panicked: {}", text.unwrap_or("no message")))
    });
    result?.map_err(|error| match error.downcast_ref() {
        Some(Rejected::Closed) => Error::Unavailable(error.to_string()),
        Some(_) => Error::Refused(error.to_string()),
        None => dir.fail(&error).into(),
    })
}

impl<E: Engine> Opened<E> {
    fn failure(&self, error: &StateError) -> Failure {
        match error.downcast_ref() {
            Some(Rejected::Encode(why)) => Failure::Refused(why.clone()),
            _ => Failure::Fatal(self.dir.fail(error).to_string()),
        }
    }
}

impl<E: Engine> Steps for OnDisk<E> {
    type Target = Opened<E>;

    fn step(
        opened: &mut Opened<E>,
        command: E::Command,
        cx: &mut Context<Self>,
    ) -> Result<E::Reply, Failure> {
        opened.engine.apply(command, cx).map_err(|error| opened.failure(&error))
    }

    fn switch(opened: &mut Opened<E>, version: u32, cx: &mut Context<Self>) -> Result<(), Failure> {
        opened.engine.migrate(version, cx).map_err(|error| opened.failure(&error))
    }

    fn inspect(opened: &Opened<E>, look: impl FnOnce(&E::View, Option<u64>)) -> Result<(), String> {
        let Opened { engine, dir, .. } = opened;
        let looked = E::run_read(engine.view(), |view| look(view, Some(engine.state_hash())));
        looked.map_err(|error| dir.fail(&error).to_string())
    }
}

impl<E: Engine> StateMachine for DiskMachine<E> {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.is_dirty = true;
        self.executor.execute::<OnDisk<E>>(&mut self.opened, entry, true)
    }

    fn apply_error(&self) -> Option<StateError> {
        self.executor.error.as_deref().map(StateError::from)
    }

    fn applied(&self) -> LogId {
        self.resumed.0
    }

    fn checkpoint_data(&self) -> Option<Bytes> {
        Some(self.resumed.1.clone())
    }

    fn begin_checkpoint(
        &mut self,
        at: LogId,
        data: Vec<u8>,
    ) -> Result<Option<PendingCheckpoint>, StateError> {
        let (dir, lock) = (self.opened.dir.clone(), self.opened.lock.clone());
        let data = dir.encode(at, &self.executor.timeline, data)?;
        let finish = self.opened.engine.checkpoint(data).map_err(|error| dir.fail(&error))?;
        self.is_dirty = false;
        let is_unfinished = mem::take(&mut self.opened.is_unfinished);
        Ok(Some(Box::new(move || {
            let _lock = lock;
            let finished = finish()
                .and_then(|()| if is_unfinished { Ok(dir.files.remove(UNFINISHED)?) } else { Ok(()) });
            Ok(finished.map_err(|error| dir.fail(&error))?)
        })))
    }

    fn state_hash(&self) -> Option<u64> {
        self.executor.error.is_none().then(|| self.opened.engine.state_hash() ^ self.executor.timeline.hash())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        let export = match self.is_dirty {
            true => Err("a state on disk can only be copied at a checkpoint".into()),
            false => self.opened.engine.export(),
        };
        Some(Box::new(FrozenEngine {
            dir: self.opened.dir.clone(),
            timeline: self.executor.timeline.clone(),
            export,
        }))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let mut stream = Stream::new(state);
        let imported = self.import(&mut BufReader::with_capacity(BUFFER_BYTES, &mut stream));
        stream.finish().and(imported)
    }
}

impl<E> fmt::Debug for DiskMachine<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DiskMachine").field(&self.opened.dir.files).finish()
    }
}

struct FrozenEngine {
    dir: Arc<EngineDir>,
    timeline: Timeline,
    export: Result<Export, StateError>,
}

impl Frozen for FrozenEngine {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        // Any other error may concern only the copy, such as a full disk.
        let report = |error: &StateError| match error.is::<Damaged>() {
            true => self.dir.fail(error).to_string(),
            false => error.to_string(),
        };
        let export = self.export.as_ref().map_err(report)?;
        stream(out, |out| {
            self.timeline.write(out)?;
            out.write_all(&HEADER)?;
            Ok(export(out).map_err(|error| report(&error))?)
        })
    }
}
