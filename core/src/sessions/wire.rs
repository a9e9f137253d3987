//! The encoding of session commands and replies: a version, a kind and a body. Numbers are little-endian.
//!
//! | command | reply |
//! | --- | --- |
//! | `1`, `0` (register), time | `1`, `0` (applied), the inner reply |
//! | `1`, `1` (expire), session, time | `1`, `1` (registered), session, how many may be outstanding (4 bytes) |
//! | `1`, `2` (apply), session, seq, acknowledged, time, the inner command | `1`, then one of: `2` (expired), `3` (unknown session), `4` (stale), `5` (too far ahead), `6` (full), `7` (configured), `8` (malformed) |
//! | `1`, `3` (configure), sessions (4), outstanding (4), bytes, idle in ms | |

use core::{fmt, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::table::Limits;

/// The version of the encoding.
const VERSION: u8 = 1;

/// The bytes before an inner command: version, kind, session, seq, acknowledged and time.
const APPLY_HEADER: usize = 2 + 4 * 8;

/// The kind byte of a [`Command`].
mod command_kind {
    pub(super) const REGISTER: u8 = 0;
    pub(super) const EXPIRE: u8 = 1;
    pub(super) const APPLY: u8 = 2;
    pub(super) const CONFIGURE: u8 = 3;
}

/// The kind byte of a [`Reply`].
mod reply_kind {
    pub(super) const APPLIED: u8 = 0;
    pub(super) const REGISTERED: u8 = 1;
    pub(super) const EXPIRED: u8 = 2;
    pub(super) const UNKNOWN_SESSION: u8 = 3;
    pub(super) const STALE: u8 = 4;
    pub(super) const TOO_FAR_AHEAD: u8 = 5;
    pub(super) const FULL: u8 = 6;
    pub(super) const CONFIGURED: u8 = 7;
    pub(super) const MALFORMED: u8 = 8;
}

/// Identifies a session. It is the index of the entry that registered the session, so it is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SessionId(pub u64);

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// A command for [`Sessions`](super::Sessions).
///
/// Every command except `Configure` carries a timestamp in milliseconds since an epoch that all clients
/// share, or 0 for none. Timestamps matter only if [`Limits::idle`] is set.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Command {
    /// Opens a session. Registering twice is harmless, because unused sessions are evicted first.
    Register {
        /// The client's timestamp.
        time: u64,
    },
    /// Ends a session.
    Expire {
        /// The session.
        session: SessionId,
        /// The client's timestamp.
        time: u64,
    },
    /// Applies a command, unless it is a duplicate.
    Apply {
        /// The session.
        session: SessionId,
        /// The sequence number, from 1. A retry reuses it, and no other command may.
        seq: u64,
        /// The client needs no more replies up to this sequence number. Must be below every `seq` that it
        /// still waits for.
        acknowledged: u64,
        /// The client's timestamp.
        time: u64,
        /// The command for the wrapped state machine.
        command: Bytes,
    },
    /// Replaces the limits. Sessions that exceed them end.
    Configure(Limits),
}

/// The reply to a [`Command`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Reply {
    /// The wrapped state machine's reply, which is the cached one for a retry.
    Applied(Bytes),
    /// The session is open.
    Registered {
        /// The new session.
        session: SessionId,
        /// How far a `seq` may be ahead of `acknowledged`.
        outstanding: u32,
    },
    /// The session was ended on request, or did not exist.
    Expired,
    /// The session was never registered or has expired. The command was not applied now and will not be
    /// later. Whether an earlier attempt was applied is unknown.
    UnknownSession,
    /// The client already acknowledged this command, so its reply is gone. It was not applied again.
    Stale,
    /// The sequence number is too far ahead of the acknowledged one. The command was not applied.
    TooFarAhead,
    /// The session's unacknowledged replies are too large. The command was not applied.
    Full,
    /// The new limits are in effect.
    Configured,
    /// The entry could not be decoded, and was not applied.
    Malformed,
}

/// An error from decoding a [`Command`] or a [`Reply`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WireError {
    /// The input is truncated.
    #[error("the input is empty or truncated")]
    Short,
    /// The input has trailing bytes.
    #[error("{0} unexpected trailing bytes")]
    Long(usize),
    /// The version is unknown.
    #[error("unknown version {0} of the session command format; this release supports version 1")]
    Version(u8),
    /// The kind is unknown.
    #[error("unknown kind {found}; this release supports {known}")]
    Kind {
        /// The kind found.
        found: u8,
        /// The known kinds.
        known: &'static str,
    },
    /// The limits are invalid.
    #[error("{0}")]
    Limits(#[from] super::table::LimitsError),
}

