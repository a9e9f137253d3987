//! Serial executors: FIFO queues with one worker each. The worker runs on a dedicated thread, on tokio's
//! blocking pool, or as a task in virtual time.

use std::{
    collections::VecDeque,
    fmt, io, mem,
    ops::ControlFlow,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::runtime::Handle;
#[cfg(feature = "virtual-time")]
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::sync::{Condvar, Mutex, MutexGuard, thread};

/// Runs the jobs of one executor.
pub(crate) trait Worker<J>: Send + 'static {
    /// Runs all of `jobs` in order. `Break` ends the executor.
    fn work(&mut self, jobs: &mut VecDeque<J>) -> ControlFlow<()>;

    /// Returns whether `job` takes less time than waking a thread. See [`Sender::send_or_run`].
    fn can_run_inline(&self, _job: &J) -> bool {
        false
    }

    /// How long the queue must be empty before [`Worker::on_idle`] is called; `None` for never. Pooled
    /// executors never call it.
    fn idle_after(&self) -> Option<Duration> {
        None
    }

    /// Called once after the queue has been empty for [`Worker::idle_after`].
    fn on_idle(&mut self) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

/// Where blocking work runs.
#[derive(Clone)]
pub(crate) enum Runner {
    /// On threads.
    Threads(Handle),
    /// As tasks, for deterministic tests in virtual time. The function gives the duration of each piece of
    /// work.
    #[cfg(feature = "virtual-time")]
    Inline(Handle, WorkDuration, Option<JobDelay>),
}

impl fmt::Debug for Runner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Threads(_) => "Threads",
            #[cfg(feature = "virtual-time")]
            Self::Inline(..) => "Inline",
        })
    }
}

/// Returns how long the next piece of work of a kind takes.
#[cfg(feature = "virtual-time")]
pub(crate) type WorkDuration = Arc<dyn Fn(Kind) -> Duration + Send + Sync>;

/// Returns how long the next [job](Runner::blocking) waits for a thread, or its caller for the result.
#[cfg(feature = "virtual-time")]
pub(crate) type JobDelay = Arc<dyn Fn() -> Duration + Send + Sync>;

/// A kind of blocking work.
#[cfg_attr(
    not(feature = "virtual-time"),
    expect(unreachable_pub, reason = "exported with virtual time only")
)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Kind {
    /// Commits of the store, and reads and writes of its snapshots.
    Store,
    /// Reads of the log.
    Read,
    /// The state machine's commands and reads.
    Apply,
}

/// Which thread an executor runs on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ThreadUse {
    /// Its own thread, for an executor that is almost always busy.
    Dedicated,
    /// A thread from the blocking pool, for one of many executors that are mostly idle.
    Pooled,
}

impl Runner {
    /// Runs blocking work and waits for it. The work completes even if the future is dropped.
    ///
    /// # Errors
    /// If the work panics or the runtime is shutting down.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        match self {
            Self::Threads(runtime) => runtime.spawn_blocking(work).await.map_err(|error| error.to_string()),
            #[cfg(feature = "virtual-time")]
            Self::Inline(runtime, duration, job_delay) => {
                let job_delay = || job_delay.as_ref().map_or(Duration::ZERO, |delay| delay());
                let before = duration(Kind::Store) + job_delay();
                let after = job_delay();

                let task = runtime.spawn(async move {
                    sleep(before).await;
                    let result = work();
                    if !after.is_zero() {
                        sleep(after).await;
                    }
                    result
                });
                task.await.map_err(|error| error.to_string())
            }
        }
    }

    /// Pauses [blocking](Runner::blocking) work. Does nothing in virtual time, where the work runs on the
    /// runtime's only thread and has already been charged its duration.
    pub(crate) fn pause(&self, duration: Duration) {
        match self {
            Self::Threads(_) => std::thread::sleep(duration),
            #[cfg(feature = "virtual-time")]
            Self::Inline(..) => {}
        }
    }

    /// Starts a serial executor. The worker is dropped when it returns `Break`, or when all senders are gone
    /// and their jobs have run.
    pub(crate) fn spawn_serial<J: Send + 'static>(
        &self,
        name: impl FnOnce() -> String,
        #[cfg_attr(
            not(feature = "virtual-time"),
            expect(unused_variables, reason = "only used in virtual time")
        )]
        kind: Kind,
        usage: ThreadUse,
        worker: impl Worker<J>,
    ) -> io::Result<Sender<J>> {
        match (self, usage) {
            (Self::Threads(_), ThreadUse::Dedicated) => {
                let executor = Dedicated::new(worker);
                let for_thread = executor.clone();
                thread::Builder::new().name(name()).spawn(move || for_thread.run())?;
                Ok(Sender::new(executor))
            }
            (Self::Threads(runtime), ThreadUse::Pooled) => {
                Ok(Sender::new(Pooled::new(worker, runtime.clone())))
            }
            #[cfg(feature = "virtual-time")]
            (Self::Inline(runtime, duration, _), _) => {
                let executor = Arc::new(Task {
                    queue: Queue::new(),
                    worker: Mutex::new(Some(worker)),
                    kind,
                    duration: duration.clone(),
                    arrived: Notify::new(),
                });
                runtime.spawn(executor.clone().run());
                Ok(Sender::new(executor))
            }
        }
    }
}

