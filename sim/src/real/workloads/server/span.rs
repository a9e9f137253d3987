//! [`Span`]: what one watch has asked for and what it has delivered, which must be exactly the changes of its keys.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_coord_client::{Event, Watch};

use super::{
    keys::{Change, History, KEYS, Keys, PREFIX, key},
    users::Users,
};
use crate::{real::env::lock, rng::Rng};

const EVENTS: &str = "events watched";
const PROGRESS: &str = "progress notifications";
const COMPACTED: &str = "watches compacted";

#[derive(Clone, Copy, Debug)]
enum Selection {
    Key(u64),
    Prefix,
    /// From the first of these keys, and before the second.
    Range(u64, u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Filter {
    Nothing,
    Puts,
    Deletes,
}

/// Supposedly has every change after `after`, up to and including `upto`.
#[derive(Debug)]
pub(super) struct Span {
    selection: Selection,
    filter: Filter,
    has_previous_values: bool,
    pub(super) has_progress: bool,
    after: i64,
    /// It is -1 until a watch that starts at the server's current revision has been created.
    pub(super) upto: i64,
    seen: BTreeSet<Change>,
    /// The revision that each event has given as that of its key's previous value.
    previous: BTreeMap<Change, i64>,
}

impl Span {
    pub(super) fn draw(keys: &Keys, rng: &mut Rng) -> Self {
        let first = rng.below(KEYS);
        let selection = match rng.below(10) {
            0..5 => Selection::Prefix,
            5..8 => Selection::Key(first),
            _ => Selection::Range(first, rng.between(first + 1, KEYS)),
        };

        // Some start in the future.
        let back = rng.magnitude(1, 200) as i64 - 4;
        let after = if rng.chance(0.5) { -1 } else { (lock(&keys.history).latest - back).max(0) };
        Self {
            selection,
            filter: rng.pick(&[
                Filter::Nothing,
                Filter::Nothing,
                Filter::Nothing,
                Filter::Puts,
                Filter::Deletes,
            ]),
            has_previous_values: rng.chance(0.5),
            has_progress: rng.chance(0.7),
            after,
            upto: after,
            seen: BTreeSet::new(),
            previous: BTreeMap::new(),
        }
    }

    pub(super) fn request(&self) -> Watch {
        let watch = match self.selection {
            Selection::Key(number) => Watch::key(key(number)),
            Selection::Prefix => Watch::prefix(PREFIX),
            Selection::Range(first, end) => Watch::range(key(first), key(end)),
        };
        let watch = match self.filter {
            Filter::Nothing => watch,
            Filter::Puts => watch.no_puts(),
            Filter::Deletes => watch.no_deletes(),
        };
        Watch {
            prev_kv: self.has_previous_values,
            progress_notify: self.has_progress,
            ..watch.from_revision(self.upto + 1)
        }
    }

    /// Returns one of its keys, and whether it must be deleted for this watch to get an event.
    pub(super) fn sample(&self) -> (String, bool) {
        let number = match self.selection {
            Selection::Key(number) | Selection::Range(number, _) => number,
            Selection::Prefix => 0,
        };
        (key(number), self.filter == Filter::Puts)
    }

    fn wants(&self, changed: &Bytes, is_delete: bool) -> bool {
        let is_selected = match self.selection {
            Selection::Key(number) => *changed == key(number),
            Selection::Prefix => changed.starts_with(PREFIX.as_bytes()),
            Selection::Range(first, end) => *changed >= key(first) && *changed < key(end),
        };
        is_selected && self.filter != if is_delete { Filter::Deletes } else { Filter::Puts }
    }

    pub(super) const fn begins(&mut self, revision: i64) {
        if self.upto < 0 {
            self.after = revision - 1;
            self.upto = revision - 1;
        }
    }

    /// Takes whole revisions or, if there are no events, a progress notification.
    pub(super) fn deliver(&mut self, keys: &Keys, events: &[Event], revision: i64) {
        let users = &keys.users;
        let before = self.upto;
        users.run.add_named(EVENTS, events.len() as u64);
        users.run.add_named(PROGRESS, events.is_empty().into());
        users.run.note(|| {
            format!("watch of {:?} after {before}: {} events, {revision}", self.selection, events.len())
        });

        if events.is_empty() {
            self.upto = before.max(revision);
        }
        for event in events {
            let Some(kv) = &event.kv else {
                return users.run.fail("watch", "an event has no key".to_owned());
            };
            let change = (kv.mod_revision, kv.key.clone());
            let is_next = change.0 > before && change.0 >= self.upto && self.seen.insert(change.clone());
            users.require(
                "watch",
                is_next && change.0 <= revision && self.wants(&kv.key, event.is_delete()),
                || {
                    format!(
                        "a watch of {:?} gets {event:?} at {revision}, after {}",
                        (self.selection, self.filter),
                        self.upto
                    )
                },
            );

            self.upto = change.0;
            self.check_previous_value(keys, event, &change);
            if event.is_delete() { keys.learn(change, None) } else { keys.learn_of(kv) }
        }
    }

    fn check_previous_value(&mut self, keys: &Keys, event: &Event, change: &Change) {
        let users = &keys.users;
        let Some(kv) = &event.kv else { return };
        let is_creation = !event.is_delete() && kv.version == 1;

        let Some(previous) = &event.prev_kv else {
            let is_explained = !self.has_previous_values || is_creation || users.may_have_compacted(change.0);
            return users.require("watch", is_explained, || format!("{event:?} lacks its previous value"));
        };
        let is_continued =
            previous.version + 1 == kv.version && previous.create_revision == kv.create_revision;
        let fits =
            previous.key == kv.key && previous.mod_revision < change.0 && (event.is_delete() || is_continued);
        users.require("watch", self.has_previous_values && fits, || {
            format!("{event:?} has a wrong previous value")
        });

        self.previous.insert(change.clone(), previous.mod_revision);
        keys.learn_of(previous);
    }

    pub(super) fn compacted(&self, users: &Users, revision: i64) {
        users.run.add_named(COMPACTED, 1);
        users.require("watch", revision > self.upto && users.may_have_compacted(revision), || {
            format!("a watch that needs the revisions after {} is compacted at {revision}", self.upto)
        });
    }

    /// Compares the events with all changes that any client has heard of.
    pub(super) fn verify(&self, users: &Users, history: &History) {
        let between = |after: i64, upto: i64| {
            history.changes.range((after + 1, Bytes::new())..(upto + 1, Bytes::new()))
        };

        for (change, _) in
            between(self.after, self.upto).filter(|((_, key), value)| self.wants(key, value.is_none()))
        {
            users.require("watch", self.seen.contains(change), || {
                format!("a watch of the revisions {} to {} has missed {change:?}", self.after + 1, self.upto)
            });
        }
        for ((revision, key), previous) in &self.previous {
            let skipped = between(*previous, revision - 1).find(|((_, other), _)| other == key);
            users.require("watch", skipped.is_none(), || {
                format!("the previous value at {revision} is that of {previous}, and not {skipped:?}")
            });
        }
    }
}
