//! The requests and answers of client sessions.

use bytes::Bytes;

use super::codec::Reader;

/// The format version of requests and answers.
const VERSION: u8 = 1;
/// Length of a command's header: version, kind, session, sequence and acknowledged.
const HEADER: usize = 2 + 3 * 8;

/// The payload of a log entry for [`Sessions`](super::Sessions).
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Request {
    /// Opens a session, whose id is the index of this entry. A duplicate is harmless, because unused sessions
    /// expire first.
    Open,
    /// A command.
    Command {
        /// The session id.
        session: u64,
        /// The command's number in the session, starting at 1. A retry reuses it.
        sequence: u64,
        /// The client has the answers up to this sequence number, so they can be discarded.
        acknowledged: u64,
        /// The command for the inner state machine.
        command: Bytes,
    },
}

impl Request {
    /// Encodes the request as the payload of a log entry.
    #[must_use]
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            Self::Open => Bytes::from_static(&[VERSION, 0]),
            Self::Command { session, sequence, acknowledged, command } => {
                let mut out = Vec::with_capacity(HEADER + command.len());
                out.extend_from_slice(&[VERSION, 1]);
                for number in [session, sequence, acknowledged] {
                    out.extend_from_slice(&number.to_le_bytes());
                }
                out.extend_from_slice(command);
                out.into()
            }
        }
    }

    /// Decodes a payload without copying the command. Returns `None` if it is malformed or of another
    /// version.
    #[must_use]
    pub(crate) fn decode(payload: &Bytes) -> Option<Self> {
        let mut reader = Reader(payload);
        match (reader.u8()?, reader.u8()?) {
            (VERSION, 0) => reader.end().map(|()| Self::Open),
            (VERSION, 1) => Some(Self::Command {
                session: reader.u64()?,
                sequence: reader.u64()?,
                acknowledged: reader.u64()?,
                command: payload.slice(HEADER..),
            }),
            _ => None,
        }
    }
}

/// The answer to a [`Request`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Answer {
    /// The state machine's reply. A retry gets the original one.
    Done(Bytes),
    /// A session was opened with this id.
    Opened(u64),
    /// The session was never opened or has expired. The command was not applied now, but an earlier attempt
    /// may have been.
    UnknownSession,
    /// The answer was acknowledged and discarded. The command was not applied again.
    Forgotten,
    /// The command is more than [`AHEAD`](super::AHEAD) past the last acknowledged one, and was not applied.
    TooFarAhead,
    /// The payload is not a valid request, and was not applied.
    Malformed,
}

impl From<Answer> for Bytes {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Done(reply) => [&[VERSION, 0][..], &reply[..]].concat().into(),
            Answer::Opened(session) => [&[VERSION, 1][..], &session.to_le_bytes()[..]].concat().into(),
            Answer::UnknownSession => Self::from_static(&[VERSION, 2]),
            Answer::Forgotten => Self::from_static(&[VERSION, 3]),
            Answer::TooFarAhead => Self::from_static(&[VERSION, 4]),
            Answer::Malformed => Self::from_static(&[VERSION, 5]),
        }
    }
}

impl TryFrom<Bytes> for Answer {
    type Error = String;

    fn try_from(bytes: Bytes) -> Result<Self, String> {
        match *bytes {
            [VERSION, 0, ..] => Ok(Self::Done(bytes.slice(2..))),
            [VERSION, 1, ref session @ ..] => {
                let session = session.try_into().map_err(|_| "a session id must have eight bytes")?;
                Ok(Self::Opened(u64::from_le_bytes(session)))
            }
            [VERSION, 2] => Ok(Self::UnknownSession),
            [VERSION, 3] => Ok(Self::Forgotten),
            [VERSION, 4] => Ok(Self::TooFarAhead),
            [VERSION, 5] => Ok(Self::Malformed),
            [VERSION, kind, ..] => Err(format!("unknown answer kind {kind}")),
            [version, ..] => {
                Err(format!("the answer has unsupported version {version} (expected {VERSION})"))
            }
            [] => Err("the answer is empty".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_round_trip() {
        let command = Bytes::from_static(b"command");
        let command = Request::Command { session: 1, sequence: 2, acknowledged: 3, command };
        for request in [Request::Open, command] {
            assert_eq!(Request::decode(&request.encode()), Some(request));
        }
        for bytes in [&b""[..], b"\x01", b"\x02\x00", b"\x01\x00\x00", b"\x01\x01\x00", b"\x01\x02"] {
            assert_eq!(Request::decode(&Bytes::from_static(bytes)), None, "{bytes:?}");
        }
    }

    #[test]
    fn answers_round_trip() {
        let answers = [
            Answer::Done(Bytes::from_static(b"reply")),
            Answer::Done(Bytes::new()),
            Answer::Opened(77),
            Answer::UnknownSession,
            Answer::Forgotten,
            Answer::TooFarAhead,
            Answer::Malformed,
        ];
        for answer in answers {
            assert_eq!(Answer::try_from(Bytes::from(answer.clone())), Ok(answer));
        }
        for bytes in [&b""[..], b"\x02\x00", b"\x01", b"\x01\x01\x00", b"\x01\x02\x00", b"\x01\x09"] {
            assert!(Answer::try_from(Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }
}
