//! The session table: open sessions and their cached replies. Its contents depend only on the log.

use alloc::{collections::BTreeMap, vec::Vec};
use core::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::wire::SessionId;
use crate::{Sink, Source, StateError};

/// The first bytes of a snapshot with sessions.
const MAGIC: &[u8; 4] = b"qses";

/// The version of the snapshot format.
const VERSION: u8 = 1;

/// The upper bounds of [`Limits::outstanding`] and [`Limits::sessions`].
const MAX_OUTSTANDING: u32 = 65_536;
const MAX_SESSIONS: u32 = 1 << 24;

/// Resource limits for sessions.
///
/// The limits are replicated state. All nodes of a group must start with the same values, and keep starting
/// with them while their log goes back to index 1. Change them with
/// [`Command::Configure`](super::Command::Configure). A snapshot carries its own limits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Limits {
    /// The maximum number of sessions; beyond it, the least recently used one is evicted. From 1 to
    /// 16,777,216; default 4,096.
    pub sessions: u32,
    /// How far a sequence number may be ahead of the acknowledged one, which bounds a session's cached
    /// replies. From 1 to 65,536; default 256.
    pub outstanding: u32,
    /// The size of a session's cached replies at which further commands are rejected until the client
    /// acknowledges some. The oldest unacknowledged command is always accepted, so a session holds at most
    /// this much plus two replies. At least 1; default 1 MiB.
    pub reply_bytes: u64,
    /// How long a session may be unused before it expires, measured by the highest timestamp in any command.
    /// A client whose clock is ahead by more than this expires all other sessions. A whole number of
    /// milliseconds, at least 1; default `None`, which means never.
    pub idle: Option<Duration>,
}

/// A field of [`Limits`] is out of range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("session setting {field} is {value}, but must be {rule}")]
pub struct LimitsError {
    /// The field's name.
    pub field: &'static str,
    /// Its value: bytes, milliseconds or a count.
    pub value: u64,
    /// The allowed range.
    pub rule: &'static str,
}

/// An error from restoring the session table from a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The snapshot does not start with a session table.
    #[error("not a snapshot of a state machine with sessions")]
    Foreign,
    /// The format version is unknown.
    #[error("unknown version {0} of the session snapshot format; this release supports version 1")]
    Version(u8),
    /// The snapshot ends inside the table.
    #[error("the session table is truncated")]
    Short,
    /// The table is inconsistent.
    #[error("the session table is damaged: {0}")]
    Damaged(&'static str),
}

/// All sessions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Table {
    limits: Limits,
    /// The highest timestamp in any command.
    clock: u64,
    sessions: BTreeMap<SessionId, Session>,
    /// Sessions by the index of their last use. An entry names at most one session, so the keys are unique.
    /// The clock is monotonic, so this is also the order of `seen`.
    by_use: BTreeMap<u64, SessionId>,
    /// The sum of the hashes of all sessions and cached replies.
    sum: u64,
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Session {
    /// The index of the last entry that named it.
    used: u64,
    /// The clock at that entry.
    seen: u64,
    /// Replies up to this sequence number have been dropped.
    acknowledged: u64,
    /// The cached replies, by sequence number.
    replies: BTreeMap<u64, Bytes>,
    /// The total size of `replies`.
    bytes: u64,
}

/// The result of looking up a command.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Lookup {
    UnknownSession,
    Stale,
    TooFarAhead,
    Full,
    /// The command was already applied, with this reply.
    Duplicate(Bytes),
    /// The command must be applied and then [recorded](Table::record).
    New,
}

impl Default for Limits {
    fn default() -> Self {
        Self { sessions: 4096, outstanding: 256, reply_bytes: 1 << 20, idle: None }
    }
}

