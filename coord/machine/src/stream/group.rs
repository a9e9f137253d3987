//! Consumer groups: their consumers and pending entries, and the operations that create and delete them.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    CreateGroup, Failure, GroupConsumer, MoveGroup, StreamResult, failure::Code,
};

use super::{Id, Name, Plan, Stream, budget, check_name, counted, halves, pack};
use crate::{
    hash::Sum,
    messaging::Scope,
    tree::{Garbage, Tree},
};

pub(super) const MAX_GROUPS: usize = 1000;

/// What these count against the quota besides their names.
const GROUP_BYTES: u64 = 256;
const CONSUMER_BYTES: u64 = 192;
pub(super) const PENDING_BYTES: u64 = 96;

/// A consumer group. An entry is *pending* from its delivery to a consumer until it is acknowledged.
///
/// # Invariants
/// - Each pending entry names an existing consumer, and a consumer's `pending` has exactly the ids that name it.
///   Only [`Group::set_pending`] changes either side, and a consumer is removed only after its last pending entry.
/// - `consumer_bytes` is the sum of [`consumer_cost`] over `consumers`.
///
/// A pending entry may have been deleted from the stream. It may also be above `last_delivered`, after a forced
/// claim or after the group was moved back.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Group {
    /// The next read of new entries starts after this id. A client can set it to any value.
    pub(super) last_delivered: Id,
    pub(super) pending: Tree<Id, Pending>,
    pub(super) consumers: Tree<Name, Consumer>,
    consumer_bytes: u64,
    /// The hash of `pending`.
    contents: Sum,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Consumer {
    /// Shared with its pending entries.
    pub(super) name: Name,
    /// The time of its last recorded read or claim, or of its creation.
    pub(super) seen_ms: u64,
    /// When it last claimed an entry, or read a new one that became pending.
    pub(super) active_ms: Option<u64>,
    pub(super) pending: Tree<Id, ()>,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Pending {
    pub(super) consumer: Name,
    pub(super) delivered_ms: u64,
    pub(super) deliveries: u64,
}

impl Pending {
    pub(super) const fn is_idle(&self, min_idle_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.delivered_ms) >= min_idle_ms
    }

    fn hash(&self, id: Id) -> Sum {
        Sum::of(halves(id).chain([self.delivered_ms, self.deliveries]), &self.consumer)
    }
}

impl Group {
    const fn delivery_bytes(&self) -> u64 {
        self.consumer_bytes + PENDING_BYTES * self.pending.len() as u64
    }

    fn hash(&self, name: &[u8]) -> Sum {
        Sum::of(halves(self.last_delivered).chain([self.contents.0]), name)
    }

    /// Prepares for the group to be dropped.
    pub(super) fn discard(&self, garbage: &mut Garbage) {
        garbage.keep(&self.pending);
        garbage.keep(&self.consumers);
        if self.consumers.len() <= Garbage::FEW_ITEMS {
            self.consumers.iter().for_each(|(_, consumer)| garbage.keep(&consumer.pending));
        }
    }

    /// Records that a consumer was seen, creating it if necessary.
    pub(super) fn see(&mut self, name: &Name, seen_ms: u64, active_ms: Option<u64>) {
        if let Some(consumer) = self.consumers.get_mut(&**name) {
            consumer.seen_ms = seen_ms;
            consumer.active_ms = active_ms.or(consumer.active_ms);
            return;
        }
        self.consumer_bytes += consumer_cost(name);
        let consumer = Consumer { name: name.clone(), seen_ms, active_ms, pending: Tree::default() };
        self.consumers.insert(name.clone(), consumer);
    }

    /// Makes an entry pending for an existing consumer, or for none.
    pub(super) fn set_pending(&mut self, id: Id, new: Option<Pending>) {
        let old = match &new {
            Some(new) => self.pending.insert(id, new.clone()),
            None => self.pending.remove(&id),
        };
        if let Some(old) = old {
            self.contents.subtract(old.hash(id));
            if let Some(consumer) = self.consumers.get_mut(&*old.consumer) {
                consumer.pending.remove(&id);
            }
        }
        if let Some(new) = new {
            self.contents.add(new.hash(id));
            if let Some(consumer) = self.consumers.get_mut(&*new.consumer) {
                consumer.pending.insert(id, ());
            }
        }
    }
}

