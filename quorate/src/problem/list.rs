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
use crate::codec::printable;

/// How long an event that needs no repair stays in the status.
const MEMORY: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Key {
    kind: ProblemKind,
    /// What tells the problem from others of its kind.
    source: &'static str,
}

#[derive(Debug)]
struct Record {
    problem: Problem,
    /// `None` if it lasts until it is cleared.
    expires_at: Option<Instant>,
}

/// The latest problem for each key.
#[derive(Debug, Default)]
pub(crate) struct Problems(Mutex<BTreeMap<Key, Record>>);

impl Problems {
    /// Records a problem that lasts until it is [cleared](Problems::clear).
    pub(crate) fn set(&self, source: &'static str, problem: Problem) {
        let key = Key { kind: problem.kind, source };
        self.lock().insert(key, Record { problem, expires_at: None });
    }

    /// Records something that has happened. It is forgotten after [`MEMORY`].
    pub(crate) fn note(&self, source: &'static str, problem: Problem) {
        let key = Key { kind: problem.kind, source };
        self.lock().insert(key, Record { problem, expires_at: Some(Instant::now() + MEMORY) });
    }

    pub(crate) fn clear(&self, source: &'static str, kind: ProblemKind) {
        self.lock().remove(&Key { kind, source });
    }

    /// Records whether the state could be serialized for `source`. After an `error`, it cannot be `done`.
    pub(crate) fn judge_serialization(&self, source: &'static str, done: &str, error: Option<&impl Display>) {
        let Some(error) = error else {
            self.clear(source, ProblemKind::Application);
            return;
        };

        let what = format!("the state cannot be {done}: {}", printable(error));
        let advice = "Correct that value with a command, or its type with a new release";
        self.log_and_set(source, Problem::new(ProblemKind::Application, what, advice));
    }

    /// Like [`Problems::set`], and logs the problem unless `source` has one already.
    pub(crate) fn log_and_set(&self, source: &'static str, problem: Problem) {
        let is_known = self.lock().contains_key(&Key { kind: problem.kind, source });
        if !is_known {
            error!("{problem}");
        }
        self.set(source, problem);
    }

    pub(crate) fn list(&self) -> Vec<Problem> {
        let mut records = self.lock();
        records.retain(|_, record| record.expires_at.is_none_or(|expires_at| Instant::now() < expires_at));
        records.values().map(|record| record.problem.clone()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Record>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
