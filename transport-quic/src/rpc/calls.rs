//! Multiplexes short requests on one stream per direction. Responses return on it in order of completion
//! (decision 20).
//!
//! A stream costs both ends more than a short request does: opening, accounting, wake-ups and closing, with
//! the packets these need. On the shared stream, requests made during a write are batched into the next one,
//! and so are responses that are ready together.
//!
//! A long response gets its own stream, to avoid head-of-line blocking.
//!
//! As in [`forward`](super::forward), a failed request is classified: one that was never passed to the stream
//! was not delivered.

use std::{
    array,
    collections::BTreeMap,
    convert::Infallible,
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _,
    future::{self, AbortHandle, Abortable, Aborted, CatchUnwind},
    stream::FuturesUnordered,
};
use quinn::{Connection, RecvStream, SendStream, WriteError};
use quorate_core::{GroupId, NodeId};
use quorate_runtime_tokio::{BoxFuture, ForwardError, Inbound};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::{JoinSet, yield_now},
    time::timeout,
};

use crate::{
    peer::{
        Link, Peer,
        pending::{CallError, HEAD, MAX_CALL_BYTES, op},
    },
    protocol::{
        framing::{ENVELOPE, Kind, Packer, Parser, Violation, envelope, hello},
        stream_io::{self, PIECES},
    },
    rpc::forward::{self, ResetOnDrop, status},
    state::Shared,
};

/// The maximum number of long responses in flight to a peer, which allows only a few unidirectional streams.
const STREAMS: usize = 4;

/// The protocol's size limit for requests and responses. A peer's configured limits may differ from this
/// node's.
pub(crate) const MAX_RPC_BYTES: usize = 1 << 30;

/// Opens the calls stream at the first request, then writes requests and reads responses of up to `longest`
/// bytes until the stream ends.
pub(crate) async fn run(peer: &Peer, link: &Link, longest: usize) -> Result<(), Violation> {
    link.calls.ready().await;
    let Ok((send, recv)) = link.connection.open_bi().await else {
        return Ok(());
    };
    tokio::select! {
        // The writer stops only on an error, whose cause the connection reports.
        Err(_) = write(peer, link, send) => Ok(()),
        result = read_responses(peer, link, recv, Parser::new(1 + MAX_RPC_BYTES), longest) => result,
    }
}

async fn write(peer: &Peer, link: &Link, mut send: SendStream) -> Result<Infallible, WriteError> {
    send.set_priority(stream_io::priority(Kind::Calls))?;
    send.write_all(&hello(link.version, Kind::Calls)).await?;
    let mut packer = Packer::default();
    loop {
        link.calls.ready().await;
        // Let runnable tasks queue their requests, so that they join this batch.
        yield_now().await;
        // Dequeued requests count as sent, so check the connection first.
        if let Some(why) = link.connection.close_reason() {
            return Err(why.into());
        }
        link.calls.take(&mut packer);
        let bytes = packer.bytes() as u64;
        send.write_all_chunks(packer.pieces()).await?;
        link.written.notify_one();
        packer.clear();
        peer.forward_sent_bytes.add(bytes);
    }
}

/// Delivers the responses on a stream to their callers. `parser` may already hold some.
pub(crate) async fn read_responses(
    peer: &Peer,
    link: &Link,
    mut recv: RecvStream,
    mut parser: Parser,
    longest: usize,
) -> Result<(), Violation> {
    let mut pieces: [Bytes; PIECES] = array::from_fn(|_| Bytes::new());
    loop {
        loop {
            // Skip an oversized response without buffering it. It is no violation: the peer's limits may
            // differ.
            if let Some(GroupId(number)) = parser.skip_if_longer(1 + longest)? {
                link.calls.answered(number, Err(CallError::TooLong));
            } else if let Some((GroupId(number), answer)) = parser.next()? {
                peer.forward_received_bytes.add((ENVELOPE + answer.len()) as u64);
                link.calls.answered(number, Ok(Bytes::copy_from_slice(answer)));
            } else {
                break;
            }
        }
        if !stream_io::read_into(&mut recv, &mut pieces, &mut parser).await? {
            return Ok(());
        }
    }
}

/// Serves the peer's calls stream after its hello. Stops reading requests while the peer does not read
/// responses.
pub(crate) async fn serve(
    shared: &Shared,
    peer: &Peer,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
    inbound: &dyn Inbound,
) -> Result<(), Violation> {
    let _best_effort = send.set_priority(stream_io::priority(Kind::Calls));
    let mut parser = Parser::new(HEAD + MAX_CALL_BYTES);
    let mut pieces: [Bytes; PIECES] = array::from_fn(|_| Bytes::new());
    let mut in_flight = InFlight::new(shared, peer, link, inbound);
    loop {
        tokio::select! {
            more = stream_io::read_into(&mut recv, &mut pieces, &mut parser) => {
                if !more? {
                    return Ok(());
                }
                while let Some((group, body)) = parser.next()? {
                    in_flight.take(group, body)?;
                }
            }
            Some(done) = in_flight.in_progress.next() => {
                in_flight.done(done);
                // Batch the other responses that are ready.
                while let Some(Some(done)) = in_flight.in_progress.next().now_or_never() {
                    in_flight.done(done);
                }
            }
        }
        let bytes = in_flight.answers.bytes() as u64;
        if bytes > 0 {
            if send.write_all_chunks(in_flight.answers.pieces()).await.is_err() {
                return Ok(());
            }
            in_flight.answers.clear();
            peer.forward_sent_bytes.add(bytes);
        }
    }
}

