//! Runs operations on the cluster, including those that block or take several requests.

use std::time::Duration;

use bytes::BytesMut;
use quorate_coord_api::pb::messaging::{
    ExecuteRequest, Failure, Operation, Outcome, Read, StreamOperation, StreamResult, failure,
    operation::Target, outcome::Result as Done, stream_operation::Action,
};
use quorate_coord_machine::AuthError;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{
    client::Client,
    render::{self, Render, Shape},
    reply::Reply,
    session::Close,
    wire::Wire,
};
use crate::{
    context::Context,
    status::{self, Cause},
};

/// The limit on a reply that is collected from several requests.
const MAX_REPLY_BYTES: usize = 64 << 20;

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
    pub(super) async fn run(self, operations: Vec<Operation>) -> Result<Vec<Outcome>, Status> {
        if operations.is_empty() {
            return Ok(Vec::new());
        }
        let request = ExecuteRequest { operations, independent: true, ..ExecuteRequest::default() };
        Ok(self.context.execute_as(&self.client.caller, request).await?.outcomes)
    }

    async fn run_one(self, operation: &StreamOperation) -> Result<Result<StreamResult, Failure>, Status> {
        Ok(stream_result(self.run(vec![wrap(operation.clone())]).await?.pop()))
    }

    /// Repeats an operation that stopped early with `result`, until it is complete.
    pub(super) async fn complete(
        self,
        mut operation: StreamOperation,
        mut result: StreamResult,
        render: &Render,
        wire: &mut Wire,
    ) -> Result<Reply, Close> {
        let is_list = matches!(render.shape, Shape::Entries | Shape::Pending);
        let (mut count, mut items, mut encoded) = (0, 0, BytesMut::new());
        loop {
            let more = result.more && advance(&mut operation, &result);
            count += result.count;
            for item in render::items(result) {
                item.encode(self.client.protocol, &mut encoded);
                items += 1;
            }
            if encoded.len() > MAX_REPLY_BYTES {
                return Ok(render::too_large());
            }
            if !more {
                return Ok(if is_list { Reply::Encoded(items, encoded) } else { Reply::Integer(count) });
            }
            wire.make_room(encoded.len()).await?;
            result = match self.run_one(&operation).await {
                Ok(Ok(result)) => result,
                Ok(Err(failure)) => return Ok(render.failure(&failure)),
                Err(status) if is_list => return Ok(refusal(&status)),
                // Part of the deletion is done, so an error would be misleading.
                Err(_) => return Err(Close::Unknown),
            };
        }
    }

    /// Runs XREAD or XREADGROUP until it finds something or `block_ms` have passed. The read goes on through
    /// an election, at the position that it had.
    pub(super) async fn block(
        self,
        mut operation: StreamOperation,
        render: &Render,
        block_ms: u64,
    ) -> Result<Reply, Close> {
        let (start, mut retrying_since) = (Instant::now(), Instant::now());
        let timeout = Duration::from_millis(if block_ms == 0 { u64::MAX } else { block_ms });
        loop {
            let result = match self.run_one(&operation).await {
                Ok(Ok(result)) => result,
                Ok(Err(failure)) => return Ok(render.failure(&failure)),
                Err(status)
                    if Cause::of(&status) == Some(Cause::NoLeader)
                        && start.elapsed() < timeout
                        && retrying_since.elapsed() < PATIENCE =>
                {
                    continue;
                }
                Err(status) => return refusal_or_close(&status),
            };
            let operations = pin_positions(&mut operation, &result.parts);
            let (reply, wait) = (render.success(result), timeout.saturating_sub(start.elapsed()));
            if !matches!(reply, Reply::NilArray) || wait.is_zero() {
                return Ok(reply);
            }
            let wait_ms = wait.as_micros().div_ceil(1000).try_into().unwrap_or(u64::MAX);
            let request = ExecuteRequest { operations, wait_ms, ..ExecuteRequest::default() };
            match self.context.execute_as(&self.client.caller, request).await {
                Ok(response) if response.succeeded => {
                    let parts = response.outcomes.into_iter().map(|outcome| stream_result(Some(outcome)));
                    let parts = parts.collect::<Result<_, _>>();
                    return Ok(
                        render.outcome(parts.map(|parts| StreamResult { parts, ..Default::default() }))
                    );
                }
                // Nothing has changed. The next attempt reports the failure, or waits for a leader.
                Ok(_) => {}
                Err(status) if Cause::of(&status) == Some(Cause::NoLeader) => {}
                Err(status) => return refusal_or_close(&status),
            }
            retrying_since = Instant::now();
        }
    }
}

/// Returns whether an operation can stop early and be repeated for the rest.
pub(super) const fn may_stop_early(operation: &StreamOperation) -> bool {
    use Action::{ListPending, Range, RemoveConsumer, Trim};
    matches!(operation.action, Some(Range(_) | ListPending(_) | Trim(_) | RemoveConsumer(_)))
}

/// Returns whether an operation can use up the response budget, which the operations of a request share.
pub(super) const fn may_be_large(operation: &StreamOperation) -> bool {
    use Action::{Batch, Claim, ClaimIdle, DescribeGroup, Inspect, Scan};
    matches!(
        operation.action,
        Some(Batch(_) | Claim(_) | ClaimIdle(_) | DescribeGroup(_) | Inspect(_) | Scan(_))
    )
}

/// Makes an operation continue after `result`. Returns `false` if it has reached its limit.
fn advance(operation: &mut StreamOperation, result: &StreamResult) -> bool {
    let (limit, done) = match &mut operation.action {
        Some(Action::Range(range)) => {
            *if range.reverse { &mut range.last } else { &mut range.first } = result.id;
            (&mut range.limit, result.entries.len() as u64)
        }
        Some(Action::ListPending(list)) => {
            list.first = result.id;
            (&mut list.limit, result.pending.len() as u64)
        }
        Some(Action::Trim(trim)) => (&mut trim.limit, result.count),
        _ => return true,
    };
    let is_unlimited = *limit == 0;
    *limit = limit.saturating_sub(done);
    is_unlimited || *limit > 0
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
