//! [`RaftHealth`]: the problems that the Raft node alone shows.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use quorate_core::{Index, NodeId, RoleKind, StateMachine};
use quorate_runtime_tokio::{self as runtime, AnyMachine, BoxFuture, NodeStatus, Stalled};
use tokio::time::Instant;

use super::commits::CommitMonitor;
use crate::{
    env::{
        Health, Probe, Role, Status,
        admin::{Action, Details},
    },
    error::{Error, Result},
    members::{Link, PeerControl},
    problem::{Problem, ProblemKind},
};

/// A follower reports a voter that it has not been connected to for this long. A restart or a new connection takes less.
const DISCONNECTED: Duration = Duration::from_secs(5);

pub(in crate::cluster) struct RaftHealth {
    raft: runtime::Node<AnyMachine>,
    transport: Option<Weak<dyn PeerControl>>,
    commits: CommitMonitor,
    /// When each voter was first found to be disconnected.
    disconnected: Mutex<BTreeMap<NodeId, Instant>>,
}

impl RaftHealth {
    pub(in crate::cluster) fn new(
        raft: runtime::Node<AnyMachine>,
        transport: Option<Weak<dyn PeerControl>>,
    ) -> Self {
        Self {
            commits: CommitMonitor::start(raft.progress()),
            raft,
            transport,
            disconnected: Mutex::default(),
        }
    }

    /// With `watches_state_machine`, the caller reports a stall of that itself.
    pub(super) async fn problems(&self, watches_state_machine: bool) -> Vec<Problem> {
        let stalled = *self.raft.stalled().borrow();
        let stall =
            stalled.filter(|stalled| *stalled == Stalled::Store || !watches_state_machine).map(stall_problem);

        let Ok(status) = self.raft.status().await else { return Vec::new() };
        let damage = status.has_damaged_snapshot.then(|| {
            let advice = "Keep it running, and check its log and its disk. A repair needs free space";
            Problem::new(
                ProblemKind::Diverged,
                "this node has a damaged snapshot that is not replaced yet",
                advice,
            )
        });
        let stuck = self.stuck_commit().map(|index| {
            let what = format!("nothing has been committed after index {index} for several seconds");
            Problem::new(ProblemKind::Quorum, what, "Check the logs and the disks of the followers")
        });

        [stall, damage, self.voter_problem(&status), stuck].into_iter().flatten().collect()
    }

    pub(super) fn stuck_commit(&self) -> Option<Index> {
        self.raft.leadership().borrow().leader?;
        self.commits.stuck_at()
    }

    /// Returns a status with these problems, and nothing that depends on the state or on other nodes.
    pub(super) fn status(&self, problems: Vec<Problem>) -> Status {
        let leadership = *self.raft.leadership().borrow();
        let role = match leadership.role {
            RoleKind::Follower => Role::Follower,
            RoleKind::PreCandidate | RoleKind::Candidate => Role::Candidate,
            RoleKind::Leader => Role::Leader,
        };

        let problem =
            problems.iter().map(ToString::to_string).reduce(|first, second| format!("{first}; {second}"));
        Status { leader: leadership.leader, problem, problems, ..Status::without_node(role, String::new()) }
    }

    /// Returns why the cluster is down, or closer to that than it should be.
    fn voter_problem(&self, status: &NodeStatus) -> Option<Problem> {
        let own = status.raft.id;
        let others: Vec<NodeId> =
            status.raft.membership.voters().iter().copied().filter(|id| *id != own).collect();
        let disconnected = self.long_disconnected(&others);

        let (missing, how, advice) = match status.raft.leader {
            None => {
                let advice = "If this lasts, check that most voters run and reach each other";
                return Some(Problem::new(ProblemKind::Quorum, "this node has no leader", advice));
            }
            // A quiescent leader hears from nobody.
            Some(leader) if leader == own && !status.raft.asleep => {
                let silent = others.into_iter().filter(|id| !status.answering.contains(id)).collect();
                (silent, "do not answer", "Start them, or add a node for each")
            }
            Some(_) => {
                let advice = "If they run, check that UDP gets through between their peer ports and this one";
                (disconnected, "are not connected to this node", advice)
            }
        };

        let ids: Vec<String> = missing.iter().map(NodeId::to_string).collect();
        let what = format!("the voters [{}] {how}", ids.join(", "));
        (!ids.is_empty()).then(|| Problem::new(ProblemKind::Quorum, what, advice))
    }

    fn long_disconnected(&self, voters: &[NodeId]) -> Vec<NodeId> {
        let Some(transport) = self.transport.as_ref().and_then(Weak::upgrade) else { return Vec::new() };
        let links = transport.links();
        let mut down: Vec<NodeId> =
            voters.iter().copied().filter(|id| !links.contains(&(*id, Link::Up))).collect();

        let mut since = self.disconnected.lock().unwrap_or_else(PoisonError::into_inner);
        since.retain(|id, _| down.contains(id));
        down.retain(|id| since.entry(*id).or_insert_with(Instant::now).elapsed() >= DISCONNECTED);
        down
    }
}

fn stall_problem(stalled: Stalled) -> Problem {
    let what = match stalled {
        Stalled::Store => {
            "this node cannot keep up, because its disk has finished no write for several seconds"
        }
        Stalled::StateMachine => {
            "this node cannot keep up, because it is several seconds behind in applying its log"
        }
    };
    Problem::new(ProblemKind::Stalled, what, "If this lasts, check its disk and its load, or replace it")
}

/// The health of a Raft node that was started without a [`Builder`](crate::Builder). Dropping it ends the reports.
#[derive(Debug)]
pub struct BareNode {
    /// Reports on the node.
    pub health: Health,
    _probe: Arc<BareProbe>,
}

struct BareProbe {
    raft: RaftHealth,
    health: Health,
}

impl BareNode {
    /// Begins to watch `raft`.
    #[must_use]
    pub fn new<M: StateMachine>(raft: &runtime::Node<M>) -> Self {
        let health = Health::new();
        let probe = Arc::new(BareProbe {
            raft: RaftHealth::new(raft.clone().retype(), None),
            health: health.clone(),
        });
        health.attach(Arc::<BareProbe>::downgrade(&probe));
        health.started();
        Self { health, _probe: probe }
    }
}

impl std::fmt::Debug for BareProbe {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

impl Probe for BareProbe {
    fn is_running(&self) -> bool {
        true
    }

    fn is_ready(self: Arc<Self>) -> BoxFuture<bool> {
        Box::pin(async move { self.raft.raft.read(|_| ()).await.is_ok() })
    }

    fn status(self: Arc<Self>) -> BoxFuture<Status> {
        Box::pin(async move { self.raft.status(self.clone().problems().await) })
    }

    fn problems(self: Arc<Self>) -> BoxFuture<Vec<Problem>> {
        Box::pin(async move { [self.health.reported(), self.raft.problems(false).await].concat() })
    }

    fn stuck_commit(&self) -> Option<Index> {
        self.raft.stuck_commit()
    }

    fn is_stuck(&self) -> bool {
        false
    }

    fn details(self: Arc<Self>) -> BoxFuture<Option<Details>> {
        Box::pin(async { None })
    }

    fn administer(self: Arc<Self>, _: Action) -> BoxFuture<Result<String>> {
        Box::pin(async { Err(Error::Refused("this node has no peer port".into())) })
    }
}