impl Stream {
    pub(super) fn group(&self, name: &[u8]) -> Result<&Group, Failure> {
        check_name("a group's name", name)?;
        let missing = || format!("the consumer group {} does not exist", name.escape_ascii());
        self.groups.get(name).ok_or_else(|| Code::NoGroup.with(missing()))
    }

    /// Changes a group, if it exists, and keeps the stream's size and hash up to date.
    pub(super) fn edit_group<T>(&mut self, name: &[u8], change: impl FnOnce(&mut Group) -> T) -> Option<T> {
        let group = self.groups.get_mut(name)?;
        self.delivery_bytes -= group.delivery_bytes();
        self.contents.subtract(group.hash(name));
        let result = change(group);
        self.contents.add(group.hash(name));
        self.delivery_bytes += group.delivery_bytes();
        Some(result)
    }

    pub(super) fn insert_group(&mut self, name: &[u8], last_delivered: Id) {
        self.group_bytes += group_cost(name);
        let group = Group { last_delivered, ..Group::default() };
        self.contents.add(group.hash(name));
        self.groups.insert(name.into(), group);
    }

    /// Plans a new group. `creation` is the cost of creating the stream, or 0 if it exists.
    pub(super) fn create_group(
        &self,
        create: &CreateGroup,
        creation: u64,
        scope: &Scope<'_>,
    ) -> Result<Plan, Failure> {
        let name = create.group.clone();
        let after = create.after.map_or(self.last_id, pack);
        check_name("a group's name", &name)?;
        if self.groups.get(&*name).is_some() {
            return Err(Code::Exists.with(format!("the consumer group {} exists", name.escape_ascii())));
        }
        if self.groups.len() >= MAX_GROUPS {
            return Err(Code::Limit.with(format!("a stream can have {MAX_GROUPS} groups: delete one")));
        }
        scope.reserve(creation + group_cost(&name))?;
        Ok(Plan::edit(StreamResult::default(), move |stream| stream.insert_group(&name, after)))
    }

    pub(super) fn move_group(&self, to: &MoveGroup) -> Result<Plan, Failure> {
        self.group(&to.group)?;
        let after = to.after.map_or(self.last_id, pack);
        Ok(Plan::edit_group(StreamResult::default(), &to.group, move |group| group.last_delivered = after))
    }

    pub(super) fn remove_group(&self, name: &Bytes, found: bool) -> Plan {
        let exists = self.groups.get(&**name).is_some();
        let name = name.clone();
        let remove = move |stream: &mut Self| {
            if let Some(group) = stream.groups.remove(&*name) {
                stream.contents.subtract(group.hash(&name));
                stream.group_bytes -= group_cost(&name);
                stream.delivery_bytes -= group.delivery_bytes();
            }
        };
        Plan::edit(StreamResult { found, ..counted(exists.into()) }, remove).only_if(exists)
    }

    /// Plans to remove a consumer and its pending entries. If the budget covers only some of them, the consumer
    /// stays, and the result has `more` set.
    pub(super) fn remove_consumer(&self, remove: &GroupConsumer, scope: &Scope<'_>) -> Result<Plan, Failure> {
        let Some(consumer) = self.group(&remove.group)?.consumers.get(&*remove.consumer) else {
            return Ok(Plan::answer(counted(0)));
        };
        let pending = consumer.pending.iter().enumerate();
        let ids: Vec<Id> =
            pending.map_while(|(n, (id, ()))| budget::visit(scope, n).then_some(*id)).collect();
        let name = consumer.name.clone();
        let more = ids.len() < consumer.pending.len();
        let result = StreamResult { more, ..counted(ids.len()) };
        Ok(Plan::edit_group(result, &remove.group, move |group| {
            ids.into_iter().for_each(|id| group.set_pending(id, None));
            if !more {
                group.consumers.remove(&*name);
                group.consumer_bytes -= consumer_cost(&name);
            }
        }))
    }
}

impl Plan {
    pub(super) fn edit_group(
        result: StreamResult,
        name: &Bytes,
        edit: impl FnOnce(&mut Group) + 'static,
    ) -> Self {
        let name = name.clone();
        Self::edit(result, move |stream| {
            stream.edit_group(&name, edit);
        })
    }
}

const fn group_cost(name: &[u8]) -> u64 {
    GROUP_BYTES + name.len() as u64
}

pub(super) const fn consumer_cost(name: &[u8]) -> u64 {
    CONSUMER_BYTES + name.len() as u64
}
