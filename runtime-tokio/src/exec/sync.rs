//! Synchronization primitives: those of `std`, or shuttle's in unit tests with the feature `shuttle`. See
//! `races`.
//!
//! `Arc` is not included, because shuttle uses the one from `std`.

#[cfg(not(all(test, feature = "shuttle")))]
pub(crate) use std::{
    sync::{Condvar, Mutex, MutexGuard, atomic},
    thread,
};

#[cfg(all(test, feature = "shuttle"))]
pub(crate) use self::timed::Condvar;
#[cfg(all(test, feature = "shuttle"))]
pub(crate) use shuttle::{
    sync::{Mutex, MutexGuard, atomic},
    thread,
};

#[cfg(all(test, feature = "shuttle"))]
mod timed {
    use std::{
        sync::{
            Arc, LockResult, PoisonError,
            atomic::{AtomicBool, Ordering::Relaxed},
        },
        time::Duration,
    };

    use shuttle::{sync::MutexGuard, thread};

    /// Wraps shuttle's `Condvar` so that a wait can time out. No time passes in shuttle, so the timeout may
    /// fire at any moment.
    pub(crate) struct Condvar(Arc<shuttle::sync::Condvar>);

    pub(crate) struct WaitTimeoutResult(bool);

    impl WaitTimeoutResult {
        pub(crate) fn timed_out(&self) -> bool {
            self.0
        }
    }

    impl Condvar {
        pub(crate) fn new() -> Self {
            Self(Arc::new(shuttle::sync::Condvar::new()))
        }

        pub(crate) fn notify_one(&self) {
            self.0.notify_one();
        }

        pub(crate) fn wait_while<'a, T>(
            &self,
            guard: MutexGuard<'a, T>,
            condition: impl FnMut(&mut T) -> bool,
        ) -> LockResult<MutexGuard<'a, T>> {
            self.0.wait_while(guard, condition)
        }

        pub(crate) fn wait_timeout_while<'a, T>(
            &self,
            mut guard: MutexGuard<'a, T>,
            _: Duration,
            mut condition: impl FnMut(&mut T) -> bool,
        ) -> LockResult<(MutexGuard<'a, T>, WaitTimeoutResult)> {
            // These atomics are from `std`, so they add no points at which shuttle switches threads.
            let timed_out = Arc::new(AtomicBool::new(false));
            let wait_ended = Arc::new(AtomicBool::new(false));

            thread::spawn({
                let condvar = self.0.clone();
                let timed_out = timed_out.clone();
                let wait_ended = wait_ended.clone();
                move || {
                    // Repeat, because a thread that is about to wait would miss a single notification.
                    while !wait_ended.load(Relaxed) {
                        timed_out.store(true, Relaxed);
                        condvar.notify_all();
                        thread::yield_now();
                    }
                }
            });

            let waited = loop {
                let must_wait = condition(&mut guard);
                if !must_wait || timed_out.load(Relaxed) {
                    break Ok((guard, WaitTimeoutResult(must_wait)));
                }

                match self.0.wait(guard) {
                    Ok(relocked) => guard = relocked,
                    Err(poisoned) => {
                        break Err(PoisonError::new((poisoned.into_inner(), WaitTimeoutResult(false))));
                    }
                }
            };

            wait_ended.store(true, Relaxed);
            waited
        }
    }
}
