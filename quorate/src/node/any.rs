//! [`AnyNode`]: a running node, without the application's types.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{NodeId, Term};
use quorate_runtime_tokio::{self as runtime, StopReason};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout_at},
};

use super::{
    backup::NodeHost,
    shared::{NodeShared, Options, ReplicaLinks},
    tasks::{EARLY_TASKS, TASKS, Task},
};
use crate::{
    cluster::Running,
    codec::Step,
    confirm::Unsettled,
    env::{
        BoxedFuture,
        backup_file::{self, Source},
        skip_file,
    },
    error::{Error, Result, Stopped},
    task::{NodeContext, Submit as _},
};

/// While a voter's disk is full, larger commands would use up the reserve, even if they are refused later.
const MAX_BYTES_WITHOUT_SPACE: usize = 64 << 10;

/// Implements the calls of a [`Node`](super::Node). Dropping it stops the node.
pub(crate) struct AnyNode {
    pub(super) running: Running,
    pub(super) shared: Arc<NodeShared>,
    tasks: JoinSet<()>,
}

impl AnyNode {
    /// Waits until the member may serve, and shuts it down if it stops first.
    pub(crate) fn start(
        running: Running,
        links: ReplicaLinks,
        options: &Options,
    ) -> BoxedFuture<'_, Result<Self, Stopped>> {
        let shared = NodeShared::new(&running, links, options);
        let mut node = Self { running, shared, tasks: JoinSet::new() };
        Box::pin(async move {
            node.running.begin(Some(Arc::<NodeShared>::downgrade(&node.shared))).await;
            node.running.prepare_archive(NodeHost::new(node.shared.clone()));
            node.spawn(EARLY_TASKS);

            if let Err(stopped) = node.until_ready(options).await {
                node.running.member.shutdown().await;
                return Err(node.shared.monitor.fault.get().cloned().unwrap_or(stopped));
            }

            // The log has the verdict on a skipped step by now.
            if let Some(dir) = &node.shared.context.dir {
                skip_file::remove(dir);
            }

            // The confirmation checks every later replay.
            if node.shared.monitor.confirm.findings().confirmed() > 0 {
                node.running.member.forget_recorded_hash().await;
            }

            node.shared.confirmer.finish_start();
            node.spawn(TASKS);
            node.running.begin_backups();
            Ok(node)
        })
    }

    fn spawn(&mut self, tasks: &[Task]) {
        for &(name, task) in tasks {
            let shared = self.shared.clone();
            self.tasks.spawn(async move { shared.context.supervise(name, &|| task(&shared)).await });
        }
    }

    async fn until_ready(&self, options: &Options) -> Result<(), Stopped> {
        options.operations.health.waiting("it has yet to catch up with a quorum of its cluster");
        self.running.member.until_ready().await?;

        options.operations.health.waiting("it has yet to agree with a quorum on its version and state");
        tokio::select! {
            biased;
            stopped = self.running.member.stopped() => Err(stopped),
            () = self.shared.prepare(&self.running.member.client, options) => Ok(()),
        }
    }

    /// Applies an encoded command, and returns its reply. With a `fence`, only an entry of that term applies it.
    ///
    /// This is not boxed, because that would allocate for every command.
    pub(super) async fn propose(
        &self,
        command: Bytes,
        required_version: u32,
        fence: Option<Term>,
        deadline: Instant,
    ) -> Result<Bytes> {
        let NodeShared { submitter, monitor, version, .. } = &*self.shared;

        submitter.check_size(&command)?;
        if self.shared.context.is_stopping.get() {
            return Err(self.refuse_during_shutdown(deadline).await);
        }
        if monitor.confirm.is_full() {
            return Err(too_much_unconfirmed());
        }
        if command.len() > MAX_BYTES_WITHOUT_SPACE && monitor.is_out_of_space.get() {
            return Err(Error::NoSpace);
        }

        let needs_no_checks = required_version <= version.get() && fence.is_none();
        let result = if needs_no_checks {
            submitter.submit(command, deadline).await
        } else {
            self.submit_checked(command, required_version, fence, deadline).await
        };
        match result {
            Ok(reply) => Ok(reply),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// A shutdown confirms the state, so no command may follow. The caller waits, because it may try again at once.
    fn refuse_during_shutdown(&self, deadline: Instant) -> BoxedFuture<'_, Error> {
        Box::pin(async move {
            match timeout_at(deadline, self.shared.context.raft.stopped()).await {
                Ok(stopped) => self.explain(Stopped::Runtime(stopped).into()).await,
                Err(_) => Error::Unavailable(
                    "the command was not applied, because the node is shutting down".into(),
                ),
            }
        })
    }

    /// Submits a command that is fenced, or needs a version that this node has not reached.
    fn submit_checked(
        &self,
        command: Bytes,
        required: u32,
        fence: Option<Term>,
        deadline: Instant,
    ) -> BoxedFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let NodeShared { context, submitter, version, .. } = &*self.shared;
            if version.get() < required {
                // This node may not have applied the switch yet.
                let Ok(read) = timeout_at(deadline, context.raft.read(|_| ())).await else {
                    return Err(Error::Unavailable("the cluster's version could not be read in time".into()));
                };
                read?;
            }

            let current = version.get();
            if current < required {
                return Err(Error::NeedsVersion { required, current });
            }

            match fence {
                // In the queue, it would wait behind calls with later deadlines.
                None => submitter.submit_alone(command, deadline).await,
                Some(term) if self.shared.context.term_as_leader() != Some(term) => Err(Error::Deposed),
                Some(term) => submitter.submit_fenced(command, term, deadline).await,
            }
        })
    }

    /// Returns the error for the caller of a command that has failed.
    pub(super) fn failed_step(&self, step: Step, deadline: Instant) -> BoxedFuture<'_, Error> {
        Box::pin(self.shared.confirmer.failed_step(step, deadline))
    }

    /// Waits until a read that has met a doubt may be repeated. The first wait sets the `deadline`.
    pub(super) fn outwait_doubt<'a>(
        &'a self,
        deadline: &'a mut Option<Instant>,
    ) -> BoxedFuture<'a, Result<()>> {
        Box::pin(self.shared.confirmer.outwait_doubt(deadline))
    }

    pub(super) fn release_read(
        &self,
        result: Unsettled,
        mut deadline: Option<Instant>,
    ) -> BoxedFuture<'_, Result<()>> {
        Box::pin(async move { self.shared.confirmer.release_read(&result, &mut deadline).await })
    }

    pub(super) fn resume(&self) -> BoxedFuture<'_, Result<()>> {
        Box::pin(self.explained(self.shared.context.operations.resume()))
    }

    pub(super) fn reset_backups(&self) -> BoxedFuture<'_, Result<()>> {
        Box::pin(self.explained(self.shared.context.operations.reset_backups()))
    }

    pub(super) fn reset_clock(&self) -> BoxedFuture<'_, Result<()>> {
        Box::pin(self.explained(self.shared.ticker.reset_clock()))
    }

    pub(super) fn backup(&self, file: PathBuf, source: Source) -> BoxedFuture<'_, Result<()>> {
        let NodeContext { dir, operations, .. } = &*self.shared.context;
        let is_simulated = dir.is_none();
        let leave_room = |file: &Path, state| operations.space.leave_room(&file.with_file_name("."), state);
        Box::pin(self.explained(backup_file::save(operations.freeze(source), file, is_simulated, leave_room)))
    }

    pub(super) fn keep_state(&self, member: NodeId, is_rollback: bool) -> BoxedFuture<'_, Result<()>> {
        Box::pin(self.explained(self.shared.confirmer.keep_state(member, is_rollback)))
    }

    pub(super) fn switch_version(&self) -> BoxedFuture<'_, Result<u32>> {
        Box::pin(async {
            tokio::select! {
                biased;
                result = self.explained(self.shared.switcher.switch_version()) => result,
                stopped = self.stopped() => Err(Error::Unknown(format!("it is unknown whether the version was switched: {stopped}"))),
            }
        })
    }

    pub(super) async fn explained<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        match call.await {
            Ok(value) => Ok(value),
            Err(error) => Err(self.explain(error).await),
        }
    }

    pub(super) async fn stopped(&self) -> Stopped {
        let stopped = self.running.member.stopped().await;
        self.shared.monitor.fault.get().cloned().unwrap_or(stopped)
    }

    pub(super) fn shutdown(&self) -> BoxedFuture<'_, ()> {
        Box::pin(async {
            self.running.begin_stopping();
            self.shared.unless_stalled(self.prepare_shutdown()).await;
            self.running.shutdown().await;
        })
    }

    async fn prepare_shutdown(&self) {
        let shared = &self.shared;
        shared.ticker.tick_before_shutdown().await;
        shared.confirmer.prepare_shutdown().await;
    }

    pub(super) async fn explain_read(&self, error: runtime::ReadError) -> Error {
        // A caller that retries at once must not keep its thread from the reads that fill the queue.
        if matches!(error, runtime::ReadError::Overloaded { .. }) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.explain(error.into()).await
    }

    /// Replaces the runtime's reason for stopping with the cluster's, which may be a removal.
    pub(super) async fn explain(&self, error: Error) -> Error {
        match error {
            // A shutdown may outlast the call's deadline. Its reason is recorded before it starts.
            Error::Stopped(Stopped::Runtime(runtime::Stopped { why: StopReason::Shutdown })) => {
                self.shared.context.operations.stop_reason().map_or(error, Error::from)
            }
            Error::Stopped(_) => self.stopped().await.into(),
            error => error,
        }
    }
}

#[cold]
fn too_much_unconfirmed() -> Error {
    let why = "the command was not applied, because the log cannot be compacted until the state is confirmed. Most \
        voters are far behind";
    Error::Unavailable(why.into())
}
