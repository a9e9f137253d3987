//! [`World`]: the hosts of a run, and what a workload can ask of them.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use super::{
    deployment::Deployment,
    faults,
    host::{Host, Program},
    node::AnyNode,
    operator,
    plan::Plan,
    port::Ports,
};
use crate::{
    real::{
        checks::disks::{History, NodeKey},
        env::{Flag, Gate, Network, Process, Run, lock, sleep},
        harness::{Harness, events::EventLog, supervisor::Release},
    },
    rng::{Purpose, Rng},
};

pub(crate) struct World {
    pub(crate) run: Arc<Run>,
    pub(crate) plan: Plan,
    pub(crate) harness: Harness,
    pub(crate) ports: Arc<Ports>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) event_log: Arc<EventLog>,
    pub(crate) history: Mutex<History>,
    /// The nodes that have started with the first release and not been given the second since. Their clusters must
    /// not switch.
    pub(super) on_first_release: Mutex<BTreeSet<NodeKey>>,
    /// Decides which steps of formation trigger a fault.
    pub(super) step_rng: Mutex<Rng>,
    /// The slots whose wall clocks are ahead for a while.
    pub(crate) fast_clocks: Mutex<Vec<usize>>,
    /// No process starts before this time.
    pub(crate) blackout_until: Mutex<u64>,
    /// The operator has put all hosts into the peer lists.
    pub(crate) lists_all: Flag,
}

/// A node whose start has returned.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) node: AnyNode,
    pub(crate) key: NodeKey,
    pub(crate) slot: usize,
    pub(crate) release: Release,
    pub(crate) process: Arc<Process>,
}

impl World {
    /// Creates the hosts. Nothing runs on them before [`World::start`].
    pub(crate) fn new(run: &Arc<Run>, plan: Plan) -> Arc<Self> {
        Self::with_event_log(run, plan, EventLog::new(run))
    }

    pub(crate) fn with_event_log(run: &Arc<Run>, plan: Plan, event_log: Arc<EventLog>) -> Arc<Self> {
        run.note(|| format!("{plan:?}"));
        let hosts = plan.starts.len();
        let network = Network::new(run, plan.latency);
        let ports = Ports::new(run, &network, plan.late_calls, hosts);
        let harness = Harness::new(run, network, plan.harness_settings());
        harness.transports.gate.get_or_init(|| ports.clone() as Arc<dyn Gate>);

        Arc::new(Self {
            run: run.clone(),
            hosts: (0..hosts).map(|slot| Host::new(&harness, slot)).collect(),
            event_log,
            history: Mutex::new(History::new(run, hosts, hosts > plan.founders || plan.may_split)),
            on_first_release: Mutex::default(),
            step_rng: Mutex::new(run.rng(Purpose::Faults)),
            fast_clocks: Mutex::default(),
            blackout_until: Mutex::default(),
            lists_all: Flag::default(),
            plan,
            harness,
            ports,
        })
    }

    /// Returns hosts with copies of these disks, on a network of their own. They start after `delay` µs.
    pub(crate) fn copy(&self, delay: u64) -> Arc<Self> {
        let copy = Self::new(&self.run, Plan { starts: vec![delay; self.hosts.len()], ..self.plan.clone() });
        lock(&copy.history).clone_from(&lock(&self.history));

        for (host, original) in copy.hosts.iter().zip(&self.hosts) {
            host.server.drive.restore(&original.server.drive.copy());
            lock(&host.state).notes.clone_from(&lock(&original.state).notes);
        }
        copy
    }

    /// Starts a node on each host with the same call every time, and again whenever it has stopped.
    pub(crate) fn start(self: &Arc<Self>, deployment: &Arc<impl Deployment + 'static>) {
        for (slot, host) in self.hosts.iter().enumerate() {
            let program = Program { world: self.clone(), deployment: deployment.clone(), slot };
            self.harness.supervise(&host.supervisor, program);
        }
    }

    /// Starts the faults of the harness, and the plan's faults of hosts.
    pub(crate) fn start_faults(self: &Arc<Self>) {
        self.start_faults_from(self.plan.host_faults.clone(), faults::cause);
    }

