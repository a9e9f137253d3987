//! A connection's input and output buffers.
//!
//! A client may send a whole pipeline before it reads, so the server keeps reading while it cannot write.
//! Large output counts against the node's response budget. Large input counts against a budget that all
//! connections share: one is closed if it makes no progress for `request-seconds`, or has made none for the longest
//! time when that budget runs out.

use std::{
    future::poll_fn,
    io, mem,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _},
    time::timeout,
};

use super::{
    reply::{Protocol, Reply},
    request::{Parser, ProtocolError, Request},
};
use crate::{
    context::Context as Served,
    messaging::Room,
    middleware::{
        intake::{Intake, PendingMessage},
        response_budget::ResponsePermit,
    },
    net::connection::Connection,
};

/// Smaller buffers do not count against a budget, and are kept for reuse.
const SMALL_BYTES: usize = 16 << 10;

const MIN_READ_BYTES: usize = 2 << 10;

/// How much input is collected, if it has arrived, before its commands run.
const BATCH_BYTES: usize = 256 << 10;

/// Replies wait for the rest of their batch until there is this much output.
const FLUSH_BYTES: usize = 64 << 10;

/// No further command runs while there is more output than this, or than [`FLUSH_BYTES`] if memory is short.
const MAX_OUTPUT_BYTES: usize = 16 << 20;

/// How long a closing connection's input is discarded. Unread input would reset the connection, and the
/// client could lose the last reply.
const LINGER: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Buffer {
    bytes: BytesMut,
    /// The greatest length since the memory was last released.
    peak: usize,
}

impl Buffer {
    /// Releases the memory if little of it is in use, and returns how much is held.
    fn trim(&mut self) -> usize {
        self.peak = self.peak.max(self.bytes.len());
        if self.peak > SMALL_BYTES && self.bytes.len() <= SMALL_BYTES / 2 {
            (self.bytes, self.peak) = (BytesMut::from(&self.bytes[..]), self.bytes.len());
        }
        self.peak
    }
}

pub(super) struct Wire {
    connection: Connection,
    parser: Parser,
    input: Buffer,
    input_share: PendingMessage,
    /// The memory of a transaction's queued commands, which counts as input.
    queued: usize,
    /// A request has been parsed, or output sent, since the input was last accounted for.
    has_progressed: bool,
    output: Buffer,
    output_share: ResponsePermit,
    is_flushed: bool,
    /// Input has arrived since the parser last asked for more.
    has_unparsed: bool,
    /// The client has closed its side.
    has_ended: bool,
}

impl Wire {
    pub(super) fn new(connection: Connection, intake: &Intake, context: &Served) -> Self {
        Self {
            connection,
            parser: Parser::new(context.limits.message_bytes()),
            input: Buffer::default(),
            input_share: intake.pending(),
            queued: 0,
            has_progressed: false,
            output: Buffer::default(),
            output_share: context.response_budget.empty_share(),
            is_flushed: true,
            has_unparsed: false,
            has_ended: false,
        }
    }

    /// Returns the next request that has been received.
    pub(super) fn next_request(&mut self) -> Result<Option<Request>, ProtocolError> {
        let request = self.parser.next(&mut self.input.bytes)?;
        self.has_progressed |= request.is_some();
        self.has_unparsed = request.is_some();
        Ok(request)
    }

    /// Adds a reply to the output.
    pub(super) fn push(&mut self, reply: &Reply, protocol: Protocol) {
        reply.encode(protocol, &mut self.output.bytes);
    }

