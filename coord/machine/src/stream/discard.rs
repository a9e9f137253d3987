//! Deletes entries with regard to the groups that still need them, as XDELEX and XACKDEL do.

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
        let (own, references) = (request.group.as_deref(), request.references());
        let others =
            || self.groups.iter().filter(|(name, _)| references != References::Keep && Some(&**name) != own);
        let own_group = own.and_then(|name| self.groups.get(name));
        let (mut seen, mut deleted) = (BTreeSet::new(), Vec::new());
        let mut released: Vec<(Name, Id)> = Vec::new();
        let mut result = StreamResult::default();
        for id in request.ids.iter().copied().map(pack) {
            let is_first = seen.insert(id);
            if let Some(name) = own {
                if !is_first || own_group.is_none_or(|group| group.pending.get(&id).is_none()) {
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
            result.push_discarded(if exists || own.is_some() {
                Discarded::Deleted
            } else {
                Discarded::NotFound
            });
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
