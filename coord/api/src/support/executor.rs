//! A per-connection executor, which runs all futures of a connection in one task (decision 26).

use std::{
    collections::VecDeque,
    fmt,
    future::Future,
    mem,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::AcqRel},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use futures_util::future::BoxFuture;
use hyper::rt::Executor;
use tokio::{task::coop::has_budget_remaining, time::Instant};

/// How long the task runs before it yields. Another task may be the Raft driver, which must send heartbeats
/// on time. A single poll can exceed this.
const TIME_SLICE: Duration = Duration::from_millis(1);

/// The clock is not checked after the first few polls of a time slice. Most slices have no more than these:
/// the connection, a request, and the connection again.
const UNTIMED_POLLS: usize = 3;

/// Runs futures in one task, in the order in which they are woken. The connection is one of these futures, so
/// by the time it is polled several requests have queued their output, which leaves in one write.
///
/// The futures mostly wake each other. Unlike with `FuturesUnordered`, that does not reschedule the task.
#[derive(Clone)]
pub struct ConnectionExecutor(Arc<Handle>);

impl ConnectionExecutor {
    /// Returns the executor and the future to spawn. That future completes when all submitted futures have
    /// completed and every clone of the executor has been dropped.
    pub fn new() -> (Self, impl Future<Output = ()> + Send) {
        let queue = Arc::new(Queue::default());
        (Self(Arc::new(Handle(queue.clone()))), Run { queue, slots: Vec::new(), free: Vec::new() })
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnectionExecutor {
    fn execute(&self, future: F) {
        self.0.0.push(Next::New(Box::pin(future)));
    }
}

impl fmt::Debug for ConnectionExecutor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionExecutor").finish_non_exhaustive()
    }
}

/// Closes the queue when the last clone of the executor is dropped.
struct Handle(Arc<Queue>);

impl Drop for Handle {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.closed = true;
        wake(state);
    }
}

/// The run queue. It is bounded, because HTTP/2 limits a connection's streams and each is queued at most
/// once.
#[derive(Default)]
struct Queue(Mutex<State>);

#[derive(Default)]
struct State {
    ready: VecDeque<Next>,
    /// Set while the task is idle.
    task_waker: Option<Waker>,
    /// No more futures are accepted.
    closed: bool,
}

enum Next {
    New(BoxFuture<'static, ()>),
    /// The future in this slot was woken.
    Woken(usize),
}

impl Queue {
    fn push(&self, next: Next) {
        let mut state = self.lock();
        if !(state.closed && matches!(next, Next::New(_))) {
            state.ready.push_back(next);
            wake(state);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Releases the lock, and wakes the task if it is idle.
fn wake(mut state: MutexGuard<'_, State>) {
    let task_waker = state.task_waker.take();
    drop(state);
    if let Some(task_waker) = task_waker {
        task_waker.wake();
    }
}

/// Reusable storage for a future. A waker that outlives its future causes one spurious poll of the next.
struct Slot {
    future: Option<BoxFuture<'static, ()>>,
    slot_waker: Arc<SlotWaker>,
    waker: Waker,
}

/// Queues a slot, unless it is already queued.
struct SlotWaker {
    queue: Arc<Queue>,
    slot: usize,
    queued: AtomicBool,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, AcqRel) {
            self.queue.push(Next::Woken(self.slot));
        }
    }
}

struct Run {
    queue: Arc<Queue>,
    slots: Vec<Slot>,
    /// Slots without a future.
    free: Vec<usize>,
}

impl Future for Run {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let (mut run, began) = (0, Instant::now());
        loop {
            let mut state = self.queue.lock();
            let Some(next) = state.ready.pop_front() else {
                if state.closed && self.free.len() == self.slots.len() {
                    return Poll::Ready(());
                }
                state.task_waker = Some(context.waker().clone());
                return Poll::Pending;
            };
            drop(state);
            self.run(next);
            run += 1;
            // The futures share tokio's cooperative budget. One that is polled without budget would make no
            // progress and lose its place in the queue.
            if !has_budget_remaining() || run > UNTIMED_POLLS && began.elapsed() > TIME_SLICE {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }
}

impl Run {
    fn run(&mut self, next: Next) {
        let at = match next {
            Next::New(future) => self.insert(future),
            Next::Woken(at) => {
                // A swap rather than a store, to acquire the writes of wakers that found the flag set.
                self.slots[at].slot_waker.queued.swap(false, AcqRel);
                at
            }
        };
        let Slot { future: stored, waker, .. } = &mut self.slots[at];
        let Some(mut future) = stored.take() else { return };
        let poll = || future.as_mut().poll(&mut Context::from_waker(waker)).is_pending().then_some(future);
        // A panic ends only this future, as it would in a separate task.
        *stored = catch_unwind(AssertUnwindSafe(poll)).unwrap_or_default();
        if stored.is_none() {
            self.free.push(at);
        }
    }

    fn insert(&mut self, future: BoxFuture<'static, ()>) -> usize {
        let slot = self.free.pop().unwrap_or(self.slots.len());
        if slot == self.slots.len() {
            let slot_waker =
                Arc::new(SlotWaker { queue: self.queue.clone(), slot, queued: AtomicBool::new(false) });
            self.slots.push(Slot { future: None, waker: slot_waker.clone().into(), slot_waker });
        }
        self.slots[slot].future = Some(future);
        slot
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let ended = State { closed: true, ..State::default() };
        let never_run = mem::replace(&mut *self.queue.lock(), ended);
        // Drop outside the lock: the futures may own the last `Handle`.
        drop(never_run);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::poll_fn,
        pin::pin,
        sync::atomic::{AtomicU64, Ordering::Relaxed},
    };