/// Submits jobs to an executor. Dropping the last clone ends the executor.
pub(crate) struct Sender<J: Send + 'static>(Arc<SenderInner<J>>);

struct SenderInner<J: Send + 'static> {
    executor: Arc<dyn Executor<J>>,
}

impl<J: Send + 'static> Sender<J> {
    fn new(executor: Arc<dyn Executor<J>>) -> Self {
        Self(Arc::new(SenderInner { executor }))
    }

    /// Queues a job, or returns it if the executor has ended.
    pub(crate) fn send(&self, job: J) -> Result<(), J> {
        self.0.executor.clone().push(job)
    }

    /// Like [`Sender::send`], but runs a [short](Worker::can_run_inline) job on the calling thread if the
    /// executor is idle. That saves waking the worker, and the worker waking the caller.
    pub(crate) fn send_or_run(&self, job: J) -> Result<(), J> {
        match self.0.executor.clone().try_inline(job) {
            Some(job) => self.send(job),
            None => Ok(()),
        }
    }

    /// Returns the number of queued jobs.
    pub(crate) fn len(&self) -> usize {
        self.0.executor.queue().lock().jobs.len()
    }
}

impl<J: Send + 'static> Clone for Sender<J> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<J: Send + 'static> Drop for SenderInner<J> {
    fn drop(&mut self) {
        self.executor.clone().close();
    }
}

trait Executor<J>: Send + Sync {
    fn queue(&self) -> &Queue<J>;
    fn push(self: Arc<Self>, job: J) -> Result<(), J>;
    /// Runs a short job on the calling thread, or returns it.
    fn try_inline(self: Arc<Self>, job: J) -> Option<J>;
    /// Signals that no more jobs will be sent.
    fn close(self: Arc<Self>);
}

/// An executor's job queue.
struct Queue<J> {
    state: Mutex<State<J>>,
}

struct State<J> {
    jobs: VecDeque<J>,
    /// At least one sender exists.
    open: bool,
    /// The worker has ended or is about to.
    ended: bool,
    /// A job is running, or the worker has been woken.
    busy: bool,
    /// A sender is running a job inline. The worker takes no jobs meanwhile, which preserves their order.
    running_inline: bool,
}

impl<J> Queue<J> {
    fn new() -> Self {
        let state =
            State { jobs: VecDeque::new(), open: true, ended: false, busy: false, running_inline: false };
        Self { state: Mutex::new(state) }
    }

    fn lock(&self) -> MutexGuard<'_, State<J>> {
        // A panic under the lock cannot leave the state inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a job. Returns whether the worker must be woken.
    fn push(&self, job: J) -> Result<bool, J> {
        let mut state = self.lock();
        if state.ended {
            return Err(job);
        }

        state.jobs.push_back(job);
        let was_busy = mem::replace(&mut state.busy, true);
        Ok(!was_busy)
    }

    /// Returns whether the worker must be woken so that it can exit.
    fn close(&self) -> bool {
        let mut state = self.lock();
        state.open = false;
        if state.ended {
            return false;
        }

        let was_busy = mem::replace(&mut state.busy, true);
        !was_busy
    }

