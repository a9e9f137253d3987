//! Concurrency tests of the serial executors, under shuttle.

use std::{
    iter,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use shuttle::{
    rand::{Rng as _, thread_rng},
    sync::mpsc,
    thread::{Builder, JoinHandle, current},
};

use super::*;
use crate::exec::races::check;

/// Who sends, and how many jobs each.
const SENDERS: usize = 3;
const EACH: usize = 3;

/// The behavior of a job.
enum Behavior {
    Work,
    Break,
    Panic,
    /// Let go of this sender.
    LetGo {
        _sender: Sender<Job>,
    },
}

/// A panic that is no failure.
struct PlannedPanic;

struct Job {
    sender: usize,
    number: usize,
    behavior: Behavior,
    /// The sender may run it inline.
    inline: bool,
    _counted: Counted,
}

/// Counts what there is of something.
struct Counted(Arc<AtomicUsize>);

impl Counted {
    fn new(all: &Arc<AtomicUsize>) -> Self {
        all.fetch_add(1, Relaxed);
        Self(all.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Event {
    /// The job of this sender and number is done.
    Done(usize, usize),
    Idle,
    Gone,
}

/// The name of threads that the worker may be on.
const WORKER_THREAD: &str = "worker";

/// Tells what it does. Each time it tells something others may get their turn.
struct Reporter {
    events: mpsc::Sender<Event>,
    inside: AtomicBool,
    idle_after: Option<Duration>,
    /// It is at its end when it has rested once.
    ends_on_idle: bool,
    /// It runs and is dropped only on its own threads, never on the sender's, because that may be slow.
    on_its_own: bool,
}

impl Reporter {
    fn alone<T>(&self, anywhere: bool, within: impl FnOnce() -> T) -> T {
        assert!(!self.inside.swap(true, Relaxed), "on two threads at once");
        let elsewhere = self.on_its_own && !anywhere && current().name() != Some(WORKER_THREAD);
        assert!(!elsewhere, "on a thread of somebody else");
        let result = within();
        self.inside.store(false, Relaxed);
        result
    }

    fn report(&self, event: Event, anywhere: bool) {
        self.alone(anywhere, || self.events.send(event).expect("somebody listens to the end"));
    }
}

impl Worker<Job> for Reporter {
    fn work(&mut self, jobs: &mut VecDeque<Job>) -> ControlFlow<()> {
        assert!(!jobs.is_empty(), "woken for nothing");
        for Job { sender, number, behavior, inline, .. } in jobs.drain(..) {
            self.report(Event::Done(sender, number), inline);
            match behavior {
                Behavior::Work => {}
                Behavior::Break => return ControlFlow::Break(()),
                Behavior::Panic => resume_unwind(Box::new(PlannedPanic)),
                Behavior::LetGo { _sender } => drop(_sender),
            }
        }
        ControlFlow::Continue(())
    }

    fn can_run_inline(&self, job: &Job) -> bool {
        self.alone(true, || job.inline)
    }

    fn idle_after(&self) -> Option<Duration> {
        self.idle_after
    }

    fn on_idle(&mut self) -> ControlFlow<()> {
        self.report(Event::Idle, false);
        if self.ends_on_idle { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.report(Event::Gone, false);
    }
}

/// Lends threads, and knows which; or none.
#[derive(Clone, Default)]
struct Threads {
    none: bool,
    lent: Arc<std::sync::Mutex<Vec<JoinHandle<()>>>>,
    /// How many are at work.
    at_work: Arc<AtomicUsize>,
}

impl Threads {
    /// Waits for all to be given back.
    fn come_back(&self) {
        loop {
            let thread = self.lent.lock().unwrap().pop();
            let Some(thread) = thread else { return };
            thread.join().expect("panics are caught");
        }
    }
}

impl ThreadPool for Threads {
    fn execute(&self, work: impl FnOnce() + Send + 'static) {
        if !self.none {
            let at_work = Counted::new(&self.at_work);
            // One that is about to give it back, and the next.
            assert!(self.at_work.load(Relaxed) <= 2, "borrows more than it needs");
            let thread = on_its_thread(|| {
                work();
                drop(at_work);
            });
            self.lent.lock().unwrap().push(thread);
        }
    }
}

fn on_its_thread(work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    // Threads of shuttle must not panic, unless something is wrong.
    let work = || match catch_unwind(AssertUnwindSafe(work)) {
        Err(panic) if !panic.is::<PlannedPanic>() => resume_unwind(panic),
        Ok(()) | Err(_) => {}
    };
    Builder::new().name(WORKER_THREAD.into()).spawn(work).unwrap()
}

/// An executor, and what is heard of it.
struct Rig {
    sender: Sender<Job>,
    events: mpsc::Receiver<Event>,
    /// Jobs that are not dropped.
    jobs: Arc<AtomicUsize>,
    threads: Threads,
    /// Senders may run some jobs inline.
    inline: bool,
}

impl Rig {
    fn new(usage: ThreadUse, idle_after: Option<Duration>, ends_on_idle: bool, threads: Threads) -> Self {
        let (report, events) = mpsc::channel();
        let inside = AtomicBool::new(false);
        let reporter =
            Reporter { events: report, inside, idle_after, ends_on_idle, on_its_own: !threads.none };
        let sender = match usage {
            ThreadUse::Dedicated => {
                let executor = Dedicated::new(reporter);
                let own = executor.clone();
                on_its_thread(move || own.run());
                Sender::new(executor)
            }
            ThreadUse::Pooled => Sender::new(Pooled::new(reporter, threads.clone())),
        };
        Self { sender, events, jobs: Arc::default(), threads, inline: idle_after.is_some() }
    }

    fn own() -> Self {
        Self::new(ThreadUse::Dedicated, None, false, Threads::default())
    }

    fn borrowed() -> Self {
        Self::new(ThreadUse::Pooled, None, false, Threads::default())
    }

    fn job(&self, sender: usize, number: usize, behavior: Behavior) -> Job {
        let inline = self.inline && thread_rng().gen_bool(0.5);
        Job { sender, number, behavior, inline, _counted: Counted::new(&self.jobs) }
    }

    /// Threads that send what `behavior` says. Each returns how many were taken, which were the first.
    fn send(&self, behavior: impl Fn(usize, usize) -> Behavior) -> Vec<JoinHandle<usize>> {
        let send = |sender| {
            let jobs: Vec<_> =
                (0..EACH).map(|number| self.job(sender, number, behavior(sender, number))).collect();
            let executor = self.sender.clone();
            thread::spawn(move || {
                let mut taken = 0;
                for job in jobs {
                    let number = job.number;
                    match executor.send_or_run(job) {
                        Ok(()) => {
                            assert_eq!(taken, number, "taken after one that was not");
                            taken += 1;
                        }
                        Err(job) => assert_eq!((job.sender, job.number), (sender, number)),
                    }
                }
                taken
            })
        };
        (0..SENDERS).map(send).collect()
    }

    /// What is heard until all senders are dropped and the worker is gone, which is the last.
    fn end(self) -> Vec<Event> {
        let Self { sender, events, jobs, threads, .. } = self;
        drop(sender);
        let mut all: Vec<_> = events.iter().collect();
        assert_eq!(all.pop(), Some(Event::Gone));
        assert!(!all.contains(&Event::Gone), "dropped twice");
        threads.come_back();
        assert_eq!(jobs.load(Relaxed), 0, "jobs are left over");
        all
    }
}

/// The numbers of one sender's jobs that were done, in the order in which they were.
fn done(events: &[Event], by: usize) -> Vec<usize> {
    let number = |events: &Event| match events {
        Event::Done(sender, number) if *sender == by => Some(*number),
        _ => None,
    };
    events.iter().filter_map(number).collect()
}

fn numbers(end: usize) -> Vec<usize> {
    (0..end).collect()
}

/// Asserts that every job was accepted, and ran once and in its sender's order.
fn assert_all_done(senders: Vec<JoinHandle<usize>>, events: &[Event]) {
    for (by, sender) in senders.into_iter().enumerate() {
        assert_eq!(sender.join().unwrap(), EACH);
        assert_eq!(done(events, by), numbers(EACH));
    }
}

const EXECUTORS: [fn() -> Rig; 2] = [Rig::own, Rig::borrowed];

fn an_executor() -> Rig {
    let executor = EXECUTORS[thread_rng().gen_range(0..EXECUTORS.len())]();
    Rig { inline: thread_rng().gen_bool(0.5), ..executor }
}

#[test]
fn runs_each_job_once_in_order_without_lost_wakeups() {
    check(|| {
        let executor = an_executor();
        let senders = executor.send(|_, _| Behavior::Work);
        // While a sender exists, nothing else wakes the worker.
        let events: Vec<_> = iter::from_fn(|| executor.events.recv().ok()).take(SENDERS * EACH).collect();
        assert_all_done(senders, &events);
        assert_eq!(executor.sender.len(), 0);
        assert_eq!(executor.end(), []);
    });
}

#[test]
fn drops_the_worker_after_the_last_job() {
    check(|| {
        let executor = an_executor();
        let senders = executor.send(|_, _| Behavior::Work);
        // Any of them may be the last to let go.
        let events = executor.end();
        assert_all_done(senders, &events);
    });
}

#[test]
fn executor_without_jobs_ends() {
    check(|| assert_eq!(an_executor().end(), []));
}

#[test]
fn worker_may_drop_the_last_sender() {
    check(|| {
        let executor = an_executor();
        let behavior = Behavior::LetGo { _sender: executor.sender.clone() };
        executor.sender.send(executor.job(0, 0, behavior)).ok().unwrap();
        assert_eq!(executor.end(), [Event::Done(0, 0)]);
    });
}

/// The second job of the second sender ends the executor.
fn ends_early(end: fn() -> Behavior) {
    let executor = an_executor();
    let senders =
        executor.send(|sender, number| if (sender, number) == (1, 1) { end() } else { Behavior::Work });
    let late = executor.sender.clone();
    let job = executor.job(9, 9, Behavior::Work);
    let jobs = executor.jobs.clone();
    let Rig { sender, events, threads, .. } = executor;
    let mut all: Vec<_> = events.iter().collect();
    assert_eq!(all.pop(), Some(Event::Gone));
    assert_eq!(all.last(), Some(&Event::Done(1, 1)), "something was done after the end");
    // Once it is gone nothing is taken.
    assert_eq!(late.send(job).map_err(|job| (job.sender, job.number)), Err((9, 9)));
    for (by, sender) in senders.into_iter().enumerate() {
        let taken = sender.join().unwrap();
        let done = done(&all, by);
        assert_eq!(done, numbers(done.len()));
        assert!(done.len() <= taken);
    }
    // And what was taken and not done is dropped though there are senders.
    threads.come_back();
    assert_eq!(jobs.load(Relaxed), 0);
    drop((sender, late));
}

#[test]
fn break_drops_queued_jobs_and_rejects_new_ones() {
    check(|| ends_early(|| Behavior::Break));
}

#[test]
fn panic_drops_queued_jobs_and_rejects_new_ones() {
    check(|| ends_early(|| Behavior::Panic));
}

#[test]
fn calls_on_idle_once_per_idle_period() {
    check(|| {
        let executor =
            Rig::new(ThreadUse::Dedicated, Some(Duration::from_secs(1)), false, Threads::default());
        let senders = executor.send(|_, _| Behavior::Work);
        let mut events = Vec::new();
        // It rests after the last, whenever that is.
        while events.iter().filter(|events| **events != Event::Idle).count() < SENDERS * EACH
            || events.last() != Some(&Event::Idle)
        {
            events.push(executor.events.recv().unwrap());
        }
        assert_ne!(events[0], Event::Idle, "nothing was done yet");
        assert!(events.windows(2).all(|two| two != [Event::Idle; 2]), "{events:?}");
        assert_all_done(senders, &events);
        assert_eq!(executor.end(), []);
    });
}

#[test]
fn on_idle_can_end_the_executor() {
    check(|| {
        let executor = Rig::new(ThreadUse::Dedicated, Some(Duration::from_secs(1)), true, Threads::default());
        let senders = executor.send(|_, _| Behavior::Work);
        let late = executor.sender.clone();
        let taken: Vec<_> = senders.into_iter().map(|sender| sender.join().unwrap()).collect();
        let events = executor.end();
        assert_eq!(events.last(), Some(&Event::Idle));
        assert_eq!(events.iter().filter(|events| **events == Event::Idle).count(), 1);
        for (by, taken) in taken.into_iter().enumerate() {
            let done = done(&events, by);
            assert_eq!(done, numbers(done.len()));
            assert!(done.len() <= taken);
        }
        drop(late);
    });
}

#[test]
fn pooled_executor_returns_its_thread_when_idle() {
    check(|| {
        let executor = Rig::borrowed();
        for round in 0..2 {
            let senders = executor.send(|_, _| Behavior::Work);
            for sender in senders {
                assert_eq!(sender.join().unwrap(), EACH);
            }
            let lent = executor.threads.lent.lock().unwrap().len();
            assert!(0 < lent && lent <= SENDERS * EACH, "{lent} threads in round {round}");
            // Each of them is somebody else's to use while there is nothing to do.
            executor.threads.come_back();
            let events: Vec<_> = executor.events.try_iter().collect();
            for by in 0..SENDERS {
                assert_eq!(done(&events, by), numbers(EACH), "all is done when the threads are back");
            }
        }
        assert_eq!(executor.end(), []);
    });
}

#[test]
fn pooled_executor_without_threads_drops_its_jobs() {
    check(|| {
        let threads = Threads { none: true, ..Threads::default() };
        let executor = Rig::new(ThreadUse::Pooled, None, false, threads);
        let senders = executor.send(|_, _| Behavior::Work);
        assert_eq!(executor.end(), [], "nothing is done");
        for sender in senders {
            assert_eq!(sender.join().unwrap(), EACH);
        }
    });
}