    /// Adds the replies that `encode` writes, and takes over their share of the budget.
    pub(super) async fn push_with<T: Send + 'static>(
        &mut self,
        room: Room,
        encode: impl FnOnce(&mut BytesMut) -> T + Send + 'static,
    ) -> io::Result<T> {
        let mut output = mem::take(&mut self.output.bytes);
        let encoded = room.run(move || (encode(&mut output), output)).await.map_err(io::Error::other)?;
        self.output.bytes = encoded.1;
        self.account_output();
        Ok(encoded.0)
    }

    /// Sends output until `work` is done. Otherwise that could wait for budget that this connection holds.
    pub(super) async fn sending<T>(&mut self, work: impl Future<Output = T>) -> io::Result<T> {
        let mut work = pin!(work);
        poll_fn(|cx| {
            if self.output.peak > SMALL_BYTES {
                let _sent = self.poll_send(cx)?;
            }
            work.as_mut().poll(cx).map(Ok)
        })
        .await
    }

    /// Sends output until more input has arrived. Returns `false` at the end of the input. `queued` is the
    /// memory that earlier requests still hold.
    pub(super) async fn receive(&mut self, queued: usize) -> io::Result<bool> {
        self.queued = queued;
        let before = self.input.bytes.len();
        poll_fn(|cx| {
            let _sent = self.poll_send(cx)?;
            self.read_up_to(before + BATCH_BYTES, cx)?;
            if self.has_unparsed || self.has_ended {
                Poll::Ready(Ok(self.has_unparsed))
            } else {
                Poll::Pending
            }
        })
        .await
    }

    /// Waits until there is room for the replies of more commands.
    pub(super) async fn make_room(&mut self) -> io::Result<()> {
        self.send_until(if self.output_share.budget().is_ample() { MAX_OUTPUT_BYTES } else { FLUSH_BYTES })
            .await
    }

    /// Waits until nearly all output is sent.
    pub(super) async fn drain(&mut self) -> io::Result<()> {
        self.send_until(0).await
    }

    async fn send_until(&mut self, most: usize) -> io::Result<()> {
        if self.output.bytes.len() < FLUSH_BYTES && self.input.peak <= SMALL_BYTES {
            return Ok(());
        }
        poll_fn(|cx| {
            let _sent = self.poll_send(cx)?;
            let is_full = self.output.bytes.len() > most;
            self.read_up_to(if is_full { usize::MAX } else { 0 }, cx)?;
            if is_full { Poll::Pending } else { Poll::Ready(Ok(())) }
        })
        .await
    }

    /// Sends output and buffers input until the client disconnects.
    pub(super) async fn disconnected(&mut self) -> io::Result<()> {
        // A transaction in the same input may have ended since `receive`.
        self.queued = 0;
        poll_fn(|cx| {
            let _sent = self.poll_send(cx)?;
            self.read_up_to(usize::MAX, cx)?;
            if self.has_ended { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Sends the remaining output, discards the input and closes the connection.
    pub(super) async fn close(mut self) -> io::Result<()> {
        self.input.bytes = BytesMut::new();
        self.input_share.end();
        poll_fn(|cx| {
            let _ended = self.poll_discard(cx);
            self.poll_send(cx)
        })
        .await?;
        let linger = async {
            self.connection.shutdown().await?;
            poll_fn(|cx| self.poll_discard(cx)).await;
            Ok(())
        };
        timeout(LINGER, linger).await.unwrap_or(Ok(()))
    }

    fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.has_ended {
            self.input.bytes.clear();
            self.has_ended |= ready!(self.poll_read(SMALL_BYTES, cx)).is_err();
        }
        Poll::Ready(())
    }

    /// Reads what has arrived, until the input has `limit` bytes.
    fn read_up_to(&mut self, limit: usize, cx: &mut Context<'_>) -> io::Result<()> {
        loop {
            self.account_input(cx)?;
            let length = self.input.bytes.len();
            let room = length.clamp(MIN_READ_BYTES, BATCH_BYTES);
            if self.has_ended || length >= limit || self.poll_read(room, cx)?.is_pending() {
                return Ok(());
            }
        }
    }

    /// Updates the input's share of its budget. Fails if it has timed out or been evicted.
    fn account_input(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let held = self.input.trim() + self.queued;
        if mem::take(&mut self.has_progressed) || held <= SMALL_BYTES {
            self.input_share.end();
        }
        if held > SMALL_BYTES
            && let Poll::Ready(refusal) = self.input_share.poll_refused(held, cx)
        {
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, refusal.message()));
        }
        Ok(())
    }

    fn account_output(&mut self) {
        let held = self.output.trim();
        self.output_share.resize(if held > SMALL_BYTES { held } else { 0 });
    }

    fn poll_read(&mut self, room: usize, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.input.bytes.capacity() - self.input.bytes.len() < room / 2 {
            self.input.bytes.reserve(room);
        }
        self.has_ended = match ready!(pin!(self.connection.read_buf(&mut self.input.bytes)).poll(cx)) {
            // Many TLS clients close without notice.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => true,
            read => read? == 0,
        };
        self.has_unparsed |= !self.has_ended;
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.output.trim();
        let sent = self.poll_write(cx)?;
        self.account_output();
        sent.map(Ok)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.bytes.is_empty() {
            match ready!(Pin::new(&mut self.connection).poll_write(cx, &self.output.bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.bytes.advance(written),
            }
            (self.is_flushed, self.has_progressed) = (false, true);
        }
        if !self.is_flushed {
            ready!(Pin::new(&mut self.connection).poll_flush(cx))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }
}
