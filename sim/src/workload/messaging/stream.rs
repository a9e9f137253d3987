//! A model of the stream and its consumer group.

use std::collections::{BTreeSet, VecDeque};

use quorate_coord::pb::messaging::{
    EntryId, StreamEntry, StreamResult, stream_operation::Action, trim::Keep,
};

use crate::check::violation::{Verdict, ensure};

type Id = (u64, u64);

#[derive(Default)]
pub(super) struct Stream {
    entries: VecDeque<StreamEntry>,
    last: Id,
    delivered: Id,
    pending: BTreeSet<Id>,
}

fn id(id: Option<EntryId>) -> Id {
    id.map_or((0, 0), |id| (id.ms, id.sequence))
}

impl Stream {
    pub(super) fn succeeded(&mut self, action: &Action, result: &StreamResult) -> Verdict {
        match action {
            Action::Append(append) => {
                let (new, last) = (id(result.id), self.last);
                ensure!(new > last, "stream", "the id {new:?} follows {last:?}");
                self.entries.push_back(StreamEntry { id: result.id, fields: append.fields.clone() });
                self.last = new;
            }
            Action::Trim(trim) => {
                if let Some(Keep::MaxLength(length)) = trim.keep {
                    self.entries.drain(..self.entries.len().saturating_sub(length as usize));
                }
            }
            Action::ReadGroup(read) => {
                let unread = self.entries.iter().filter(|entry| id(entry.id) > self.delivered);
                same(&result.entries, unread.take(read.limit as usize))?;
                self.pending.extend(result.entries.iter().map(|entry| id(entry.id)));
                self.delivered = result.entries.last().map_or(self.delivered, |entry| id(entry.id));
            }
            Action::Acknowledge(acknowledge) => {
                let pending =
                    acknowledge.ids.iter().filter(|it| self.pending.remove(&id(Some(**it)))).count();
                let count = result.count;
                ensure!(
                    count == pending as u64,
                    "stream",
                    "{count} entries were acknowledged, not {pending}"
                );
            }
            _ => {}
        }
        Ok(())
    }

    /// Compares all entries.
    pub(super) fn check(&self, found: &[StreamEntry]) -> Verdict {
        same(found, self.entries.iter())
    }
}

fn same<'a>(found: &[StreamEntry], expected: impl Iterator<Item = &'a StreamEntry> + Clone) -> Verdict {
    let is_same =
        found.iter().map(|it| (it.id, &it.fields)).eq(expected.clone().map(|it| (it.id, &it.fields)));
    ensure!(is_same, "stream", "read {found:?}, expected {:?}", expected.collect::<Vec<_>>());
    Ok(())
}