/// The in-flight RPC table: requests being served and responses ready to send.
struct InFlight<'a> {
    shared: &'a Shared,
    peer: &'a Peer,
    link: &'a Link,
    inbound: &'a dyn Inbound,
    in_progress: FuturesUnordered<Abortable<Served>>,
    /// The requests whose callers still wait, by request number.
    awaited: BTreeMap<u64, AbortHandle>,
    answers: Packer,
    /// Tasks that send long responses on dedicated streams.
    long: JoinSet<()>,
    streams: Arc<Semaphore>,
}

impl<'a> InFlight<'a> {
    fn new(shared: &'a Shared, peer: &'a Peer, link: &'a Link, inbound: &'a dyn Inbound) -> Self {
        Self {
            shared,
            peer,
            link,
            inbound,
            in_progress: FuturesUnordered::new(),
            awaited: BTreeMap::new(),
            answers: Packer::default(),
            long: JoinSet::new(),
            streams: Arc::new(Semaphore::new(STREAMS)),
        }
    }

    /// Handles one frame from the peer.
    fn take(&mut self, group: GroupId, body: &[u8]) -> Result<(), Violation> {
        self.peer.forward_received_bytes.add((ENVELOPE + body.len()) as u64);
        let (head, request) =
            body.split_first_chunk::<HEAD>().ok_or(Violation::Call("has no request number"))?;
        let [number @ .., op] = *head;
        let number = u64::from_le_bytes(number);
        match op {
            op::REQUEST => self.call(number, group, request),
            op::CANCEL => {
                if let Some(served) = self.awaited.remove(&number) {
                    served.abort();
                }
                Ok(())
            }
            _ => Err(Violation::Call("has an unknown operation code")),
        }
    }

    fn call(&mut self, number: u64, group: GroupId, request: &[u8]) -> Result<(), Violation> {
        let limits = &self.shared.limits;
        let memory = self.shared.memory.clone().try_acquire_many_owned(request.len() as u32);
        let (Ok(memory), true) = (memory, self.awaited.len() < limits.forwards as usize) else {
            self.answers.frame(
                GroupId(number),
                &[status::BUSY],
                &Bytes::from_static(forward::FULL.as_bytes()),
            );
            return Ok(());
        };
        self.peer.served.add(1);
        self.peer.set_healthy(true);
        let answer = self.inbound.forwarded(group, self.peer.id, Bytes::copy_from_slice(request));
        let answer = AssertUnwindSafe(answer).catch_unwind();
        let (served, handle) = future::abortable(Served { number, answer, _memory: memory });
        self.in_progress.push(served);
        match self.awaited.insert(number, handle) {
            None => Ok(()),
            Some(_) => Err(Violation::Call("reuses the number of a pending request")),
        }
    }

    /// Handles a completed or cancelled request.
    fn done(&mut self, done: Result<(u64, Answer), Aborted>) {
        let Ok((number, answer)) = done else { return };
        self.awaited.remove(&number);
        let limits = &self.shared.limits;
        let (answer, held) = forward::reserve(self.shared, answer, limits.answer_bytes);
        let (status, body) = forward::outcome(answer);
        if held.is_none() {
            self.answers.frame(GroupId(number), &[status], &body);
            return;
        }
        self.peer.forward_sent_bytes.add(body.len() as u64);
        let (link, streams, max_wait) = (self.link, self.streams.clone(), limits.forward_timeout);
        let (connection, version) = (link.connection.clone(), link.version);
        self.long.spawn(async move {
            let sent = send_long(&connection, version, &streams, number, status, body);
            let _gone_or_late = timeout(max_wait, sent).await;
            drop(held);
        });
        while self.long.try_join_next().is_some() {}
    }
}

/// Sends a response on a dedicated stream. Returns `None` if the connection has ended.
async fn send_long(
    connection: &Connection,
    version: u8,
    streams: &Semaphore,
    number: u64,
    status: u8,
    body: Bytes,
) -> Option<()> {
    let _permit = streams.acquire().await.ok()?;
    let envelope = envelope(GroupId(number), 1 + body.len())?;
    // A partly written response must not look complete.
    let mut send = ResetOnDrop(Some(connection.open_uni().await.ok()?));
    let stream = send.0.as_mut()?;
    let _best_effort = stream.set_priority(stream_io::priority(Kind::Answer));
    let head = [&hello(version, Kind::Answer)[..], &envelope[..], &[status]].concat();
    stream.write_all_chunks(&mut [head.into(), body]).await.ok()?;
    send.0.take()?.finish().ok()
}

type Answer = Result<Bytes, ForwardError>;

/// A request being served. Resolves to its number and its response.
struct Served {
    number: u64,
    answer: CatchUnwind<AssertUnwindSafe<BoxFuture<Answer>>>,
    /// Charges the request to the memory budget while it is held.
    _memory: OwnedSemaphorePermit,
}

impl Future for Served {
    type Output = (u64, Answer);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.answer.poll_unpin(context).map(|answer| {
            // Isolate panics, as a dedicated stream would: one failing request must not affect others.
            let panicked =
                |_| Err(ForwardError::Unknown { to: NodeId(0), why: "the request handler panicked".into() });
            (self.number, answer.unwrap_or_else(panicked))
        })
    }
}
