//! Checks the guarantees of queues, streams and transactions against the committed log and true time.
//!
//! - **queue**: no message is lost or duplicated. None is received before its delay or visibility timeout has
//!   passed, so no two consumers hold it. No message of a FIFO group overtakes one that is not deleted. Under
//!   a stable leader, every timeout ends.
//! - **stream**: ids increase, entries stay in order, and a group receives each entry once.
//! - **transaction**: a task has one result if it was acknowledged, and otherwise none.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_coord::{
    machine::{Machine, Reply},
    pb::{
        etcdserverpb::{RangeRequest, request_op::Request},
        messaging::{
            ExecuteRequest, ExecuteResponse, QueueOperation, ReadRange, StreamOperation, operation::Target,
            outcome::Result as Done, stream_operation::Action,
        },
    },
};

use super::{MAX_SECONDS, describe_queues, has_timers, on_stream, query, queues::Queues, stream::Stream};
use crate::{
    check::violation::{Broken, Verdict, ensure},
    report::stats::Counts,
    workload::{Auditor, Replica, coord::store},
};

/// How long a timeout may overrun, in µs on the leader's clock: four ticks and the time to apply them.
const SLACK: u64 = 4_000_000;

#[derive(Default)]
pub(super) struct Audit {
    /// Maximum clock drift in parts per million.
    drift: u64,
    queues: Queues,
    stream: Stream,
    /// The result keys of finished tasks.
    finished: BTreeSet<Bytes>,
    has_timers: bool,
    /// The true time of the last client command, in µs.
    last_command: u64,
}

impl Audit {
    pub(super) fn new(drift: u64) -> Self {
        Self { drift, ..Self::default() }
    }

    fn follow(&mut self, request: &ExecuteRequest, response: &ExecuteResponse, now: u64) -> Verdict {
        for (operation, outcome) in request.operations.iter().zip(&response.outcomes) {
            match (&operation.target, &outcome.result) {
                // Undone by a later failure.
                (_, None) => {}
                (Some(Target::Queue(QueueOperation { queue, action: Some(action) })), Some(done)) => {
                    match done {
                        Done::Queue(result) => self.queues.succeeded(queue, action, result, now)?,
                        _ => self.queues.failed(action, &format!("{done:?}"), now)?,
                    }
                }
                (
                    Some(Target::Stream(StreamOperation { action: Some(action), .. })),
                    Some(Done::Stream(result)),
                ) => {
                    self.stream.succeeded(action, result)?;
                }
                _ => return Err(Broken("stream", format!("{operation:?} ended in {outcome:?}"))),
            }
        }
        Ok(())
    }

    fn check_result(&mut self, key: &Bytes, succeeded: bool, store: &Machine) -> Verdict {
        ensure!(!succeeded || self.finished.insert(key.clone()), "transaction", "{key:?} was written twice");
        let found = store.range(&RangeRequest { key: key.clone(), ..RangeRequest::default() });
        let writes = found.ok().and_then(|found| Some(found.kvs.first()?.version)).unwrap_or(0);
        let expected = i64::from(self.finished.contains(key));
        ensure!(writes == expected, "transaction", "{key:?} was written {writes} times, not {expected}");
        Ok(())
    }
}

impl Auditor for Audit {
    fn committed(
        &mut self,
        now: u64,
        jumped: u64,
        command: &Bytes,
        reply: &Bytes,
        machine: &dyn Replica,
        _counts: &mut Counts,
    ) -> Verdict {
        let store = store(machine)?;
        if let Some(request) = super::request_in(command) {
            let reply = Reply::try_from(reply.clone()).map_err(|error| Broken("queue", error.to_string()))?;
            let response =
                ExecuteResponse::try_from(reply).map_err(|error| Broken("queue", error.to_string()))?;
            let fastest = now + (u128::from(now) * u128::from(self.drift) / 1_000_000) as u64 + jumped;
            self.follow(&request, &response, fastest)?;
            for operation in request.keys.iter().flat_map(|keys| &keys.success) {
                if let Some(Request::RequestPut(put)) = &operation.request {
                    self.check_result(&put.key, response.succeeded, store)?;
                }
            }
            self.last_command = now;
        }
        self.has_timers = has_timers(store);
        let stored: u64 = describe_queues(store).map(|it| it.ready + it.in_flight + it.delayed).sum();
        let expected = self.queues.len();
        ensure!(
            stored == expected,
            "queue",
            "the queues hold {stored} messages, but {expected} are unacknowledged"
        );
        match query(store, on_stream(Action::Range(ReadRange::default()))) {
            Some(Done::Stream(result)) => self.stream.check(&result.entries),
            other => Err(Broken("stream", format!("the stream can't be read: {other:?}"))),
        }
    }

    fn visited(&mut self, _machine: &dyn Replica, _dice: u64, _counts: &mut Counts) -> Verdict {
        Ok(())
    }

    fn goes_on(&self, since: u64, now: u64) -> Result<bool, Broken> {
        let waited = now.saturating_sub(since.max(self.last_command));
        let slowest = u128::from(waited) * u128::from(1_000_000_u64.saturating_sub(self.drift)) / 1_000_000;
        let is_overdue = slowest > u128::from(u64::from(MAX_SECONDS) * 1_000_000 + SLACK);
        ensure!(!(self.has_timers && is_overdue), "queue", "a message is still hidden after {waited} µs");
        Ok(self.has_timers)
    }
}
