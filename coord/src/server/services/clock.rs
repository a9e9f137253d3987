//! Advances the replicated lease clock while leases or queued messages exist (decision 17).

use std::time::{Duration, Instant};

use quorate_core::RoleKind;
use quorate_runtime_tokio::Node;
use tokio::time::sleep;
use tracing::debug;

use crate::machine::{Command, Machine, Ticker};

/// Proposes ticks while this node is the leader. Returns when the node stops.
pub(in crate::server) async fn run(node: Node<Machine>) {
    // `Instant` stops while the host is suspended. That is safe: it can only extend a lease.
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
            // No ticks are needed until a lease or a message exists.
            if progress.changed().await.is_err() {
                return;
            }
            ticker = Ticker::new();
        } else if let Some(tick) = ticker.next(leads.term, applied, micros(begun)) {
            // The outcome can be ignored: the next iteration reads the applied time.
            if let Err(error) = node.propose(Command::Tick(tick).encode()).await {
                debug!(%error, "failed to advance the lease clock");
            }
        }
        sleep(EVERY).await;
    }
}

/// The minimum interval between ticks.
const EVERY: Duration = Duration::from_millis(Ticker::EVERY_MS);

fn micros(begun: Instant) -> u64 {
    u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX)
}