impl Limits {
    /// Checks that every field is in range.
    ///
    /// # Errors
    /// The first field that is out of range.
    pub fn validate(&self) -> Result<(), LimitsError> {
        let require = |is_valid: bool, field, value, rule| {
            if is_valid { Ok(()) } else { Err(LimitsError { field, value, rule }) }
        };

        let in_range = (1..=MAX_SESSIONS).contains(&self.sessions);
        require(in_range, "sessions", self.sessions.into(), "from 1 to 16,777,216")?;

        let in_range = (1..=MAX_OUTSTANDING).contains(&self.outstanding);
        require(in_range, "outstanding", self.outstanding.into(), "from 1 to 65,536")?;

        require(self.reply_bytes > 0, "reply_bytes", self.reply_bytes, "at least 1")?;

        // The idle time is encoded in milliseconds, with 0 for `None`.
        let is_encodable =
            self.idle.is_none_or(|idle| idle.subsec_nanos().is_multiple_of(1_000_000) && !idle.is_zero());
        require(is_encodable, "idle (ms)", self.idle_ms(), "at least 1 ms, in whole ms")
    }

    /// Returns 0 if sessions never expire.
    fn idle_ms(&self) -> u64 {
        self.idle.map_or(0, |idle| u64::try_from(idle.as_millis()).unwrap_or(u64::MAX))
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u32_le(self.sessions);
        out.put_u32_le(self.outstanding);
        out.put_u64_le(self.reply_bytes);
        out.put_u64_le(self.idle_ms());
    }
}

