//! Converts streams to and from snapshot records.
//!
//! The last signal comes first. Each stream follows in name order: its header, entries, groups and idempotency keys.
//! A group is followed by its consumers and then its pending entries. A record therefore belongs to the stream and
//! group with the highest names so far. Restoring rebuilds the indexes, sizes and hashes by inserting each record.

use std::{iter::once, ops::Bound::Unbounded};

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    ConsumerRecord, EntryRecord, GroupRecord, StoredEntry, StreamHeader, StreamRecord, stream_record::Record,
};

use super::{
    MAX_NAME_BYTES, MAX_STREAMS, Name, Stream, Streams,
    entries::MAX_FIELDS,
    group::{Group, MAX_GROUPS, Pending},
    idempotency::Keys,
    pack, unpack,
};
use crate::{messaging::Payload, tree::Tree};

impl Streams {
    pub(crate) fn records(&self) -> impl Iterator<Item = StreamRecord> {
        let first = (self.last_signal > 0).then_some(Record::LastSignal(self.last_signal));
        let streams = self.streams.iter().flat_map(|(name, stream)| stream.records(name));
        first.into_iter().chain(streams).map(|record| StreamRecord { record: Some(record) })
    }

    /// Adds the next record of a snapshot. Returns `None` if it is invalid.
    pub(crate) fn restore(&mut self, record: StreamRecord) -> Option<()> {
        match record.record? {
            Record::LastSignal(signal @ 1..=0x7fff_ffff_ffff_ffff) if self.last_signal == 0 => {
                self.last_signal = signal;
                Some(())
            }
            Record::Stream(header) => self.restore_stream(&header),
            record => {
                let name = last_name(&self.streams)?;
                self.edit(&name, |stream| stream.restore(record))?
            }
        }
    }

    fn restore_stream(&mut self, header: &StreamHeader) -> Option<()> {
        let stream = Stream {
            serial: header.serial,
            signal: header.signal,
            last_id: pack(header.last_id?),
            max_deleted_id: pack(header.max_deleted_id?),
            entries_added: header.entries_added,
            keys: Keys::restored(header.idempotency?, header.keys_added, header.duplicates)?,
            max_bytes: header.max_bytes,
            expires_ms: header.expires_ms,
            ..Stream::default()
        };
        let is_valid = is_next(&self.streams, &header.name)
            && self.streams.len() < MAX_STREAMS
            && [1, stream.serial, stream.signal, self.last_signal].is_sorted()
            && self.by_serial.get(&stream.serial).is_none()
            && stream.max_deleted_id <= stream.last_id;
        is_valid.then(|| self.insert(&header.name, stream))
    }
}

impl Stream {
    fn records(&self, name: &[u8]) -> impl Iterator<Item = Record> {
        let keys = self.keys.info();
        let header = StreamHeader {
            name: Bytes::copy_from_slice(name),
            serial: self.serial,
            signal: self.signal,
            last_id: Some(unpack(self.last_id)),
            max_deleted_id: Some(unpack(self.max_deleted_id)),
            entries_added: self.entries_added,
            idempotency: keys.settings,
            keys_added: keys.added,
            duplicates: keys.duplicates,
            max_bytes: self.max_bytes,
            expires_ms: self.expires_ms,
        };
        let entries =
            self.entries.iter().map(|(id, it)| EntryRecord { id: Some(unpack(*id)), stored: it.encoded() });
        once(Record::Stream(header))
            .chain(entries.map(Record::Entry))
            .chain(self.groups.iter().flat_map(|(name, group)| group.records(name)))
            .chain(self.keys.records().map(Record::Key))
    }

    fn restore(&mut self, record: Record) -> Option<()> {
        match record {
            Record::Entry(EntryRecord { id, stored }) => {
                let id = pack(id?);
                let payload = Payload::restore::<StoredEntry>(&stored)?;
                let is_valid = (1..=self.last_id).contains(&id)
                    && self.last_entry().is_none_or(|(last, _)| *last < id)
                    && (self.entries.len() as u64) < self.entries_added
                    && (1..=MAX_FIELDS).contains(&payload.load::<StoredEntry>().fields.len());
                is_valid.then(|| self.insert(id, payload))
            }
            Record::Group(GroupRecord { name, last_delivered_id }) => {
                let last_delivered = pack(last_delivered_id?);
                let is_valid = is_next(&self.groups, &name) && self.groups.len() < MAX_GROUPS;
                is_valid.then(|| self.insert_group(&name, last_delivered))
            }
            Record::Key(key) => self.keys.restore(&key),
            record => {
                let name = last_name(&self.groups)?;
                self.edit_group(&name, |group| group.restore(record))?
            }
        }
    }
}

impl Group {
    fn records(&self, name: &[u8]) -> impl Iterator<Item = Record> {
        let last_delivered_id = Some(unpack(self.last_delivered));
        let consumers = self.consumers.iter().map(|(name, consumer)| ConsumerRecord {
            name: Bytes::copy_from_slice(name),
            seen_ms: consumer.seen_ms,
            active_ms: consumer.active_ms,
        });
        once(Record::Group(GroupRecord { name: Bytes::copy_from_slice(name), last_delivered_id }))
            .chain(consumers.map(Record::Consumer))
            .chain(self.pending.iter().map(|(id, pending)| Record::Pending(pending.describe(*id))))
    }

    fn restore(&mut self, record: Record) -> Option<()> {
        match record {
            Record::Consumer(it) if is_next(&self.consumers, &it.name) => {
                self.see(&Name::from(&*it.name), it.seen_ms, it.active_ms);
                Some(())
            }
            Record::Pending(it) => {
                let id = pack(it.id?);
                let consumer = self.consumers.get(&*it.consumer)?.name.clone();
                let pending = Pending { consumer, delivered_ms: it.delivered_ms, deliveries: it.deliveries };
                let is_highest = self.pending.rank(&id) == self.pending.len();
                is_highest.then(|| self.set_pending(id, Some(pending)))
            }
            _ => None,
        }
    }
}

fn last_name<V: Clone>(tree: &Tree<Name, V>) -> Option<Name> {
    tree.descending::<[u8]>(Unbounded).next().map(|(name, _)| name.clone())
}

/// Returns whether `name` is valid and sorts after all names in `tree`.
fn is_next<V: Clone>(tree: &Tree<Name, V>, name: &[u8]) -> bool {
    name.len() <= MAX_NAME_BYTES && tree.rank(name) == tree.len()
}
