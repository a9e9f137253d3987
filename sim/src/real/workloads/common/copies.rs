//! Further servers, which run copies of the hosts' data with the same settings but other addresses.
//!
//! The check `copies` requires that no copy connects to an original. The other checks see any harm to the originals.

use std::sync::{Arc, Mutex};

use quorate::{Error, Stopped};

use super::releases;
use crate::{
    real::{
        env::{Server, lock, sleep},
        harness::{logs::SLOT, supervisor::Release},
        nodes::world::World,
    },
    rng::Purpose,
};

// The counters.
pub(crate) const COPIES: &str = "copies that ran as a cluster";
pub(crate) const COPIES_REFUSED: &str = "copies refused";

/// How long copies of directories run, in µs.
const LIFETIME: u64 = 5_000_000;

/// Bounds the cost of a run.
const MOST_SERVERS: usize = 5;

pub(crate) struct Copies {
    world: Arc<World>,
    /// The number of servers so far.
    servers: Mutex<usize>,
}

impl Copies {
    pub(crate) fn new(world: &Arc<World>) -> Self {
        Self { world: world.clone(), servers: Mutex::default() }
    }

    pub(crate) fn has_room(&self) -> bool {
        *lock(&self.servers) < MOST_SERVERS
    }

    pub(crate) fn new_server(&self) -> Arc<Server> {
        let mut servers = lock(&self.servers);
        *servers += 1;
        Server::new(&self.world.run, self.world.hosts.len() + *servers - 1, 0)
    }

    /// Runs copies that list only each other, or nobody. They must be harmless whatever else fails.
    pub(crate) async fn run_apart(&self) {
        if self.has_room() {
            self.run(&[]).await;
        }
    }

    /// Runs copies that also list some originals. They are detected only if those answer, so no faults may be active.
    pub(crate) async fn run_beside_originals(&self) {
        let mut rng = self.world.run.rng(Purpose::Operator);
        self.run(&self.world.addresses(&self.world.some_hosts(&mut rng))).await;
    }

    /// Runs the bank on copies of some directories.
    async fn run(&self, originals: &[String]) {
        let world = &self.world;
        let mut rng = world.run.rng(Purpose::Operator);
        let copy = |original: usize| {
            let server = self.new_server();
            world.run.note(|| format!("slot {} is a copy of slot {original}", server.slot));
            server.drive.restore(&world.hosts[original].server.drive.copy());
            server
        };
        let servers: Vec<Arc<Server>> = world.some_hosts(&mut rng).into_iter().map(copy).collect();
        let mut peers: Vec<String> = servers.iter().map(|server| address(server)).collect();
        if rng.chance(0.2) {
            peers.clear();
        }
        peers.extend_from_slice(originals);
        for server in &servers {
            let (world, server, peers, process) =
                (world.clone(), server.clone(), peers.clone(), server.boot());
            world.run.clone().spawn(SLOT.scope(server.slot, async move {
                let builder = world.builder(&server, &process, address(&server), peers, None);
                match process
                    .ended
                    .unless(Box::pin(releases::start(builder, Release::First, server.slot)))
                    .await
                {
                    Some(Ok(_node)) => {
                        world.run.add_named(COPIES, 1);
                        process.ended.wait().await;
                    }
                    Some(Err(Error::Stopped(Stopped::Copy { .. }))) => world.run.add_named(COPIES_REFUSED, 1),
                    Some(Err(_)) | None => {}
                }
            }));
        }
        sleep(LIFETIME).await;
        for server in servers {
            server.halt();
        }
    }
}

pub(crate) fn address(server: &Server) -> String {
    format!("lab{}:7000", server.slot)
}
