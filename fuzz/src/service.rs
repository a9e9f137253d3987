//! The formats of the `quorate` crate: values, log entries, snapshots and the keys of tables.

use std::{collections::BTreeMap, mem, time::Duration};

use bytes::Bytes;
use quorate::{
    Machine, Replica,
    service::{Context, Service},
    simulation::replica,
    tables::{AsKey, Key},
};
use quorate_core::{
    Entry, EntryKind, Index, LogId, StateMachine as _, Term,
    sessions::{Command, SessionId},
};
use serde::{Deserialize, Serialize};

/// The state, commands and replies of a service. It needs both encodings.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[expect(missing_docs, reason = "only the shapes matter")]
pub enum Value {
    Unit,
    Scalars(i128, f64, char, String),
    Maybe(Option<Option<Box<Value>>>),
    Maps(Vec<BTreeMap<u8, Value>>),
    Later { millis: u64, value: Box<Value> },
}

impl Service for Value {
    type Command = Self;
    type Reply = Self;
    type Event = ();

    fn apply(&mut self, command: Self, cx: &mut Context<Self>) -> Self {
        if let Self::Later { millis, value } = &command {
            cx.schedule(Duration::from_millis(*millis), (**value).clone());
        }
        mem::replace(self, command)
    }
}

/// Reads the input as a key, and as a snapshot or else as [log entries](replay).
///
/// # Panics
/// If a key or the resulting state does not survive a round trip.
pub fn service(bytes: &[u8]) {
    check_key::<(String, i16, Vec<u8>, bool)>(bytes);
    let mut restored = replica(Value::Unit);
    let state = if restored.restore(&mut &bytes[..]).is_ok() { restored } else { replay(bytes) };
    let Some(snapshot) = snapshot_of(&state) else { return };
    let mut copy = replica(Value::Unit);
    copy.restore(&mut &snapshot[..]).expect("a snapshot can be read");
    assert_eq!(copy.state_hash(), state.state_hash());
}

/// Applies entries that each follow their length. One that starts with 0 is a command of an open session.
#[must_use]
pub fn replay(mut bytes: &[u8]) -> Replica<Machine<Value>> {
    let (mut replica, mut index) = (replica(Value::Unit), 1);
    let mut next = Some(Bytes::from(Command::Register { time: 0 }));
    while let Some(payload) = next.filter(|_| replica.apply_error().is_none()) {
        replica.apply(&Entry { id: LogId::new(Term(1), Index(index)), kind: EntryKind::Command, payload });
        index += 1;
        let entry = bytes.split_off_first().and_then(|length| bytes.split_off(..usize::from(*length)));
        next = entry.map(Bytes::copy_from_slice).map(|entry| match entry.first() {
            Some(0) => {
                let (session, command) = (SessionId(1), entry.slice(1..));
                Command::Apply { session, seq: index, acknowledged: 0, time: 0, command }.into()
            }
            _ => entry,
        });
    }
    replica
}

/// Returns `None` if the replica has stopped, or refuses to write a snapshot.
#[must_use]
pub fn snapshot_of(replica: &Replica<Machine<Value>>) -> Option<Vec<u8>> {
    let mut snapshot = Vec::new();
    replica.freeze().filter(|_| replica.apply_error().is_none())?.write(&mut snapshot).ok()?;
    Some(snapshot)
}

fn check_key<K: Key + AsKey<K>>(bytes: &[u8]) {
    let (mut rest, mut encoded) = (bytes, Vec::new());
    if let Some(key) = K::decode(&mut rest) {
        key.encode(&mut encoded);
        assert_eq!(encoded.len(), bytes.len() - rest.len());
    }
}
