//! Runs operations on the cluster, including those that block or take several requests.

use std::{io, time::Duration};

use quorate_coord_api::pb::{
    command::Author,
    messaging::{
        ExecuteRequest, Failure, Operation, Outcome, Read, ReadRange, StreamOperation, StreamResult,
        discard_entries::References, failure, operation::Target, outcome::Result as Done,
        stream_operation::Action,
    },
};
use quorate_coord_machine::{AuthError, EntryCursor, Machine};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout},
};
use tonic::{Code, Status};

use super::{
    client::Client, pending::reads_pending, render::Render, reply::Reply, session::Close, wire::Wire,
};
use crate::{
    context::{Context, ReadOptions, Recency},
    messaging::{Answer, Room, SMALL_BYTES},
    status::{self, Cause},
};

/// How much of a long range is encoded at a time, at most.
const PART_BYTES: usize = 1 << 20;

/// How long a client may take to read a range, in units of `request-seconds`. The range keeps deleted entries in memory.
const RANGE_TIMEOUTS: u32 = 10;

/// How long a blocked read waits for a leader.
const PATIENCE: Duration = Duration::from_secs(30);

/// Runs requests as one client.
#[derive(Clone, Copy)]
pub(super) struct Executor<'a> {
    pub(super) context: &'a Context,
    pub(super) client: &'a Client,
}