    /// Like [`World::start_faults`], for a workload that has further faults of hosts. `cause` injects one in a slot.
    pub(crate) fn start_faults_from<
        T: Copy + Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    >(
        self: &Arc<Self>,
        host_faults: Vec<T>,
        cause: impl Fn(Arc<Self>, T, usize, Rng) -> F + Clone + Send + 'static,
    ) {
        self.harness.start_faults(self.leader_finder());
        self.run.spawn(faults::inject(self.clone(), host_faults, cause));
    }

    /// Returns a function that returns the slot of a leader.
    pub(crate) fn leader_finder(self: &Arc<Self>) -> impl Fn() -> Option<usize> + use<> {
        let world = self.clone();
        move || world.leader().map(|leader| leader.slot)
    }

    /// Returns a node that takes itself for the leader.
    pub(crate) fn leader(&self) -> Option<Running> {
        self.running().into_iter().find(|it| it.node.leader() == Some(it.node.id()))
    }

    pub(crate) fn running(&self) -> Vec<Running> {
        let all = self.hosts.iter().filter_map(|host| lock(&host.state).running.clone());
        all.filter(|running| running.process.is_alive()).collect()
    }

    /// Shuts a host down gracefully, so that it starts `release`.
    pub(crate) fn restart(&self, slot: usize, release: Release) {
        let mut host = lock(&self.hosts[slot].state);
        host.release = release;
        host.running = None;
        self.hosts[slot].server.terminate();
    }

    /// Returns whether the host serves with the release that it should run.
    pub(crate) fn serves(&self, slot: usize) -> bool {
        let host = lock(&self.hosts[slot].state);
        host.running.as_ref().is_some_and(|it| it.release == host.release && it.process.is_alive())
    }

    pub(crate) async fn until_serves(&self, slot: usize) {
        while !self.serves(slot) {
            sleep(operator::POLL).await;
        }
    }

    pub(crate) fn any_running(&self, rng: &mut Rng) -> Option<Running> {
        let mut all = self.running();
        (!all.is_empty()).then(|| all.swap_remove(rng.index(all.len())))
    }

    /// Returns one or more slots at random.
    pub(crate) fn some_hosts(&self, rng: &mut Rng) -> Vec<usize> {
        let count = 1 + rng.index(self.hosts.len());
        rng.sample(self.hosts.len(), count)
    }

    /// Returns the slots that have been put into service.
    pub(crate) fn in_service(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|slot| self.plan.starts[*slot] <= self.run.now()).collect()
    }

    /// Returns the slots that a peer list names now.
    pub(crate) fn listed(&self) -> Vec<usize> {
        let added = self
            .in_service()
            .into_iter()
            .filter(|slot| (self.plan.lists_grow || self.lists_all.is_set()) && *slot >= self.plan.founders);
        (0..self.plan.founders).chain(added).collect()
    }

    pub(crate) fn addresses(&self, slots: &[usize]) -> Vec<String> {
        slots.iter().map(|slot| lock(&self.hosts[*slot].state).address.clone()).collect()
    }

    pub(crate) async fn until_formed(&self) {
        let formed = async {
            while self.running().len() < self.hosts.len() {
                sleep(operator::POLL).await;
            }
        };
        self.within_limit("the cluster has not formed", formed).await;
    }

    /// See [`Harness::within_limit`].
    pub(crate) async fn within_limit(&self, failure: &str, step: impl Future<Output = ()>) {
        self.harness.within_limit(failure, step, self.describe()).await;
    }

    /// Describes every host, for a liveness violation.
    async fn describe(&self) -> String {
        let mut parts = Vec::new();
        for (slot, host) in self.hosts.iter().enumerate() {
            let node = lock(&self.history).directory(slot).node();
            let node = node.map_or_else(|| "empty".to_owned(), |node| node.to_string());
            let running = lock(&host.state).running.clone();
            let state = match running {
                Some(running) => {
                    let members = running.node.members().await;
                    format!("members {members:?}")
                }
                None => "not started".to_owned(),
            };
            parts.push(format!("slot {slot} at {}: {node}, {state}", lock(&host.state).address));
        }
        parts.join("; ")
    }

    /// Shuts all hosts down for good.
    pub(crate) async fn stop(&self) {
        self.hosts.iter().for_each(|host| host.supervisor.disabled.set());
        for host in &self.hosts {
            host.supervisor.stop().await;
        }
        self.ports.close();
    }
}
