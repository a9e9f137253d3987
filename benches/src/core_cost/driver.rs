//! quorate's [`Driver`], with the network, the store and the state machine of [`quorate`](mod@super::quorate). The
//! difference between the two is what the driver's rules cost.

use std::{collections::VecDeque, mem};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use quorate_core::{
    Apply, Batch, Entry, Few, Instant, Membership, NodeId, Proposal, RoleKind, Run, StateMachine, Token,
    driver::{
        Action, ApplyJob, Driver, Input, Options, StoreJob,
        internal::{self, MachineWork},
    },
};
use quorate_storage_memory::MemoryStore;

use super::{Applied, Case, Cluster, quorate};

/// Any number that does not look like a counter.
const RUN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Some nodes; the first leads.
#[derive(Debug)]
pub(super) struct Nodes {
    nodes: Vec<Node>,
    now: Instant,
    next_token: u64,
}

#[derive(Debug)]
struct Node {
    driver: Driver,
    /// The newest writes, as they would be on a disk.
    store: VecDeque<Few<Run>>,
    applied: Applied,
}

/// Only lets a driver start.
struct Unused;

impl StateMachine for Unused {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _entry: &Entry) -> Bytes {
        Bytes::new()
    }
}

impl Nodes {
    /// Creates the nodes, which greet each other and elect a leader.
    pub(super) fn new(case: Case) -> Result<Self> {
        let ids = (1..=case.nodes as u64).map(NodeId);
        let start = |id: NodeId| -> Result<Node> {
            let options = Options::new("bench", quorate::config(id, case), RUN);
            let mut store = MemoryStore::new(Membership::of_voters(ids.clone()));
            let (driver, _) = Driver::open(&options, &mut store, Unused, Instant(0))?;
            Ok(Node { driver, store: VecDeque::new(), applied: Applied::default() })
        };

        let nodes = ids.clone().map(start).collect::<Result<_>>()?;
        let mut nodes = Self { nodes, now: Instant(0), next_token: 1 };
        nodes.run()?;
        ensure!(nodes.nodes[0].driver.raft().role() == RoleKind::Leader, "the first node was not elected");
        Ok(nodes)
    }

    /// Performs the nodes' actions until none remain.
    fn run(&mut self) -> Result<()> {
        let now = self.now;
        let nodes = &mut self.nodes[..];

        // The number of nodes in a row that had no action.
        let mut idle = 0;
        while idle < nodes.len() {
            for at in 0..nodes.len() {
                idle += 1;
                while let Some(action) = nodes[at].driver.poll(now) {
                    idle = 1;
                    match action {
                        Action::Send { to, packet } => {
                            nodes[to.0 as usize - 1].driver.step(now, Input::Receive(packet))?;
                        }
                        Action::Store(job) => nodes[at].write(now, job)?,
                        Action::Apply(ApplyJob(MachineWork::Apply(apply))) => nodes[at].apply(now, &apply)?,
                        Action::Stop(error) => bail!(error),
                        _ => {}
                    }
                }
                if idle == nodes.len() {
                    break;
                }
            }
        }
        Ok(())
    }
}

impl Node {
    #[inline(always)]
    fn write(&mut self, now: Instant, mut job: StoreJob) -> Result<()> {
        for write in &mut job.work().writes {
            quorate::keep(&mut self.store, mem::take(&mut write.entries));
        }
        Ok(self.driver.step(now, job.finish())?)
    }

    #[inline(always)]
    fn apply(&mut self, now: Instant, apply: &Apply) -> Result<()> {
        quorate::read_commands(&mut self.applied, apply);
        Ok(self.driver.step(now, internal::applied(RUN, apply.last()))?)
    }
}

impl Cluster for Nodes {
    fn drive(&mut self, commands: &[Bytes]) -> Result<()> {
        self.now = self.now.plus(1);
        let first_token = Token(self.next_token);
        self.next_token += commands.len() as u64;

        let proposal = Proposal::new(first_token, Batch::from(commands));
        self.nodes[0].driver.step(self.now, Input::Propose(proposal))?;
        self.run()
    }

    fn applied(&self) -> Vec<Applied> {
        self.nodes.iter().map(|node| node.applied).collect()
    }
}