impl Executor<'_> {
    /// Runs independent operations in one step.
    pub(super) async fn run(self, operations: Vec<Operation>) -> Result<Answer, Status> {
        if operations.is_empty() {
            return Ok(Answer::default());
        }
        let request = ExecuteRequest { operations, independent: true, ..ExecuteRequest::default() };
        self.context.execute_as(&self.client.caller, request).await
    }

    /// Runs the commands of a transaction. As in Redis, they fail on their own, but are refused together.
    pub(super) async fn run_transaction(self, operations: Vec<Operation>) -> Result<Answer, Status> {
        if operations.is_empty() {
            return Ok(Answer::default());
        }
        let request =
            ExecuteRequest { operations, independent: true, refuse_whole: true, ..ExecuteRequest::default() };
        self.context.execute_as(&self.client.caller, request).await
    }

    /// Runs pipelined operations. If `last` is given, it is the last of them, and is repeated until it is complete.
    pub(super) async fn run_pipeline(
        self,
        operations: Vec<Operation>,
        mut last: Option<StreamOperation>,
    ) -> Result<Answer, Status> {
        let mut answer = self.run(operations).await?;
        if let Some(read) = last.take_if(|last| reads_pending(last)) {
            // The earlier operations have run, so an error would be misleading.
            Box::pin(self.shorten_read(&read, &mut answer)).await.map_err(|_| status::timed_out())?;
        }

        let mut done = 0;
        while let Some(operation) = &mut last
            && let Some(Outcome { result: Some(Done::Stream(result)) }) = answer.response.outcomes.last_mut()
        {
            let is_complete = !(result.more && advance(operation, result));
            done += result.count;
            if is_complete {
                (result.count, result.more) = (done, false);
                break;
            }
            answer.room = Room::default();
            // Part of the work is done, so an error would be misleading.
            let mut next =
                Box::pin(self.run(vec![wrap(operation.clone())])).await.map_err(|_| status::timed_out())?;
            *result = stream_result(next.response.outcomes.pop()).unwrap_or_default();
            answer.room = next.room;
        }
        Ok(answer)
    }

    /// Sends a range of any length, from one version of the stream. A long one is encoded as the client reads it.
    pub(super) async fn send_range(
        self,
        range: ReadRange,
        render: &Render,
        wire: &mut Wire,
    ) -> Result<(), Close> {
        let (protocol, stream) = (self.client.protocol, render.stream.clone());
        let open = move |machine: &Machine, author: &Author| machine.stream_entries(author, &stream, &range);
        let open = async {
            let _admitted = self.context.admit()?;
            self.context
                .read_as(
                    &self.client.caller,
                    ReadOptions { recency: Recency::Linearizable, inline: false },
                    open,
                )
                .await
        };
        let opened = wire.sending(open).await?.map_err(|status| refusal(&status));
        let mut cursor = match opened.and_then(|cursor| cursor.map_err(|failure| render.failure(&failure))) {
            Ok(cursor) => Some(cursor),
            Err(reply) => {
                wire.push(&reply, protocol);
                return Ok(());
            }
        };
        let sent = self.send_parts(&mut cursor, wire).await;
        if let Some(rest) = cursor {
            // This may free a whole stream.
            spawn_blocking(move || drop(rest));
        }
        sent
    }

    /// Sends entries until `cursor` is `None`.
    async fn send_parts(self, cursor: &mut Option<EntryCursor>, wire: &mut Wire) -> Result<(), Close> {
        let protocol = self.client.protocol;
        let is_long = cursor.as_ref().is_some_and(|cursor| cursor.bytes(SMALL_BYTES) > SMALL_BYTES);
        let mut header = cursor.as_ref().map(|cursor| Reply::ArrayOf(cursor.left()));
        let mut patience = Duration::from_secs(self.context.limits.request_seconds as u64) * RANGE_TIMEOUTS;
        loop {
            let room = if is_long {
                wire.sending(self.context.large_room(PART_BYTES)).await?
            } else {
                Ok(Room::default())
            };
            let room = match (room, &header) {
                (Ok(room), _) => room,
                (Err(status), Some(_)) => {
                    wire.push(&refusal(&status), protocol);
                    return Ok(());
                }
                (Err(_), None) => return Err(Close::Unknown),
            };
            let (header, rest, bytes) = (header.take(), cursor.take(), room.allowance.max(SMALL_BYTES));
            let encode = move |output: &mut _| {
                let mut rest = rest?;
                let entries = rest.take(bytes).into_iter().map(Reply::Entry);
                header.into_iter().chain(entries).for_each(|reply| reply.encode(protocol, output));
                (rest.left() > 0).then_some(rest)
            };
            *cursor = wire.push_with(room, encode).await?;
            if cursor.is_none() {
                return Ok(());
            }
            let start = Instant::now();
            timeout(patience, wire.drain()).await.map_err(io::Error::from)??;
            patience = patience.saturating_sub(start.elapsed());
        }
    }

    /// Runs XREAD or XREADGROUP until it finds something or `block_ms` have passed. The read goes on through
    /// an election, at the position that it had.
    pub(super) async fn block(
        self,
        mut operation: StreamOperation,
        block_ms: u64,
    ) -> Result<(Result<StreamResult, Failure>, Room), Status> {
        let (start, mut retrying_since) = (Instant::now(), Instant::now());
        let timeout = Duration::from_millis(if block_ms == 0 { u64::MAX } else { block_ms });
        let may_wait = !reads_pending(&operation);
        loop {
            let mut answer = match self.run(vec![wrap(operation.clone())]).await {
                Err(status)
                    if Cause::of(&status) == Some(Cause::NoLeader)
                        && start.elapsed() < timeout
                        && retrying_since.elapsed() < PATIENCE =>
                {
                    continue;
                }
                answer => answer?,
            };
            if !may_wait {
                Box::pin(self.shorten_read(&operation, &mut answer)).await?;
            }

            let Answer { mut response, room } = answer;
            let (outcome, wait) =
                (stream_result(response.outcomes.pop()), timeout.saturating_sub(start.elapsed()));
            let parts = match &outcome {
                Ok(found)
                    if may_wait && !wait.is_zero() && found.parts.iter().all(|it| it.entries.is_empty()) =>
                {
                    &found.parts
                }
                _ => return Ok((outcome, room)),
            };
            drop(room);
            let operations = pin_positions(&mut operation, parts);
            let wait_ms = wait.as_micros().div_ceil(1000).try_into().unwrap_or(u64::MAX);
            let request = ExecuteRequest { operations, wait_ms, ..ExecuteRequest::default() };
            match self.context.execute_as(&self.client.caller, request).await {
                Ok(Answer { response, room }) if response.succeeded => {
                    let parts = response.outcomes.into_iter().map(|outcome| stream_result(Some(outcome)));
                    let parts = parts.collect::<Result<_, _>>();
                    return Ok((parts.map(|parts| StreamResult { parts, ..Default::default() }), room));
                }
                // Nothing has changed. The next attempt reports the failure, or waits for a leader.
                Ok(_) => {}
                Err(status) if Cause::of(&status) == Some(Cause::NoLeader) => {}
                Err(status) => return Err(status),
            }
            retrying_since = Instant::now();
        }
    }
}

