//! A connection's input and output buffers.
//!
//! A client may send a whole pipeline before it reads, so the server keeps reading while it cannot write.
//! Large buffers count against budgets that all connections share. A connection is closed if it holds one and
//! makes no progress for `request-seconds`, or has made none for the longest time when the budget runs out.

use std::{
    future::{Future as _, poll_fn},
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
    Limits,
    middleware::intake::{Intake, PendingMessage},
    net::connection::Connection,
};

/// Smaller buffers do not count against a budget, and are kept for reuse.
const SMALL_BYTES: usize = 16 << 10;

const MIN_READ_BYTES: usize = 2 << 10;

/// How much input is collected, if it has arrived, before its commands run.
const BATCH_BYTES: usize = 256 << 10;

/// Replies wait for the rest of their batch until there is this much output.
const FLUSH_BYTES: usize = 64 << 10;

/// No further command runs while there is more output than this.
const MAX_OUTPUT_BYTES: usize = 16 << 20;

/// How long a closing connection's input is discarded. Unread input would reset the connection, and the
/// client could lose the last reply.
const LINGER: Duration = Duration::from_secs(1);

/// The memory budgets of one listener.
pub(super) struct Budgets {
    input: Intake,
    output: Intake,
}

impl Budgets {
    pub(super) fn new(limits: &Limits) -> Self {
        Self { input: Intake::new(limits), output: Intake::new(limits) }
    }
}

struct Buffer {
    bytes: BytesMut,
    /// The greatest length since the memory was last released.
    peak: usize,
    /// Bytes that are held elsewhere and count against the same budget.
    extra: usize,
    progressed: bool,
    share: PendingMessage,
}

impl Buffer {
    fn new(budget: &Intake) -> Self {
        Self { bytes: BytesMut::new(), peak: 0, extra: 0, progressed: false, share: budget.pending() }
    }

    /// Updates the buffer's share of the budget. Fails if it has timed out or been evicted.
    fn account(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.peak = self.peak.max(self.bytes.len());
        if self.peak > SMALL_BYTES && self.bytes.len() <= SMALL_BYTES / 2 {
            (self.bytes, self.peak) = (BytesMut::from(&self.bytes[..]), self.bytes.len());
        }
        let held = self.peak + self.extra;
        if mem::take(&mut self.progressed) || held <= SMALL_BYTES {
            self.share.end();
        }
        if held > SMALL_BYTES
            && let Poll::Ready(refusal) = self.share.poll_refused(held, cx)
        {
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, refusal.message()));
        }
        Ok(())
    }
}

pub(super) struct Wire {
    connection: Connection,
    parser: Parser,
    input: Buffer,
    output: Buffer,
    is_flushed: bool,
    /// Input has arrived since the parser last asked for more.
    has_unparsed: bool,
    /// The client has closed its side.
    has_ended: bool,
}

impl Wire {
    pub(super) fn new(connection: Connection, budgets: &Budgets, max_request_bytes: usize) -> Self {
        let (input, output) = (Buffer::new(&budgets.input), Buffer::new(&budgets.output));
        let parser = Parser::new(max_request_bytes);
        Self { connection, parser, input, output, is_flushed: true, has_unparsed: false, has_ended: false }
    }

    /// Returns the next request that has been received.
    pub(super) fn next_request(&mut self) -> Result<Option<Request>, ProtocolError> {
        let request = self.parser.next(&mut self.input.bytes)?;
        self.input.progressed |= request.is_some();
        self.has_unparsed = request.is_some();
        Ok(request)
    }

    /// Adds a reply to the output.
    pub(super) fn push(&mut self, reply: &Reply, protocol: Protocol) {
        reply.encode(protocol, &mut self.output.bytes);
        self.output.peak = self.output.peak.max(self.output.bytes.len());
    }

    /// Sends output until more input has arrived. Returns `false` at the end of the input. `queued` is the
    /// memory that earlier requests still hold.
    pub(super) async fn receive(&mut self, queued: usize) -> io::Result<bool> {
        self.input.extra = queued;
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

    /// Waits until there is room for more output. `building` is the size of a reply that is not yet pushed.
    pub(super) async fn make_room(&mut self, building: usize) -> io::Result<()> {
        self.output.extra = building;
        if self.output.bytes.len() + building < FLUSH_BYTES && self.input.peak <= SMALL_BYTES {
            return Ok(());
        }
        poll_fn(|cx| {
            let _sent = self.poll_send(cx)?;
            let is_full = self.output.bytes.len() > MAX_OUTPUT_BYTES;
            self.read_up_to(if is_full { usize::MAX } else { 0 }, cx)?;
            if is_full { Poll::Pending } else { Poll::Ready(Ok(())) }
        })
        .await
    }

    /// Sends output and buffers input until the client disconnects.
    pub(super) async fn disconnected(&mut self) -> io::Result<()> {
        // A transaction in the same input may have ended since `receive`.
        self.input.extra = 0;
        poll_fn(|cx| {
            let _sent = self.poll_send(cx)?;
            self.read_up_to(usize::MAX, cx)?;
            if self.has_ended { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Sends the remaining output, discards the input and closes the connection.
    pub(super) async fn close(mut self) -> io::Result<()> {
        (self.input.bytes, self.output.extra) = (BytesMut::new(), 0);
        self.input.share.end();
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
            self.input.account(cx)?;
            let length = self.input.bytes.len();
            let room = length.clamp(MIN_READ_BYTES, BATCH_BYTES);
            if self.has_ended || length >= limit || self.poll_read(room, cx)?.is_pending() {
                return Ok(());
            }
        }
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
        let sent = self.poll_write(cx)?;
        self.output.account(cx)?;
        sent.map(Ok)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.bytes.is_empty() {
            match ready!(Pin::new(&mut self.connection).poll_write(cx, &self.output.bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.output.bytes.advance(written),
            }
            (self.is_flushed, self.output.progressed) = (false, true);
        }
        if !self.is_flushed {
            ready!(Pin::new(&mut self.connection).poll_flush(cx))?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }
}
