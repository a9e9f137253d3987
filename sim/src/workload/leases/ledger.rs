//! A simple model of the store: the keys that the committed log produces, and every change in order.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;
use quorate_coord::pb::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, request_op::Request},
    mvccpb::{Event, KeyValue, event::EventType},
};

/// All keys and their history.
#[derive(Default)]
pub(super) struct Ledger {
    pub(super) keys: BTreeMap<Bytes, KeyValue>,
    pub(super) revision: i64,
    events: Vec<Event>,
}

impl Ledger {
    pub(super) fn new() -> Self {
        Self { revision: 1, ..Self::default() }
    }

    pub(super) fn put(&mut self, put: &PutRequest) {
        self.revision_of(|ledger, next| ledger.put_in(put, next));
    }

    pub(super) fn delete_range(&mut self, delete: &DeleteRangeRequest) {
        self.revision_of(|ledger, next| ledger.delete_in(delete, next));
    }

    /// Applies the branch of a transaction that the store chose.
    pub(super) fn txn(&mut self, txn: &TxnRequest, succeeded: bool) {
        self.revision_of(|ledger, next| {
            for op in if succeeded { &txn.success } else { &txn.failure } {
                match &op.request {
                    Some(Request::RequestPut(put)) => ledger.put_in(put, next),
                    Some(Request::RequestDeleteRange(delete)) => ledger.delete_in(delete, next),
                    Some(Request::RequestRange(_)) | None => {}
                    Some(Request::RequestTxn(_)) => unreachable!("no client nests transactions"),
                }
            }
        });
    }

    /// Returns the keys attached to a lease, in order.
    pub(super) fn bound_to(&self, lease: i64) -> Vec<Bytes> {
        self.keys.values().filter(|kv| kv.lease == lease).map(|kv| kv.key.clone()).collect()
    }

    pub(super) fn end_lease(&mut self, lease: i64) {
        self.revision_of(|ledger, next| {
            for key in ledger.bound_to(lease) {
                ledger.delete(&key, next);
            }
        });
    }

    /// Returns the position of the first difference between `found` and the expected changes, and the change
    /// expected there. Previous values are not expected up to revision `compacted`.
    pub(super) fn first_difference(
        &self,
        found: &[Event],
        keys: (&Bytes, &Bytes),
        revisions: RangeInclusive<i64>,
        compacted: i64,
    ) -> Option<(usize, Option<&Event>)> {
        let first = self.events.partition_point(|event| revision(event) < *revisions.start());
        let events = self.events[first..].iter().take_while(|event| revision(event) <= *revisions.end());
        let mut events = events.filter(|event| event.kv.as_ref().is_some_and(|kv| within(&kv.key, keys)));
        for (at, found) in found.iter().enumerate() {
            let expected = events.next();
            let same = |expected: &Event| {
                let before = expected.prev_kv.as_ref().filter(|_| revision(expected) > compacted);
                (found.r#type, &found.kv, found.prev_kv.as_ref()) == (expected.r#type, &expected.kv, before)
            };
            if !expected.is_some_and(same) {
                return Some((at, expected));
            }
        }
        events.next().map(|missing| (found.len(), Some(missing)))
    }

    /// Runs `change` as one revision, if it changes anything.
    fn revision_of(&mut self, change: impl FnOnce(&mut Self, i64)) {
        let (before, next) = (self.events.len(), self.revision + 1);
        change(self, next);
        if self.events.len() > before {
            self.revision = next;
        }
    }

    fn put_in(&mut self, put: &PutRequest, next: i64) {
        let was = self.keys.get(&put.key).cloned();
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: was.as_ref().map_or(next, |was| was.create_revision),
            mod_revision: next,
            version: was.as_ref().map_or(1, |was| was.version + 1),
            value: put.value.clone(),
            lease: put.lease,
        };
        self.keys.insert(put.key.clone(), kv.clone());
        self.events.push(Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: was });
    }

    fn delete_in(&mut self, delete: &DeleteRangeRequest, next: i64) {
        let keys = (&delete.key, &delete.range_end);
        let there: Vec<Bytes> = self.keys.keys().filter(|key| within(key, keys)).cloned().collect();
        there.iter().for_each(|key| self.delete(key, next));
    }

    fn delete(&mut self, key: &Bytes, next: i64) {
        let was = self.keys.remove(key);
        let kv = KeyValue { key: key.clone(), mod_revision: next, ..KeyValue::default() };
        self.events.push(Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv: was });
    }
}

/// Returns the revision of an event.
pub(super) fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns whether `key` is in the range, with etcd's `key` and `range_end` semantics.
fn within(key: &Bytes, (begin, end): (&Bytes, &Bytes)) -> bool {
    match &end[..] {
        [] => key == begin,
        [0] => key >= begin,
        _ => key >= begin && key < end,
    }
}
