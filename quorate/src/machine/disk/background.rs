//! Runs an engine's reads, maintenance and checks on other threads.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use quorate_runtime_tokio::BoxFuture;
use tokio::sync::oneshot;

use super::{
    DiskMachine,
    dir::{EngineDir, Opened, Rejected},
};
use crate::{
    app::{Engine, OnDisk},
    apply::{Check, Switch, Verdict},
    env::Flag,
    error::{Error, Result, Stopped},
    upgrade::dry_run,
};

/// Tells a job that its caller has gone.
#[derive(Default)]
struct CancelOnDrop(Arc<Flag>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.set(true);
    }
}

impl EngineDir {
    /// Returns `None` if the job has panicked, or the runtime was shut down.
    async fn run<T: Send + 'static>(&self, job: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let (sender, result) = oneshot::channel();
        self.files.spawn(Box::new(move || {
            let output = job();
            let _cancelled = sender.send(output);
        }));
        result.await.ok()
    }
}

impl<E: Engine> DiskMachine<E> {
    /// Runs `read` on a detached view. Dropping the result ends it at its next call, if the engine supports that.
    pub(super) fn read_detached<R: Send + 'static>(
        &self,
        mut view: E::View,
        read: impl FnOnce(&E::View) -> R + Send + 'static,
    ) -> BoxFuture<Result<R>> {
        let dir = self.opened.dir.clone();
        Box::pin(async move {
            let cancel = CancelOnDrop::default();
            E::cancel_with(&mut view, cancel.0.clone());

            let permit = dir.readers.clone().acquire_owned().await;
            let job_dir = dir.clone();
            let job = move || {
                let _held_until_the_end = permit;
                run_read::<E, R>(&job_dir, &view, read)
            };

            let result = dir.run(job).await;
            result.unwrap_or_else(|| Err(Error::Unavailable("the node's runtime was shut down".into())))
        })
    }

    /// See [`Adapter::maintenance`](crate::apply::Adapter::maintenance).
    pub(super) fn maintenance(&self, is_space_low: bool) -> Option<BoxFuture<()>> {
        let job = self.opened.engine.managed()?.maintenance(is_space_low);
        let dir = self.opened.dir.clone();

        Some(Box::pin(async move {
            let Some(job) = job else { return };
            match dir.run(job).await {
                Some(Ok(damage)) => dir.note_idle_damage(damage),
                Some(Err(error)) => {
                    dir.fail(&error);
                }
                None => {}
            }
        }))
    }

    /// See [`Adapter::check_release`](crate::apply::Adapter::check_release).
    pub(super) fn check_release(&self, check: Check, switch: Option<Switch>) -> Option<BoxFuture<Verdict>> {
        let mut current = self.opened.scratch()?;
        let mut migrated = self.opened.scratch()?;
        let executor = self.executor.clone();
        let dir = self.opened.dir.clone();

        Some(Box::pin(async move {
            let cancel = CancelOnDrop::default();
            let is_cancelled = cancel.0.clone();
            let job = move || {
                let run = |copy: &mut Opened<E>, check| {
                    let Some(managed) = copy.engine.managed_mut() else { return Ok(()) };
                    managed.check(check, is_cancelled.clone())
                };
                let Some(switch) = switch else { return run(&mut current, check) };

                // The migration would drop an index that the release has merely forgotten.
                run(&mut current, Check::Indexes)?;

                // The dry run reports a migration that fails, and the node then serves the rows as they are.
                match dry_run::migrate::<OnDisk<E>>(&executor, &mut migrated, switch) {
                    Ok(_) => run(&mut migrated, check),
                    Err(_) => run(&mut current, check),
                }
            };

            let panicked = || Stopped::Incompatible { why: "checking its tables has panicked".into() };
            let checked = dir.run(job).await.unwrap_or_else(|| Err(panicked().into()));
            let Err(error) = checked else { return Verdict::Passed };

            if let Some(stopped) = error.downcast_ref::<Stopped>() {
                return Verdict::Failed(stopped.clone());
            }
            if !error.is::<Rejected>() {
                dir.fail(&error);
            }
            Verdict::Interrupted
        }))
    }
}

fn run_read<E: Engine, R>(dir: &EngineDir, view: &E::View, read: impl FnOnce(&E::View) -> R) -> Result<R> {
    let result = match catch_unwind(AssertUnwindSafe(|| E::run_read(view, read))) {
        Ok(result) => result,
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
            return Err(Error::Refused(format!("the read panicked: {}", text.unwrap_or("no message"))));
        }
    };

    let error = match result {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    match error.downcast_ref() {
        Some(Rejected::Closed) => Err(Error::Unavailable(error.to_string())),
        Some(_) => Err(Error::Refused(error.to_string())),
        // Any other error is a fault of the database.
        None => Err(dir.fail_read(&error)),
    }
}
