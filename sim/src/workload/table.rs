//! The session table: open sessions and their cached replies.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{codec::Reader, machine::fingerprint};
use crate::report::digest::Digest;

/// How far a command may be ahead of its client's acknowledgements. This bounds a session's cached replies.
pub const AHEAD: u64 = 64;

/// A session.
#[derive(Clone, Debug, Default)]
struct Session {
    /// The index of the last entry that used the session.
    used: u64,
    /// Replies up to this sequence number have been discarded.
    acknowledged: u64,
    /// The remaining replies, by sequence number.
    replies: BTreeMap<u64, Bytes>,
}

/// The result of looking up a command.
#[derive(Debug)]
pub(super) enum Found {
    UnknownSession,
    Forgotten,
    TooFarAhead,
    /// It was already applied, with this reply.
    Before(Bytes),
    /// It was never applied.
    Never,
}

/// All sessions. The contents and the order of expiry depend only on the log.
#[derive(Clone, Debug)]
pub(super) struct Table {
    /// Maximum number of sessions. At the limit, the least recently used one expires.
    limit: u32,
    sessions: BTreeMap<u64, Session>,
    /// Session ids by index of last use, which is unique because an entry uses at most one session.
    by_use: BTreeMap<u64, u64>,
    /// The sum of the hashes of all sessions and replies.
    sum: u64,
}

impl Table {
    pub(super) fn new(limit: u32) -> Self {
        Self { limit: limit.max(1), sessions: BTreeMap::new(), by_use: BTreeMap::new(), sum: 0 }
    }

    pub(super) fn digest(&self) -> u64 {
        fingerprint(&(self.limit, self.sum))
    }

    /// Returns the number of open sessions.
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    /// The entry at `index` opens a session.
    pub(super) fn open(&mut self, index: u64) {
        while self.sessions.len() >= self.limit as usize {
            let Some((_, oldest)) = self.by_use.pop_first() else { break };
            self.drop_session(oldest);
        }
        let session = Session { used: index, ..Session::default() };
        self.sum = self.sum.wrapping_add(head(index, &session));
        self.sessions.insert(index, session);
        self.by_use.insert(index, index);
    }

    /// Looks up the command in the entry at `index`, and records the use of its session.
    pub(super) fn find(&mut self, index: u64, session: u64, sequence: u64, acknowledged: u64) -> Found {
        let Some(found) = self.sessions.get_mut(&session) else { return Found::UnknownSession };
        self.sum = self.sum.wrapping_sub(head(session, found));
        self.by_use.remove(&found.used);
        self.by_use.insert(index, session);
        found.used = index;
        if acknowledged > found.acknowledged {
            found.acknowledged = acknowledged;
            while let Some(first) = found.replies.first_entry().filter(|first| *first.key() <= acknowledged) {
                let (sequence, reply) = first.remove_entry();
                self.sum = self.sum.wrapping_sub(line(session, sequence, &reply));
            }
        }
        self.sum = self.sum.wrapping_add(head(session, found));
        if sequence <= found.acknowledged {
            return Found::Forgotten;
        }
        if sequence - found.acknowledged > AHEAD {
            return Found::TooFarAhead;
        }
        found.replies.get(&sequence).map_or(Found::Never, |reply| Found::Before(reply.clone()))
    }

    /// Caches the reply to a newly applied command.
    pub(super) fn record(&mut self, session: u64, sequence: u64, reply: Bytes) {
        let Some(found) = self.sessions.get_mut(&session) else { return };
        self.sum = self.sum.wrapping_add(line(session, sequence, &reply));
        found.replies.insert(sequence, reply);
    }

    fn drop_session(&mut self, session: u64) {
        let Some(dropped) = self.sessions.remove(&session) else { return };
        self.sum = self.sum.wrapping_sub(head(session, &dropped));
        for (sequence, reply) in &dropped.replies {
            self.sum = self.sum.wrapping_sub(line(session, *sequence, reply));
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let short = |n: usize| (n as u32).to_le_bytes();
        out.extend_from_slice(&self.limit.to_le_bytes());
        out.extend_from_slice(&short(self.sessions.len()));
        for (name, Session { used, acknowledged, replies }) in &self.sessions {
            for number in [name, used, acknowledged] {
                out.extend_from_slice(&number.to_le_bytes());
            }
            out.extend_from_slice(&short(replies.len()));
            for (sequence, reply) in replies {
                out.extend_from_slice(&sequence.to_le_bytes());
                out.extend_from_slice(&short(reply.len()));
                out.extend_from_slice(reply);
            }
        }
    }

    /// Decodes a table, or returns `None` if [`Table::encode`] could not have written these bytes.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Option<Self> {
        let limit = reader.u32().filter(|limit| *limit > 0)?;
        let mut table = Self::new(limit);
        let count = reader.u32().filter(|count| *count <= limit)?;
        let mut uses = BTreeSet::new();
        for _ in 0..count {
            let name = reader.u64()?;
            let mut session =
                Session { used: reader.u64()?, acknowledged: reader.u64()?, replies: BTreeMap::new() };
            let in_order = table.sessions.last_key_value().is_none_or(|(last, _)| *last < name);
            if !in_order || session.used < name || !uses.insert(session.used) {
                return None;
            }
            for _ in 0..reader.u32()? {
                let sequence = reader.u64()?;
                let len = reader.u32()?;
                let reply = Bytes::copy_from_slice(reader.bytes(len as usize)?);
                let in_order = session.replies.last_key_value().is_none_or(|(last, _)| *last < sequence);
                let open = sequence > session.acknowledged && sequence - session.acknowledged <= AHEAD;
                if !in_order || !open {
                    return None;
                }
                table.sum = table.sum.wrapping_add(line(name, sequence, &reply));
                session.replies.insert(sequence, reply);
            }
            table.sum = table.sum.wrapping_add(head(name, &session));
            table.by_use.insert(session.used, name);
            table.sessions.insert(name, session);
        }
        Some(table)
    }
}

fn head(name: u64, session: &Session) -> u64 {
    fingerprint(&(name, session.used, session.acknowledged))
}

fn line(name: u64, sequence: u64, reply: &[u8]) -> u64 {
    fingerprint(&(name, sequence, Digest::of(reply), true))
}
