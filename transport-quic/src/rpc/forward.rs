//! Forwards requests to another node and serves the requests it forwards. Short requests share a stream
//! ([`calls`]) if the peer supports that; others get a dedicated stream.
//!
//! A node processes only complete requests, so a request that was not fully sent was certainly not delivered.

use std::sync::Arc;

use bytes::Bytes;
use quinn::{ReadError, ReadToEndError, RecvStream, SendStream, WriteError};
use quorate_core::{GroupId, NodeId};
use quorate_runtime_tokio::{ForwardError, Inbound};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout, timeout_at},
};

use crate::{
    peer::{
        Link, Peer,
        pending::{CallError, MAX_CALL_BYTES},
    },
    protocol::{
        code::Code,
        framing::{ENVELOPE, Kind, Parser, Violation, envelope, hello},
        stream_io::{self, PIECES},
    },
    rpc::calls,
    state::Shared,
};

/// The status byte that begins a response.
pub(crate) mod status {
    /// The response follows.
    pub(crate) const ANSWERED: u8 = 0;
    /// The request was not processed. The reason follows.
    pub(crate) const NOT_DELIVERED: u8 = 1;
    /// The outcome is unknown. The reason follows.
    pub(crate) const UNKNOWN: u8 = 2;
    /// The request was not processed because the node is busy. The reason follows. A dedicated stream is
    /// reset instead.
    pub(crate) const BUSY: u8 = 3;
}

/// The reason given for rejecting a request under load.
pub(crate) const FULL: &str = "the peer's limit on pending requests is reached";

/// Forwards `request` to the peer and waits for the response.
pub(crate) async fn call(
    shared: &Shared,
    peer: &Peer,
    group: GroupId,
    request: Bytes,
) -> Result<Bytes, ForwardError> {
    let to = peer.id;
    let not_delivered = |why: String| ForwardError::NotDelivered { to, why };
    let busy = |why: String| ForwardError::Busy { to, why };
    let unknown = |why: String| ForwardError::Unknown { to, why };
    let limit = shared.limits.forward_bytes;
    if request.len() > limit {
        return Err(not_delivered(format!("a request of {} bytes is longer than {limit}", request.len())));
    }
    let link = peer.link().ok_or_else(|| not_delivered("there is no connection".into()))?;
    peer.forwarded.add(1);
    let bytes = request.len() + ENVELOPE;
    let until = Instant::now() + shared.limits.forward_timeout;
    let _permit = link.limiter.acquire(group, shared.limits.forward_timeout / 2).await.map_err(busy)?;
    let longest = shared.limits.answer_bytes;
    let too_long = || unknown(format!("the response is longer than {longest} bytes"));
    let too_late = || unknown(format!("no response within {:?}", shared.limits.forward_timeout));
    if request.len() <= MAX_CALL_BYTES {
        match link.calls.call(group, request.clone(), until).await {
            Ok(answer) => return read_answer(to, answer),
            Err(CallError::TooLong) => return Err(too_long()),
            // The connection has ended or is about to.
            Err(CallError::Closed) => {}
            Err(CallError::NotSent) => {
                return Err(not_delivered("the request could not be sent on the connection".into()));
            }
            Err(CallError::Sent) => return Err(unknown("the connection has ended".into())),
            Err(CallError::TimedOut) => return Err(too_late()),
        }
    }
    let too_big = || busy(format!("a request of {} bytes exceeds the peer's size limit", bytes - ENVELOPE));
    // Boxed, so that this state does not enlarge the future of every short request.
    let dedicated = Box::pin(async {
        let (mut send, mut answer) = match timeout_at(until, write(&link, group, request)).await {
            Ok(Ok(streams)) => streams,
            // The peer is at its memory limit and did not wait for the rest.
            Ok(Err(WriteError::Stopped(code))) if code == Code::Busy.number() => {
                return Err(busy(FULL.into()));
            }
            Ok(Err(WriteError::Stopped(code))) if code == Code::Frame.number() => return Err(too_big()),
            // Part of the request was never written, so it cannot arrive complete.
            Ok(Err(err)) => return Err(not_delivered(err.to_string())),
            Err(_) => return Err(not_delivered("timed out sending the request".into())),
        };
        // From here on, the peer may have the complete request.
        let _already_closed = send.finish();
        peer.forward_sent_bytes.add(bytes as u64);
        match timeout_at(until, answer.read_to_end(longest + 1)).await {
            Ok(Ok(answer)) => {
                peer.forward_received_bytes.add(answer.len() as u64);
                read_answer(to, answer.into())
            }
            Ok(Err(ReadToEndError::Read(ReadError::Reset(code)))) if code == Code::Busy.number() => {
                Err(busy(FULL.into()))
            }
            Ok(Err(ReadToEndError::Read(ReadError::Reset(code)))) if code == Code::Frame.number() => {
                Err(too_big())
            }
            Ok(Err(ReadToEndError::Read(err))) => Err(unknown(err.to_string())),
            Ok(Err(ReadToEndError::TooLong)) => Err(too_long()),
            Err(_) => Err(too_late()),
        }
    });
    dedicated.await
}

