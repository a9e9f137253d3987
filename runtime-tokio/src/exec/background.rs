//! Runs long, CPU-bound work on a low-priority thread.

use std::thread;

use tracing::debug;

use super::serial::Runner;

/// The niceness increment. When all cores are busy, the thread gets about a tenth of a normal thread's share.
/// Otherwise it gets all the idle time.
#[cfg(target_os = "linux")]
const NICE: i32 = 10;

impl Runner {
    /// Runs CPU-bound work on a new thread and waits for it. The thread has low priority where the OS
    /// supports that per thread, so that commits of other groups and other nodes on this machine continue.
    ///
    /// An unprivileged thread can't raise its priority again, so no pool thread is used.
    pub(crate) fn at_low_priority<T: Send>(&self, name: &str, mut work: impl FnMut() -> T + Send) -> T {
        let runtime = match self {
            Self::Threads(runtime) => runtime,
            #[cfg(feature = "virtual-time")]
            Self::Inline(..) => return work(),
        };

        let mut result = None;
        thread::scope(|scope| {
            let builder = thread::Builder::new().name(name.to_owned());
            let started = builder.spawn_scoped(scope, || {
                let _runtime_guard = runtime.enter();
                lower_priority();
                result = Some(work());
            });
            if let Err(error) = started {
                debug!(%error, "could not start a low-priority thread");
            }
        });

        // If no thread could be started, do the work on this one.
        result.unwrap_or_else(work)
    }
}

/// Linux only: elsewhere this would lower the priority of the whole process.
fn lower_priority() {
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{getpriority_process, setpriority_process};

        // The whole process may already have a low priority.
        let lowered = getpriority_process(None).and_then(|nice| setpriority_process(None, nice.max(NICE)));
        if let Err(error) = lowered {
            debug!(%error, "could not lower a thread's priority");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn low_priority_work_runs_on_another_thread() {
        let runner = Runner::Threads(tokio::runtime::Handle::current());
        let (caller, before) = (thread::current().id(), nice());
        let mut done = 0;
        let there = runner.at_low_priority("gives-way", || {
            done += 1;
            tokio::runtime::Handle::current().spawn(async {});
            (thread::current().id(), nice())
        });
        assert_ne!(there.0, caller);
        assert_eq!(done, 1);
        #[cfg(target_os = "linux")]
        assert_eq!((there.1, nice()), (before.max(NICE), before));
    }

    #[cfg(target_os = "linux")]
    fn nice() -> i32 {
        rustix::process::getpriority_process(None).unwrap()
    }

    #[cfg(not(target_os = "linux"))]
    const fn nice() {}
}
