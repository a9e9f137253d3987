//! [`Rows`]: the [`Engine`] that runs a [`TableService`].

use std::{convert::Infallible, fmt, io::BufRead, marker::PhantomData, mem, sync::Arc, thread::sleep};

use quorate_core::{PendingCheckpoint, StateError};

use super::{
    TableService, Tables, Tx, View,
    declared::{self, Declared},
    export,
    pace::Pace,
    recent::{self, Recent, Step},
    repeat::Execution,
    store::{Checkpoint, FILE, TableFile},
};
use crate::{
    app::{Engine, Export, Maintenance, Managed},
    apply::{Check, Context, Settings},
    codec::{self, Declined, print::Value, printable},
    confirm::Repeat,
    env::{Flag, StateDir, space::Usage},
    error::Stopped,
    machine::Rejected,
    once::KeyStore,
};

/// The tables of a [`TableService`].
pub struct Rows<S> {
    tx: Tx,
    /// `None` in a scratch copy, and after an import has failed.
    file: Option<Arc<TableFile>>,
    /// How many checkpoints have begun on that file.
    checkpoints: u64,
    /// The size of the last one's changes, until they are freed.
    sealed_bytes: usize,
    /// `None` in a replay, which waits for its checkpoints by itself.
    pace: Option<Pace>,

    /// The step that is about to run, and whether it is a timer.
    command: Vec<u8>,
    is_timer: bool,
    recent: Recent,
    is_out_of_space: bool,
    /// Whether each step is executed twice.
    repeats: bool,
    /// The steps in the file may be those of a release that this one need not reproduce.
    has_other_past: bool,

    dir: Arc<dyn StateDir>,
    cache_bytes: usize,
    service: PhantomData<fn(S)>,
}

impl<S: TableService> Rows<S> {
    pub(crate) fn open(dir: Arc<dyn StateDir>, cache_bytes: usize) -> Result<Self, StateError> {
        let file = TableFile::open(&dir, cache_bytes)?;
        let mut rows = Self::without_file(Tx::default(), dir, cache_bytes);
        rows.attach(file);
        Ok(rows)
    }

    /// For a replay.
    pub(crate) fn offline(mut self) -> Self {
        self.recent.forget();
        Self { pace: None, ..self }
    }

    /// Runs writes that belong to no command.
    pub(crate) fn write<R>(&mut self, write: impl FnOnce(&mut Tx) -> R) -> Result<R, StateError> {
        self.tx.rules.refuses_growth = false;
        self.recent.forget();

        let Ok(result) = self.run(|tx| Ok::<R, Infallible>(write(tx)))?;
        Ok(result)
    }

    fn without_file(tx: Tx, dir: Arc<dyn StateDir>, cache_bytes: usize) -> Self {
        Self {
            tx,
            file: None,
            checkpoints: 0,
            sealed_bytes: 0,
            pace: Some(Pace::default()),
            command: Vec::new(),
            is_timer: false,
            recent: Recent::default(),
            is_out_of_space: false,
            repeats: false,
            has_other_past: false,
            dir,
            cache_bytes,
            service: PhantomData,
        }
    }

    fn attach(&mut self, file: TableFile) {
        let mut view = View::on(file.latest());
        view.version = self.tx.version;
        view.declared = Some(Declared { tables: S::TABLES, version: S::VERSION });

        self.tx = Tx::over(view, self.tx.rules);
        self.file = Some(Arc::new(file));
    }

    #[cfg(test)]
    pub(super) const fn tx_for_test(&mut self) -> &mut Tx {
        &mut self.tx
    }

    fn file(&self) -> Result<&Arc<TableFile>, StateError> {
        Ok(self.file.as_ref().ok_or("the tables are closed")?)
    }

    /// Runs a command, and undoes its writes unless it returns `Ok`.
    fn run<T, E>(
        &mut self,
        command: impl FnOnce(&mut Tx) -> Result<T, E>,
    ) -> Result<Result<T, E>, StateError> {
        self.tidy();

        let before = self.tx.unsealed_bytes;
        let result = self.tx.run(command);

        // Without a file, no checkpoint would shrink the backlog.
        if self.file.is_some()
            && let Some(pace) = &mut self.pace
        {
            let added = self.tx.unsealed_bytes.saturating_sub(before);
            let pause = pace.pause(before, added);
            if let Some(pause) = pause {
                sleep(pause);
            }
        }
        result
    }
}

