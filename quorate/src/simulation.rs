//! What `quorate-sim` needs to watch and drive a service. Not a stable interface.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::{Entry, LogId, NodeId, StateError};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    app::Service,
    apply::{Adapter, Replicate, Sinks, Switch},
    codec::{
        CodecError,
        envelope::{Envelope, Stamp},
        hash,
    },
    env::StateDir,
    error::Error,
    feed::Publisher,
    formation,
    machine::{DiskMachine, Machine},
    members::control::micros,
    replica::{Control, Replica},
    tables::{Rows, TableService, Tables},
};
pub use crate::{
    apply::sinks::{Cause, Effect, Inputs, Observer},
    builder::Hooks,
    problem::on_task_panic,
};

/// Returns a machine at `version` that belongs to no node, and reports to `observer`.
pub fn machine<S: Service>(state: S, version: u32, observer: Arc<dyn Observer<S>>) -> Machine<S> {
    let sinks = Sinks::new(Publisher::new(1), Arc::default(), Some(observer));
    let mut machine = Machine::new(state).connected_to(sinks);
    machine.executor.version = version;
    machine
}

/// Returns a replica that belongs to no node.
pub fn replica<S: Service>(state: S) -> Replica<Machine<S>> {
    Replica::new::<S>(Machine::new(state), Arc::default(), Arc::default())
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
    let sinks = Sinks::new(Publisher::new(1), Arc::default(), Some(observer));
    let mut machine = DiskMachine::standalone(dir, &[], &|dir| Rows::open(dir.clone(), 1 << 20), sinks)?;
    machine.executor.version = version;
    Ok(machine)
}

/// Like [`migrate`], for tables.
pub fn migrate_tables<S: TableService>(machine: &mut DiskMachine<Rows<S>>, entry: &Entry, version: u32) {
    switch_version::<Tables<S>>(machine, entry, machine.executor.version + 1..=version);
}

/// Returns the entry that a leader appends at `time`, in µs since the Unix epoch. An empty command makes it a tick.
#[must_use]
pub fn stamped(command: &[u8], time: u64, seed: u64) -> Bytes {
    let stamp = Stamp { reading: time, ..Stamp::default() };
    Envelope { fence: 0, wall: time, seed, stamp, key: Some([0; 16]) }.seal(command)
}

/// Migrates a machine that belongs to no node to `version`, in the log entry `entry`.
pub fn migrate<S: Service>(machine: &mut Machine<S>, entry: &Entry, version: u32) {
    switch_version::<S>(machine, entry, machine.executor.version + 1..=version);
}

fn switch_version<S: Replicate>(machine: &mut S::Machine, entry: &Entry, versions: RangeInclusive<u32>) {
    let envelope = Envelope::open(&entry.payload).0;
    let switch =
        Switch { entry: entry.id, envelope, versions, applied_at: entry.id.index, fires_timers: false };
    S::PrivateAdapter::switch_version(machine, switch);
}

/// Checks that `state` would survive a snapshot.
///
/// # Errors
/// If it would be decoded as another state, or not at all.
pub fn check_snapshot<S: Service>(state: &S) -> Result<(), CodecError> {
    <<S as Replicate>::PrivateAdapter as Adapter<S>>::export(&Machine::new(state.clone())).map(drop)
}

/// Hashes `value` by the rules for [states](crate::App::state_hash).
pub fn hash<T: Serialize>(value: &T) -> Option<u64> {
    hash::of(value)
}

/// Like `hash`, but ignores the order of lists too.
pub fn unordered_hash<T: Serialize>(value: &T) -> Option<u64> {
    hash::unordered(value)
}

/// Returns the time from the last entry until all timers are due, if any are pending.
pub fn until_all_timers_due<S: Replicate>(replica: &Replica<S::Machine>) -> Option<Duration> {
    S::PrivateAdapter::parts(replica.machine())?.executor.timing.until_all_due()
}

/// Encodes a command as [`Node::propose`](crate::Node::propose) does.
///
/// # Errors
/// If it would be decoded as another command, or not at all.
pub fn encode_command<T: Serialize + DeserializeOwned>(command: &T) -> Result<Bytes, CodecError> {
    crate::codec::encode_command(command)
}

/// Decodes a reply as [`Node::propose`](crate::Node::propose) does.
///
/// # Errors
/// If it encodes a failure, or is not a reply of `S`.
pub fn decode_reply<S: Replicate>(reply: Bytes) -> Result<S::Reply, Error> {
    S::PrivateAdapter::decode(reply)
}

/// Returns the node file with which a restore or a recovery at the time `now` leaves a directory. `recovered_log` is where
/// the log ended before a recovery.
#[must_use]
pub fn pending_file(cluster: u64, id: NodeId, now: Duration, recovered_log: LogId) -> Vec<u8> {
    formation::state::pending_file(cluster, id, micros(now), recovered_log)
}

/// Returns the log entry that records the recovery of an application's `cluster`.
#[must_use]
pub fn recovery_record(cluster: u64) -> Bytes {
    Control::Recovered(cluster).into()
}

/// Returns the version of the release `S`.
#[must_use]
pub const fn version<S: Replicate>() -> u32 {
    S::PrivateAdapter::VERSION
}

/// Returns the first version that understands `command`.
pub fn required_version<S: Replicate>(command: &S::Command) -> u32 {
    S::PrivateAdapter::required_version(command)
}
