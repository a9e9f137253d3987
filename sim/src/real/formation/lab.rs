//! Runs copies of the hosts' directories on further servers, with the same settings but other addresses.
//!
//! The check `copies` requires that no copy connects to an original. The other checks see any harm to the originals.

use std::sync::Arc;

use quorate::{Error, Stopped};

use super::{
    COPIES, COPIES_REFUSED,
    hosts::World,
    logs::SLOT,
    releases::{self, Release},
};
use crate::{
    real::env::{Server, lock, sleep},
    rng::{Purpose, Rng},
};

/// How long the copies run, in µs.
const LIFETIME: u64 = 5_000_000;

/// Bounds the cost of a run.
const MOST_SERVERS: usize = 5;

/// Runs copies that list only each other, or nobody. They must be harmless whatever else fails.
pub(super) async fn run_apart(world: &Arc<World>) {
    if has_room(world) {
        run(world, &[]).await;
    }
}

/// Runs copies that also list some originals. They are detected only if those answer, so no faults may be active.
pub(super) async fn run_beside_originals(world: &Arc<World>) {
    let mut rng = world.run.rng(Purpose::Operator);
    run(world, &world.addresses(&some_hosts(world, &mut rng))).await;
}

pub(super) fn some_hosts(world: &World, rng: &mut Rng) -> Vec<usize> {
    let count = 1 + rng.index(world.hosts.len());
    rng.sample(world.hosts.len(), count)
}

async fn run(world: &Arc<World>, originals: &[String]) {
    let mut rng = world.run.rng(Purpose::Operator);
    let copy = |original: usize| {
        let server = new_server(world);
        world.run.note(|| format!("slot {} is a copy of slot {original}", server.slot));
        server.drive.restore(&world.hosts[original].server.drive.copy());
        server
    };
    let servers: Vec<Arc<Server>> = some_hosts(world, &mut rng).into_iter().map(copy).collect();
    let mut peers: Vec<String> = servers.iter().map(|server| address(server)).collect();
    if rng.chance(0.2) {
        peers.clear();
    }
    peers.extend_from_slice(originals);
    for server in &servers {
        let (world, server, peers, process) = (world.clone(), server.clone(), peers.clone(), server.boot());
        world.run.clone().spawn(SLOT.scope(server.slot, async move {
            let builder = world.builder(&server, &process, address(&server), peers);
            match process.ended.unless(Box::pin(releases::start(builder, Release::First, server.slot))).await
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

pub(super) fn new_server(world: &World) -> Arc<Server> {
    let mut servers = lock(&world.lab_servers);
    *servers += 1;
    Server::new(&world.run, world.hosts.len() + *servers - 1, 0)
}

pub(super) fn has_room(world: &World) -> bool {
    *lock(&world.lab_servers) < MOST_SERVERS
}

pub(super) fn address(server: &Server) -> String {
    format!("lab{}:7000", server.slot)
}
