//! A simple reference model of client sessions (X1).

use std::collections::BTreeMap;

use quorate_core::Entry;

use super::{
    machine::Replica,
    request::{Answer, Request},
    sessions::AHEAD,
};

/// Follows the committed log and computes the expected answer to each entry.
///
/// It shares only the request format with [`Sessions`](super::Sessions). It keeps every answer while its
/// session is open, and scans all sessions to find the one to expire.
#[derive(Debug)]
pub(crate) struct SessionOracle {
    machine: Box<dyn Replica>,
    limit: usize,
    /// Each session's id, last use and acknowledged sequence number.
    sessions: Vec<(u64, u64, u64)>,
    answered: BTreeMap<(u64, u64), Answer>,
}

impl SessionOracle {
    /// Creates an oracle for at most `limit` sessions around `machine`.
    #[must_use]
    pub(crate) fn new(machine: Box<dyn Replica>, limit: u32) -> Self {
        let limit = limit.max(1) as usize;
        Self { machine, limit, sessions: Vec::new(), answered: BTreeMap::new() }
    }

    /// Applies the next log entry and returns its expected answer.
    pub(crate) fn expect(&mut self, entry: &Entry) -> Answer {
        let index = entry.id.index.0;
        let (name, sequence, acknowledged, command) = match Request::decode(&entry.payload) {
            None => return Answer::Malformed,
            Some(Request::Open) => {
                if self.sessions.len() == self.limit {
                    self.expire();
                }
                self.sessions.push((index, index, 0));
                return Answer::Opened(index);
            }
            Some(Request::Command { session, sequence, acknowledged, command }) => {
                (session, sequence, acknowledged, command)
            }
        };
        let Some(session) = self.sessions.iter_mut().find(|session| session.0 == name) else {
            return Answer::UnknownSession;
        };
        session.1 = index;
        session.2 = session.2.max(acknowledged);
        if sequence <= session.2 {
            return Answer::Forgotten;
        }
        if sequence - session.2 > AHEAD {
            return Answer::TooFarAhead;
        }
        let machine = &mut self.machine;
        let answer = self.answered.entry((name, sequence)).or_insert_with(|| {
            let entry = Entry { payload: command, ..*entry };
            Answer::Done(machine.apply(&entry))
        });
        answer.clone()
    }

    /// Returns the state machine in its expected state.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn machine(&self) -> &dyn Replica {
        &*self.machine
    }

    fn expire(&mut self) {
        let oldest = self.sessions.iter().enumerate().min_by_key(|(_, (_, used, _))| *used);
        if let Some(at) = oldest.map(|(at, _)| at) {
            let (name, ..) = self.sessions.remove(at);
            self.answered.retain(|(session, _), _| *session != name);
        }
    }
}
