//! Validates and classifies a messaging request, and fills in what the state machine cannot compute.

use std::fmt::Write as _;

use bytes::Bytes;
use prost::Message as _;
use quorate_coord_api::pb::{
    command::Secret,
    messaging::{
        ExecuteRequest, Label, Operation, QueueOperation, StreamOperation, access_key_operation,
        operation::Target, queue_operation::Action as Queue, stream_operation::Action as Stream,
    },
};
use quorate_coord_machine::{KvError, is_read_only};
use ring::digest::{SHA256, digest};
use tonic::Status;

use super::waiters::{Source, Supply};
use crate::{Limits, status::of_request};

/// The limit on the operations on queues and streams in one request, including the parts of batches.
pub(crate) const MAX_OPERATIONS: usize = 4096;

/// The state machine refuses longer names, so they are not worth a copy.
const MAX_NAME_BYTES: usize = 1024;

pub(super) fn prepare(request: &mut ExecuteRequest, limits: &Limits) -> Result<(), Status> {
    if request.operations.iter().map(count).sum::<usize>() > MAX_OPERATIONS {
        return Err(of_request(&KvError::TooManyOps));
    }
    if let Some(keys) = &request.keys {
        limits.of_requests().check_txn(keys).map_err(|error| of_request(&error))?;
    }
    for operation in &mut request.operations {
        match &mut operation.target {
            Some(Target::Queue(QueueOperation { queue, action: Some(Queue::Send(send)) })) => {
                let content = send.content.as_ref().filter(|it| it.deduplication_id.is_empty());
                let content = content.filter(|_| queue.ends_with(".fifo"));
                send.body_digest =
                    content.map(|it| hex(digest(&SHA256, &it.body).as_ref())).unwrap_or_default();
            }
            Some(Target::Queue(QueueOperation {
                action: Some(Queue::Create(change) | Queue::Update(change)),
                ..
            })) => {
                let checked = change.annotations.iter().try_for_each(Label::check_annotation);
                checked.map_err(|why| Status::invalid_argument(format!("quorate: {why}")))?;
            }
            Some(Target::AccessKey(key)) if key.action() == access_key_operation::Action::Create => {
                key.id = format!("QK{}", random_hex::<9>()?.to_uppercase());
                key.secret = Some(Secret { bytes: random_hex::<20>()?.into() });
            }
            _ => {}
        }
    }
    if request.encoded_len() > limits.messaging_request_bytes() {
        return Err(of_request(&KvError::TooLarge));
    }
    Ok(())
}

fn count(operation: &Operation) -> usize {
    if let Some(Target::Stream(operation)) = &operation.target { count_operations(operation) } else { 1 }
}

/// Returns what an operation counts against [`MAX_OPERATIONS`].
pub(crate) fn count_operations(operation: &StreamOperation) -> usize {
    if let Some(Stream::Batch(batch)) = &operation.action { batch.parts.len().max(1) } else { 1 }
}

/// Formats bytes as lowercase hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::with_capacity(2 * bytes.len()), |mut text, byte| {
        let _infallible = write!(text, "{byte:02x}");
        text
    })
}

fn random_hex<const BYTES: usize>() -> Result<String, Status> {
    Ok(hex(&crate::random::bytes::<BYTES>()?))
}

/// Returns whether the request writes in any state and returns little, so that trying it locally is pointless.
pub(super) fn only_writes(request: &ExecuteRequest) -> bool {
    let writes = |operation: &Operation| match &operation.target {
        Some(Target::Queue(it)) => matches!(it.action, Some(Queue::Send(_) | Queue::Acknowledge(_))),
        Some(Target::Stream(it)) => matches!(it.action, Some(Stream::Append(_) | Stream::Acknowledge(_))),
        _ => false,
    };
    request.keys.is_none()
        && request.operations.iter().any(writes)
        && !request.operations.iter().any(Operation::may_return_much)
}

/// Returns whether several operations, or parts of a batch, compete for the room in the response.
pub(super) fn has_several_reads(request: &ExecuteRequest) -> bool {
    let reads = request.operations.iter().filter(|operation| operation.may_return_much());
    reads.map(count).sum::<usize>() > 1
}

/// Returns what the request could wait for. Nothing, unless it only receives or reads new entries.
pub(super) fn sources(request: &ExecuteRequest) -> Vec<Source> {
    let source = |operation: &Operation| match operation.target.as_ref()? {
        Target::Queue(QueueOperation { queue, action: Some(Queue::Receive(_)) })
            if queue.len() <= MAX_NAME_BYTES =>
        {
            Some(Source::Queue(Bytes::copy_from_slice(queue.as_bytes())))
        }
        Target::Stream(StreamOperation { stream, action: Some(action) }) => {
            let waits = match action {
                Stream::ReadGroup(read) => read.pending_after.is_none() && read.group.len() <= MAX_NAME_BYTES,
                action => matches!(action, Stream::Read(_)),
            };
            (waits && stream.len() <= MAX_NAME_BYTES).then(|| Source::Stream(Bytes::copy_from_slice(stream)))
        }
        _ => None,
    };
    if request.keys.as_ref().is_some_and(|keys| !is_read_only(keys)) {
        return Vec::new();
    }
    request.operations.iter().map(source).collect::<Option<_>>().unwrap_or_default()
}

/// Returns the queues and consumer groups from which a request takes messages, sorted and without duplicates.
pub(super) fn supplies(request: &ExecuteRequest, sources: &[Source]) -> Vec<Supply> {
    let supply = |(operation, source): (&Operation, &Source)| match operation.target.as_ref()? {
        Target::Queue(_) => Some((source.clone(), Bytes::new())),
        Target::Stream(StreamOperation { action: Some(Stream::ReadGroup(read)), .. }) => {
            Some((source.clone(), Bytes::copy_from_slice(&read.group)))
        }
        _ => None,
    };
    let mut supplies = Vec::from_iter(request.operations.iter().zip(sources).filter_map(supply));
    supplies.sort_unstable();
    supplies.dedup();
    supplies
}
