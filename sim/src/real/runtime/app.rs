//! The state machine under test, type-erased, and its workload.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_core::{Entry, Frozen, GroupId, LogId, Membership, Sink, Source, StateError, StateMachine};

use super::plan::Plan;
use crate::{
    real::{
        checks::linearizability::Ledger,
        env::{Run, lock},
    },
    workload::{
        Replica, Service, State,
        custom::{Checkers, Custom},
        user::{Boxed, Guarded, UserMachine},
    },
};

pub(super) struct App {
    pub(super) machine: UserMachine,
    pub(super) service: Service,
    checker: Option<Checkers>,
}

impl App {
    pub(super) fn new(plan: &Plan, custom: &Custom) -> Self {
        let service = custom.service(&plan.workload).unwrap_or_default();
        let machine = match &service.user {
            Some(user) => user.clone(),
            // The server's own state machine, with its snapshots and hashes.
            #[cfg(feature = "coord")]
            None if service.name == "coord" => UserMachine::new(quorate_coord::machine::Machine::default),
            None => {
                let (new, states) = (service.plain.clone(), Arc::default());
                UserMachine::new(move || Adapted { replica: new(), states: Arc::clone(&states) })
            }
        };
        Self { machine, service, checker: custom.checker.clone() }
    }

    /// Returns the check of a new group.
    pub(super) fn ledger(&self, run: &Arc<Run>, group: GroupId) -> Arc<Ledger> {
        Ledger::new(run, group, &self.machine, self.checker.as_ref().map(|new| new()))
    }

    /// Returns a new instance in the form that answers queries and that a user's checker inspects.
    pub(super) fn replica(&self) -> Box<dyn Replica> {
        match &self.service.user {
            Some(user) => Box::new(Guarded::new(user)),
            None => (self.service.plain)(),
        }
    }
}

/// Answers a query. A user's plain state machine answers with no bytes.
pub(super) fn read(machine: &Boxed, query: &[u8]) -> Bytes {
    #[cfg(feature = "coord")]
    if let Some(store) = machine.inner().downcast_ref() {
        return crate::workload::coord::read(store, query);
    }
    machine.inner().downcast_ref().map_or_else(Bytes::new, |adapted: &Adapted| adapted.replica.read(query))
}

/// Runs a [`Replica`] as a state machine.
struct Adapted {
    replica: Box<dyn Replica>,
    /// The run's snapshots. A [`State`] may hold a value that has no bytes, so a snapshot begins with its number.
    states: Arc<Mutex<Vec<State>>>,
}

impl StateMachine for Adapted {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, entry: &Entry) -> Bytes {
        self.replica.apply(entry)
    }

    fn membership(&mut self, id: LogId, membership: &Membership) {
        self.replica.membership(id, membership);
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.replica.digest())
    }

    fn freeze(&self) -> Option<Box<dyn Frozen>> {
        let (state, mut states) = (self.replica.snapshot(), lock(&self.states));
        let bytes = [&(states.len() as u64).to_le_bytes()[..], state.bytes()].concat();
        states.push(state);
        Some(Box::new(Encoded(bytes)))
    }

    fn restore(&mut self, source: &mut dyn Source) -> Result<(), StateError> {
        let (mut bytes, mut chunk) = (Vec::new(), [0; 4096]);
        while let len @ 1.. = source.read(&mut chunk)? {
            bytes.extend_from_slice(&chunk[..len]);
        }
        let (number, bytes) = bytes.split_first_chunk().ok_or("the snapshot is truncated")?;
        let state = lock(&self.states).get(u64::from_le_bytes(*number) as usize).cloned();
        Ok(self.replica.restore(&state.ok_or("no replica took this snapshot")?.with_bytes(bytes.to_vec()))?)
    }
}

struct Encoded(Vec<u8>);

impl Frozen for Encoded {
    fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
        out.put(&self.0)
    }
}