async fn write(link: &Link, group: GroupId, request: Bytes) -> Result<(SendStream, RecvStream), WriteError> {
    let (send, recv) = link.connection.open_bi().await?;
    let mut send = ResetOnDrop(Some(send));
    let Some(stream) = &mut send.0 else { return Err(WriteError::ClosedStream) };
    stream.set_priority(stream_io::priority(Kind::Forward))?;
    // The request is within the size limit, which is far below 4 GiB.
    let envelope = envelope(group, request.len()).ok_or(WriteError::ClosedStream)?;
    let head = [&hello(link.version, Kind::Forward)[..], &envelope[..]].concat();
    stream.write_all_chunks(&mut [head.into(), request]).await?;
    send.0.take().map(|send| (send, recv)).ok_or(WriteError::ClosedStream)
}

/// Resets the stream on drop, so that a partial write does not look complete.
pub(crate) struct ResetOnDrop(pub(crate) Option<SendStream>);

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        if let Some(send) = &mut self.0 {
            let _already_closed = send.reset(Code::Abandoned.number());
        }
    }
}

fn read_answer(from: NodeId, mut answer: Bytes) -> Result<Bytes, ForwardError> {
    let status = (!answer.is_empty()).then(|| answer.split_to(1)[0]);
    match status {
        Some(status::ANSWERED) => Ok(answer),
        Some(status::NOT_DELIVERED) => Err(ForwardError::NotDelivered { to: from, why: text(&answer) }),
        Some(status::UNKNOWN) => Err(ForwardError::Unknown { to: from, why: text(&answer) }),
        Some(status::BUSY) => Err(ForwardError::Busy { to: from, why: text(&answer) }),
        Some(other) => {
            Err(ForwardError::Unknown { to: from, why: format!("unknown response status {other}") })
        }
        None => Err(ForwardError::Unknown { to: from, why: "the response is empty".into() }),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Memory reserved for a long response until it is sent. Short responses need none.
pub(crate) type Reservation = Option<OwnedSemaphorePermit>;

/// Reserves memory for a response of up to `longest` bytes. If that fails, the response is dropped and the
/// caller gets an unknown outcome.
pub(crate) fn reserve(
    shared: &Shared,
    answer: Result<Bytes, ForwardError>,
    longest: usize,
) -> (Result<Bytes, ForwardError>, Reservation) {
    let len = answer.as_ref().map_or(0, Bytes::len);
    let unknown = |why: String| (Err(ForwardError::Unknown { to: shared.id, why }), None);
    if len > longest {
        return unknown(format!("the response has {len} bytes, more than {longest}"));
    }
    if len <= MAX_CALL_BYTES {
        return (answer, None);
    }
    // The length is within the limit, so it fits in 32 bits.
    match shared.answers.clone().try_acquire_many_owned(len as u32) {
        Ok(held) => (answer, Some(held)),
        Err(_full) => unknown(format!("not enough memory budget for a response of {len} bytes")),
    }
}

/// Encodes a result as a status byte and a body.
pub(crate) fn outcome(answer: Result<Bytes, ForwardError>) -> (u8, Bytes) {
    match answer {
        Ok(answer) => (status::ANSWERED, answer),
        Err(ForwardError::NotDelivered { why, .. }) => (status::NOT_DELIVERED, why.into()),
        Err(ForwardError::Busy { why, .. }) => (status::BUSY, why.into()),
        Err(ForwardError::Unknown { why, .. }) => (status::UNKNOWN, why.into()),
    }
}

/// Serves a request that the peer forwards, once its stream's hello has been read.
pub(crate) async fn serve(
    shared: &Shared,
    peer: &Peer,
    mut send: SendStream,
    mut recv: RecvStream,
    inbound: &dyn Inbound,
) -> Result<(), Violation> {
    let limits = &shared.limits;
    let request =
        timeout(limits.forward_timeout, read_request(&mut recv, limits.forward_bytes, &shared.memory));
    let (group, request, memory) = match request.await.unwrap_or(Ok(Request::Gone))? {
        Request::Whole { group, body, memory } => (group, body, memory),
        Request::Refused(code) => {
            let _ended = (send.reset(code.number()), recv.stop(code.number()));
            return Ok(());
        }
        Request::Gone => return Ok(()),
    };
    peer.served.add(1);
    peer.forward_received_bytes.add((request.len() + ENVELOPE) as u64);
    peer.set_healthy(true);
    let answer = tokio::select! {
        answer = inbound.forwarded(group, peer.id, request) => answer,
        // The caller has cancelled the request.
        _ = send.stopped() => return Ok(()),
    };

    // Release the request's memory now, so that a slow reader of the response does not block other requests.
    drop(memory);
    let (answer, _held) = reserve(shared, answer, limits.answer_bytes);
    let (status, body) = outcome(answer);
    if status == status::BUSY {
        // Reset as if the request had been refused unread: the effect is the same, and every release knows
        // this code.
        let _already_closed = send.reset(Code::Busy.number());
        return Ok(());
    }
    let _best_effort = send.set_priority(stream_io::priority(Kind::Forward));
    let bytes = 1 + body.len() as u64;
    let mut answer = [Bytes::copy_from_slice(&[status]), body];
    match timeout(limits.forward_timeout, send.write_all_chunks(&mut answer)).await {
        Ok(Ok(())) => {
            peer.forward_sent_bytes.add(bytes);
            let _already_closed = send.finish();
        }
        Ok(Err(_gone)) => {}
        Err(_elapsed) => drop(send.reset(Code::Abandoned.number())),
    }
    Ok(())
}

/// The result of reading a request from a dedicated stream.
enum Request {
    /// The complete request and its share of the memory budget.
    Whole { group: GroupId, body: Bytes, memory: Option<OwnedSemaphorePermit> },
    /// The request was refused: the memory budget is exhausted, or it is too long.
    Refused(Code),
    /// The peer abandoned the stream or disconnected.
    Gone,
}

async fn read_request(
    recv: &mut RecvStream,
    longest: usize,
    memory: &Arc<Semaphore>,
) -> Result<Request, Violation> {
    let mut parser = Parser::new(calls::MAX_RPC_BYTES);
    let mut held: Option<OwnedSemaphorePermit> = None;
    let mut pieces: [Bytes; PIECES] = std::array::from_fn(|_| Bytes::new());
    loop {
        let count = match recv.read_chunks(&mut pieces).await {
            Ok(Some(count)) => count,
            Ok(None) => break,
            Err(_) => return Ok(Request::Gone),
        };
        for piece in pieces.iter_mut().take(count) {
            let piece = std::mem::take(piece);
            let Ok(more) = memory.clone().try_acquire_many_owned(piece.len() as u32) else {
                return Ok(Request::Refused(Code::Busy));
            };
            match &mut held {
                Some(held) => held.merge(more),
                None => held = Some(more),
            }
            parser.push(&piece);
        }
        // An oversized request is no violation: the peer's limits may differ.
        if parser.skip_if_longer(longest)?.is_some() {
            return Ok(Request::Refused(Code::Frame));
        }
        // Reject an invalid length immediately, but accept the request only when its stream ends.
        parser.check_only()?;
    }
    if let Some((group, body)) = parser.next()? {
        return Ok(Request::Whole { group, body: Bytes::copy_from_slice(body), memory: held });
    }
    parser.end()?;
    Ok(Request::Gone)
}