    use tokio::{
        sync::{Notify, oneshot},
        task::yield_now,
    };

    use super::*;

    #[tokio::test]
    async fn ready_futures_run_before_those_they_wake() {
        let (executor, run) = ConnectionExecutor::new();
        let said = Arc::new(Mutex::new(Vec::new()));
        let [asked, answered] = [(); 2].map(|()| Arc::new(Notify::new()));
        for n in 0..3 {
            let (said, asked, answered) = (said.clone(), asked.clone(), answered.clone());
            executor.execute(async move {
                asked.notified().await;
                said.lock().unwrap().push(n);
                answered.notify_one();
            });
        }
        // Stands in for the connection, which sends whatever is ready each time it is woken.
        let (sent, all) = (Arc::new(Mutex::new(Vec::new())), said.clone());
        executor.execute({
            let sent = sent.clone();
            async move {
                while all.lock().unwrap().len() < 3 {
                    answered.notified().await;
                    sent.lock().unwrap().push(all.lock().unwrap().len());
                }
            }
        });
        drop(executor);
        let task = tokio::spawn(run);
        yield_now().await;
        asked.notify_waiters();
        task.await.unwrap();
        assert_eq!(*sent.lock().unwrap(), [3], "all in one go");
    }

    #[test]
    fn the_task_is_woken_from_outside_and_not_by_its_own_futures() {
        struct Count(AtomicU64);
        impl Wake for Count {
            fn wake(self: Arc<Self>) {
                self.0.fetch_add(1, Relaxed);
            }
        }
        let woken = Arc::new(Count(AtomicU64::new(0)));
        let (waker, (executor, run)) = (Waker::from(woken.clone()), ConnectionExecutor::new());
        let mut run = pin!(run);
        let mut poll = || (run.as_mut().poll(&mut Context::from_waker(&waker)), woken.0.load(Relaxed));
        let [(ask, asked), (answer, answered)] = [(); 2].map(|()| oneshot::channel());
        executor.execute(async { answered.await.unwrap() });
        executor.execute(async { asked.await.map(|()| answer.send(())).unwrap().unwrap() });
        assert_eq!(poll(), (Poll::Pending, 0));
        ask.send(()).unwrap();
        assert_eq!(poll(), (Poll::Pending, 1), "both have ended, but more may come");
        drop(executor);
        assert_eq!(poll(), (Poll::Ready(()), 2));
    }

    #[test]
    fn dropping_the_task_drops_its_futures() {
        let ((executor, run), held) = (ConnectionExecutor::new(), Arc::new(()));
        let give = || {
            let holds = (executor.clone(), held.clone());
            executor.execute(async move { drop(holds) });
        };
        give();
        drop(run);
        give();
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[tokio::test]
    async fn panics_are_isolated_and_futures_can_add_futures() {
        let (executor, run) = ConnectionExecutor::new();
        let done = Arc::new(Mutex::new(false));
        executor.execute(async { panic!("on purpose") });
        let (more, did) = (executor.clone(), done.clone());
        executor.execute(async move {
            yield_now().await;
            more.execute(async move { *did.lock().unwrap() = true });
        });
        drop(executor);
        tokio::spawn(run).await.unwrap();
        assert!(*done.lock().unwrap());
    }

    #[tokio::test]
    async fn the_task_yields_after_its_time_slice() {
        const MANY: usize = 200;
        let (executor, run) = ConnectionExecutor::new();
        let done = Arc::new(AtomicU64::new(0));
        for _ in 0..MANY {
            let done = done.clone();
            executor.execute(async move {
                std::thread::sleep(TIME_SLICE / 4);
                done.fetch_add(1, Relaxed);
            });
        }
        drop(executor);
        let (mut run, mut turns) = (pin!(run), 0);
        poll_fn(|context| {
            turns += 1;
            run.as_mut().poll(context)
        })
        .await;
        assert_eq!(done.load(Relaxed), MANY as u64);
        assert!(turns >= MANY / 16, "others could run {turns} times meanwhile");
    }

    #[tokio::test]
    async fn scheduling_is_fair() {
        const MANY: usize = 1_000;
        const EACH: usize = 20;
        let (executor, run) = ConnectionExecutor::new();
        let turns = Arc::new(Mutex::new(Vec::new()));
        for n in 0..MANY {
            let turns = turns.clone();
            executor.execute(async move {
                for _ in 0..EACH {
                    // Consume budget, then yield to the next future.
                    tokio::task::coop::consume_budget().await;
                    turns.lock().unwrap().push(n);
                    yield_now().await;
                }
            });
        }
        drop(executor);
        tokio::spawn(run).await.unwrap();
        let (mut had, mut ahead) = (vec![0; MANY], 0);
        for n in turns.lock().unwrap().iter() {
            had[*n] += 1;
            ahead = ahead.max(had[*n] - had.iter().min().unwrap());
        }
        assert_eq!(had, vec![EACH; MANY]);
        assert!(ahead <= 3, "one was {ahead} turns ahead of another");
    }
}
