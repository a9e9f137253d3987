//! [`Problems`]: what has gone wrong in a node's state machine and tasks, for its status.

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;
use tracing::error;

use super::{Problem, ProblemKind};
use crate::format::printable;

/// How long an event that needs no repair stays in the status.
const MEMORY: Duration = Duration::from_secs(600);

/// A problem's kind, and what tells it from others of that kind.
type Key = (ProblemKind, &'static str);

/// The latest problem for each key, and when it is forgotten.
#[derive(Debug, Default)]
pub(crate) struct Problems(Mutex<BTreeMap<Key, (Problem, Option<Instant>)>>);

impl Problems {
    /// Records a problem that lasts until it is [cleared](Problems::clear).
    pub(crate) fn set(&self, source: &'static str, problem: Problem) {
        self.lock().insert((problem.kind, source), (problem, None));
    }

    /// Records something that has happened.
    pub(crate) fn note(&self, source: &'static str, problem: Problem) {
        self.lock().insert((problem.kind, source), (problem, Some(Instant::now() + MEMORY)));
    }

    pub(crate) fn clear(&self, source: &'static str, kind: ProblemKind) {
        self.lock().remove(&(kind, source));
    }

    /// Records whether the state could be serialized for `source`. After an `error`, it cannot be `done`.
    pub(crate) fn judge_serialization(&self, source: &'static str, done: &str, error: Option<&impl Display>) {
        let Some(error) = error else { return self.clear(source, ProblemKind::Unwritable) };
        let what = format!("the state cannot be {done}: {}", printable(error));
        let advice = "Correct that value with a command, or its type with a new release";

        let problem = Problem::new(ProblemKind::Unwritable, what, advice);
        if !self.lock().contains_key(&(problem.kind, source)) {
            error!("{problem}");
        }
        self.set(source, problem);
    }

    pub(crate) fn list(&self) -> Vec<Problem> {
        let mut problems = self.lock();
        problems.retain(|_, (_, until)| until.is_none_or(|until| Instant::now() < until));
        problems.values().map(|(problem, _)| problem.clone()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, (Problem, Option<Instant>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