/// Returns whether an operation may have to be repeated: for the rest of its work, or for a shorter reply.
pub(super) fn may_repeat(operation: &StreamOperation) -> bool {
    use Action::{ListPending, RemoveConsumer, Trim};
    matches!(operation.action, Some(ListPending(_) | Trim(_) | RemoveConsumer(_))) || reads_pending(operation)
}

/// Returns whether an operation can use up the response budget, which the operations of a request share.
pub(super) fn may_be_large(operation: &StreamOperation) -> bool {
    use Action::{Batch, Claim, ClaimIdle, DescribeGroup, Discard, Inspect, Scan};
    match &operation.action {
        Some(Batch(_) | Claim(_) | ClaimIdle(_) | DescribeGroup(_) | Inspect(_) | Scan(_)) => true,
        // It looks each id up in every group.
        Some(Discard(discard)) => discard.references() != References::Keep,
        _ => false,
    }
}

/// Makes an operation continue after `result`. Returns `false` if it has done enough.
fn advance(operation: &mut StreamOperation, result: &StreamResult) -> bool {
    match &mut operation.action {
        // An empty list would say that nothing is pending. Any other is a page, after which the client continues.
        Some(Action::ListPending(list)) => {
            list.first = result.id;
            result.pending.is_empty()
        }
        Some(Action::Trim(trim)) if trim.limit > 0 => {
            trim.limit = trim.limit.saturating_sub(result.count);
            trim.limit > 0
        }
        _ => true,
    }
}

/// Replaces `$` and `+` with the positions at which the reads found nothing. Returns the separate reads.
fn pin_positions(operation: &mut StreamOperation, results: &[StreamResult]) -> Vec<Operation> {
    let Some(Action::Batch(batch)) = &mut operation.action else { return Vec::new() };
    for (part, result) in batch.parts.iter_mut().zip(results) {
        let after = Some(result.id.unwrap_or_default());
        match &mut part.action {
            Some(Action::Read(read)) => read.after = after,
            Some(Action::Range(_)) => part.action = Some(Action::Read(Read { after, limit: 1 })),
            _ => {}
        }
    }
    batch.parts.iter().cloned().map(wrap).collect()
}

pub(super) const fn wrap(operation: StreamOperation) -> Operation {
    Operation { target: Some(Target::Stream(operation)) }
}

pub(super) fn stream_result(outcome: Option<Outcome>) -> Result<StreamResult, Failure> {
    match outcome.and_then(|outcome| outcome.result) {
        Some(Done::Stream(result)) => Ok(result),
        Some(Done::Failure(failure)) => Err(failure),
        _ => Err(failure::Code::Invalid.with(status::mismatch().message())),
    }
}

/// Like [`refusal`], for a request that may write. Clients take an error reply to mean that nothing happened,
/// so a lost connection is the only way to report an unknown outcome.
pub(super) fn refusal_or_close(status: &Status) -> Result<Reply, Close> {
    let is_unknown =
        matches!(status.code(), Code::Unknown | Code::Internal) || Cause::of(status) == Some(Cause::TimedOut);
    if is_unknown { Err(Close::Unknown) } else { Ok(refusal(status)) }
}

/// Returns the error for a request that had no effect.
pub(super) fn refusal(status: &Status) -> Reply {
    let why = status.message().trim_start_matches("etcdserver: ").trim_start_matches("quorate: ");
    let is_anonymous = Cause::of(status) == Some(Cause::Refused(AuthError::UserEmpty.into()));
    Reply::Error(match status.code() {
        code if code == Code::Unauthenticated || is_anonymous => "NOAUTH Authentication required.".into(),
        Code::PermissionDenied => format!("NOPERM {why}"),
        // Client libraries retry this error on their own.
        Code::Unavailable => format!("LOADING {why}: the command had no effect, so try again"),
        Code::ResourceExhausted => format!("TRYAGAIN {why}: the command had no effect"),
        _ => format!("ERR {why}"),
    })
}