impl From<Command> for Bytes {
    fn from(command: Command) -> Self {
        let mut out = BytesMut::with_capacity(APPLY_HEADER);
        out.put_u8(VERSION);

        match command {
            Command::Register { time } => {
                out.put_u8(command_kind::REGISTER);
                out.put_u64_le(time);
            }
            Command::Expire { session, time } => {
                out.put_u8(command_kind::EXPIRE);
                out.put_u64_le(session.0);
                out.put_u64_le(time);
            }
            Command::Apply { session, seq, acknowledged, time, command } => {
                out.reserve(APPLY_HEADER.saturating_add(command.len()));
                out.put_u8(command_kind::APPLY);
                for number in [session.0, seq, acknowledged, time] {
                    out.put_u64_le(number);
                }
                out.put_slice(&command);
            }
            Command::Configure(limits) => {
                out.put_u8(command_kind::CONFIGURE);
                limits.put(&mut out);
            }
        }

        out.freeze()
    }
}

impl TryFrom<Bytes> for Command {
    type Error = WireError;

    /// The inner command points into `bytes`.
    fn try_from(mut bytes: Bytes) -> Result<Self, WireError> {
        let kind = take_kind(&mut bytes)?;
        let command = match kind {
            command_kind::REGISTER => Self::Register { time: take_u64(&mut bytes)? },
            command_kind::EXPIRE => {
                let session = SessionId(take_u64(&mut bytes)?);
                let time = take_u64(&mut bytes)?;
                Self::Expire { session, time }
            }
            command_kind::APPLY => {
                let session = SessionId(take_u64(&mut bytes)?);
                let seq = take_u64(&mut bytes)?;
                let acknowledged = take_u64(&mut bytes)?;
                let time = take_u64(&mut bytes)?;
                // The inner command is all that remains, so no bytes can trail it.
                return Ok(Self::Apply { session, seq, acknowledged, time, command: bytes });
            }
            command_kind::CONFIGURE => Self::Configure(take_limits(&mut bytes)?),
            found => {
                let known = "0 (register), 1 (expire), 2 (apply), 3 (configure)";
                return Err(WireError::Kind { found, known });
            }
        };

        check_end(&bytes)?;
        Ok(command)
    }
}

impl From<Reply> for Bytes {
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Applied(inner) => {
                let mut out = BytesMut::with_capacity(inner.len().saturating_add(2));
                out.put_slice(&[VERSION, reply_kind::APPLIED]);
                out.put_slice(&inner);
                out.freeze()
            }
            Reply::Registered { session, outstanding } => {
                let mut out = BytesMut::with_capacity(2 + 8 + 4);
                out.put_slice(&[VERSION, reply_kind::REGISTERED]);
                out.put_u64_le(session.0);
                out.put_u32_le(outstanding);
                out.freeze()
            }
            Reply::Expired => Self::from_static(&[VERSION, reply_kind::EXPIRED]),
            Reply::UnknownSession => Self::from_static(&[VERSION, reply_kind::UNKNOWN_SESSION]),
            Reply::Stale => Self::from_static(&[VERSION, reply_kind::STALE]),
            Reply::TooFarAhead => Self::from_static(&[VERSION, reply_kind::TOO_FAR_AHEAD]),
            Reply::Full => Self::from_static(&[VERSION, reply_kind::FULL]),
            Reply::Configured => Self::from_static(&[VERSION, reply_kind::CONFIGURED]),
            Reply::Malformed => Self::from_static(&[VERSION, reply_kind::MALFORMED]),
        }
    }
}

impl TryFrom<Bytes> for Reply {
    type Error = WireError;

    fn try_from(mut bytes: Bytes) -> Result<Self, WireError> {
        let kind = take_kind(&mut bytes)?;
        let reply = match kind {
            reply_kind::APPLIED => return Ok(Self::Applied(bytes)),
            reply_kind::REGISTERED => {
                let session = SessionId(take_u64(&mut bytes)?);
                let outstanding = take_u32(&mut bytes)?;
                Self::Registered { session, outstanding }
            }
            reply_kind::EXPIRED => Self::Expired,
            reply_kind::UNKNOWN_SESSION => Self::UnknownSession,
            reply_kind::STALE => Self::Stale,
            reply_kind::TOO_FAR_AHEAD => Self::TooFarAhead,
            reply_kind::FULL => Self::Full,
            reply_kind::CONFIGURED => Self::Configured,
            reply_kind::MALFORMED => Self::Malformed,
            found => return Err(WireError::Kind { found, known: "0 to 8" }),
        };

        check_end(&bytes)?;
        Ok(reply)
    }
}

