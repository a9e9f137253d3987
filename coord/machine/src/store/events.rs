//! Reconstructs watch events from the versions of keys.

use quorate_coord_api::pb::mvccpb::{Event, KeyValue, event::EventType};

use super::{Found, KeyTree, Record, Store, Versions};
use crate::{
    range::Keys,
    recent::Change,
    tree::{Item as _, is_within},
};

impl Store {
    /// Returns the oldest revision that [`Store::recent`] accepts.
    pub(crate) const fn recent_from(&self) -> i64 {
        self.recent.first()
    }

    /// Returns all events from `revision` on, in order, or `None` if that would need a scan of the keys.
    pub(crate) fn recent(&self, revision: i64) -> Option<impl Iterator<Item = Event>> {
        Some(self.recent.since(revision)?.filter_map(|(_, change)| match change {
            Change::Version(record) => changed(&self.keys, record),
            Change::Kept(event) => Some(Event::clone(event)),
            Change::Dropped => None,
        }))
    }

    /// Returns the events for `keys` from `revision` on, in order. Scans the whole range first.
    pub(crate) fn history<'a>(&'a self, keys: &Keys, revision: i64) -> impl Iterator<Item = Event> + use<'a> {
        let in_range = keys.bounds().into_iter().flat_map(|(begin, end)| {
            self.keys
                .seek(false, |key| key < begin)
                .take_while(move |versions| is_within(versions.key(), end))
        });
        let mut places = Vec::new();
        for versions in in_range {
            let first = versions.partition_point(|record| record.modified() < revision);
            let changes = (first..).map_while(|at| Some((at, versions.get(at)?)));
            places.extend(changes.map(|(at, record)| (record.unpack().place(), versions, at)));
        }
        places.sort_unstable_by_key(|(place, ..)| *place);
        places.into_iter().filter_map(|((modified, _), versions, at)| {
            let mut event = event(versions, versions.get(at)?);
            // A value from before the compaction is hidden even if it has not been swept yet.
            event.prev_kv.take_if(|_| modified == self.compacted);
            Some(event)
        })
    }
}

/// Builds the event for a recent change, which has not been compacted.
pub(super) fn changed(keys: &KeyTree, record: &Record) -> Option<Event> {
    Some(event(keys.item(record.key())?, record))
}

/// Builds the event for `record`, which is one of `versions`.
fn event(versions: &Versions, record: &Record) -> Event {
    let (now, modified) = (record.found(), record.modified());
    let r#type = if now.is_some() { EventType::Put } else { EventType::Delete };
    let deletion = || KeyValue { key: record.shared_key(), mod_revision: modified, ..KeyValue::default() };
    // A key that the transaction deleted and put again is new, as in etcd.
    let created = now.is_some_and(|now| now.create_revision() == modified);
    // The previous value is the one before the transaction, ignoring its earlier writes to the key.
    let before = if created { None } else { versions.at(modified - 1) };
    Event {
        r#type: r#type.into(),
        kv: Some(now.map_or_else(deletion, Found::to_key_value)),
        prev_kv: before.map(Found::to_key_value),
    }
}