impl Table {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, clock: 0, sessions: BTreeMap::new(), by_use: BTreeMap::new(), sum: 0 }
    }

    pub(super) const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the number of sessions.
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns a hash that is equal for equal tables.
    pub(super) fn hash(&self) -> u64 {
        let Limits { sessions, outstanding, reply_bytes, .. } = self.limits;
        let idle = self.limits.idle_ms();
        mix(&[sessions.into(), outstanding.into(), reply_bytes, idle, self.clock, self.sum])
    }

    /// Advances the clock to `time` and expires idle sessions.
    pub(super) fn advance(&mut self, time: u64) {
        let is_first_timestamp = self.clock == 0 && time > 0;
        if is_first_timestamp {
            self.start_clock(time);
        }
        self.clock = self.clock.max(time);

        self.expire_idle();
    }

    /// Ends the sessions that have been unused for longer than [`Limits::idle`].
    fn expire_idle(&mut self) {
        if self.limits.idle.is_none() {
            return;
        }

        let max_idle = self.limits.idle_ms();
        while let Some((_, &oldest)) = self.by_use.first_key_value() {
            let seen = self.sessions.get(&oldest).map_or(0, |session| session.seen);
            // `by_use` is in the order of `seen`, so no later session has been idle for longer.
            if self.clock.saturating_sub(seen) <= max_idle {
                return;
            }
            self.end(oldest);
        }
    }

    /// Handles the first timestamp in the log. Idle time counts from here.
    fn start_clock(&mut self, time: u64) {
        self.clock = time;
        for (id, session) in &mut self.sessions {
            self.sum = self.sum.wrapping_sub(session_hash(*id, session));
            session.seen = time;
            self.sum = self.sum.wrapping_add(session_hash(*id, session));
        }
    }

    /// Registers a session for the entry at `index`.
    pub(super) fn register(&mut self, index: u64) -> SessionId {
        let id = SessionId(index);
        let session = Session { used: index, seen: self.clock, ..Session::default() };
        self.sum = self.sum.wrapping_add(session_hash(id, &session));
        self.sessions.insert(id, session);
        self.by_use.insert(index, id);

        self.evict_excess();
        id
    }

    /// Looks up the command of the entry at `index`, marks its session as used and drops acknowledged
    /// replies.
    pub(super) fn find(&mut self, index: u64, id: SessionId, seq: u64, acknowledged: u64) -> Lookup {
        let Some(session) = self.sessions.get_mut(&id) else { return Lookup::UnknownSession };

        // The session's hash covers the fields that change here, so take it out of the sum until they have.
        self.sum = self.sum.wrapping_sub(session_hash(id, session));
        self.by_use.remove(&session.used);
        self.by_use.insert(index, id);
        session.used = index;
        session.seen = self.clock;

        // The client will not ask again for a reply that it has acknowledged (dissertation 6.3).
        if acknowledged > session.acknowledged {
            session.acknowledged = acknowledged;
            while let Some(oldest) = session.replies.first_entry() {
                if *oldest.key() > acknowledged {
                    break;
                }
                let (seq, reply) = oldest.remove_entry();
                session.bytes = session.bytes.saturating_sub(reply.len() as u64);
                self.sum = self.sum.wrapping_sub(reply_hash(id, seq, &reply));
            }
        }
        self.sum = self.sum.wrapping_add(session_hash(id, session));

        session.classify(seq, &self.limits)
    }

    /// Caches the reply to a newly applied command.
    pub(super) fn record(&mut self, id: SessionId, seq: u64, reply: Bytes) {
        let Some(session) = self.sessions.get_mut(&id) else { return };
        self.sum = self.sum.wrapping_add(reply_hash(id, seq, &reply));
        session.bytes = session.bytes.saturating_add(reply.len() as u64);
        session.replies.insert(seq, reply);
    }

    /// Removes a session if it exists.
    pub(super) fn end(&mut self, id: SessionId) {
        let Some(session) = self.sessions.remove(&id) else { return };
        self.by_use.remove(&session.used);

        self.sum = self.sum.wrapping_sub(session_hash(id, &session));
        for (seq, reply) in &session.replies {
            self.sum = self.sum.wrapping_sub(reply_hash(id, *seq, reply));
        }
    }

    /// Replaces the limits and enforces them.
    pub(super) fn configure(&mut self, limits: Limits) {
        self.limits = limits;
        self.evict_excess();
        self.expire_idle();
    }

    /// Ends the least recently used sessions, until at most [`Limits::sessions`] remain.
    fn evict_excess(&mut self) {
        while self.sessions.len() > self.limits.sessions as usize {
            let Some((_, &oldest)) = self.by_use.first_key_value() else { return };
            self.end(oldest);
        }
    }

    /// Writes the limits and the clock, and then each session followed by its cached replies.
    pub(super) fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        let mut head = BytesMut::new();
        head.put_slice(MAGIC);
        head.put_u8(VERSION);
        self.limits.put(&mut head);
        head.put_u64_le(self.clock);
        head.put_u32_le(self.sessions.len() as u32);
        out.put(&head)?;

        for (id, session) in &self.sessions {
            let Session { used, seen, acknowledged, replies, bytes: _ } = session;
            head.clear();
            for number in [id.0, *used, *seen, *acknowledged] {
                head.put_u64_le(number);
            }
            head.put_u32_le(replies.len() as u32);
            out.put(&head)?;

            for (seq, reply) in replies {
                head.clear();
                head.put_u64_le(*seq);
                head.put_u32_le(reply.len() as u32);
                out.put(&head)?;
                out.put(reply)?;
            }
        }
        Ok(())
    }

    /// Reads what [`Table::write`] wrote, and leaves `from` positioned after it.
    pub(super) fn read(from: &mut dyn Source) -> Result<Self, StateError> {
        let mut from = Reader(from);
        let magic = from.array::<4>()?;
        if magic != *MAGIC {
            return Err(SnapshotError::Foreign.into());
        }
        let [version] = from.array()?;
        if version != VERSION {
            return Err(SnapshotError::Version(version).into());
        }

        let sessions = from.u32()?;
        let outstanding = from.u32()?;
        let reply_bytes = from.u64()?;
        let idle_ms = from.u64()?;
        let idle = (idle_ms > 0).then(|| Duration::from_millis(idle_ms));
        let limits = Limits { sessions, outstanding, reply_bytes, idle };
        limits.validate()?;

        let clock = from.u64()?;
        let count = from.u32()?;
        check(count <= sessions, "more sessions than the limit")?;

        let mut table = Self { clock, ..Self::new(limits) };
        for _ in 0..count {
            table.read_session(&mut from)?;
        }
        Ok(table)
    }

    fn read_session(&mut self, from: &mut Reader<'_>) -> Result<(), StateError> {
        let id = SessionId(from.u64()?);
        let used = from.u64()?;
        let seen = from.u64()?;
        let acknowledged = from.u64()?;
        let mut session = Session { used, seen, acknowledged, ..Session::default() };

        let in_order = self.sessions.last_key_value().is_none_or(|(last, _)| *last < id);
        check(in_order, "sessions out of order")?;
        // A session's id is the index of its first use, and the clock never goes back.
        let is_possible_use = used >= id.0 && seen <= self.clock;
        check(is_possible_use, "a session used before it was registered")?;
        let displaced = self.by_use.insert(used, id);
        check(displaced.is_none(), "two sessions used by one entry")?;

        let count = from.u32()?;
        check(count <= MAX_OUTSTANDING, "more replies than the limit")?;
        for _ in 0..count {
            let seq = from.u64()?;
            let len = from.u32()?;
            let prev_seq = session.replies.last_key_value().map_or(acknowledged, |(last, _)| *last);
            check(seq > prev_seq, "replies out of order")?;

            let reply = from.bytes(len)?;
            self.sum = self.sum.wrapping_add(reply_hash(id, seq, &reply));
            session.bytes = session.bytes.saturating_add(len.into());
            session.replies.insert(seq, reply);
        }

        self.sum = self.sum.wrapping_add(session_hash(id, &session));
        self.sessions.insert(id, session);
        Ok(())
    }
}

