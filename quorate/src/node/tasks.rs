//! The list of a node's background tasks. Each starts again if it panics, and ends when the node stops.

use super::shared::NodeShared;
use crate::env::BoxedFuture;

/// One of a node's own tasks, with the name that a status gives it.
pub(super) type Task = (&'static str, fn(&NodeShared) -> BoxedFuture<'_, ()>);

/// These run from the moment that Raft does. A start depends on them: a learner is promoted only after its reports.
pub(super) const EARLY_TASKS: &[Task] = &[
    ("stops it after a fault", |node| {
        Box::pin(async {
            node.context.fault.until_urgent().await;
            node.context.raft.shutdown().await;
        })
    }),
    ("watches the state machine", |node| Box::pin(node.watch_stalls())),
    ("catches up", |node| Box::pin(node.confirmer.catch_up())),
    ("repairs the state", |node| Box::pin(node.confirmer.repair_forever())),
    ("watches doubts", |node| Box::pin(node.confirmer.watch_doubts())),
    ("reports to the cluster", |node| {
        once_caught_up(
            node,
            node.confirmer.report_forever(|findings| node.switcher.due_announcement(findings)),
        )
    }),
    ("compares and settles", |node| once_caught_up(node, node.confirmer.lead_forever())),
    ("ends its pauses", |node| once_caught_up(node, node.confirmer.end_own_pauses())),
];

/// These run from the end of the start.
pub(super) const TASKS: &[Task] = &[
    ("switches versions", |node| Box::pin(node.switcher.follow_versions())),
    ("fires timers", |node| Box::pin(node.ticker.drive_timers())),
    ("confirms the time", |node| {
        let envelopes = node.submitter.envelopes();
        run_if(envelopes.uses_context, envelopes.keep_surveying(node.context.tick))
    }),
    ("scrubs the tables", |node| Box::pin(node.maintain_tables())),
];

fn once_caught_up<'a>(
    node: &'a NodeShared,
    task: impl Future<Output = ()> + Send + 'a,
) -> BoxedFuture<'a, ()> {
    Box::pin(async {
        node.confirmer.until_caught_up().await;
        task.await;
    })
}

fn run_if<'a>(is_needed: bool, task: impl Future<Output = ()> + Send + 'a) -> BoxedFuture<'a, ()> {
    Box::pin(async move {
        if is_needed {
            task.await;
        }
    })
}
