//! Appends, reads and deletes the entries of a stream.
//!
//! Deleting an entry here does not touch the groups, so it can remain pending. `discard` takes them into account.

use std::{
    collections::BTreeSet,
    ops::Bound::{Excluded, Included, Unbounded},
};

use quorate_coord_api::pb::messaging::{
    Append, EntryId, Failure, Read, ReadRange, SetLastId, StoredEntry, StreamResult, Trim, failure::Code,
    trim::Keep,
};

use super::{Id, Plan, Stream, at_most, budget, counted, idempotency::Remembered, pack, unpack};
use crate::messaging::{Payload, Scope};

/// What an entry counts against the quota besides its payload: its slot in the tree and its allocation.
const ENTRY_BYTES: u64 = 64;

/// An entry with this many fields still fits in a response.
pub(super) const MAX_FIELDS: usize = 16_384;

/// How many of the oldest entries and of the expired idempotency keys an operation deletes.
#[derive(Clone, Copy, Default)]
struct Cut {
    /// May include the entry that the same operation appends.
    entries: usize,
    keys: usize,
    /// The quota that this frees.
    bytes: u64,
    /// Whether the request's budget ran out before the trim was complete.
    more: bool,
}

impl Stream {
    /// Plans an append and its trim. `creation` is the cost of creating the stream, or 0 if it exists.
    pub(super) fn append(
        &self,
        name: &[u8],
        append: &Append,
        creation: u64,
        scope: &Scope<'_>,
    ) -> Result<Plan, Failure> {
        if !(1..=MAX_FIELDS).contains(&append.fields.len()) {
            return Err(Code::Invalid.with(format!("an entry must have from 1 to {MAX_FIELDS} fields")));
        }
        let with_id = |id| StreamResult { id: Some(unpack(id)), ..StreamResult::default() };
        let key = Remembered::requested(append, scope.time_ms)?;
        if let Some(id) = key.as_ref().and_then(|key| self.keys.find(key)) {
            return Ok(Plan::edit(with_id(id), |stream| stream.keys.count_duplicate()));
        }
        let id = self.next_id(append, scope.time_ms, scope.at.floor)?;
        let payload = Payload::store(&StoredEntry { fields: append.fields.clone() });
        let cut = self.cut(append.trim.as_ref(), Some((id, &payload)), scope)?;
        let key_bytes = key.as_ref().map_or(0, Remembered::bytes);
        let added = creation + cost(&payload) + key_bytes;
        // An append that frees as much as it adds is accepted even by a full stream.
        let growth = added.saturating_sub(cut.bytes);
        let needed = self.bytes(name) + growth;
        let limit = self.max_bytes;
        let is_over_limit = limit > 0 && needed > limit;
        if growth > 0 && is_over_limit {
            let name = name.escape_ascii();
            let why = format!(
                "the stream {name} would exceed its limit of {limit} bytes: trim it, or raise the limit to at \
                 least {needed}"
            );
            return Err(Code::NoSpace.with(why));
        }
        scope.reserve(growth)?;
        let at = scope.at;
        Ok(Plan::edit(with_id(id), move |stream| {
            stream.insert(id, payload);
            stream.last_id = id;
            stream.entries_added = stream.entries_added.saturating_add(1);
            stream.remove_oldest(cut);
            if let Some(key) = key {
                stream.keys.add(Remembered { id, ..key }, at);
            }
        }))
    }

    /// Returns the id of a new entry, which is above `last_id` even if the time has gone backwards.
    fn next_id(&self, append: &Append, time_ms: u64, floor: u64) -> Result<Id, Failure> {
        let exhausted =
            || Code::Limit.with("The stream has exhausted the last possible ID, unable to add more items");
        let lowest = unpack(self.last_id.checked_add(1).ok_or_else(exhausted)?);

        // An earlier timeline has used the milliseconds up to this one's floor, and those of a last id in the future.
        let time_ms = time_ms.max(floor.div_ceil(1000));
        let ms = append.ms.unwrap_or_else(|| time_ms.max(lowest.ms));
        let is_in_future = append.ms.is_none() && ms > time_ms;
        let least_sequence = if is_in_future { floor } else { 0 };

        let next_sequence = if ms == lowest.ms { lowest.sequence.max(least_sequence) } else { 0 };
        let sequence = append.sequence.unwrap_or(next_sequence);
        let id = pack(EntryId { ms, sequence });
        if id > self.last_id {
            return Ok(id);
        }
        let last = unpack(self.last_id);
        let why = format!("the id {ms}-{sequence} is not above the last id, {}-{}", last.ms, last.sequence);
        Err(Code::IdTooSmall.with(why))
    }

    pub(super) fn trim(&self, trim: &Trim, scope: &Scope<'_>) -> Result<Plan, Failure> {
        let cut = self.cut(Some(trim), None, scope)?;
        let result = StreamResult { more: cut.more, ..counted(cut.entries) };
        let deletes_any = cut.entries + cut.keys > 0;
        Ok(Plan::edit(result, move |stream| stream.remove_oldest(cut)).only_if(deletes_any))
    }

