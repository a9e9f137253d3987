//! [`Health`]: a node's readiness and status, from before its start until after it has stopped.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use quorate_core::{Index, NodeId};
use quorate_runtime_tokio::BoxFuture;

use super::admin::{Action, Details};
use crate::{
    error::Result,
    problem::{Problem, ProblemKind},
};

const SHUT_DOWN: &str = "the node was shut down";

/// Reports on a node, also while its start waits. Get it from [`Builder::health`](crate::Builder::health), and give it
/// to whatever answers your health checks. It is cheap to clone, and does not keep the node running.
#[derive(Clone)]
pub struct Health(Arc<Mutex<Shared>>);

#[derive(Clone)]
struct Shared {
    stage: Stage,
    /// `None` until Raft runs.
    node: Option<Weak<dyn Probe>>,
    /// The `VERSION` of the application's release, or `None` for another kind of state.
    release: Option<u32>,
    /// What a start that [pauses](Health::pause) has to report.
    crash: Option<Problem>,
    /// What was [reported](Health::report), by source.
    reported: BTreeMap<&'static str, Vec<Problem>>,
}

#[derive(Clone)]
enum Stage {
    /// The start has not returned, for this reason.
    Starting(String),
    Started,
    Failed(String),
}

/// What a node is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Role {
    /// Its start has not returned yet.
    Starting,
    /// It follows a leader, or waits for one.
    Follower,
    /// It is trying to become the leader.
    Candidate,
    /// It leads.
    Leader,
    /// It has stopped, or its start has failed.
    Stopped,
}

/// A summary of a node's condition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Status {
    /// What the node is doing.
    pub role: Role,
    /// The leader, if the node knows one.
    pub leader: Option<NodeId>,
    /// The number of committed entries that the node has yet to apply, or `None` if no leader tells.
    pub lag: Option<u64>,
    /// The [version](crate::App#upgrades) of the node's state, or `None` until it has loaded one.
    pub version: Option<u32>,
    /// Whether the node's state differed from another member's at their last comparison, and no majority shared it.
    pub is_diverged: bool,
    /// How far the service's [time](crate::service::Context::now) is ahead of the nodes' clocks, in whole seconds.
    /// Above a minute it is also a `problem`; see [`Node::reset_clock`](crate::Node::reset_clock). `None` while the
    /// time is not confirmed, and for an application without a context.
    pub clock_skew: Option<Duration>,
    /// All [`problems`](Status::problems) as one text, or `None` if there is none. The wording may change.
    pub problem: Option<String>,
    /// Whether a scheduled backup is late by more than its interval, and by at least 5 s.
    pub is_backup_overdue: bool,
    /// Everything that is wrong at present, each with what to do.
    pub problems: Vec<Problem>,
    /// How many commands and timers have ever [failed](crate::App#panics) in the cluster.
    pub failed_steps: u64,
    /// On a leader with an [archive](crate::Builder::archive), the age of the oldest entry that is not uploaded.
    pub archive_lag: Option<Duration>,
    /// The moments to which a restore from the archive is known to work, oldest first. A follower learns of the newest ones
    /// up to five minutes late.
    pub restorable: Vec<super::Range>,
}

impl Status {
    /// Describes a node that is starting or has stopped, for the reason `why`.
    pub(crate) fn without_node(role: Role, why: String) -> Self {
        Self {
            role,
            leader: None,
            lag: None,
            version: None,
            is_diverged: false,
            clock_skew: None,
            problems: vec![problem_of(role, &why)],
            problem: Some(why),
            is_backup_overdue: false,
            failed_steps: 0,
            archive_lag: None,
            restorable: Vec::new(),
        }
    }

    /// Amends the status of a node whose Raft runs, but whose start has not returned, for the reason `why`.
    fn while_starting(mut self, why: String) -> Self {
        self.problems.insert(0, problem_of(Role::Starting, &why));

        let summary = match &self.problem {
            Some(cause) if self.leader.is_some() => format!("{why}; {cause}"),
            _ => why,
        };
        Self { role: Role::Starting, problem: Some(summary), ..self }
    }
}

fn problem_of(role: Role, why: &str) -> Problem {
    let advice = if role == Role::Starting {
        "If this lasts, see the node's log, and check that its peers run"
    } else {
        "Remove the cause, and start the node again"
    };
    Problem::new(ProblemKind::NotRunning, why, advice)
}

/// A running node of any type.
pub(crate) trait Probe: Send + Sync {
    fn is_running(&self) -> bool;
    fn is_ready(self: Arc<Self>) -> BoxFuture<bool>;
    fn status(self: Arc<Self>) -> BoxFuture<Status>;
    fn problems(self: Arc<Self>) -> BoxFuture<Vec<Problem>>;
    /// Returns the commit index, if there is a leader and entries have long waited for their commit.
    fn stuck_commit(&self) -> Option<Index>;
    fn is_stuck(&self) -> bool;
    fn details(self: Arc<Self>) -> BoxFuture<Option<Details>>;
    /// Carries out an operator's request, and returns what it has produced.
    fn administer(self: Arc<Self>, action: Action) -> BoxFuture<Result<String>>;
}

