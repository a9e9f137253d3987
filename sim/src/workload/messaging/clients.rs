//! Clients that produce and consume tasks and events.

use bytes::Bytes;
use prost::Message as _;
use quorate_coord::{
    machine::{Command, Reply},
    pb::{
        etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request},
        messaging::{
            Acknowledge, AcknowledgeEntries, Append, ChangeVisibility, Content, EntryId, ExecuteRequest,
            ExecuteResponse, Field, QueueMessage, ReadGroup, Receive, Redrive, Send, Trim, operation::Target,
            outcome::Result as Done, queue_operation::Action as Queue, stream_operation::Action as Stream,
            trim::Keep,
        },
    },
};

use super::{DEAD_LETTERS, FIFO, GROUP, MAX_SECONDS, QUEUES, STANDARD, on_queue, on_stream, request};
use crate::workload::{Op, Random, StatefulClients};

/// How many receipts and entry ids are remembered. Forgotten messages time out.
const REMEMBERED: usize = 8;

/// All clients. They share what they have received, so that several may act on one message at once.
#[derive(Default)]
pub(super) struct Workers {
    /// Messages with their queues. A receipt may be out of date.
    received: Vec<(String, QueueMessage)>,
    delivered: Vec<EntryId>,
    /// Commands whose outcome is unknown.
    retries: Vec<Bytes>,
    /// The number of commands so far.
    drawn: u64,
}

pub(super) fn result_key(id: &str) -> Bytes {
    format!("result/{id}").into()
}

impl Workers {
    fn draw(&self, client: usize, random: &mut Random) -> ExecuteRequest {
        let seconds = random.between(0, MAX_SECONDS.into()) as u32;
        // Repeats within a run, which exercises deduplication.
        let name = format!("n{}", self.drawn - random.below(3).min(self.drawn));
        let operation = match (random.below(20), random.pick(&self.received)) {
            (0..=5, Some((queue, message))) => return finish(queue, message),
            // As an SQS client deletes a message.
            (6, Some((queue, message))) if random.chance(0.3) => on_queue(
                queue,
                Queue::Acknowledge(Acknowledge { receipt: message.receipt.clone(), accept_earlier: true }),
            ),
            (6, Some((queue, message))) => on_queue(
                queue,
                Queue::ChangeVisibility(ChangeVisibility { receipt: message.receipt.clone(), seconds }),
            ),
            (7 | 8, _) => {
                let content = Some(Content { body: name.into(), ..Content::default() });
                let delay_seconds = random.chance(0.2).then_some(seconds);
                on_queue(STANDARD, Queue::Send(Send { content, delay_seconds, ..Send::default() }))
            }
            (9 | 10, _) => {
                let (group, body) = (format!("g{}", random.below(3)), name.clone().into());
                let content = Some(Content { body, group, deduplication_id: name, ..Content::default() });
                on_queue(FIFO, Queue::Send(Send { content, ..Send::default() }))
            }
            (11, _) if random.chance(0.3) => on_queue(DEAD_LETTERS, Queue::Redrive(Redrive::default())),
            (11, _) if random.chance(0.2) => {
                on_stream(Stream::Trim(Trim { keep: Some(Keep::MaxLength(10)), ..Trim::default() }))
            }
            (11, _) => on_stream(Stream::Append(event(name))),
            (12, _) => on_stream(Stream::ReadGroup(ReadGroup {
                group: GROUP.into(),
                consumer: format!("c{client}").into(),
                limit: random.between(1, 4),
                ..ReadGroup::default()
            })),
            (13, _) => {
                let (group, ids) =
                    (GROUP.into(), random.pick(&self.delivered).into_iter().copied().collect());
                on_stream(Stream::Acknowledge(AcknowledgeEntries {
                    group,
                    ids,
                    ..AcknowledgeEntries::default()
                }))
            }
            _ => {
                let receive = Receive {
                    limit: random.between(1, 3) as u32,
                    visibility_seconds: Some(seconds),
                    attempt: 0,
                };
                on_queue(QUEUES[random.below(3) as usize], Queue::Receive(receive))
            }
        };
        request([operation])
    }
}

fn event(value: String) -> Append {
    Append { fields: vec![Field { name: "task".into(), value: value.into() }], ..Append::default() }
}

/// The event comes first, so that it must be undone if the receipt is stale.
fn finish(queue: &str, message: &QueueMessage) -> ExecuteRequest {
    let put = PutRequest { key: result_key(&message.id), ..PutRequest::default() };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let acknowledge = on_queue(
        queue,
        Queue::Acknowledge(Acknowledge { receipt: message.receipt.clone(), accept_earlier: false }),
    );
    let operations = [on_stream(Stream::Append(event(message.id.clone()))), acknowledge];
    ExecuteRequest { keys: Some(TxnRequest { success, ..TxnRequest::default() }), ..request(operations) }
}

fn remember<T>(recent: &mut Vec<T>, more: impl Iterator<Item = T>) {
    recent.extend(more);
    recent.drain(..recent.len().saturating_sub(REMEMBERED));
}

impl StatefulClients for Workers {
    fn next(&mut self, client: usize, read: bool, random: &mut Random) -> Op {
        if read {
            let key = result_key(random.pick(&self.received).map_or("", |(_, message)| &message.id));
            return Op::Read(RangeRequest { key, ..RangeRequest::default() }.encode_to_vec().into());
        }
        if let Some(command) = random.chance(0.3).then(|| self.retries.pop()).flatten() {
            return Op::Write(command);
        }
        self.drawn += 1;
        // The wall clocks of the proposing nodes disagree.
        let time_ms = 1_000_000 + self.drawn + random.below(20);
        Op::Write(Command::messaging(self.draw(client, random), time_ms, u64::MAX).encode())
    }

    fn begun(&mut self, _client: usize, _op: &Bytes) {}

    fn ended(&mut self, _client: usize, op: &Bytes, reply: Option<&Bytes>) {
        let Some(request) = super::request_in(op) else { return };
        let Some(reply) = reply else { return remember(&mut self.retries, [op.clone()].into_iter()) };
        let response = Reply::try_from(reply.clone()).ok().and_then(|it| ExecuteResponse::try_from(it).ok());
        for (operation, outcome) in request.operations.into_iter().zip(response.unwrap_or_default().outcomes)
        {
            match (operation.target, outcome.result) {
                (Some(Target::Queue(operation)), Some(Done::Queue(result))) => {
                    let messages = result.messages.into_iter().filter(|message| !message.receipt.is_empty());
                    remember(&mut self.received, messages.map(|message| (operation.queue.clone(), message)));
                }
                (_, Some(Done::Stream(result))) => {
                    remember(&mut self.delivered, result.entries.into_iter().filter_map(|entry| entry.id));
                }
                _ => {}
            }
        }
    }
}
