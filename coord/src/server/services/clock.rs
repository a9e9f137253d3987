//! Has the cluster's time go on, as long as there are leases that it can end.

use std::time::{Duration, Instant};

use quorate_core::RoleKind;
use quorate_runtime_tokio::Node;
use tokio::time::sleep;
use tracing::debug;

use crate::machine::{Command, Machine, Ticker};

/// Sends ticks while this node leads. It ends with the node.
pub(in crate::server) async fn run(node: Node<Machine>) {
    // Does not count while the whole machine sleeps, which is well: a lease lives longer then, never shorter.
    let begun = Instant::now();
    let mut ticker = Ticker::new();
    let (mut leadership, mut progress) = (node.leadership(), node.progress());
    loop {
        let Ok(leads) = leadership.wait_for(|now| now.role == RoleKind::Leader).await.map(|now| *now) else {
            return;
        };
        progress.mark_unchanged();
        let Ok((needed, applied)) = node.read_stale(|machine| (machine.needs_ticks(), machine.now())).await
        else {
            if progress.has_changed().is_err() {
                return;
            }
            sleep(EVERY).await;
            continue;
        };
        if !needed {
            // Until there is a lease nothing has to be done.
            if progress.changed().await.is_err() {
                return;
            }
            ticker = Ticker::new();
        } else if let Some(tick) = ticker.next(leads.term, applied, micros(begun)) {
            // Whatever became of it: the state's time says so the next time.
            if let Err(error) = node.propose(Command::Tick(tick).encode()).await {
                debug!(%error, "the cluster's time did not go on");
            }
        }
        sleep(EVERY).await;
    }
}

/// As often as there can be a tick.
const EVERY: Duration = Duration::from_millis(Ticker::EVERY_MS);

fn micros(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX)
}
