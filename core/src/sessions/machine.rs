//! The [`Sessions`] wrapper around a state machine.

use alloc::{boxed::Box, vec::Vec};

use bytes::Bytes;

use super::{
    table::{Limits, LimitsError, Lookup, Table, mix},
    wire::{Command, Reply},
};
use crate::{Entry, Frozen, LogId, Membership, PendingCheckpoint, Sink, Source, StateError, StateMachine};

/// Wraps a state machine so that each retried command is applied once. See the [module](super).
///
/// Differs from the dissertation: a client may have up to [`Limits::outstanding`] commands in flight, in any
/// order. Every reply is therefore cached until the client acknowledges it, not just the last one.
#[derive(Clone, Debug)]
pub struct Sessions<M> {
    machine: M,
    table: Table,
    /// Whether the table is saved in the state machine's checkpoints.
    checkpoints: bool,
}

/// An error from [`Sessions::new`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SessionsError {
    /// The state machine is durable, and has no checkpoint with a session table. It could apply a retry again.
    #[error(
        "sessions require an in-memory state machine, but this one persists its own state (applied up to \
         {applied}) without the session table: implement `begin_checkpoint` and `checkpoint_data`"
    )]
    Durable {
        /// The last entry that it reports as applied.
        applied: LogId,
    },
    /// The limits are invalid.
    #[error(transparent)]
    Limits(#[from] LimitsError),
}

impl<M: StateMachine> Sessions<M> {
    /// Wraps a fresh state machine, or one that resumes from a [checkpoint](StateMachine::begin_checkpoint) with its
    /// sessions and their limits.
    ///
    /// # Errors
    /// If the state machine is durable without such a checkpoint, or a limit is out of range.
    pub fn new(machine: M, limits: Limits) -> Result<Self, SessionsError> {
        limits.validate()?;

        let data = machine.checkpoint_data();
        let saved = data.as_ref().and_then(|data| Table::read(&mut &data[..]).ok());
        // A durable state would be ahead of a new table, and would apply a retry again.
        if saved.is_none() {
            Self::check_in_memory(&machine)?;
        }

        let table = saved.unwrap_or_else(|| Table::new(limits));
        Ok(Self { machine, table, checkpoints: data.is_some() })
    }

    /// Like [`StateMachine::apply`], but a new command reaches the state machine through `apply`.
    #[doc(hidden)]
    pub fn apply_with(&mut self, entry: &Entry, apply: impl FnOnce(&mut M, &Entry) -> Bytes) -> Reply {
        let index = entry.id.index.0;
        let Ok(command) = Command::try_from(entry.payload.clone()) else { return Reply::Malformed };

        match command {
            Command::Register { time } => {
                self.table.advance(time);
                let session = self.table.register(index);
                Reply::Registered { session, outstanding: self.table.limits().outstanding }
            }
            Command::Expire { session, time } => {
                self.table.advance(time);
                self.table.end(session);
                Reply::Expired
            }
            Command::Apply { session, seq, acknowledged, time, command } => {
                self.table.advance(time);
                let lookup = self.table.find(index, session, seq, acknowledged);

                match lookup {
                    Lookup::UnknownSession => Reply::UnknownSession,
                    Lookup::Stale => Reply::Stale,
                    Lookup::TooFarAhead => Reply::TooFarAhead,
                    Lookup::Full => Reply::Full,
                    // A retry gets the first attempt's reply, and is not applied again (dissertation 6.3).
                    Lookup::Duplicate(reply) => Reply::Applied(reply),
                    Lookup::New => {
                        let entry = Entry { payload: command, ..*entry };
                        let reply = apply(&mut self.machine, &entry);
                        self.table.record(session, seq, reply.clone());
                        Reply::Applied(reply)
                    }
                }
            }
            Command::Configure(limits) => {
                self.table.configure(limits);
                Reply::Configured
            }
        }
    }

    /// Checks that the state machine reports no durably applied entry.
    fn check_in_memory(machine: &M) -> Result<(), SessionsError> {
        match machine.applied() {
            LogId::ZERO => Ok(()),
            applied => Err(SessionsError::Durable { applied }),
        }
    }
}

impl<M> Sessions<M> {
    /// Returns the wrapped state machine.
    #[must_use]
    pub const fn machine(&self) -> &M {
        &self.machine
    }

    /// Returns the wrapped state machine, for a change that is not a session command. Every replica must make
    /// the same change at the same entry.
    #[must_use]
    pub const fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    /// Returns the number of open sessions.
    #[must_use]
    pub fn open(&self) -> usize {
        self.table.len()
    }

    /// Returns the current limits.
    #[must_use]
    pub const fn limits(&self) -> &Limits {
        self.table.limits()
    }
}

impl<M: StateMachine> StateMachine for Sessions<M> {
    type Command = Command;
    type Reply = Reply;

    fn apply(&mut self, entry: &Entry) -> Reply {
        self.apply_with(entry, |machine, entry| machine.apply(entry).into())
    }

    fn apply_error(&self) -> Option<StateError> {
        self.machine.apply_error()
    }

    fn is_brief(&self, entry: &Entry) -> bool {
        // One command can expire many sessions and free all their replies.
        if self.table.limits().idle.is_some() {
            return false;
        }

        match Command::try_from(entry.payload.clone()) {
            Ok(Command::Apply { command, .. }) => {
                self.machine.is_brief(&Entry { payload: command, ..*entry })
            }
            Ok(_) | Err(_) => false,
        }
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.machine.membership(id, membership);
    }

    fn applied(&self) -> LogId {
        self.machine.applied()
    }

    fn checkpoint_data(&self) -> Option<Bytes> {
        let data = self.machine.checkpoint_data()?;

        // `begin_checkpoint` puts the table first. What follows it is the caller's data.
        let mut rest = &data[..];
        let table = Table::read(&mut rest);
        match table {
            Ok(_) => Some(data.slice_ref(rest)),
            // There is no table before the first checkpoint.
            Err(_) => Some(Bytes::new()),
        }
    }

    fn begin_checkpoint(
        &mut self,
        at: LogId,
        data: Vec<u8>,
    ) -> Result<Option<PendingCheckpoint>, StateError> {
        let mut combined = Vec::new();
        self.table.write(&mut combined)?;
        combined.extend(data);
        self.machine.begin_checkpoint(at, combined)
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.machine.flush()?;
        if !self.checkpoints {
            // Fail now: at the next start, the table's contents would already be lost.
            Self::check_in_memory(&self.machine)?;
        }
        Ok(())
    }

    fn is_tidy(&self) -> bool {
        self.machine.is_tidy()
    }

    fn tidy(&mut self) {
        self.machine.tidy();
    }

    fn state_hash(&self) -> Option<u64> {
        let machine_hash = self.machine.state_hash()?;
        Some(mix(&[machine_hash, self.table.hash()]))
    }

    /// Copies the table: about 200 bytes per session, plus references to its replies.
    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        let machine = self.machine.freeze()?;
        Some(Box::new(FrozenSessions { table: self.table.clone(), machine }))
    }

    fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
        let table = Table::read(state)?;
        self.machine.restore(state)?;
        self.table = table;
        Ok(())
    }
}

/// Writes the table before the wrapped state. Without it, a restored replica would apply a retry again.
struct FrozenSessions {
    table: Table,
    machine: Box<dyn Frozen>,
}

impl Frozen for FrozenSessions {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        self.table.write(out)?;
        self.machine.write(out)
    }
}
