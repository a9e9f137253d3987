//! Reports the messages that queues discard at the end of their retention period.

use std::{collections::BTreeMap, time::Duration};

use metrics::counter;
use quorate_coord_machine::Machine;
use quorate_runtime_tokio::ReadError;
use tokio::time::sleep;
use tracing::warn;

use super::{Context, RETRY};
use crate::metrics::names::MESSAGES_EXPIRED;

/// The interval between two looks at the queues, and so between two warnings about one.
const INTERVAL: Duration = Duration::from_secs(5);

/// Logs and counts what expires from now on. `quorate queue info` has each queue's total.
pub(super) async fn report(ctx: Context) {
    let node = ctx.node.id();
    let expired = counter!(MESSAGES_EXPIRED.name, "node" => node.0.to_string());
    // What the node replays at its start has been reported before.
    ctx.until_current().await;

    let mut reported = None;
    loop {
        let totals = match ctx.node.inspect(totals).await {
            Ok(totals) => totals,
            Err(ReadError::Stopped(_)) => return,
            Err(_) => {
                sleep(RETRY).await;
                continue;
            }
        };
        let before = reported.as_ref().unwrap_or(&totals);
        for (queue, total) in &totals {
            // A lower total is that of a new queue with the same name.
            let count = total.checked_sub(*before.get(queue).unwrap_or(&0)).unwrap_or(*total);
            if count > 0 {
                expired.increment(count);
                warn!(
                    %node, queue, count,
                    "messages were discarded at the end of the retention period: give the queue a dead-letter queue, \
                     or run `quorate queue update {queue} --retention 0`"
                );
            }
        }
        reported = Some(totals);
        sleep(INTERVAL).await;
    }
}

fn totals(machine: &Machine) -> BTreeMap<String, u64> {
    machine.expired_messages().map(|(queue, total)| (queue.to_owned(), total)).collect()
}
