//! Priorities, batch sizes and chunked reads for QUIC streams.

use bytes::Bytes;
use quinn::RecvStream;
use quorate_core::Class;

use crate::protocol::framing::{Kind, Parser, Violation};

/// The number of bytes passed to a stream per write: large enough for few writes, and small enough that
/// queued messages can still be dropped. A single message may be longer.
pub(crate) const BATCH: usize = 256 << 10;

/// The number of chunks read from a stream at a time. A chunk is at most one packet long.
pub(crate) const PIECES: usize = 32;

/// Returns the send priority of a stream. Higher values are sent first.
pub(crate) const fn priority(kind: Kind) -> i32 {
    match kind {
        Kind::Messages(Class::Control) | Kind::Greeting => 3,
        Kind::Forward | Kind::Calls => 2,
        Kind::Messages(Class::Append) | Kind::Answer => 1,
        Kind::Bulk => 0,
    }
}

/// Reads available chunks into the parser. Returns `false` at the end of the stream. Cancel safe.
pub(crate) async fn read_into(
    stream: &mut RecvStream,
    pieces: &mut [Bytes; PIECES],
    parser: &mut Parser,
) -> Result<bool, Violation> {
    let count = match stream.read_chunks(pieces).await {
        Ok(Some(count)) => count,
        Ok(None) => return parser.end().map(|()| false),
        // A reset or a lost connection is not a protocol violation.
        Err(_) => return Ok(false),
    };
    for piece in pieces.iter_mut().take(count) {
        parser.push(&std::mem::take(piece));
    }
    Ok(true)
}