    /// Moves all queued jobs into `jobs`, which must be empty.
    fn take(&self, jobs: &mut VecDeque<J>) -> Taken {
        let mut state = self.lock();
        if state.ended {
            return Taken::End;
        }
        if state.running_inline {
            return Taken::Nothing;
        }

        if !state.jobs.is_empty() {
            mem::swap(&mut state.jobs, jobs);
            return Taken::Jobs;
        }

        // The queue is empty, so the next sender must wake the worker.
        state.busy = false;
        if state.open {
            Taken::Nothing
        } else {
            state.ended = true;
            Taken::End
        }
    }

    /// Runs a short job inline if the executor is idle, and otherwise returns it.
    fn try_inline<W: Worker<J>>(&self, worker: &Mutex<Option<W>>, job: J) -> InlineAttempt<J> {
        let mut state = self.lock();
        if state.busy || state.ended {
            return InlineAttempt { declined: Some(job), must_wake: false };
        }

        // Claim the executor. Other senders can still queue jobs while this one runs.
        state.busy = true;
        state.running_inline = true;
        drop(state);

        let outcome = run_inline(worker, job);

        let mut state = self.lock();
        state.running_inline = false;
        let declined = match outcome {
            InlineOutcome::Declined(job) => Some(job),
            InlineOutcome::Ran => None,
            InlineOutcome::WorkerEnded => {
                state.ended = true;
                None
            }
        };

        // Wake the worker for jobs that arrived meanwhile, or so that it can exit.
        let must_exit = state.ended || !state.open;
        state.busy = must_exit || !state.jobs.is_empty();
        InlineAttempt { declined, must_wake: state.busy }
    }

    /// Ends the queue. Jobs are dropped outside the lock, because their destructors may run arbitrary code.
    fn end(&self) {
        let mut state = self.lock();
        state.ended = true;
        let waiting = mem::take(&mut state.jobs);
        drop(state);
        drop(waiting);
    }
}

/// The result of [`Queue::try_inline`].
struct InlineAttempt<J> {
    /// The job, if it did not run.
    declined: Option<J>,
    /// The caller must wake the worker.
    must_wake: bool,
}

/// The result of [`run_inline`].
enum InlineOutcome<J> {
    /// The job is not short, or the worker's thread still holds the worker.
    Declined(J),
    Ran,
    /// The job ran, and the worker returned `Break` or panicked.
    WorkerEnded,
}

/// Runs a short job on the calling thread. Panics are caught, because they belong to the worker, not to the
/// sender.
fn run_inline<J, W: Worker<J>>(worker: &Mutex<Option<W>>, job: J) -> InlineOutcome<J> {
    let Ok(mut slot) = worker.try_lock() else { return InlineOutcome::Declined(job) };
    let Some(worker) = slot.as_mut() else { return InlineOutcome::Declined(job) };

    // A worker with an idle callback never runs inline, because its thread must see every job.
    let can_run =
        catch_unwind(AssertUnwindSafe(|| worker.idle_after().is_none() && worker.can_run_inline(&job)));
    if !can_run.unwrap_or(false) {
        return InlineOutcome::Declined(job);
    }

    let mut jobs = VecDeque::from([job]);
    let flow = catch_unwind(AssertUnwindSafe(|| worker.work(&mut jobs)));
    match flow {
        Ok(ControlFlow::Continue(())) => InlineOutcome::Ran,
        Ok(ControlFlow::Break(())) | Err(_) => InlineOutcome::WorkerEnded,
    }
}

/// The result of [`Queue::take`].
enum Taken {
    Jobs,
    Nothing,
    End,
}

/// Ends the queue when the worker exits or panics.
struct QueueGuard<'a, J>(&'a Queue<J>);

impl<J> Drop for QueueGuard<'_, J> {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Drops the worker when it exits or panics. This happens on the worker's thread, because it may be slow.
struct WorkerGuard<'a, W>(&'a Mutex<Option<W>>);

impl<W> Drop for WorkerGuard<'_, W> {
    fn drop(&mut self) {
        drop(locked(self.0).take());
    }
}

