//! What all tasks of a run share: the clock, random streams, the trace, counters and the first violation.

use std::{
    future::poll_fn,
    hash::Hash,
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, Sleep},
};

use super::SlowJobs;
use crate::{
    Count, Counts, Report, Trace, Violation,
    check::violation::{Broken, Verdict},
    panic_message,
    report::digest::Digest,
    rng::{Purpose, Rng, mix},
};

/// The result of a run, with its trace.
pub(crate) type Traced = (Result<Report, Violation>, Trace);

/// One run of a seed.
pub(crate) struct Run {
    pub(crate) seed: u64,
    /// Set when the fault phase is over. Every fault then ends.
    pub(crate) calm: Flag,
    start: Instant,
    over: Flag,
    state: Mutex<State>,
}

struct State {
    trace: Trace,
    counts: Counts,
    digest: Digest,
    streams: u64,
    slow_jobs: Option<SlowJobs>,
    /// The µs that jumps have left out.
    skipped: u64,
    violation: Option<Violation>,
}

impl Run {
    /// Runs `workload` on `runtime` until it ends or a check fails.
    pub(crate) fn on<F: Future<Output = ()> + Send + 'static>(
        runtime: &tokio::runtime::Runtime,
        seed: u64,
        trace: Trace,
        workload: impl FnOnce(Arc<Self>) -> F,
    ) -> Traced {
        runtime.block_on(async {
            let state = Mutex::new(State {
                trace,
                counts: Counts::default(),
                digest: Digest::default(),
                streams: 0,
                slow_jobs: None,
                skipped: 0,
                violation: None,
            });
            let (calm, over) = (Flag::default(), Flag::default());
            let run = Arc::new(Self { seed, calm, start: Instant::now(), over, state });
            let (workload, finished) = (workload(run.clone()), run.clone());
            run.spawn(async move {
                workload.await;
                finished.over.set();
            });
            run.over.wait().await;
            let mut state = lock(&run.state);
            let (counts, digest) = (state.counts.clone(), state.digest.value());
            let report = Report { seed, simulated: run.now() - state.skipped, counts, digest };
            (state.violation.take().map_or(Ok(report), Err), mem::replace(&mut state.trace, Trace::Off))
        })
    }

    /// Returns the µs since the run began.
    pub(crate) fn now(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    /// Returns the µs that jumps have left out.
    pub(crate) fn skipped(&self) -> u64 {
        lock(&self.state).skipped
    }

    /// Moves all clocks ahead, as if every machine had been suspended meanwhile.
    pub(crate) async fn jump(&self, length: Duration) {
        lock(&self.state).skipped += length.as_micros() as u64;
        tokio::time::advance(length).await;
    }

    pub(crate) fn is_over(&self) -> bool {
        self.over.is_set()
    }

    /// Delays background jobs from now until the faults stop.
    pub(crate) fn slow_down_jobs(&self) {
        lock(&self.state).slow_jobs = Some(SlowJobs::new(self.seed));
    }

    /// Returns how long the next background job waits.
    pub(crate) fn job_delay(&self) -> Duration {
        let now = self.now();
        let mut state = lock(&self.state);
        state.slow_jobs.as_mut().filter(|_| !self.calm.is_set()).map_or(Duration::ZERO, |jobs| jobs.next(now))
    }

    /// Returns when the jobs that have been delayed so far go on.
    pub(crate) fn end_of_job_delays(&self) -> u64 {
        lock(&self.state).slow_jobs.as_ref().map_or(0, |jobs| jobs.end)
    }

    /// Returns a new random stream.
    pub(crate) fn rng(&self, purpose: Purpose) -> Rng {
        let mut state = lock(&self.state);
        state.streams += 1;
        Rng::new(mix(self.seed) ^ state.streams, purpose)
    }

    /// Adds a line to the trace.
    pub(crate) fn note(&self, what: impl FnOnce() -> String) {
        let mut state = lock(&self.state);
        if !matches!(state.trace, Trace::Off) && !self.over.is_set() {
            state.trace.line(self.now(), what);
        }
    }

    pub(crate) fn count(&self, count: Count) {
        self.add(count, 1);
    }

    pub(crate) fn add(&self, count: Count, amount: u64) {
        lock(&self.state).counts[count] += amount;
    }

    pub(crate) fn add_named(&self, name: &'static str, amount: u64) {
        lock(&self.state).counts.add_named(name, amount);
    }

    /// Makes the report list these counters, even if they stay at zero.
    pub(crate) fn declare(&self, names: &[&'static str]) {
        names.iter().for_each(|name| self.add_named(name, 0));
    }

    /// Adds `item` to the run's digest.
    pub(crate) fn digest(&self, item: &impl Hash) {
        lock(&self.state).digest.add(item);
    }

    /// Ends the run with a violation, unless it already has one.
    pub(crate) fn fail(&self, invariant: &'static str, what: String) {
        self.fail_at(self.now(), invariant, what);
    }

    /// Like [`Run::fail`], for a violation that happened earlier.
    pub(crate) fn fail_at(&self, at: u64, invariant: &'static str, what: String) {
        lock(&self.state).violation.get_or_insert(Violation { invariant, seed: self.seed, at, what });
        self.over.set();
    }

    pub(crate) fn check(&self, verdict: Verdict) {
        if let Err(Broken(invariant, what)) = verdict {
            self.fail(invariant, what);
        }
    }

    /// Spawns a task whose panic is a violation.
    pub(crate) fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.spawn_boxed(Box::pin(task))
    }

    // Not generic, so that tokio's task code is compiled only once.
    fn spawn_boxed(self: &Arc<Self>, mut task: quorate_runtime_tokio::BoxFuture<()>) -> JoinHandle<()> {
        let run = self.clone();
        tokio::spawn(poll_fn(move |context| {
            catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(context))).unwrap_or_else(|panic| {
                run.fail("panic", panic_message(&*panic));
                Poll::Ready(())
            })
        }))
    }

    /// Sleeps for `micros`, or until the fault phase is over. Returns whether it continues.
    pub(crate) async fn during_faults(&self, micros: u64) -> bool {
        self.calm.unless(sleep(micros)).await.is_some()
    }
}

/// A latch that wakes its waiters in FIFO order.
#[derive(Default, Debug)]
pub(crate) struct Flag {
    set: AtomicBool,
    changed: Notify,
}

impl Flag {
    pub(crate) fn set(&self) {
        self.set.store(true, Relaxed);
        self.changed.notify_waiters();
    }

    pub(crate) fn is_set(&self) -> bool {
        self.set.load(Relaxed)
    }

    pub(crate) async fn wait(&self) {
        if !self.is_set() {
            self.changed.notified().await;
        }
    }

    /// Runs `work`, but drops it and returns `None` as soon as the flag is set.
    pub(crate) async fn unless<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let (mut set, mut work) = (pin!(self.wait()), pin!(work));
        poll_fn(|context| match set.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => work.as_mut().poll(context).map(Some),
        })
        .await
    }
}

/// Sleeps for `micros`, which tokio rounds up to whole milliseconds.
pub(crate) fn sleep(micros: u64) -> Sleep {
    tokio::time::sleep(Duration::from_micros(micros))
}

/// Locks a mutex. A panic under the lock has already ended the run.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
