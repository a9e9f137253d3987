//! What `quorate-sim` needs to watch and drive a service. Not a stable interface.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::{Entry, StateError};
use serde::{Serialize, de::DeserializeOwned};

pub use crate::state::sinks::{Cause, Effect, Observer};
use crate::{
    env::StateDir,
    format::{
        CodecError, Formats,
        envelope::{Envelope, Stamp},
    },
    replica::{AppHooks, Replica},
    state::{DiskMachine, Machine, Service, events::Publisher, sinks::Sinks},
    tables::{Rows, TableService, Tables},
};

/// Returns a machine at `version` that belongs to no node, and reports to `observer`.
pub fn machine<S: Service>(state: S, version: u32, observer: Arc<dyn Observer<S>>) -> Machine<S> {
    let sinks = Sinks { events: Publisher::new(1), monitor: Arc::default(), observer: Some(observer) };
    let mut machine = Machine::new(state).connected_to(sinks);
    machine.executor.version = version;
    machine
}

/// Returns a replica that belongs to no node.
pub fn replica<S: Service>(state: S) -> Replica<Machine<S>> {
    Replica::new(Machine::new(state), Some(AppHooks::new()), Arc::default())
        .expect("a state in memory has no checkpoint to read")
}

/// Like [`machine`], for tables in the empty directory `dir`.
///
/// # Errors
/// If the directory fails.
pub fn tables<S: TableService>(
    dir: Arc<dyn StateDir>,
    version: u32,
    observer: Arc<dyn Observer<Tables<S>>>,
) -> Result<DiskMachine<Rows<S>>, StateError> {
    let sinks = Sinks { events: Publisher::new(1), monitor: Arc::default(), observer: Some(observer) };
    let mut machine = DiskMachine::standalone(dir, &|dir| Rows::open(dir.clone(), 1 << 20), sinks)?;
    machine.executor.version = version;
    Ok(machine)
}

/// Like [`migrate`], for tables.
pub fn migrate_tables<S: TableService>(machine: &mut DiskMachine<Rows<S>>, entry: &Entry, version: u32) {
    machine.migrate(entry.id, Envelope::open(&entry.payload).0, machine.executor.version + 1..=version);
}

/// Returns the entry that a leader appends at `time`, in µs since the Unix epoch. An empty command makes it a tick.
#[must_use]
pub fn stamped(command: &[u8], time: u64, seed: u64) -> Bytes {
    Envelope { fence: 0, wall: time, seed, stamp: Stamp { reading: time, ..Stamp::default() } }.seal(command)
}

/// Migrates a machine that belongs to no node to `version`, in the log entry `entry`.
pub fn migrate<S: Service>(machine: &mut Machine<S>, entry: &Entry, version: u32) {
    machine.migrate(entry.id, Envelope::open(&entry.payload).0, machine.executor.version + 1..=version);
}

/// Checks that `state` would survive a snapshot.
///
/// # Errors
/// If it would be decoded as another state, or not at all.
pub fn check_snapshot<S: Service>(state: &S) -> Result<(), CodecError> {
    Machine::new(state.clone()).export().map(drop)
}

/// Encodes a command as [`Node::propose`](crate::Node::propose) does.
///
/// # Errors
/// If it would be decoded as another command, or not at all.
pub fn encode_command<T: Serialize + DeserializeOwned>(command: &T) -> Result<Bytes, CodecError> {
    crate::format::encode_command(command, Formats::All)
}
