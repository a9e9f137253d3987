//! Bulk streams for large transfers such as snapshots: bidirectional, opened by either side, lowest priority.
//!
//! A slow reader blocks only its own writer, through the stream's flow-control window. The connection window
//! covers the windows of all bulk streams that may be open (see `tls::transport_config`).

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use quinn::{ReadError, ReadExactError, RecvStream, SendStream, VarInt, WriteError};
use quorate_core::GroupId;
use quorate_runtime_tokio::{BoxStream, ForwardError, Inbound};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::OwnedSemaphorePermit,
    time::timeout,
};

use crate::{
    peer::{Link, Peer},
    protocol::{
        code::Code,
        framing::{GROUP, Kind, Violation, hello},
        stream_io,
    },
    state::Shared,
};

/// The first byte that the receiver sends when it accepts a stream.
const ACCEPTED: u8 = 0;

/// Opens a stream to the peer and waits until the peer accepts it.
pub(crate) async fn open(
    shared: &Shared,
    peer: &Arc<Peer>,
    group: GroupId,
) -> Result<BoxStream, ForwardError> {
    let to = peer.id;
    let not_delivered = |why: String| ForwardError::NotDelivered { to, why };
    let link = peer.link().ok_or_else(|| not_delivered("there is no connection".into()))?;
    let Ok(slot) = link.bulk_out.clone().try_acquire_owned() else {
        let limit = shared.limits.bulk_streams;
        return Err(not_delivered(format!("the limit of {limit} streams to the peer is reached")));
    };
    match timeout(shared.limits.forward_timeout, begin(peer, &link, group, slot)).await {
        Ok(Ok(stream)) => {
            peer.bulk.opened.add(1);
            Ok(Box::new(stream))
        }
        Ok(Err(why)) => Err(not_delivered(why.to_string())),
        Err(_) => Err(not_delivered("timed out waiting for the peer to accept the stream".into())),
    }
}

/// Accepts a stream whose hello has been read and passes it to the node.
pub(crate) async fn serve(
    shared: &Shared,
    peer: &Arc<Peer>,
    link: &Link,
    mut send: SendStream,
    mut recv: RecvStream,
    inbound: &dyn Inbound,
) -> Result<(), Violation> {
    let mut group = [0; GROUP];
    match timeout(shared.limits.forward_timeout, recv.read_exact(&mut group)).await {
        Ok(Ok(())) => {}
        Ok(Err(ReadExactError::FinishedEarly(read))) => {
            return Err(Violation::Truncated { missing: GROUP - read });
        }
        // The peer is gone or silent: abandon the stream.
        Ok(Err(ReadExactError::ReadError(_))) | Err(_) => {
            let _already_closed = send.reset(Code::Abandoned.number());
            return Ok(());
        }
    }
    let Ok(slot) = link.bulk_in.clone().try_acquire_owned() else {
        peer.bulk.refused.add(1);
        let _already_closed =
            (send.reset(Code::TooManyStreams.number()), recv.stop(Code::TooManyStreams.number()));
        return Ok(());
    };
    let mut stream = Bulk::new(peer, send, recv, slot);
    let _closed_already = stream.send.set_priority(stream_io::priority(Kind::Bulk));
    // The first byte of a stream always fits in its window.
    if stream.send.write_all(&[ACCEPTED]).await.is_ok() {
        peer.bulk.accepted.add(1);
        peer.set_healthy(true);
        inbound.opened(GroupId(u64::from_le_bytes(group)), peer.id, Box::new(stream));
    }
    Ok(())
}

async fn begin(
    peer: &Arc<Peer>,
    link: &Link,
    group: GroupId,
    slot: OwnedSemaphorePermit,
) -> Result<Bulk, io::Error> {
    let (send, recv) = link.connection.open_bi().await.map_err(|err| io_error(&err))?;
    // From here on, cancellation resets the stream.
    let mut stream = Bulk::new(peer, send, recv, slot);
    let _closed_already = stream.send.set_priority(stream_io::priority(Kind::Bulk));
    let head = [&hello(link.version, Kind::Bulk)[..], &group.0.to_le_bytes()].concat();
    // A refusal closes both directions, and the write may fail first. Report the reason from the read side.
    let written = stream.send.write_all(&head).await.map_err(write_error);
    let mut status = [0];
    match stream.recv.read_exact(&mut status).await {
        Ok(()) if status == [ACCEPTED] => written.map(|()| stream),
        Ok(()) => Err(io::Error::other(format!("unknown response status {}", status[0]))),
        Err(ReadExactError::FinishedEarly(_)) => {
            Err(io::Error::other("the peer closed the stream without a response"))
        }
        Err(ReadExactError::ReadError(err)) => Err(read_error(err)),
    }
}

/// One end of a bulk stream. Dropping it before shutdown resets it, so that the other end sees an error.
#[derive(Debug)]
struct Bulk {
    send: SendStream,
    recv: RecvStream,
    /// Whether the stream has been finished, so that all written data is to be delivered.
    shut: bool,
    peer: Arc<Peer>,
    /// Counts against the limit on open bulk streams.
    _slot: OwnedSemaphorePermit,
}

impl Bulk {
    fn new(peer: &Arc<Peer>, send: SendStream, recv: RecvStream, slot: OwnedSemaphorePermit) -> Self {
        peer.bulk.begun.add(1);
        Self { send, recv, shut: false, peer: peer.clone(), _slot: slot }
    }
}

impl Drop for Bulk {
    fn drop(&mut self) {
        self.peer.bulk.ended.add(1);
        if !self.shut {
            // By default, dropping would finish the stream, and truncated data would look complete.
            let _already_closed = self.send.reset(Code::Abandoned.number());
        }
    }
}

impl AsyncRead for Bulk {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(self.recv.poll_read_buf(cx, buf)).map_err(read_error)?;
        self.peer.bulk.received_bytes.add((buf.filled().len() - before) as u64);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Bulk {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.send).poll_write(cx, buf)).map_err(write_error)?;
        self.peer.bulk.sent_bytes.add(written as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // quinn sends written data without a flush.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.shut {
            self.send
                .finish()
                .map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the stream has been closed"))?;
            self.shut = true;
        }
        Poll::Ready(Ok(()))
    }
}

fn read_error(err: ReadError) -> io::Error {
    match err {
        ReadError::Reset(code) => gone(code),
        ReadError::ConnectionLost(err) => io_error(&err),
        ReadError::ClosedStream | ReadError::IllegalOrderedRead | ReadError::ZeroRttRejected => {
            io::Error::new(io::ErrorKind::NotConnected, err)
        }
    }
}

fn write_error(err: WriteError) -> io::Error {
    match err {
        WriteError::Stopped(code) => gone(code),
        WriteError::ConnectionLost(err) => io_error(&err),
        WriteError::ClosedStream | WriteError::ZeroRttRejected => {
            io::Error::new(io::ErrorKind::BrokenPipe, err)
        }
    }
}

/// Converts the code with which the other end reset or stopped the stream.
fn gone(code: VarInt) -> io::Error {
    match Code::from_number(code) {
        Some(Code::TooManyStreams) => {
            io::Error::new(io::ErrorKind::ConnectionRefused, "the peer's limit on bulk streams is reached")
        }
        Some(Code::Abandoned) => {
            io::Error::new(io::ErrorKind::ConnectionReset, "the other end abandoned the stream")
        }
        _ => io::Error::new(
            io::ErrorKind::ConnectionReset,
            format!("the other end abandoned the stream with code {code}"),
        ),
    }
}

fn io_error(err: &quinn::ConnectionError) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, format!("the connection is lost: {err}"))
}