impl Session {
    /// Decides what to do with this session's command `seq`.
    fn classify(&self, seq: u64, limits: &Limits) -> Lookup {
        if seq <= self.acknowledged {
            return Lookup::Stale;
        }
        if let Some(reply) = self.replies.get(&seq) {
            return Lookup::Duplicate(reply.clone());
        }

        let ahead = seq.saturating_sub(self.acknowledged);
        if ahead > u64::from(limits.outstanding) {
            return Lookup::TooFarAhead;
        }

        // Always accept the oldest unacknowledged command. The client acknowledges in order, so it would
        // otherwise be stuck.
        let is_oldest = ahead == 1;
        let is_full = self.bytes >= limits.reply_bytes;
        if is_full && !is_oldest {
            return Lookup::Full;
        }
        Lookup::New
    }
}

fn check(ok: bool, why: &'static str) -> Result<(), SnapshotError> {
    if ok { Ok(()) } else { Err(SnapshotError::Damaged(why)) }
}

struct Reader<'a>(&'a mut dyn Source);

impl Reader<'_> {
    /// Fills all of `out`, or fails if the source ends first.
    fn fill(&mut self, out: &mut [u8]) -> Result<(), StateError> {
        let mut at = 0;
        while let Some(rest) = out.get_mut(at..).filter(|rest| !rest.is_empty()) {
            match self.0.read(rest)? {
                0 => return Err(SnapshotError::Short.into()),
                read => at = at.saturating_add(read),
            }
        }
        Ok(())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], StateError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn u32(&mut self) -> Result<u32, StateError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    fn u64(&mut self) -> Result<u64, StateError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Allocates in steps, so that a corrupt length cannot exhaust memory.
    fn bytes(&mut self, len: u32) -> Result<Bytes, StateError> {
        const STEP: usize = 64 << 10;

        let len = len as usize;
        let mut bytes = Vec::with_capacity(len.min(STEP));
        while bytes.len() < len {
            let at = bytes.len();
            bytes.resize(len.min(at.saturating_add(STEP)), 0);
            self.fill(bytes.get_mut(at..).unwrap_or_default())?;
        }
        Ok(bytes.into())
    }
}

fn session_hash(id: SessionId, session: &Session) -> u64 {
    mix(&[1, id.0, session.used, session.seen, session.acknowledged])
}

fn reply_hash(id: SessionId, seq: u64, reply: &[u8]) -> u64 {
    let (chunks, rest) = reply.as_chunks::<8>();
    let mut last = [0; 8];
    for (to, from) in last.iter_mut().zip(rest) {
        *to = *from;
    }

    let chunks_hash = chunks.iter().fold(0, |hash, chunk| step(hash, u64::from_le_bytes(*chunk)));
    mix(&[2, id.0, seq, reply.len() as u64, chunks_hash, u64::from_le_bytes(last)])
}

/// Hashes a sequence of numbers. The result is stable across platforms and releases.
pub(super) fn mix(numbers: &[u64]) -> u64 {
    numbers.iter().fold(0, |hash, number| step(hash, *number))
}

/// Uses the splitmix64 finalizer, in which every input bit affects every output bit.
const fn step(hash: u64, number: u64) -> u64 {
    let mut z = (hash ^ number).wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    (z ^ (z >> 31)).rotate_left(17)
}
