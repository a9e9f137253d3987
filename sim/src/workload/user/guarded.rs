//! Calls a user's state machine, and reports a panic or error with the method and entry that caused it.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
};

use bytes::Bytes;
use quorate_core::{Entry, EntryKind, Frozen, LogId, Membership, StateMachine, sessions::Command};

use super::{Boxed, UserMachine, text};
use crate::{
    check::violation::{Broken, Verdict},
    panic_message,
    workload::{Replica, State},
};

/// The number of `tidy` calls after which cleanup counts as endless. Each may take about 1 ms.
const MAX_TIDY_STEPS: u32 = 100_000;

/// Calls `method` of a state machine. `at` describes the entry or position, if it panics.
pub(crate) fn guard<T>(
    method: &str,
    at: impl FnOnce() -> String,
    call: impl FnOnce() -> T,
) -> Result<T, Broken> {
    catch_unwind(AssertUnwindSafe(call)).map_err(|panic| {
        let message = text::printable(&panic_message(&*panic));
        Broken("panic", format!("{method} panicked: {message}\n  at {}", at()))
    })
}

/// Serializes the snapshot that was frozen at `index`.
pub(crate) fn write_snapshot(frozen: &dyn Frozen, index: u64) -> Result<Vec<u8>, Broken> {
    let mut bytes = Vec::new();
    guard("Frozen::write", position(index), || frozen.write(&mut bytes))?.map_err(|error| {
        let error = text::error(&*error);
        Broken("snapshot", format!("Frozen::write failed for the snapshot at entry {index}: {error}"))
    })?;
    Ok(bytes)
}

fn position(index: u64) -> impl FnOnce() -> String {
    move || format!("entry {index}")
}

/// Names an entry and its command.
pub(super) fn describe(entry: &Entry, sessions: bool) -> String {
    match Command::try_from(entry.payload.clone()) {
        Ok(Command::Apply { command, .. }) if sessions => text::entry(entry, &command),
        Ok(_) | Err(_) => text::entry(entry, &entry.payload),
    }
}

/// One instance of a user's state machine.
pub(crate) struct Guarded {
    machine: Boxed,
    sessions: bool,
    /// The index of the last entry that the state includes.
    at: u64,
    /// Nothing has changed since the last flush.
    flushed: bool,
}

impl Guarded {
    pub(crate) fn new(user: &UserMachine) -> Self {
        Self { machine: user.create(), sessions: user.sessions, at: 0, flushed: true }
    }

    /// Returns the index of the last entry that the state includes.
    pub(crate) const fn at(&self) -> u64 {
        self.at
    }

    /// Applies an entry of any kind. Returns the reply if it is a command and a proposer `waits` for it.
    pub(crate) fn execute(&mut self, entry: &Entry, waits: bool) -> Result<Option<Bytes>, Broken> {
        (self.at, self.flushed) = (entry.id.index.0, false);
        let (machine, sessions) = (&mut self.machine, self.sessions);
        let at = || describe(entry, sessions);
        let mut reply = None;
        match entry.kind {
            EntryKind::Noop => {}
            EntryKind::Membership => {
                if let Ok(membership) = Membership::decode(&entry.payload) {
                    guard("membership", at, || machine.membership(entry.id, &membership))?;
                }
            }
            EntryKind::Command => {
                guard("is_brief", at, || machine.is_brief(entry))?;
                if waits {
                    reply = Some(guard("apply", at, || machine.apply(entry))?);
                } else {
                    guard("apply_unheard", at, || machine.apply_unheard(entry))?;
                }
            }
        }
        let Some(error) = guard("apply_error", at, || machine.apply_error())? else { return Ok(reply) };
        let error = text::error(&*error);
        Err(Broken(
            "apply_error",
            format!("an entry cannot be applied, which stops the replica: {error}\n  at {}", at()),
        ))
    }

