//! The client side of a session.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    request::{Answer, Request},
    sessions::AHEAD,
};

/// The client side of a session. It keeps unanswered commands so that they can be retried.
#[derive(Clone, Debug, Default)]
pub(crate) struct Client {
    session: Option<u64>,
    /// The last sequence number assigned.
    last: u64,
    waiting: BTreeMap<u64, Bytes>,
}

impl Client {
    /// Returns the session id, if a session is open.
    #[must_use]
    pub(crate) const fn session(&self) -> Option<u64> {
        self.session
    }

    /// Returns the sequence numbers of the unanswered commands.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> impl Iterator<Item = u64> {
        self.waiting.keys().copied()
    }

    /// Starts using a new session, and forgets the commands of the previous one.
    pub(crate) fn opened(&mut self, session: u64) {
        *self = Self { session: Some(session), ..Self::default() };
    }

    /// Registers a command, and returns its sequence number and encoded request. Returns `None` if no session
    /// is open or too many commands are unanswered.
    pub(crate) fn send(&mut self, command: Bytes) -> Option<(u64, Bytes)> {
        let next = self.last + 1;
        if self.session.is_none() || next - self.acknowledged() > AHEAD {
            return None;
        }
        self.last = next;
        self.waiting.insert(next, command);
        self.again(next).map(|request| (next, request))
    }

    /// Returns the encoded request for retrying an unanswered command.
    #[must_use]
    pub(crate) fn again(&self, sequence: u64) -> Option<Bytes> {
        let (session, command) = (self.session?, self.waiting.get(&sequence)?.clone());
        let acknowledged = self.acknowledged();
        Some(Request::Command { session, sequence, acknowledged, command }.encode())
    }

    /// Handles an answer. Only the first for each command counts, and an unknown session drops all commands.
    pub(crate) fn answered(&mut self, sequence: u64, answer: &Answer) {
        match answer {
            Answer::UnknownSession => *self = Self::default(),
            Answer::Done(_)
            | Answer::Opened(_)
            | Answer::Forgotten
            | Answer::TooFarAhead
            | Answer::Malformed => {
                self.waiting.remove(&sequence);
            }
        }
    }

    /// Returns the sequence number up to which all commands are answered.
    fn acknowledged(&self) -> u64 {
        self.waiting.first_key_value().map_or(self.last, |(first, _)| first - 1)
    }
}
