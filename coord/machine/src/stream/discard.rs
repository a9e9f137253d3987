//! Deletes entries with regard to the groups that still need them, as XDELEX and XACKDEL do.
//!
//! A request that names a group first acknowledges each entry there, and skips those that are not pending in it.
//! `References` then decides about the other groups: `Keep` leaves the entry pending in them, `Delete` removes it
//! from them, and `Respect` does not delete an entry that any group has yet to read or acknowledge.

use std::collections::BTreeSet;

use quorate_coord_api::pb::messaging::{
    DiscardEntries, Discarded, Failure, StreamResult, discard_entries::References,
};

use super::{Id, Name, Plan, Stream, budget, pack};
use crate::messaging::Scope;

/// The cost of looking an id up in one group.
const LOOKUP_BYTES: usize = 16;

impl Stream {
    pub(super) fn discard(&self, request: &DiscardEntries, scope: &Scope<'_>) -> Result<Plan, Failure> {
        let references = request.references();
        let own = request.group.as_deref();
        let own_group = own.and_then(|name| self.groups.get(name));
        let others = || self.groups.iter().filter(|(name, _)| Some(&**name) != own);
        let mut seen = BTreeSet::new();
        let mut deleted = Vec::new();
        // The entries that stop being pending, each with its group.
        let mut released: Vec<(Name, Id)> = Vec::new();
        let mut result = StreamResult::default();
        for id in request.ids.iter().copied().map(pack) {
            let is_first = seen.insert(id);
            if let Some(name) = own {
                let is_pending = own_group.is_some_and(|group| group.pending.get(&id).is_some());
                if !is_first || !is_pending {
                    result.push_discarded(Discarded::NotFound);
                    continue;
                }
                released.push((name.into(), id));
            }
            if references != References::Keep {
                budget::require(scope, LOOKUP_BYTES * self.groups.len())?;
            }
            let holders = others().filter(|(_, group)| group.pending.get(&id).is_some());
            let is_unread = || self.groups.iter().any(|(_, group)| group.last_delivered < id);
            if references == References::Delete {
                for (name, _) in holders {
                    budget::require(scope, 0)?;
                    released.push((name.clone(), id));
                }
            } else if references == References::Respect && (holders.count() > 0 || is_unread()) {
                result.push_discarded(Discarded::StillReferenced);
                continue;
            }
            let exists = is_first && self.entries.get(&id).is_some();
            deleted.extend(exists.then_some(id));
            // An acknowledged entry is reported as deleted even if it was already gone.
            let outcome = if exists || own.is_some() { Discarded::Deleted } else { Discarded::NotFound };
            result.push_discarded(outcome);
        }
        let changes = !released.is_empty() || !deleted.is_empty();
        let edit = move |stream: &mut Self| {
            for (group, id) in released {
                stream.edit_group(&group, |group| group.set_pending(id, None));
            }
            stream.remove_entries(deleted);
        };
        Ok(Plan::edit(result, edit).only_if(changes))
    }
}