/// Returns whether the application or an index has refused a command, which has then changed nothing.
fn is_refusal<T, E>(result: &Result<Result<T, E>, StateError>) -> bool {
    match result {
        Ok(reply) => reply.is_err(),
        Err(error) => matches!(error.downcast_ref(), Some(Rejected::Declined(_))),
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
        // A timer cannot be repeated, so it must not be refused.
        self.tx.rules.refuses_growth = self.is_out_of_space && !self.is_timer;
        self.tx.view.version = Some(cx.version());

        let trial =
            self.repeats.then(|| Execution::<S>::undone(&mut self.tx, &self.command, cx)).transpose()?;

        let mut context = cx.begin_recorded();
        let mut result = match trial {
            Some(trial) => trial.check(|step| self.run(step), command, cx),
            None => self.run(|tx| S::apply(tx, command, cx)),
        };

        // A refused command has freed nothing, and its idempotency key would still take space.
        if self.tx.rules.must_free_space() && is_refusal(&result) {
            result = Err(Rejected::Declined(Declined::NoSpace).into());
        }
        cx.end_recorded(matches!(result, Ok(Ok(_))), &mut context);

        if self.is_timer
            && let Ok(Err(error)) = &result
        {
            let encoded = crate::problem::catch(|| codec::encode(error)).ok().and_then(Result::ok);
            cx.timer_error = Some(printable(format_args!("{:?}", Value::of(&encoded.unwrap_or_default()))));
        }

        if result.is_ok() {
            self.recent.push(Step {
                command: mem::take(&mut self.command),
                context,
                is_legacy: self.tx.rules.is_legacy,
                replaced: mem::take(&mut self.tx.replaced),
            });
        }
        result
    }

    /// [`Tx::run`] has already undone the step.
    fn roll_back(&mut self) -> Result<bool, StateError> {
        Ok(true)
    }

    fn migrate(&mut self, version: u32, cx: &mut Context<Tables<S>>) -> Result<(), StateError> {
        self.tx.rules.refuses_growth = false;
        self.tx.view.is_migrating = true;
        self.recent.forget();

        // `migrate` comes first, so that it can remove the duplicates that a new unique index would refuse.
        self.tx.view.version = Some(version.saturating_sub(1));
        cx.begin();
        let result = self.run(|tx| {
            S::migrate(tx, version, cx);

            tx.view.version = Some(version);
            let rebuilt = S::TABLES.iter().try_for_each(|table| tx.rebuild_indexes(table.schema()));
            tx.check(rebuilt);
            Ok::<(), Infallible>(())
        });
        cx.end(result.is_ok());
        self.tx.view.is_migrating = false;

        // A migration has no proposer, and cannot be left out.
        result.map(drop).map_err(|error| match error.downcast_ref() {
            Some(Rejected::Misfit(_) | Rejected::Declined(_)) => Rejected::Encode(error.to_string()).into(),
            _ => error,
        })
    }

    fn required_version(command: &S::Command) -> u32 {
        S::required_version(command)
    }

    /// Any command may be proposed, because [`Tx::run`] undoes one that does not free space.
    fn frees_space(_: &S::Command) -> bool {
        true
    }

    fn view(&self) -> &View {
        &self.tx
    }

    fn detach(&self) -> Option<View> {
        Some(self.tx.copy())
    }

    fn scratch(&self) -> Option<Self> {
        let tx = Tx::over(self.tx.copy(), self.tx.rules);
        Some(Self { has_other_past: self.has_other_past, ..Self::without_file(tx, self.dir.clone(), 0) })
    }

    fn run_read<R>(view: &View, read: impl FnOnce(&View) -> R) -> Result<R, StateError> {
        view.guard(read)
    }

    fn cancel_with(view: &mut View, is_cancelled: Arc<Flag>) {
        view.is_cancelled = Some(is_cancelled);
    }

    fn managed(&self) -> Option<&dyn Managed> {
        Some(self)
    }

    fn managed_mut(&mut self) -> Option<&mut dyn Managed> {
        Some(self)
    }

    fn state_hash(&self) -> u64 {
        self.tx.summary.hash
    }

    fn checkpoint(&mut self, data: Vec<u8>) -> Result<PendingCheckpoint, StateError> {
        self.tidy();
        let file = self.file()?.clone();

        self.checkpoints += 1;
        self.sealed_bytes = self.tx.unsealed_bytes;
        if self.sealed_bytes > 0
            && let Some(pace) = &mut self.pace
        {
            pace.begin_checkpoint();
        }

        let layers = self.tx.seal();
        let recent = self.recent.take();
        let checkpoint =
            Checkpoint { number: self.checkpoints, layers, summary: self.tx.summary.clone(), recent, data };
        Ok(Box::new(move || file.commit(checkpoint)))
    }

    fn checkpoint_data(&self) -> Result<Option<Vec<u8>>, StateError> {
        self.file()?.checkpoint_data()
    }

    fn export(&self) -> Result<Export, StateError> {
        let view = self.tx.copy();
        Ok(Box::new(move |out| export::export(&view, out)))
    }

    fn import(&mut self, from: &mut dyn BufRead) -> Result<(), StateError> {
        export::read_header(from)?;

        // The old rows go first, so that the disk need not hold both.
        let mut empty = View::default();
        empty.version = self.tx.version;
        let tx = Tx::over(empty, self.tx.rules);
        let pace = self.pace.as_ref().map(|_| Pace::default());
        *self = Self { pace, ..Self::without_file(tx, self.dir.clone(), self.cache_bytes) };
        self.dir.remove(FILE)?;

        let file = TableFile::open(&self.dir, self.cache_bytes)?;
        export::import(from, &file)?;
        self.attach(file);
        Ok(())
    }
}

