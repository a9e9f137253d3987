//! Close codes and reasons for connections and streams.

use quinn::{ConnectionError, VarInt};

/// The close code sent to the peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Code {
    /// No longer needed. quinn sends this code when a connection or stream is dropped.
    Abandoned,
    /// The node is shutting down.
    Shutdown,
    /// The two nodes already use another connection.
    Duplicate,
    /// The certificate is valid, but the peer is of another cluster or is the wrong node.
    Identity,
    /// A stream has an invalid hello.
    Hello,
    /// A stream's version is not the negotiated one, or there is no common version.
    Version,
    /// A frame has an invalid length or is truncated.
    Frame,
    /// A message cannot be decoded.
    Message,
    /// A forwarded request was not processed, or a connection was refused for now, because there are too
    /// many.
    Busy,
    /// The node is not on the allow-list.
    NotAllowed,
    /// The certificate presented in the handshake is no longer accepted.
    Certificate,
    /// A bulk stream was refused because there are too many.
    TooManyStreams,
    /// The greeting was refused: it is malformed, or one of the nodes has lost state.
    State,
}

impl Code {
    const ALL: [Self; 13] = [
        Self::Abandoned,
        Self::Shutdown,
        Self::Duplicate,
        Self::Identity,
        Self::Hello,
        Self::Version,
        Self::Frame,
        Self::Message,
        Self::Busy,
        Self::NotAllowed,
        Self::Certificate,
        Self::TooManyStreams,
        Self::State,
    ];

    pub(crate) const fn number(self) -> VarInt {
        VarInt::from_u32(match self {
            Self::Abandoned => 0,
            Self::Shutdown => 1,
            Self::Duplicate => 2,
            Self::Identity => 3,
            Self::Hello => 4,
            Self::Version => 5,
            Self::Frame => 6,
            Self::Message => 7,
            Self::Busy => 8,
            Self::NotAllowed => 9,
            Self::Certificate => 10,
            Self::TooManyStreams => 11,
            Self::State => 12,
        })
    }

    /// Decodes a peer's code. Returns `None` if this version does not know it.
    pub(crate) fn from_number(number: VarInt) -> Option<Self> {
        Self::ALL.into_iter().find(|code| code.number() == number)
    }
}

/// The side responsible for a failed handshake or a closed connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Cause {
    /// This node rejected the peer's certificate or behaviour.
    Us,
    /// The peer rejected this node.
    Peer,
    /// Neither side refused: the connection was abandoned, lost or no longer needed.
    Nobody,
}

impl Cause {
    pub(crate) fn of(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::TransportError(_)
            | ConnectionError::VersionMismatch
            | ConnectionError::CidsExhausted => Self::Us,
            ConnectionError::ConnectionClosed(_) if alert(error).is_some() => Self::Peer,
            ConnectionError::ApplicationClosed(close) => match Code::from_number(close.error_code) {
                // A rejected certificate may already have been replaced; the next attempt will tell.
                Some(Code::Abandoned | Code::Shutdown | Code::Duplicate | Code::Certificate) => Self::Nobody,
                Some(
                    Code::Identity
                    | Code::Hello
                    | Code::Version
                    | Code::Frame
                    | Code::Message
                    | Code::Busy
                    | Code::NotAllowed
                    | Code::TooManyStreams
                    | Code::State,
                )
                | None => Self::Peer,
            },
            ConnectionError::ConnectionClosed(_)
            | ConnectionError::Reset
            | ConnectionError::TimedOut
            | ConnectionError::LocallyClosed => Self::Nobody,
        }
    }
}

/// Returns the TLS alert with which either side ended the handshake (RFC 9001, 4.8).
pub(crate) fn alert(error: &ConnectionError) -> Option<u8> {
    let code: u64 = match error {
        ConnectionError::TransportError(error) => error.code.into(),
        ConnectionError::ConnectionClosed(close) => close.error_code.into(),
        _ => return None,
    };
    code.checked_sub(0x100)?.try_into().ok()
}

/// Formats a peer's text for the log: truncated, on one line, with control characters escaped.
pub(crate) fn quoted(text: &[u8]) -> String {
    const LONGEST: usize = 300;
    format!("\"{}\"", text[..text.len().min(LONGEST)].escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_code_has_its_number() {
        for code in Code::ALL {
            assert_eq!(Code::from_number(code.number()), Some(code));
        }
        assert_eq!(Code::from_number(VarInt::from_u32(99)), None);
    }
}
