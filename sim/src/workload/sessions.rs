//! Client sessions (dissertation, section 6.3), implemented by `quorate_core::sessions`.
//!
//! Simulated clients send [`Request`]s, whose encoding is part of the schedule format. This module translates
//! them to the core's commands, and its replies to [`Answer`]s.

use bytes::Bytes;
use quorate_core::{
    Entry, Frozen, LogId, Membership, Sink, Source, StateError, StateMachine,
    sessions::{self, Command, Limits, Reply, SessionId},
};

use super::{
    codec::{Reader, check_version},
    machine::{Replicated, State, fingerprint},
    request::{Answer, Request},
};

/// How far a command may be ahead of its client's acknowledgements. This bounds a session's cached replies.
pub(crate) const AHEAD: u64 = 64;

/// The version of the snapshot format.
const VERSION: u8 = 1;

/// Returns the limits for `sessions` sessions. Replies have no size limit, because [`Answer`] cannot report it.
pub(crate) fn limits(sessions: u32) -> Limits {
    Limits {
        sessions: sessions.clamp(1, 1 << 24),
        outstanding: AHEAD as u32,
        reply_bytes: u64::MAX,
        idle: None,
    }
}

/// Translates an entry that holds a [`Request`]. A malformed one stays malformed.
pub(crate) fn to_command(entry: &Entry) -> Entry {
    let command = Request::decode(&entry.payload).map(|request| match request {
        Request::Open => Command::Register { time: 0 },
        Request::Command { session, sequence, acknowledged, command } => {
            Command::Apply { session: SessionId(session), seq: sequence, acknowledged, time: 0, command }
        }
    });
    Entry { payload: command.map(Bytes::from).unwrap_or_default(), ..*entry }
}

/// Translates the reply to a translated entry. `None` stands for one that could not be decoded.
pub(crate) fn to_answer(reply: Option<Reply>) -> Answer {
    match reply {
        Some(Reply::Applied(reply)) => Answer::Done(reply),
        Some(Reply::Registered { session, .. }) => Answer::Opened(session.0),
        Some(Reply::UnknownSession) => Answer::UnknownSession,
        Some(Reply::Stale) => Answer::Forgotten,
        Some(Reply::TooFarAhead) => Answer::TooFarAhead,
        // No request causes the first three.
        Some(Reply::Expired | Reply::Full | Reply::Configured | Reply::Malformed) | None => Answer::Malformed,
    }
}

/// Wraps a [`Replicated`] state machine in [`quorate_core::sessions::Sessions`], so that a retried command is
/// applied only once.
///
/// A session's id is the index of the entry that opened it, and at the limit the least recently used session
/// expires. A client may have up to [`AHEAD`] commands in flight, in any order.
#[derive(Clone, Debug)]
pub(crate) struct Sessions<M> {
    limit: u32,
    /// The state machine until its first use. [`Sessions::new`] lacks the bound that wrapping it requires.
    unused: Option<M>,
    wrapped: Option<sessions::Sessions<Inner<M>>>,
}

impl<M> Sessions<M> {
    /// Wraps `machine`, allowing up to `limit` sessions (at least one).
    #[must_use]
    pub(crate) fn new(machine: M, limit: u32) -> Self {
        Self { limit, unused: Some(machine), wrapped: None }
    }

    /// Returns the inner state machine.
    #[must_use]
    pub(crate) const fn machine(&self) -> &M {
        let machine = match &self.wrapped {
            Some(wrapped) => &wrapped.machine().0,
            None => &self.unused,
        };
        machine.as_ref().expect("the state machine is either unused or wrapped")
    }

    /// Returns the number of open sessions.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn open(&self) -> usize {
        self.wrapped.as_ref().map_or(0, sessions::Sessions::open)
    }
}

impl<M: Replicated> Sessions<M> {
    fn wrap(machine: Option<M>, limit: u32) -> sessions::Sessions<Inner<M>> {
        sessions::Sessions::new(Inner(machine), limits(limit)).expect("valid limits and nothing applied")
    }

    fn wrapped(&mut self) -> &mut sessions::Sessions<Inner<M>> {
        self.wrapped.get_or_insert_with(|| Self::wrap(self.unused.take(), self.limit))
    }

    /// Calls `read` with the session table, which is empty before the first use.
    fn table<T>(&self, read: impl FnOnce(&sessions::Sessions<Inner<M>>) -> T) -> T {
        match &self.wrapped {
            Some(wrapped) => read(wrapped),
            None => read(&Self::wrap(None, self.limit)),
        }
    }
}

impl<M: Replicated> StateMachine for Sessions<M> {
    type Command = Bytes;
    type Reply = Answer;

    fn apply(&mut self, entry: &Entry) -> Answer {
        to_answer(Some(self.wrapped().apply(&to_command(entry))))
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.wrapped().membership(id, membership);
    }

    fn is_tidy(&self) -> bool {
        self.machine().is_tidy()
    }

    fn tidy(&mut self) {
        self.wrapped().tidy();
    }
}

/// A snapshot starts with the session table. Without it, a restored replica would apply a retry again.
impl<M: Replicated> Replicated for Sessions<M> {
    fn snapshot(&self) -> State {
        let mut table = Vec::new();
        let frozen = self.table(StateMachine::freeze).expect("`Inner` can always be frozen");
        frozen.write(&mut table).expect("writing to memory succeeds");
        let inner = self.machine().snapshot();
        let length = (table.len() as u32).to_le_bytes();
        inner.with_bytes([&[VERSION][..], &length[..], &table[..], &inner.bytes()[..]].concat())
    }

    fn restored(state: &State) -> Result<Self, String> {
        const DAMAGED: &str = "the snapshot's table of sessions is damaged";
        let bytes = state.bytes();
        let mut reader = Reader(bytes);
        check_version("the snapshot of sessions", reader.u8(), VERSION)?;
        let mut table = reader.u32().and_then(|length| reader.bytes(length as usize)).ok_or(DAMAGED)?;
        // The table brings its own limit.
        let mut sessions = Self::new(M::restored(&state.with_bytes(bytes.slice_ref(reader.0)))?, 1);
        sessions.wrapped().restore(&mut table).map_err(|why| format!("{DAMAGED}: {why}"))?;
        Ok(sessions)
    }

    fn digest(&self) -> u64 {
        fingerprint(&(self.table(StateMachine::state_hash).unwrap_or_default(), self.machine().digest()))
    }

    fn read(&self, query: &[u8]) -> Bytes {
        self.machine().read(query)
    }
}

/// Hides a state machine's state from the core's wrapper, whose snapshot and hash then cover only the table.
/// The state itself goes through [`Replicated`].
#[derive(Clone, Debug)]
struct Inner<M>(Option<M>);

impl<M: Replicated> StateMachine for Inner<M> {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.0.as_mut().map(|machine| machine.apply(entry).into()).unwrap_or_default()
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        if let Some(machine) = &mut self.0 {
            machine.membership(id, membership);
        }
    }

    fn tidy(&mut self) {
        if let Some(machine) = &mut self.0 {
            machine.tidy();
        }
    }

    fn state_hash(&self) -> Option<u64> {
        Some(0)
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        Some(Box::new(Empty))
    }

    fn restore(&mut self, _state: &mut dyn Source) -> Result<(), StateError> {
        Ok(())
    }
}

struct Empty;

impl Frozen for Empty {
    fn write(&self, _out: &mut dyn Sink) -> Result<(), StateError> {
        Ok(())
    }
}