impl<S: TableService> Managed for Rows<S> {
    fn configure(&mut self, settings: Settings) {
        let Settings { version, is_legacy, is_out_of_space, repeats, has_other_past, .. } = settings;
        self.tx.view.version = Some(version);
        self.tx.rules.is_legacy = is_legacy;
        self.is_out_of_space = is_out_of_space;

        // Tables have no state outside their rows, so in a larger cluster the hashes show all that a sample would.
        self.repeats = repeats == Repeat::All;
        if has_other_past {
            self.has_other_past = true;
            self.recent.forget();
        }
    }

    fn begin_step(&mut self, command: &[u8], is_timer: bool) {
        command.clone_into(&mut self.command);
        self.is_timer = is_timer;
    }

    fn keys(&mut self) -> &mut dyn KeyStore {
        &mut self.tx
    }

    fn is_tidy(&self) -> bool {
        let Some(file) = &self.file else { return true };
        self.tx.stored.as_ref().is_none_or(|stored| file.is_latest(stored))
    }

    /// Frees the changes that have reached the file, and the pages that only earlier commits need.
    fn tidy(&mut self) {
        let Some(file) = &self.file else { return };
        if self.is_tidy() {
            return;
        }

        // The commit has the sealed layers only if it includes the last checkpoint that has begun.
        let stored = file.latest();
        let has_sealed = stored.checkpoint == self.checkpoints;
        if has_sealed && let Some(pace) = &mut self.pace {
            let bytes = mem::take(&mut self.sealed_bytes);
            pace.written(bytes, stored.took);
        }

        self.tx.rebase(stored, has_sealed);
    }

    fn usage(&self) -> Usage {
        self.tx.stored.as_ref().map(|stored| stored.usage(self.tx.summary.bytes)).unwrap_or_default()
    }

    fn maintenance(&self, is_space_low: bool) -> Option<Maintenance> {
        self.file.as_ref().map(|file| file.maintenance(is_space_low))
    }

    fn rebuild_indexes(&mut self) -> Result<(), StateError> {
        self.write(|tx| {
            let rebuilt = S::TABLES.iter().try_for_each(|table| tx.rebuild_indexes(table.schema()));
            tx.check(rebuilt);
        })
    }

    fn check(&mut self, check: Check, is_cancelled: Arc<Flag>) -> Result<(), StateError> {
        self.tx.view.is_cancelled = Some(is_cancelled);

        let checked = match check {
            Check::RecentSteps if self.has_other_past => Ok(()),
            Check::RecentSteps => {
                declared::check_indexes(&self.tx).and_then(|()| recent::replay::<S>(&self.tx))
            }
            Check::Indexes => declared::check_indexes(&self.tx),
            Check::SomeRows => declared::check(&self.tx, false),
            Check::AllRows => declared::check(&self.tx, true),
        };

        checked.map_err(|error| match error.downcast_ref() {
            Some(Rejected::Misfit(why)) => Stopped::Incompatible { why: why.clone() }.into(),
            _ => error,
        })
    }
}

impl<S> fmt::Debug for Rows<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Rows").field(&self.dir).finish()
    }
}