    pub(crate) fn flush(&mut self) -> Verdict {
        let at = self.at;
        self.flushed = true;
        guard("flush", position(at), || self.machine.flush())?.map_err(|error| {
            let error = text::error(&*error);
            Broken("flush", format!("flush failed after entry {at}, which stops the replica: {error}"))
        })
    }

    fn is_tidy(&self) -> Result<bool, Broken> {
        guard("is_tidy", position(self.at), || self.machine.is_tidy())
    }

    /// Runs up to `steps` steps of cleanup, and returns how many were needed.
    pub(crate) fn tidy(&mut self, steps: u32) -> Result<u32, Broken> {
        for step in 0..steps {
            if self.is_tidy()? {
                return Ok(step);
            }
            guard("tidy", position(self.at), || self.machine.tidy())?;
        }
        Ok(steps)
    }

    /// Flushes if needed, and finishes all cleanup.
    pub(crate) fn settle(&mut self) -> Verdict {
        if !self.flushed {
            self.flush()?;
        }
        if self.tidy(MAX_TIDY_STEPS)? < MAX_TIDY_STEPS {
            return Ok(());
        }
        let at = self.at;
        let what =
            format!("tidy does not finish: is_tidy is false after {MAX_TIDY_STEPS} calls at entry {at}");
        Err(Broken("tidy", what))
    }

    /// Returns whether no buffered write or garbage can make equal states compare as different.
    pub(super) fn is_settled(&self) -> Result<bool, Broken> {
        Ok(self.flushed && self.is_tidy()?)
    }

    pub(super) fn state_hash(&self) -> Result<Option<u64>, Broken> {
        guard("state_hash", position(self.at), || self.machine.state_hash())
    }

    pub(super) fn applied(&self) -> Result<LogId, Broken> {
        guard("applied", position(self.at), || self.machine.applied())
    }

    pub(crate) fn freeze(&self) -> Result<Option<Box<dyn Frozen>>, Broken> {
        guard("freeze", position(self.at), || self.machine.freeze())
    }

    /// Restores the snapshot at `index` in place, and flushes.
    pub(crate) fn install(&mut self, index: u64, mut snapshot: &[u8]) -> Verdict {
        let at = || format!("the snapshot of entry {index}");
        guard("restore", at, || self.machine.restore(&mut snapshot))?.map_err(|error| {
            let error = text::error(&*error);
            Broken(
                "snapshot",
                format!("restore failed on the snapshot that freeze took at entry {index}: {error}"),
            )
        })?;
        self.at = index;
        self.flush()
    }

    /// Simulates a crash and restart. Without storage of its own, the state machine starts empty.
    pub(super) fn restart(self, user: &UserMachine) -> Result<Self, Broken> {
        let Some(reopen) = &user.reopen else { return Ok(Self::new(user)) };
        let machine = guard("reopen", position(self.at), || reopen(self.machine))?;
        let mut reopened = Self { machine, sessions: self.sessions, at: self.at, flushed: false };
        reopened.at = reopened.applied()?.index.0;
        Ok(reopened)
    }
}

/// The view that a [`Checker`](crate::workload::Checker) gets at the end of a run.
impl Replica for Guarded {
    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.machine.apply(entry)
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.machine.membership(id, membership);
    }

    /// Empty if the state machine takes no snapshots.
    fn snapshot(&self) -> State {
        let written = self.machine.freeze().map(|frozen| write_snapshot(&*frozen, self.at));
        State::new(written.transpose().unwrap_or_else(|Broken(_, what)| panic!("{what}")).unwrap_or_default())
    }

    fn restore(&mut self, state: &State) -> Result<(), String> {
        self.machine.restore(&mut &state.bytes()[..]).map_err(|error| text::error(&*error))
    }

    fn digest(&self) -> u64 {
        self.machine.state_hash().unwrap_or_default()
    }

    fn read(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn machine(&self) -> &dyn Any {
        self.machine.inner()
    }
}