/// A worker that has panicked is only ever dropped.
fn locked<W>(worker: &Mutex<Option<W>>) -> MutexGuard<'_, Option<W>> {
    worker.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An executor with its own thread.
struct Dedicated<J, W> {
    queue: Queue<J>,
    worker: Mutex<Option<W>>,
    arrived: Condvar,
}

impl<J: Send, W: Worker<J>> Dedicated<J, W> {
    fn new(worker: W) -> Arc<Self> {
        Arc::new(Self { queue: Queue::new(), worker: Mutex::new(Some(worker)), arrived: Condvar::new() })
    }

    fn run(&self) {
        let _worker_guard = WorkerGuard(&self.worker);
        let _queue_guard = QueueGuard(&self.queue);

        let mut jobs = VecDeque::new();
        // `on_idle` is due only if a job has run since its last call.
        let mut idle = true;
        loop {
            let taken = self.queue.take(&mut jobs);
            let mut slot = locked(&self.worker);
            let Some(worker) = slot.as_mut() else { return };

            let flow = match taken {
                Taken::End => return,
                Taken::Jobs => {
                    idle = false;
                    worker.work(&mut jobs)
                }
                Taken::Nothing => {
                    let idle_after = worker.idle_after().filter(|_| !idle);
                    // Release the worker, so that a sender can run a job inline.
                    drop(slot);
                    let woken = self.wait(idle_after);
                    if woken {
                        continue;
                    }

                    idle = true;
                    match locked(&self.worker).as_mut() {
                        Some(worker) => worker.on_idle(),
                        None => ControlFlow::Break(()),
                    }
                }
            };
            if flow.is_break() {
                return;
            }
        }
    }

    /// Waits for a job, for at most `idle_after`. Returns `false` on timeout.
    fn wait(&self, idle_after: Option<Duration>) -> bool {
        let must_wait = |state: &mut State<J>| {
            let awaits_jobs = state.jobs.is_empty() && state.open && !state.ended;
            state.running_inline || awaits_jobs
        };

        let state = self.queue.lock();
        let Some(idle_after) = idle_after else {
            drop(self.arrived.wait_while(state, must_wait));
            return true;
        };

        let waited = self.arrived.wait_timeout_while(state, idle_after, must_wait);
        waited.is_ok_and(|(_, elapsed)| !elapsed.timed_out())
    }
}

impl<J: Send, W: Worker<J>> Executor<J> for Dedicated<J, W> {
    fn queue(&self) -> &Queue<J> {
        &self.queue
    }

    fn push(self: Arc<Self>, job: J) -> Result<(), J> {
        let must_wake = self.queue.push(job)?;
        if must_wake {
            self.arrived.notify_one();
        }
        Ok(())
    }

    fn try_inline(self: Arc<Self>, job: J) -> Option<J> {
        let InlineAttempt { declined, must_wake } = self.queue.try_inline(&self.worker, job);
        if must_wake {
            self.arrived.notify_one();
        }
        declined
    }

    fn close(self: Arc<Self>) {
        self.queue.close();
        self.arrived.notify_one();
    }
}

/// A source of threads.
trait ThreadPool: Clone + Send + Sync + 'static {
    /// Runs `work` on some thread without waiting for it. Drops it if the pool has shut down.
    fn execute(&self, work: impl FnOnce() + Send + 'static);
}

impl ThreadPool for Handle {
    fn execute(&self, work: impl FnOnce() + Send + 'static) {
        drop(self.spawn_blocking(work));
    }
}

/// An executor that uses a pool thread while it has jobs.
struct Pooled<J, W, L> {
    queue: Queue<J>,
    worker: Mutex<Option<W>>,
    pool: L,
}

