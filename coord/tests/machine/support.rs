//! A test state machine, and the request builders.

use bytes::Bytes;
use quorate_coord::{
    machine::{Command, KvError, Machine, OLDEST_VERSION, Reply, Response},
    pb::{
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
            RangeRequest, RangeResponse, TxnRequest, TxnResponse,
        },
        mvccpb::KeyValue,
    },
};
use quorate_core::{Entry, EntryKind, Index, LogId, StateMachine as _, Term};

pub(crate) use crate::requests::*;

/// A machine, asked in ways that can't go wrong unless the test does.
#[derive(Clone, Debug)]
pub(crate) struct Asked(pub(crate) Machine);

impl Default for Asked {
    fn default() -> Self {
        Self(started())
    }
}

/// Returns an empty machine after its first command, which sets the cluster version.
pub(crate) fn started() -> Machine {
    let mut machine = Machine::new();
    machine.apply_command(Command::Tick(quorate_coord::pb::command::Tick::default()));
    machine
}

impl Asked {
    pub(crate) fn apply(&mut self, command: Command) -> Result<Response, KvError> {
        let before = self.0.clone();
        let Reply { revision, result } = self.0.apply_command(command);
        assert_eq!(revision, self.0.revision());
        if result.is_err() {
            assert_eq!(self.0, before, "a refused command changes nothing");
        }
        result
    }

    pub(crate) fn try_put(&mut self, put: PutRequest) -> Result<PutResponse, KvError> {
        match self.apply(Command::Put(put))? {
            Response::Put(response) => Ok(response),
            other => panic!("{other:?} to a put"),
        }
    }

    pub(crate) fn put(&mut self, key: &str, value: &str) -> i64 {
        self.try_put(put(key, value)).unwrap().header.unwrap().revision
    }

    pub(crate) fn delete(&mut self, request: DeleteRangeRequest) -> DeleteRangeResponse {
        match self.apply(Command::DeleteRange(request)) {
            Ok(Response::DeleteRange(response)) => response,
            other => panic!("{other:?} to a deletion"),
        }
    }

    pub(crate) fn try_txn(&mut self, txn: TxnRequest) -> Result<TxnResponse, KvError> {
        match self.apply(Command::Txn(txn))? {
            Response::Txn(response) => Ok(response),
            other => panic!("{other:?} to a transaction"),
        }
    }

    pub(crate) fn txn(&mut self, txn: TxnRequest) -> TxnResponse {
        self.try_txn(txn).unwrap()
    }

    pub(crate) fn compact(&mut self, revision: i64) -> Result<(), KvError> {
        self.apply(Command::Compact(CompactionRequest { revision, physical: false })).map(drop)
    }

    pub(crate) fn range(&self, request: &RangeRequest) -> RangeResponse {
        self.0.range(request).unwrap()
    }

    /// The keys that a read finds, in its order.
    pub(crate) fn keys(&self, request: &RangeRequest) -> String {
        let keys = self.range(request).kvs.into_iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap());
        keys.collect::<Vec<_>>().join(" ")
    }

    pub(crate) fn kv(&self, key: &str) -> Option<KeyValue> {
        self.range(&get(key)).kvs.into_iter().next()
    }

    pub(crate) fn value(&self, key: &str) -> Option<String> {
        self.kv(key).map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
    }
}

/// Wraps an encoded command in a log entry.
pub(crate) fn entry(payload: impl Into<Bytes>) -> Entry {
    Entry { id: LogId::new(Term(1), Index(1)), kind: EntryKind::Command, payload: payload.into() }
}

/// Returns the entry of a command as a cluster at `version` has stored it.
pub(crate) fn entry_at(version: u32, payload: Bytes) -> Entry {
    let mut payload = Vec::from(payload);
    assert_eq!(payload[..2], [0x08, OLDEST_VERSION as u8], "a command starts with its format");
    if version < OLDEST_VERSION {
        payload[1] = version.min(4) as u8;
    }
    entry(payload)
}

pub(crate) fn snapshot(machine: &Machine) -> Vec<u8> {
    let mut bytes = Vec::new();
    machine.freeze().unwrap().write(&mut bytes).unwrap();
    bytes
}

/// (create_revision, mod_revision, version).
pub(crate) fn revisions(kv: &KeyValue) -> (i64, i64, i64) {
    (kv.create_revision, kv.mod_revision, kv.version)
}

pub(crate) fn within(key: &[u8], begin: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == begin,
        [0] => key >= begin,
        _ => key >= begin && key < end,
    }
}