impl Health {
    pub(crate) fn new() -> Self {
        let stage = Stage::Starting("it has not been started".into());
        Self(Arc::new(Mutex::new(Shared {
            stage,
            node: None,
            release: None,
            crash: None,
            reported: BTreeMap::new(),
        })))
    }

    /// Returns whether the node has started and [is ready](crate::Node::is_ready).
    pub async fn is_ready(&self) -> bool {
        let Shared { stage, node, .. } = self.lock().clone();
        let node = node.and_then(|node| node.upgrade());

        match (stage, node) {
            (Stage::Started, Some(node)) => node.is_ready().await,
            _ => false,
        }
    }

    /// Returns `false` if only a restart can help: the node has stopped, or has been [stalled](ProblemKind::Stalled) for
    /// ten minutes. A node that waits for its peers is live.
    #[must_use]
    pub fn is_live(&self) -> bool {
        let Shared { stage, node, .. } = self.lock().clone();
        let node = node.and_then(|node| node.upgrade());

        match stage {
            Stage::Starting(_) => node.is_none_or(|node| !node.is_stuck()),
            Stage::Started => node.is_some_and(|node| node.is_running() && !node.is_stuck()),
            Stage::Failed(_) => false,
        }
    }

    /// Returns the node's [status](crate::Node::status).
    pub async fn status(&self) -> Status {
        let Shared { stage, node, crash, .. } = self.lock().clone();
        let node = node.and_then(|node| node.upgrade());

        match (stage, node) {
            (Stage::Started, Some(node)) => node.status().await,
            (Stage::Started, None) => Status::without_node(Role::Stopped, SHUT_DOWN.into()),
            (Stage::Starting(why), Some(node)) => node.status().await.while_starting(why),
            (Stage::Starting(why), None) => {
                let mut status = Status::without_node(Role::Starting, why);
                status.problems.extend(crash);
                status.problems.extend(self.reported());
                status
            }
            (Stage::Failed(why), _) => Status::without_node(Role::Stopped, why),
        }
    }

    /// Returns the [problems](Status::problems) of the node's status. Unlike that, it asks no other node.
    pub async fn problems(&self) -> Vec<Problem> {
        let Shared { stage, node, .. } = self.lock().clone();
        let Some(node) = node.and_then(|node| node.upgrade()).filter(|node| node.is_running()) else {
            return self.status().await.problems;
        };

        let mut problems = node.problems().await;
        if let Stage::Starting(why) = stage {
            problems.insert(0, problem_of(Role::Starting, &why));
        }
        problems
    }

    /// Adds what the program around the node has found to its status, in place of the last report of that `source`.
    #[doc(hidden)]
    pub fn report(&self, source: &'static str, problems: Vec<Problem>) {
        self.lock().reported.insert(source, problems);
    }

    /// Returns the commit index, if there is a leader and entries have long waited for their commit.
    #[doc(hidden)]
    #[must_use]
    pub fn stuck_commit(&self) -> Option<Index> {
        self.node()?.stuck_commit()
    }

    pub(crate) fn reported(&self) -> Vec<Problem> {
        self.lock().reported.values().flatten().cloned().collect()
    }

    /// Records that the node serves.
    pub(crate) fn started(&self) {
        self.lock().stage = Stage::Started;
    }

    /// Records why the start has not returned.
    pub(crate) fn waiting(&self, why: &str) {
        self.lock().stage = Stage::Starting(why.to_owned());
    }

    /// Records that the start waits for an operator, because the previous run has crashed.
    pub(crate) fn pause(&self, crash: Problem) {
        self.waiting("it pauses before it applies its log again");
        self.lock().crash = Some(crash);
    }

    /// Returns the node, once Raft runs.
    pub(crate) fn node(&self) -> Option<Arc<dyn Probe>> {
        self.lock().node.as_ref()?.upgrade()
    }

    pub(crate) fn release(&self) -> Option<u32> {
        self.lock().release
    }

    pub(crate) fn attach(&self, node: Weak<dyn Probe>) {
        self.lock().node = Some(node);
    }

    /// Returns the handle for a start. A clone of a builder must not take over that of a running node.
    pub(crate) fn for_start(&self) -> Self {
        let is_in_use = self.node().is_some_and(|node| node.is_running());
        if is_in_use { Self::new() } else { self.clone() }
    }

    /// Runs a start, and records its outcome, also if it is cancelled.
    pub(crate) async fn track<T>(
        &self,
        release: Option<u32>,
        start: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        struct RecordOnDrop<'a> {
            health: &'a Health,
            stage: Stage,
        }

        impl Drop for RecordOnDrop<'_> {
            fn drop(&mut self) {
                self.health.lock().stage = self.stage.clone();
            }
        }

        let stage = Stage::Starting("it is opening its data".into());
        {
            let mut shared = self.lock();
            let reported = std::mem::take(&mut shared.reported);
            *shared = Shared { stage, node: None, release, crash: None, reported };
        }

        let mut outcome =
            RecordOnDrop { health: self, stage: Stage::Failed("its start was cancelled".into()) };
        let result = start.await;

        outcome.stage = match &result {
            Ok(_) => Stage::Started,
            Err(error) => Stage::Failed(error.to_string()),
        };
        result
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A handle that reports that its node has not been started.
impl Default for Health {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Health").finish_non_exhaustive()
    }
}
