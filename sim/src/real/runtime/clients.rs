//! Clients that write and read through random nodes, with or without sessions.

use std::{
    num::NonZero,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{
    Index,
    sessions::{Command, Reply},
};
use quorate_runtime_tokio::{
    Consistency, FeedError, FeedItem, Node, ProposeError, ReadError,
    sessions::{self, Failure, Propose, SessionError, Sessions},
    trace::{TraceContext, TraceId},
};
use tokio::{task::JoinHandle, time::timeout};

use super::{
    cluster::{Cluster, Replica},
    probe::{Probe, Top},
};
use crate::{
    Count,
    real::{
        checks::linearizability::{Ledger, tag},
        env::{Run, lock, sleep},
    },
    rng::{Purpose, Rng},
    workload::{Op, Random},
};

/// With quiescence, clients pause for one such period in three, in µs.
const PERIOD: u64 = 2_500_000;

/// Starts the clients. They end after the fault phase.
pub(super) fn start(cluster: &Arc<Cluster>) -> Vec<JoinHandle<()>> {
    (0..cluster.plan.clients).map(|number| cluster.run.spawn(Client::new(cluster, number).work())).collect()
}

/// Follows a replica's log, from any index and at any speed, until the replica stops.
pub(super) async fn follow(run: Arc<Run>, ledger: Arc<Ledger>, node: Node<Top>) {
    let mut rng = run.rng(Purpose::Clients);
    let mut next = Index(1 + rng.below(node.progress().borrow().applied.0 + 2));
    let (id, mut feed) = (node.id(), node.subscribe(next).max_bytes(rng.pick(&[1, 1 << 20])));
    drop(node);
    loop {
        match feed.next().await {
            Ok(FeedItem::Entries(entries)) if entries.first() == next && entries.last() < feed.position() => {
                for entry in entries {
                    ledger.fed(id, next, &entry);
                    next = next.next();
                }
            }
            Ok(FeedItem::Gap { from, to, snapshot }) if from == next && to <= snapshot.index => {
                next = to.next();
            }
            Err(FeedError::Stopped(_)) => return,
            other => return run.fail("feed", format!("a feed of node {id} at {next} returns {other:?}")),
        }
        if rng.chance(0.05) {
            sleep(rng.below(3_000_000)).await;
        }
    }
}

/// Writes and reads through every replica until both succeed.
pub(super) async fn use_every_node(cluster: &Arc<Cluster>) {
    let mut client = Client::new(cluster, 0);
    for (member, group) in
        cluster.members().iter().flat_map(|m| (0..cluster.plan.groups).map(move |group| (m, group)))
    {
        let (mut wrote, mut read) = (false, false);
        // A workload may have only reads or only writes, so other calls end the wait too.
        let mut successes = 0;
        while !(wrote && read) && successes < 3 {
            let Some(replica) = member.replica(group) else {
                sleep(20_000).await;
                continue;
            };
            let op = client.next_op();
            let is_write = matches!(op, Op::Write(_));
            if client.shared.call(group, op, Some(replica), Consistency::Linearizable).await {
                (wrote, read, successes) = (wrote || is_write, read || !is_write, successes + 1);
            } else {
                sleep(20_000).await;
            }
        }
    }
}

struct Client {
    shared: Arc<Caller>,
    random: Random,
    rng: Rng,
}

/// What the concurrent calls of one client share.
struct Caller {
    cluster: Arc<Cluster>,
    number: usize,
    /// One per group.
    routers: Vec<Router>,
    /// One per group, or none.
    sessions: Vec<sessions::Client<Probe, Router>>,
}

impl Client {
    fn new(cluster: &Arc<Cluster>, number: usize) -> Self {
        let (run, plan) = (&cluster.run, &cluster.plan);
        let router = |group| {
            let route = Route { rng: run.rng(Purpose::Clients), pinned: None };
            Router { cluster: cluster.clone(), group, route: Arc::new(Mutex::new(route)) }
        };
        let routers: Vec<Router> = (0..plan.groups).map(router).collect();
        let session = |router: &Router| {
            let run = run.clone();
            let client = sessions::Client::new(router.clone()).timeout(plan.config.election_timeout * 6);
            client.clock(move || 1 + run.now() / 1000)
        };
        let sessions = routers.iter().filter(|_| plan.sessions.is_some()).map(session).collect();
        let mut rng = run.rng(Purpose::Clients);
        let shared = Arc::new(Caller { cluster: cluster.clone(), number, routers, sessions });
        Self { shared, random: Random::new(rng.next()), rng }
    }

    fn next_op(&mut self) -> Op {
        self.shared.cluster.app.service.workload.next(self.shared.number, &mut self.random)
    }

    async fn work(mut self) {
        let cluster = self.shared.cluster.clone();
        let (run, plan) = (&cluster.run, &cluster.plan);
        let mut calls: Vec<JoinHandle<()>> = Vec::new();
        while run.during_faults(self.rng.exponential(plan.think)).await {
            calls.retain(|call| !call.is_finished());
            if calls.len() > 3 || !plan.config.quiesce_after.is_zero() && run.now() / PERIOD % 3 == 1 {
                continue;
            }
            // A burst becomes one batch if its calls reach the same node.
            let group = self.rng.index(plan.groups);
            for _ in 0..self.rng.pick(&[1, 1, 1, 1, 1, 3]) {
                let (caller, op) = (self.shared.clone(), self.next_op());
                let levels = [Consistency::Linearizable, Consistency::Lease, Consistency::AtLeast(Index(0))];
                let consistency = levels[self.rng.index(5) / 2];
                let patience =
                    self.rng.chance(0.05).then(|| Duration::from_micros(self.rng.magnitude(1_000, 100_000)));
                calls.push(run.spawn(async move {
                    let call = caller.call(group, op, None, consistency);
                    match patience {
                        Some(patience) => drop(timeout(patience, call).await),
                        None => drop(call.await),
                    }
                }));
            }
        }
        for call in calls {
            drop(call.await);
        }
    }
}

impl Caller {
    /// Performs one call, through `through` if given, and tells the ledger. Returns whether it succeeded.
    async fn call(&self, group: usize, op: Op, through: Option<Replica>, consistency: Consistency) -> bool {
        lock(&self.routers[group].route).pinned = through;
        match op {
            Op::Write(command) => self.write(group, command).await,
            Op::Read(query) => self.read(group, query, consistency).await,
        }
    }

    async fn write(&self, group: usize, command: Bytes) -> bool {
        let (run, ledger) = (&self.cluster.run, &self.cluster.ledgers[group]);
        let (call, _) = ledger.invoke(self.number, &command, true);
        run.note(|| format!("g{} call {call}: write {command:?}", group + 1));
        let command = tag(call, &command);
        // An error comes with whether the command certainly had no effect.
        let result = match self.sessions.get(group) {
            None => self.routers[group].send(command).await.map_err(|error| {
                (
                    !matches!(error, ProposeError::Unknown { .. } | ProposeError::Reply { .. }),
                    error.to_string(),
                )
            }),
            Some(session) => session.propose(command).await.map_err(|error| {
                if matches!(error, SessionError::Unexpected { .. } | SessionError::Unreadable { .. }) {
                    run.fail("X1", format!("group {}: call {call} fails with: {error}", group + 1));
                }
                (
                    matches!(error, SessionError::NotApplied { .. } | SessionError::Refused(_)),
                    error.to_string(),
                )
            }),
        };
        run.note(|| format!("g{} call {call} returns {result:?}", group + 1));
        run.digest(&(call, run.now(), result.as_ref().ok()));
        let succeeded = result.is_ok();
        match result {
            Ok(reply) => ledger.acknowledged(call, reply),
            Err((true, error)) => ledger.refused(call, error),
            Err((false, _)) => run.count(Count::Unknown),
        }
        succeeded
    }

    async fn read(&self, group: usize, query: Bytes, consistency: Consistency) -> bool {
        let (run, ledger) = (&self.cluster.run, &self.cluster.ledgers[group]);
        let Some(Replica { node, process, .. }) = self.routers[group].pick() else { return false };
        let (call, seen) = ledger.invoke(self.number, &query, false);
        let (consistency, invariant) = match consistency {
            Consistency::AtLeast(_) => (Consistency::AtLeast(seen), "R1"),
            Consistency::Lease => (consistency, "R2"),
            Consistency::Linearizable | Consistency::Stale => (consistency, "R1"),
        };
        run.note(|| format!("g{} call {call}: read {query:?} at n{}, {consistency:?}", group + 1, node.id()));
        let read = node.read_with(consistency, move |top| (top.probe().position(), top.probe().read(&query)));
        let result = process.ended.unless(read).await;
        run.note(|| format!("g{} call {call} returns {result:?}", group + 1));
        match result {
            Some(Ok((position, answer))) => {
                run.digest(&(call, run.now(), position));
                ledger.read(call, invariant, position, answer);
                return true;
            }
            Some(Err(ReadError::Panicked { message })) => run.fail("panic", message),
            Some(Err(_)) | None => {}
        }
        false
    }
}

/// Sends each attempt to a running replica of a group, like a load balancer.
#[derive(Clone)]
struct Router {
    cluster: Arc<Cluster>,
    group: usize,
    route: Arc<Mutex<Route>>,
}

struct Route {
    rng: Rng,
    pinned: Option<Replica>,
}

impl Router {
    fn pick(&self) -> Option<Replica> {
        let Route { rng, pinned } = &mut *lock(&self.route);
        pinned.clone().or_else(|| self.cluster.any(self.group, rng))
    }

    async fn send(&self, command: Bytes) -> Result<Bytes, ProposeError> {
        let none =
            || ProposeError::NoLeader { waited: Duration::ZERO, last: "no node is running".to_owned() };
        let Replica { node, process, .. } = self.pick().ok_or_else(none)?;
        self.cluster.run.count(Count::Proposals);
        // A forwarded proposal has another format if it belongs to a trace.
        let trace = TraceContext::new(TraceId(NonZero::<u128>::MIN), NonZero::<u64>::MIN, true);
        let result = match self.cluster.run.seed % 4 {
            0 => process.ended.unless(trace.scope(async { node.propose(command).await })).await,
            _ => process.ended.unless(node.propose(command)).await,
        };
        result.unwrap_or_else(|| Err(ProposeError::Unknown { why: format!("node {} crashed", node.id()) }))
    }
}

impl Propose for Router {
    type Error = ProposeError;

    async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        Reply::try_from(self.send(command.into()).await?)
            .map_err(|error| ProposeError::Reply { why: error.to_string() })
    }

    fn failure(error: &ProposeError) -> Failure {
        <Node<Sessions<Probe>>>::failure(error)
    }
}
