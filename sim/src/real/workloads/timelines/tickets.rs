//! The application of the `timelines` workload, which issues numbers and mails them, and its clients.
//!
//! - `numbers`: A restored or recovered cluster issues only numbers above those that were issued before the operator's
//!   command. No number is issued twice, except by two such clusters that have begun at the same time.
//! - `paused`: Such a cluster delivers nothing before the operator has asked to resume it.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::ready,
    sync::{Arc, Mutex},
};

use quorate::{
    Builder, Error, Node,
    outbox::Outbox,
    service::{Context, Service},
};
use serde::{Deserialize, Serialize};

use crate::{
    Count,
    real::{
        env::{Process, Run, lock, sleep},
        nodes::{
            deployment::{Deployment, Launch, Starting},
            node::AnyNode,
            operator::POLL,
            world::{Running, World},
        },
    },
    rng::Purpose,
};

/// A client's mean pause between two calls, in µs.
const THINK: u64 = 200_000;

/// The resolution of the simulated clocks, in µs.
const CLOCK_TICK: u64 = 1_000;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Office {
    letters: Outbox<()>,
}

#[derive(Serialize, Deserialize)]
enum Command {
    Issue,
    Delivered(Vec<u64>),
}

/// The entry's index, and the id of its letter.
type Ticket = [u64; 2];

impl Service for Office {
    type Command = Command;
    type Reply = Ticket;
    type Event = Infallible;

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> Ticket {
        match command {
            Command::Issue => [cx.index(), self.letters.push(())],
            Command::Delivered(ids) => {
                self.letters.remove(ids);
                Ticket::default()
            }
        }
    }
}

/// What the clients and the operator know.
pub(super) struct Checker {
    run: Arc<Run>,
    known: Mutex<Known>,
    world: Arc<World>,
}

#[derive(Default)]
struct Known {
    /// For each part of a ticket, the numbers that were issued, with when their clients had them, and from which cluster.
    issued: [BTreeMap<u64, (u64, u64)>; 2],
    /// The first letter of each cluster, which tells its floor.
    first_letters: BTreeMap<u64, u64>,
    /// The clusters that were formed, or that the operator has asked to resume.
    may_deliver: BTreeSet<u64>,
}

impl Checker {
    pub(super) fn new(world: &Arc<World>) -> Arc<Self> {
        Arc::new(Self { run: world.run.clone(), known: Mutex::default(), world: world.clone() })
    }

    /// Starts a node in `slot`, and its deliveries.
    pub(super) async fn start(
        self: Arc<Self>,
        builder: Builder,
        slot: usize,
        process: Arc<Process>,
    ) -> Result<AnyNode, Error> {
        let node = builder.start(Office::default()).await?;

        let checker = self.clone();
        let send = move |id, ()| {
            if !checker.may_deliver(slot) {
                checker.run.fail("paused", format!("slot {slot} delivers letter {id} before it is resumed"));
            }
            ready(Ok::<(), Infallible>(()))
        };
        let delivery = node.deliver(|office| office.letters.pending(), Command::Delivered, send);
        self.run.spawn(async move { drop(process.ended.unless(delivery.into_future()).await) });
        Ok(AnyNode::new(node))
    }

    /// Call it once the first cluster has formed.
    pub(super) fn open(&self) {
        lock(&self.known).may_deliver.extend(self.world.running().iter().map(|running| running.key.cluster));
    }

    fn may_deliver(&self, slot: usize) -> bool {
        let is_host = slot < self.world.hosts.len();
        let node = is_host.then(|| lock(&self.world.history).directory(slot).node()).flatten();
        node.is_some_and(|node| lock(&self.known).may_deliver.contains(&node.cluster))
    }

    /// Returns whether the cluster was resumed.
    pub(super) async fn resume(&self, running: &Running) -> bool {
        lock(&self.known).may_deliver.insert(running.key.cluster);
        matches!(running.process.ended.unless(office(&running.node).resume()).await, Some(Ok(())))
    }

    /// Asks random nodes for tickets until the faults stop.
    pub(super) async fn client(self: Arc<Self>) {
        let mut rng = self.run.rng(Purpose::Clients);
        while self.run.during_faults(rng.exponential(THINK)).await {
            let Some(running) = self.world.any_running(&mut rng) else { continue };

            // A node without a quorum must not keep the others idle.
            let checker = self.clone();
            self.run.spawn(async move { _ = checker.ask(&running).await });
        }
    }

    /// Returns whether the node has issued a ticket.
    pub(super) async fn ask(&self, running: &Running) -> bool {
        let Running { node, key, process, .. } = running;
        let Some(Ok(ticket)) = process.ended.unless(office(node).propose(Command::Issue)).await else {
            return false;
        };
        self.run.note(|| format!("{key} issues {ticket:?}"));
        self.run.digest(&(self.run.now(), ticket));
        self.run.count(Count::Acknowledged);

        let began = lock(&self.world.history).formed(key.cluster);
        if let Err(what) = lock(&self.known).record(ticket, key.cluster, began, self.run.now()) {
            self.run.fail("numbers", format!("{key} issues {what}"));
        }

        // A follower has the entry once it has answered a read.
        if let Some(Ok(())) = process.ended.unless(office(node).read(|_| ())).await {
            lock(&self.world.history).served(*key);
        }
        true
    }
}

impl Deployment for Checker {
    fn launch(self: Arc<Self>, builder: Builder, launch: Launch) -> Starting {
        Box::pin(self.start(builder, launch.slot, launch.process))
    }
}

impl Known {
    /// Checks a ticket of a `cluster` that has existed since the time `began`.
    fn record(&mut self, ticket: Ticket, cluster: u64, began: u64, now: u64) -> Result<(), String> {
        // Clusters that cannot reach each other have only their clocks to tell them apart (decision 66).
        self.first_letters.entry(cluster).or_insert(ticket[1]);
        let tick_of = |cluster| self.first_letters.get(&cluster).map(|letter| letter / CLOCK_TICK);
        let is_twin = |other| tick_of(other) == tick_of(cluster) && tick_of(cluster) != Some(0);

        for (part, (number, issued)) in ticket.into_iter().zip(&mut self.issued).enumerate() {
            if let Some((higher, _)) = issued.range(number..).find(|(_, (at, _))| *at < began) {
                return Err(format!("{number}, although {higher} was issued before its cluster began"));
            }

            // The commands of one entry share its index.
            let is_repeated =
                |(_, issuer): (u64, u64)| if issuer == cluster { part != 0 } else { !is_twin(issuer) };
            if issued.insert(number, (now, cluster)).is_some_and(is_repeated) {
                return Err(format!("{number} again"));
            }
        }
        Ok(())
    }
}

/// Has a test copy issue tickets, which nobody uses, for as long as it runs.
pub(super) async fn exercise(node: &AnyNode) {
    while office(node).propose(Command::Issue).await.is_ok() {
        sleep(4 * POLL).await;
    }
}

pub(super) async fn has_delivered_all(running: &Running) -> bool {
    let is_empty = office(&running.node).read(|office| office.letters.is_empty());
    matches!(running.process.ended.unless(is_empty).await, Some(Ok(true)))
}

fn office(node: &AnyNode) -> &Node<Office> {
    node.typed()
}
