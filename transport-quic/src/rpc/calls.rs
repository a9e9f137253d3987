//! Short requests: those from one side of a connection share a stream, and their answers come back on it, in whatever order they
//! are ready.
//!
//! A stream costs both ends more than a short request does: it is opened, counted, woken for and closed, with packets to
//! say so. Here, what is asked while a write is under way leaves in the next one; and answers that are ready together do, too.
//!
//! A long answer has a stream of its own, though: it would hold up all that are ready after it.
//!
//! As with streams of their own ([`forward`](super::forward)), what became of a request that gets no answer is known: one that
//! was never handed to the stream was not delivered.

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
        pending::{HEAD, LONGEST, Lost, say},
    },
    protocol::{
        framing::{ENVELOPE, Kind, Packer, Parser, Violation, envelope, hello},
        stream_io::{self, PIECES},
        version::ANSWERS_SINCE,
    },
    rpc::forward::{self, Unfinished, status},
    state::Shared,
};

/// How many long answers are on their way to a peer at a time: it lets few streams be opened.
const STREAMS: usize = 4;

/// The longest answer, and the longest request, that any node may send: peers may have other limits than this one.
pub(crate) const LONGEST_ANSWER: usize = 1 << 30;

/// Writes what is asked, and hears the answers, on a stream that is opened for the first request; until it ends. Answers may have
/// `longest` bytes.
pub(crate) async fn run(peer: &Peer, link: &Link, longest: usize) -> Result<(), Violation> {
    link.calls.asked().await;
    let Ok((send, recv)) = link.connection.open_bi().await else {
        return Ok(());
    };
    tokio::select! {
        // Of what is to be said there is no end; the connection says why it has one.
        Err(_) = write(peer, link, send) => Ok(()),
        heard = hear(peer, link, recv, Parser::new(1 + LONGEST_ANSWER), longest) => heard,
    }
}

async fn write(peer: &Peer, link: &Link, mut send: SendStream) -> Result<Infallible, WriteError> {
    send.set_priority(stream_io::priority(Kind::Calls))?;
    send.write_all(&hello(link.version, Kind::Calls)).await?;
    let mut packer = Packer::default();
    loop {
        link.calls.asked().await;
        // Whoever can run and is about to ask, too, does so first: this leaves with it.
        yield_now().await;
        // What is taken counts as sent.
        if let Some(why) = link.connection.close_reason() {
            return Err(why.into());
        }
        link.calls.take(&mut packer);
        let bytes = packer.bytes() as u64;
        send.write_all_chunks(packer.pieces()).await?;
        packer.clear();
        peer.forward_sent_bytes.add(bytes);
    }
}

/// Hands out the answers on a stream. Some may have come already.
pub(crate) async fn hear(
    peer: &Peer,
    link: &Link,
    mut recv: RecvStream,
    mut parser: Parser,
    longest: usize,
) -> Result<(), Violation> {
    let mut pieces: [Bytes; PIECES] = array::from_fn(|_| Bytes::new());
    loop {
        loop {
            // No fault of the peer's, which may have other limits; but it is not held.
            if let Some(GroupId(number)) = parser.leave_out(1 + longest)? {
                link.calls.answered(number, Err(Lost::TooLong));
            } else if let Some((GroupId(number), answer)) = parser.next()? {
                peer.forward_received_bytes.add((ENVELOPE + answer.len()) as u64);
                link.calls.answered(number, Ok(Bytes::copy_from_slice(answer)));
            } else {
                break;
            }
        }
        if !stream_io::take_in(&mut recv, &mut pieces, &mut parser).await? {
            return Ok(());
        }
    }
}

/// Serves the requests on a stream of the peer's, once its hello has been read. While the peer doesn't take the answers, no
/// further requests are read.
pub(crate) async fn serve(
    shared: &Shared,
    peer: &Peer,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
    inbound: &dyn Inbound,
) -> Result<(), Violation> {
    let _best_effort = send.set_priority(stream_io::priority(Kind::Calls));
    let mut parser = Parser::new(HEAD + LONGEST);
    let mut pieces: [Bytes; PIECES] = array::from_fn(|_| Bytes::new());
    let mut desk = Desk::new(shared, peer, link, inbound);
    loop {
        tokio::select! {
            more = stream_io::take_in(&mut recv, &mut pieces, &mut parser) => {
                if !more? {
                    return Ok(());
                }
                while let Some((group, body)) = parser.next()? {
                    desk.take(group, body)?;
                }
            }
            Some(done) = desk.under_way.next() => {
                desk.done(done);
                // Those that are ready, too, go with it.
                while let Some(Some(done)) = desk.under_way.next().now_or_never() {
                    desk.done(done);
                }
            }
        }
        let bytes = desk.answers.bytes() as u64;
        if bytes > 0 {
            if send.write_all_chunks(desk.answers.pieces()).await.is_err() {
                return Ok(());
            }
            desk.answers.clear();
            peer.forward_sent_bytes.add(bytes);
        }
    }
}

