//! [`Supervisor`]: reports a task that has panicked, and says when to start it again.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tracing::error;

use super::{Problem, ProblemKind, Problems, panics::catch_future};

/// The first pause before one of the library's own tasks starts again.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause, as a multiple of the first.
const MAX_FACTOR: u32 = 60;

/// Watches the runs of one task.
pub(crate) struct Supervisor {
    problems: Arc<Problems>,
    name: &'static str,
    backoff: Backoff,
}

impl Supervisor {
    /// `name` continues "the task that".
    pub(crate) fn new(problems: &Arc<Problems>, name: &'static str) -> Self {
        Self { problems: problems.clone(), name, backoff: Backoff::new(FIRST_PAUSE) }
    }

    /// Runs `task`. If it panics, returns `None` once it is time for the next run.
    pub(crate) async fn run<T>(&mut self, task: impl Future<Output = T>) -> Option<T> {
        let what = match catch_future(task).await {
            Ok(output) => return Some(output),
            Err(panic) => format!("the node's task that {} {panic}", self.name),
        };

        let advice = "It is restarted. If the panic is not in your own code, report it as a bug";
        let problem = Problem::new(ProblemKind::Task, what, advice);
        error!("{problem}");
        self.problems.note(self.name, problem);

        self.backoff.wait().await;
        None
    }
}

/// The pause before a task is restarted. It doubles while the task keeps failing.
pub(crate) struct Backoff {
    first: Duration,
    factor: u32,
    resumed_at: Instant,
}

impl Backoff {
    pub(crate) fn new(first: Duration) -> Self {
        Self { first, factor: 1, resumed_at: Instant::now() }
    }

    pub(crate) async fn wait(&mut self) {
        // A task that has run for longer than the longest pause starts again from the shortest.
        let has_recovered = self.resumed_at.elapsed() > self.first * MAX_FACTOR;
        if has_recovered {
            self.factor = 1;
        }
        sleep(self.first * self.factor).await;

        self.factor = (self.factor * 2).min(MAX_FACTOR);
        self.resumed_at = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_is_reported_and_runs_again_later() {
        let problems = Arc::default();
        let mut supervisor = Supervisor::new(&problems, "counts");
        let began = Instant::now();

        let mut runs = 0;
        while supervisor.run(async { assert_eq!(runs, 3, "too early") }).await.is_none() {
            runs += 1;
        }

        assert_eq!(began.elapsed().as_secs(), 1 + 2 + 4);
        let [problem] = &problems.list()[..] else { panic!("{problems:?}") };
        assert!(
            problem.what.contains("that counts panicked") && problem.what.contains("too early"),
            "{problem}"
        );
    }
}
