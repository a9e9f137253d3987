//! Connections from clients to servers. A client runs beside a server, and shares its links.

use std::{io, pin::pin, sync::Arc, time::Duration};

use futures_util::future::select;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split};

use super::node::Server;
use crate::{
    real::{env::Exit, nodes::world::World},
    rng::{Purpose, Rng},
};

pub(super) const STALLS: &str = "client connections stalled";
pub(super) const BREAKS: &str = "client connections broken";

/// A connection breaks when its link has been cut for this long.
const IDLE: Duration = Duration::from_secs(8);

/// Connects a client in slot `from` to the server in slot `to`.
pub(super) async fn dial(
    world: Arc<World>,
    trouble: f64,
    from: usize,
    to: usize,
) -> io::Result<DuplexStream> {
    world.harness.network.cross(from, to).await;
    world.harness.network.cross(to, from).await;
    let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
    let running = world.running().into_iter().find(|it| it.slot == to).ok_or_else(refused)?;
    let mut rng = world.run.rng(Purpose::Network);
    let buffer = rng.pick(&[4 << 10, 64 << 10]);
    let ((client, near), (far, server)) = (duplex(buffer), duplex(buffer));
    running.node.downcast::<Server>().listener.try_send(server).map_err(|_| refused())?;
    let process = running.process;
    world.run.clone().spawn(async move {
        let ((mut requests, mut to_client), (mut responses, mut to_server)) = (split(near), split(far));
        let is_silent = {
            let up = pin!(carry(&world, trouble, (from, to), &mut requests, &mut to_server));
            let down = pin!(carry(&world, trouble, (to, from), &mut responses, &mut to_client));
            let broken = pin!(world.harness.network.broken(from, to, IDLE));
            let ended = process.ended.unless(select(select(up, down), broken)).await;
            ended.map_or_else(|| process.end(Exit::Killed) == Exit::PowerLoss, |_| rng.chance(0.1))
        };
        // The client does not learn at once that the other end is gone.
        drop((responses, to_server));
        if is_silent {
            world.run.during_faults(rng.below(20_000_000)).await;
        }
    });
    Ok(client)
}

/// Carries one direction until it ends or breaks.
async fn carry(
    world: &World,
    trouble: f64,
    (from, to): (usize, usize),
    source: &mut ReadHalf<DuplexStream>,
    sink: &mut WriteHalf<DuplexStream>,
) {
    let (run, mut rng): (_, Rng) = (&world.run, world.run.rng(Purpose::Network));
    let mut data = Vec::with_capacity(64 << 10);
    while source.read_buf(&mut data).await.is_ok_and(|count| count > 0) {
        if !run.calm.is_set() && rng.chance(trouble) {
            if rng.chance(0.4) {
                return run.add_named(BREAKS, 1);
            }
            run.add_named(STALLS, 1);
            run.during_faults(rng.magnitude(100_000, 8_000_000)).await;
        }
        world.harness.network.cross(from, to).await;
        if sink.write_all(&data).await.is_err() {
            return;
        }
        data.clear();
    }
}
