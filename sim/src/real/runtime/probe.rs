//! The state machine that the nodes run: the one under test, inside a probe, optionally inside sessions.

use std::{mem, sync::Arc};

use bytes::Bytes;
use quorate_core::{
    Entry, EntryKind, Frozen, LogId, Membership, NodeId, Sink, Source, StateError, StateMachine,
    sessions::Sessions,
};
use tokio::sync::oneshot;

use super::app;
use crate::{
    real::checks::linearizability::{Ledger, untag},
    rng::mix,
    workload::user::Boxed,
};

/// Reports everything that reaches the state machine to the ledger, and strips the commands of their tags.
pub(super) struct Probe {
    machine: Boxed,
    ledger: Arc<Ledger>,
    node: NodeId,
    /// The number of commands and memberships that the state reflects.
    position: u64,
    padding: usize,
    /// Whether to report a wrong state hash to the runtime.
    pub(super) is_diverged: bool,
    /// Passes a state machine with its own storage on to the node's next incarnation.
    heir: Option<oneshot::Sender<Boxed>>,
}

impl Probe {
    pub(super) fn new(
        machine: Boxed,
        ledger: Arc<Ledger>,
        node: NodeId,
        padding: usize,
        heir: Option<oneshot::Sender<Boxed>>,
    ) -> Self {
        let position = ledger.position(machine.applied().index);
        Self { machine, ledger, node, position, padding, is_diverged: false, heir }
    }

    pub(super) const fn position(&self) -> u64 {
        self.position
    }

    pub(super) fn read(&self, query: &[u8]) -> Bytes {
        app::read(&self.machine, query)
    }

    fn report(&mut self, entry: &Entry, reply: Option<&Bytes>) {
        // The node stops, and the state may be incomplete.
        if self.machine.apply_error().is_some() {
            return;
        }
        self.position += 1;
        self.ledger.applied(self.node, self.position, entry, reply, self.machine.state_hash());
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        if let Some(heir) = self.heir.take() {
            drop(heir.send(mem::replace(&mut self.machine, Boxed::new(Gone))));
        }
    }
}

/// Takes the place of a state machine that was passed on.
struct Gone;

impl StateMachine for Gone {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        Bytes::new()
    }
}

/// Returns what precedes the state in a snapshot: the position, and padding that differs for each position.
fn prefix(position: u64, padding: usize) -> Vec<u8> {
    let mut bytes = position.to_le_bytes().to_vec();
    for word in 0..padding as u64 / 8 {
        bytes.extend_from_slice(&mix((position << 32) + word).to_le_bytes());
    }
    bytes
}

impl StateMachine for Probe {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        let reply = self.machine.apply(&untag(entry).1);
        self.report(entry, Some(&reply));
        reply
    }

    fn apply_unheard(&mut self, entry: &Entry) {
        self.machine.apply_unheard(&untag(entry).1);
        self.report(entry, None);
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.machine.membership(id, membership);
        self.report(&Entry { id, kind: EntryKind::Membership, payload: membership.encode() }, None);
    }

    fn apply_error(&self) -> Option<StateError> {
        self.machine.apply_error()
    }

    fn applied(&self) -> LogId {
        // Without an heir, every incarnation starts with a new state machine.
        if self.heir.is_some() { self.machine.applied() } else { LogId::ZERO }
    }

    fn flush(&mut self) -> Result<(), StateError> {
        self.machine.flush()?;
        if self.machine.is_tidy() {
            self.ledger.settled(self.node, self.position, &self.machine);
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
        Some(self.machine.state_hash()? ^ u64::from(self.is_diverged))
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        let state = self.machine.freeze()?;
        self.ledger.frozen(self.node, self.position);
        Some(Box::new(Prefixed { prefix: prefix(self.position, self.padding), state }))
    }

    fn restore(&mut self, source: &mut dyn Source) -> Result<(), StateError> {
        let mut found = vec![0; 8 + self.padding / 8 * 8];
        source.read(&mut found)?;
        self.position = u64::from_le_bytes(*found.first_chunk().ok_or("the snapshot is truncated")?);
        if self.position > self.ledger.len() || found != prefix(self.position, self.padding) {
            self.ledger.restored_garbage(self.node);
        }
        self.machine.restore(source)?;
        self.ledger.restored(self.node, self.position, self.machine.state_hash());
        Ok(())
    }
}

struct Prefixed {
    prefix: Vec<u8>,
    state: Box<dyn Frozen>,
}

impl Frozen for Prefixed {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        out.put(&self.prefix)?;
        self.state.write(out)
    }
}

/// A probe with or without sessions. Being one type, it lets the runtime be compiled once.
pub(super) enum Top {
    Plain(Probe),
    Sessions(Sessions<Probe>),
}

impl Top {
    pub(super) const fn probe(&self) -> &Probe {
        match self {
            Self::Plain(probe) => probe,
            Self::Sessions(sessions) => sessions.machine(),
        }
    }
}

macro_rules! either {
    ($top:expr, $machine:ident => $call:expr) => {
        match $top {
            Top::Plain($machine) => $call,
            Top::Sessions($machine) => $call,
        }
    };
}

impl StateMachine for Top {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        match self {
            Self::Plain(probe) => probe.apply(entry),
            Self::Sessions(sessions) => sessions.apply(entry).into(),
        }
    }

    fn apply_unheard(&mut self, entry: &Entry) {
        either!(self, machine => machine.apply_unheard(entry));
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        either!(self, machine => machine.membership(id, membership));
    }

    fn apply_error(&self) -> Option<StateError> {
        either!(self, machine => machine.apply_error())
    }

    fn applied(&self) -> LogId {
        either!(self, machine => machine.applied())
    }

    fn flush(&mut self) -> Result<(), StateError> {
        either!(self, machine => machine.flush())
    }

    fn is_tidy(&self) -> bool {
        either!(self, machine => machine.is_tidy())
    }

    fn tidy(&mut self) {
        either!(self, machine => machine.tidy());
    }

    fn state_hash(&self) -> Option<u64> {
        either!(self, machine => machine.state_hash())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        either!(self, machine => machine.freeze())
    }

    fn restore(&mut self, source: &mut dyn Source) -> Result<(), StateError> {
        either!(self, machine => machine.restore(source))
    }
}