    /// Finds what to delete once `new` has been appended.
    fn cut(
        &self,
        trim: Option<&Trim>,
        new: Option<(Id, &Payload)>,
        scope: &Scope<'_>,
    ) -> Result<Cut, Failure> {
        let mut cut = Cut::default();
        if let Some(trim) = trim {
            let keep = trim.keep.ok_or_else(|| Code::Invalid.with("a trim needs max_length or min_id"))?;
            let length = self.entries.len() + usize::from(new.is_some());
            let all = self.entries.iter().map(|(id, payload)| (*id, payload)).chain(new);
            for (id, payload) in all.take(at_most(trim.limit)) {
                let is_kept = match keep {
                    Keep::MaxLength(most) => (length - cut.entries) as u64 <= most,
                    Keep::MinId(lowest) => id >= pack(lowest),
                };
                if is_kept {
                    break;
                }
                if !budget::visit(scope, cut.entries) {
                    cut.more = true;
                    break;
                }
                cut.entries += 1;
                cut.bytes += cost(payload);
            }
        }
        for key in self.keys.expired(scope.time_ms) {
            if !budget::visit(scope, cut.keys) {
                break;
            }
            cut.keys += 1;
            cut.bytes += key.bytes();
        }
        Ok(cut)
    }

    fn remove_oldest(&mut self, cut: Cut) {
        for _ in 0..cut.entries {
            if let Some((id, payload)) = self.entries.pop_first() {
                self.account_for_removal(id, &payload);
            }
        }
        self.keys.forget_oldest(cut.keys);
    }

    pub(super) fn insert(&mut self, id: Id, payload: Payload) {
        self.entry_bytes += cost(&payload);
        self.contents.add(payload.hash(super::halves(id)));
        self.entries.insert(id, payload);
    }

    /// Updates the size and the hash. It must follow every removal from `entries`.
    fn account_for_removal(&mut self, id: Id, payload: &Payload) {
        self.entry_bytes -= cost(payload);
        self.contents.subtract(payload.hash(super::halves(id)));
    }

    pub(super) fn delete(&self, ids: &[EntryId]) -> Plan {
        let ids: BTreeSet<Id> =
            ids.iter().copied().map(pack).filter(|id| self.entries.get(id).is_some()).collect();
        let count = ids.len();
        Plan::edit(counted(count), move |stream| stream.remove_entries(ids)).only_if(count > 0)
    }

    /// Deletes entries by id. They must exist, or `max_deleted_id` could exceed `last_id`.
    pub(super) fn remove_entries(&mut self, ids: impl IntoIterator<Item = Id>) {
        for id in ids {
            if let Some(payload) = self.entries.remove(&id) {
                self.account_for_removal(id, &payload);
            }
            self.max_deleted_id = self.max_deleted_id.max(id);
        }
    }

    /// Plans an XSETID. The error messages are those of Redis, because clients may match on them.
    pub(super) fn set_last_id(&self, set: &SetLastId) -> Result<Plan, Failure> {
        let id = set.id.map_or(0, pack);
        let max_deleted_id = set.max_deleted_id.map_or(0, pack);
        for (bound, what) in [
            (max_deleted_id, "the provided max_deleted_entry_id"),
            (self.max_deleted_id, "current max_deleted_entry_id"),
            (self.last_entry().map_or(0, |(id, _)| *id), "the target stream top item"),
        ] {
            if id < bound {
                return Err(
                    Code::IdTooSmall.with(format!("The ID specified in XSETID is smaller than {what}"))
                );
            }
        }
        let entries_added = set.entries_added.unwrap_or(self.entries_added);
        if entries_added < self.entries.len() as u64 {
            let why = "The entries_added specified in XSETID is smaller than the target stream length";
            return Err(Code::Invalid.with(why));
        }
        Ok(Plan::edit(StreamResult::default(), move |stream| {
            stream.last_id = id;
            stream.entries_added = entries_added;
            if max_deleted_id > 0 {
                stream.max_deleted_id = max_deleted_id;
            }
        }))
    }

    pub(super) fn range(&self, range: &ReadRange, scope: &Scope<'_>) -> StreamResult {
        let first = range.first.map_or(0, pack);
        let last = range.last.map_or(Id::MAX, pack);
        let entries = if range.reverse {
            self.entries.descending(Included(&last))
        } else {
            self.entries.ascending(Included(&first))
        };
        load_all(entries.take_while(|(id, _)| (first..=last).contains(id)), range.limit, scope)
    }

    pub(super) fn read(&self, read: &Read, scope: &Scope<'_>) -> StreamResult {
        self.read_after(read.after.map_or(self.last_id, pack), read.limit, scope)
    }

    /// Reads the entries above `after`. The result's id is the last one returned, or else `after`.
    pub(super) fn read_after(&self, after: Id, limit: u64, scope: &Scope<'_>) -> StreamResult {
        let mut is_cut = false;
        let entries = self.entries.ascending(Excluded(&after)).take_while(|_| {
            is_cut = !scope.has_allowance();
            !is_cut
        });
        let mut result = load_all(entries, limit, scope);
        result.more |= is_cut;
        result.id = result.entries.last().map_or(Some(unpack(after)), |entry| entry.id);
        result
    }

    pub(super) fn last_entry(&self) -> Option<&(Id, Payload)> {
        self.entries.descending::<Id>(Unbounded).next()
    }
}

/// Loads entries until the response is full. The result's id is then that of the next entry.
pub(super) fn load_all<'a>(
    entries: impl Iterator<Item = &'a (Id, Payload)>,
    limit: u64,
    scope: &Scope<'_>,
) -> StreamResult {
    let mut result = StreamResult::default();
    for (id, payload) in entries.take(at_most(limit)) {
        match budget::load(scope, *id, Some(payload)) {
            Some(entry) => result.entries.push(entry),
            None => return StreamResult { more: true, id: Some(unpack(*id)), ..result },
        }
    }
    result
}

pub(super) fn cost(payload: &Payload) -> u64 {
    ENTRY_BYTES + payload.len()
}
