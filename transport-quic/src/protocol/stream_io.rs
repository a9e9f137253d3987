//! Priorities, batch sizes and chunked reads for QUIC streams.

use bytes::Bytes;
use quinn::RecvStream;
use quorate_core::Class;

use crate::protocol::framing::{Kind, Parser, Violation};

/// How many bytes of messages are handed to a stream at a time: enough for few writes, little enough that what is
/// queued behind can still be dropped. One message may be longer.
pub(crate) const BATCH: usize = 256 << 10;

/// How many pieces of a stream are taken at a time; a piece is at most a packet's worth.
pub(crate) const PIECES: usize = 32;

/// Higher goes first, when both have something to say.
pub(crate) const fn priority(kind: Kind) -> i32 {
    match kind {
        Kind::Messages(Class::Control) | Kind::Greeting => 3,
        Kind::Forward | Kind::Calls => 2,
        Kind::Messages(Class::Append) | Kind::Answer => 1,
        Kind::Bulk => 0,
    }
}

/// Hands the parser what has come on a stream; false when no more will. Given up, it has taken nothing.
pub(crate) async fn take_in(
    stream: &mut RecvStream,
    pieces: &mut [Bytes; PIECES],
    parser: &mut Parser,
) -> Result<bool, Violation> {
    let count = match stream.read_chunks(pieces).await {
        Ok(Some(count)) => count,
        Ok(None) => return parser.end().map(|()| false),
        // Reset, or the connection is gone: no fault of what was on the stream.
        Err(_) => return Ok(false),
    };
    for piece in pieces.iter_mut().take(count) {
        parser.push(&std::mem::take(piece));
    }
    Ok(true)
}
