//! Reads the log for feeds that have fallen behind the in-memory buffer, and for a state machine that was rewound.

use std::{ops::RangeInclusive, sync::Weak};

use quorate_core::{Few, Index, Load, LoadId, Loaded, Run};
use tokio::sync::oneshot;

use super::Shared;
use crate::{
    feed::{FromLog, LoadLog},
    host::{LoadRequest, Requester},
    transport::BoxFuture,
    types::error::{StopReason, Stopped},
};

/// Loads entries through the host's log reader. It holds a weak reference, so a feed does not keep the node
/// alive.
pub(crate) struct NodeLog(Weak<Shared>);

impl NodeLog {
    pub(crate) const fn new(node: Weak<Shared>) -> Self {
        Self(node)
    }

    /// Loads the first entries of `range`. Returns `None` if they are compacted, or the node has stopped.
    pub(crate) async fn entries(&self, range: RangeInclusive<Index>, max_bytes: usize) -> Option<Few<Run>> {
        let load = Load { id: LoadId::default(), first: *range.start(), last: *range.end(), max_bytes };
        let answered = self.submit(load).ok()?;
        match answered.await.ok()? {
            Loaded::Entries(entries) => Some(entries),
            Loaded::Compacted => None,
        }
    }

    /// Queues a load and returns the channel for its result.
    fn submit(&self, load: Load) -> Result<oneshot::Receiver<Loaded>, Stopped> {
        let node = self.0.upgrade().ok_or(GONE)?;
        let queues = node.host.queues().ok_or_else(|| node.why())?;

        let (answer, answered) = oneshot::channel();
        let request =
            LoadRequest { group: node.group, load, handle: node.clone(), requester: Requester::Feed(answer) };
        queues.loads.send(request).map_err(|_ended| node.why())?;
        Ok(answered)
    }
}

impl LoadLog for NodeLog {
    fn load(&self, first: Index, last: Index, max_bytes: usize) -> BoxFuture<Result<FromLog, Stopped>> {
        // Only the core needs a load id. Here the channel identifies the request.
        let submitted = self.submit(Load { id: LoadId::default(), first, last, max_bytes });
        let node = self.0.clone();

        Box::pin(async move {
            let loaded = submitted?.await;
            let node = node.upgrade().ok_or(GONE)?;
            match loaded {
                Ok(Loaded::Entries(entries)) => Ok(FromLog::Entries(entries)),
                Ok(Loaded::Compacted) => {
                    // Read the base after the load, so that it covers everything that was compacted.
                    let status = node.driver_status().await?.raft;
                    let base = status.base.index;

                    // A subscriber reacts to a gap by reading the state. A snapshot replaces the log before
                    // it is restored, so wait for the state machine.
                    let mut progress = node.progress.subscribe();
                    let mut stopped = node.stopped.subscribe();
                    drop(node);

                    let is_applied = tokio::select! {
                        biased;
                        applied = progress.wait_for(|progress| progress.applied >= base) => applied.is_ok(),
                        _ = stopped.wait_for(Option::is_some) => false,
                    };
                    if !is_applied {
                        return Err(stopped.borrow().clone().unwrap_or(GONE));
                    }
                    Ok(FromLog::Compacted { base, snapshot: status.snapshot })
                }
                // The read failed, and the node is stopping.
                Err(_dropped) => Err(node.why()),
            }
        })
    }
}

/// The node has been dropped. Its feeds already have the actual reason.
const GONE: Stopped = Stopped { why: StopReason::Died };