/// The requests that are being served, and the answers that are ready.
struct Desk<'a> {
    shared: &'a Shared,
    peer: &'a Peer,
    link: &'a Link,
    inbound: &'a dyn Inbound,
    under_way: FuturesUnordered<Abortable<Served>>,
    /// By number, those whose answer is waited for.
    awaited: BTreeMap<u64, AbortHandle>,
    answers: Packer,
    /// Those that have streams of their own.
    long: JoinSet<()>,
    streams: Arc<Semaphore>,
}

impl<'a> Desk<'a> {
    fn new(shared: &'a Shared, peer: &'a Peer, link: &'a Link, inbound: &'a dyn Inbound) -> Self {
        Self {
            shared,
            peer,
            link,
            inbound,
            under_way: FuturesUnordered::new(),
            awaited: BTreeMap::new(),
            answers: Packer::default(),
            long: JoinSet::new(),
            streams: Arc::new(Semaphore::new(STREAMS)),
        }
    }

    /// Takes in a frame of the peer's.
    fn take(&mut self, group: GroupId, body: &[u8]) -> Result<(), Violation> {
        self.peer.forward_received_bytes.add((ENVELOPE + body.len()) as u64);
        let (head, request) =
            body.split_first_chunk::<HEAD>().ok_or(Violation::Call("without its number"))?;
        let [number @ .., say] = *head;
        let number = u64::from_le_bytes(number);
        match say {
            say::ASK => self.ask(number, group, request),
            say::GONE => {
                if let Some(served) = self.awaited.remove(&number) {
                    served.abort();
                }
                Ok(())
            }
            _ => Err(Violation::Call("of which something unknown is said")),
        }
    }

    fn ask(&mut self, number: u64, group: GroupId, request: &[u8]) -> Result<(), Violation> {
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
        self.peer.mark_steady(true);
        let answer = self.inbound.forwarded(group, self.peer.id, Bytes::copy_from_slice(request));
        let answer = AssertUnwindSafe(answer).catch_unwind();
        let (served, handle) = future::abortable(Served { number, answer, _memory: memory });
        self.under_way.push(served);
        match self.awaited.insert(number, handle) {
            None => Ok(()),
            Some(_) => Err(Violation::Call("whose number another one has")),
        }
    }

    /// One has been served, or given up.
    fn done(&mut self, done: Result<(u64, Answer), Aborted>) {
        let Ok((number, answer)) = done else { return };
        self.awaited.remove(&number);
        let limits = &self.shared.limits;
        let apart = self.link.version >= ANSWERS_SINCE;
        let longest = if apart { limits.answer_bytes } else { limits.answer_bytes.min(limits.forward_bytes) };
        let (answer, held) = forward::hold(self.shared, answer, longest);
        let (status, body) = forward::outcome(answer);
        if !apart || held.is_none() {
            self.answers.frame(GroupId(number), &[status], &body);
            return;
        }
        self.peer.forward_sent_bytes.add(body.len() as u64);
        let (link, streams, patience) = (self.link, self.streams.clone(), limits.forward_timeout);
        let (connection, version) = (link.connection.clone(), link.version);
        self.long.spawn(async move {
            let sent = send_long(&connection, version, &streams, number, status, body);
            let _gone_or_late = timeout(patience, sent).await;
            drop(held);
        });
        while self.long.try_join_next().is_some() {}
    }
}

/// Sends an answer on a stream of its own; `None` if the connection has ended.
async fn send_long(
    connection: &Connection,
    version: u8,
    streams: &Semaphore,
    number: u64,
    status: u8,
    body: Bytes,
) -> Option<()> {
    let _turn = streams.acquire().await.ok()?;
    let envelope = envelope(GroupId(number), 1 + body.len())?;
    // Given up halfway it must not look whole.
    let mut send = Unfinished(Some(connection.open_uni().await.ok()?));
    let stream = send.0.as_mut()?;
    let _best_effort = stream.set_priority(stream_io::priority(Kind::Answer));
    let head = [&hello(version, Kind::Answer)[..], &envelope[..], &[status]].concat();
    stream.write_all_chunks(&mut [head.into(), body]).await.ok()?;
    send.0.take()?.finish().ok()
}

type Answer = Result<Bytes, ForwardError>;

/// A request that is being served; its number and its answer.
struct Served {
    number: u64,
    answer: CatchUnwind<AssertUnwindSafe<BoxFuture<Answer>>>,
    /// The request is counted while it is held.
    _memory: OwnedSemaphorePermit,
}

impl Future for Served {
    type Output = (u64, Answer);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.answer.poll_unpin(context).map(|answer| {
            // As if it had had a stream of its own: one that fails takes no other with it.
            let panicked = |_| Err(ForwardError::Unknown { to: NodeId(0), why: "it has panicked".into() });
            (self.number, answer.unwrap_or_else(panicked))
        })
    }
}