impl<J: Send + 'static, W: Worker<J>, L: ThreadPool> Pooled<J, W, L> {
    fn new(worker: W, pool: L) -> Arc<Self> {
        Arc::new(Self { queue: Queue::new(), worker: Mutex::new(Some(worker)), pool })
    }

    fn run(&self) {
        let mut slot = locked(&self.worker);
        let Some(mut worker) = slot.take() else { return };

        // The worker is put back only when the queue is empty, so it is dropped if it ends or panics.
        let queue_guard = QueueGuard(&self.queue);
        let mut jobs = VecDeque::new();
        loop {
            match self.queue.take(&mut jobs) {
                Taken::End => return,
                Taken::Nothing => {
                    *slot = Some(worker);
                    mem::forget(queue_guard);
                    return;
                }
                Taken::Jobs => {
                    if worker.work(&mut jobs).is_break() {
                        return;
                    }
                }
            }
        }
    }

    fn wake(self: Arc<Self>) {
        let pool = self.pool.clone();
        // If the runtime is shutting down, the queued jobs are dropped with the executor.
        pool.execute(move || self.run());
    }
}

impl<J: Send + 'static, W: Worker<J>, L: ThreadPool> Executor<J> for Pooled<J, W, L> {
    fn queue(&self) -> &Queue<J> {
        &self.queue
    }

    fn push(self: Arc<Self>, job: J) -> Result<(), J> {
        let must_wake = self.queue.push(job)?;
        if must_wake {
            self.wake();
        }
        Ok(())
    }

    fn try_inline(self: Arc<Self>, job: J) -> Option<J> {
        let InlineAttempt { declined, must_wake } = self.queue.try_inline(&self.worker, job);
        if must_wake {
            self.wake();
        }
        declined
    }

    fn close(self: Arc<Self>) {
        let must_wake = self.queue.close();
        if must_wake {
            self.wake();
        }
    }
}

/// An executor that runs as a task in virtual time.
#[cfg(feature = "virtual-time")]
struct Task<J, W> {
    queue: Queue<J>,
    /// Holds the worker while it waits for jobs, so that a sender can run one inline.
    worker: Mutex<Option<W>>,
    kind: Kind,
    duration: WorkDuration,
    arrived: Notify,
}

#[cfg(feature = "virtual-time")]
impl<J: Send, W: Worker<J>> Task<J, W> {
    async fn run(self: Arc<Self>) {
        let _queue_guard = QueueGuard(&self.queue);
        let Some(mut worker) = self.slot().take() else { return };

        let mut jobs = VecDeque::new();
        // `on_idle` is due only if a job has run since its last call.
        let mut idle = true;
        loop {
            let flow = match self.queue.take(&mut jobs) {
                Taken::End => return,
                Taken::Jobs => {
                    idle = false;
                    sleep((self.duration)(self.kind)).await;
                    worker.work(&mut jobs)
                }
                Taken::Nothing => match worker.idle_after().filter(|_| !idle) {
                    Some(idle_after) => {
                        let woken = timeout(idle_after, self.arrived.notified()).await.is_ok();
                        if woken {
                            continue;
                        }

                        idle = true;
                        worker.on_idle()
                    }
                    None => {
                        // Release the worker, so that a sender can run a job inline.
                        *self.slot() = Some(worker);
                        self.arrived.notified().await;
                        let Some(returned) = self.slot().take() else { return };
                        worker = returned;
                        continue;
                    }
                },
            };
            if flow.is_break() {
                return;
            }

            tokio::task::yield_now().await;
        }
    }

    fn slot(&self) -> MutexGuard<'_, Option<W>> {
        self.worker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(feature = "virtual-time")]
impl<J: Send, W: Worker<J>> Executor<J> for Task<J, W> {
    fn queue(&self) -> &Queue<J> {
        &self.queue
    }

    fn push(self: Arc<Self>, job: J) -> Result<(), J> {
        let must_wake = self.queue.push(job)?;
        if must_wake {
            self.arrived.notify_one();
        }
        Ok(())
    }

    /// Only work that takes no simulated time runs inline.
    fn try_inline(self: Arc<Self>, job: J) -> Option<J> {
        if !(self.duration)(self.kind).is_zero() {
            return Some(job);
        }

        let InlineAttempt { declined, must_wake } = self.queue.try_inline(&self.worker, job);
        if must_wake {
            self.arrived.notify_one();
        }
        declined
    }

    fn close(self: Arc<Self>) {
        self.queue.close();
        self.arrived.notify_one();
    }
}

#[cfg(all(test, feature = "shuttle"))]
mod races;