/// Consumes the version and the kind, and returns the kind.
fn take_kind(bytes: &mut Bytes) -> Result<u8, WireError> {
    match bytes.as_ref() {
        [VERSION, kind, ..] => {
            let kind = *kind;
            bytes.advance(2);
            Ok(kind)
        }
        [VERSION] | [] => Err(WireError::Short),
        [version, ..] => Err(WireError::Version(*version)),
    }
}

fn take_limits(bytes: &mut Bytes) -> Result<Limits, WireError> {
    let sessions = take_u32(bytes)?;
    let outstanding = take_u32(bytes)?;
    let reply_bytes = take_u64(bytes)?;
    let idle_ms = take_u64(bytes)?;
    let idle = (idle_ms > 0).then(|| Duration::from_millis(idle_ms));

    let limits = Limits { sessions, outstanding, reply_bytes, idle };
    limits.validate()?;
    Ok(limits)
}

fn take_u64(bytes: &mut Bytes) -> Result<u64, WireError> {
    bytes.try_get_u64_le().map_err(|_| WireError::Short)
}

fn take_u32(bytes: &mut Bytes) -> Result<u32, WireError> {
    bytes.try_get_u32_le().map_err(|_| WireError::Short)
}

fn check_end(bytes: &Bytes) -> Result<(), WireError> {
    if bytes.is_empty() { Ok(()) } else { Err(WireError::Long(bytes.len())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_round_trip_and_reject_malformed_bytes() {
        let idle = Some(Duration::from_millis(1500));
        let limits = Limits { sessions: 9, outstanding: 8, reply_bytes: 7, idle };
        for command in [
            Command::Register { time: 5 },
            Command::Expire { session: SessionId(3), time: 6 },
            Command::Configure(limits),
            Command::Configure(Limits { idle: None, ..limits }),
        ] {
            let bytes = Bytes::from(command.clone());
            assert_eq!(Command::try_from(bytes.clone()), Ok(command));
            for len in 0..bytes.len() {
                assert_eq!(Command::try_from(bytes.slice(..len)), Err(WireError::Short), "{len} bytes");
            }
            let longer = Bytes::from([&bytes[..], b"x"].concat());
            assert_eq!(Command::try_from(longer), Err(WireError::Long(1)));
        }
        let (session, command) = (SessionId(1), Bytes::from_static(b"inner"));
        let apply = Command::Apply { session, seq: 2, acknowledged: 1, time: 4, command };
        let bytes = Bytes::from(apply.clone());
        assert_eq!(bytes.len(), APPLY_HEADER + 5);
        assert_eq!(Command::try_from(bytes.clone()), Ok(apply));
        assert_eq!(Command::try_from(bytes.slice(..APPLY_HEADER - 1)), Err(WireError::Short));
        assert_eq!(Command::try_from(Bytes::from_static(&[2, 0])), Err(WireError::Version(2)));
        let unknown = Command::try_from(Bytes::from_static(&[1, 4]));
        assert!(matches!(unknown, Err(WireError::Kind { found: 4, .. })), "{unknown:?}");
        let none = Bytes::from(Command::Configure(Limits { sessions: 0, ..limits }));
        assert!(matches!(Command::try_from(none), Err(WireError::Limits(_))));
    }

    #[test]
    fn replies_round_trip_and_reject_malformed_bytes() {
        for reply in [
            Reply::Applied(Bytes::from_static(b"reply")),
            Reply::Applied(Bytes::new()),
            Reply::Registered { session: SessionId(77), outstanding: 64 },
            Reply::Expired,
            Reply::UnknownSession,
            Reply::Stale,
            Reply::TooFarAhead,
            Reply::Full,
            Reply::Configured,
            Reply::Malformed,
        ] {
            assert_eq!(Reply::try_from(Bytes::from(reply.clone())), Ok(reply));
        }
        for bytes in [&b""[..], b"\x02\x00", b"\x01", b"\x01\x01\x00", b"\x01\x02\x00", b"\x01\x09"] {
            assert!(Reply::try_from(Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }
}
