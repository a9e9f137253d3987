//! Delivers entries to the consumers of a group, and handles their claims and acknowledgements.
//!
//! Deliveries drain a stream, so they go on when the quota is used up. `exempt_bytes` is how many bytes of
//! consumers and pending entries they may then still add.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Included},
};

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    AcknowledgeEntries, ClaimEntries, ClaimIdle, Failure, GroupConsumer, ReadGroup, StreamResult,
    claim_entries::Delivered, failure::Code,
};

use super::{
    Id, Name, Plan, Stream, at_most, budget, check_name, counted,
    group::{Group, PENDING_BYTES, Pending, consumer_cost},
    pack, unpack,
};
use crate::messaging::Scope;

const DEFAULT_CLAIMS: u64 = 100;

/// How many pending entries [`Stream::claim_idle`] examines for each that it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

/// A read or claim that finds nothing records the consumer's attempt only this often, since that takes a log entry.
const SEEN_INTERVAL_MS: u64 = 15_000;

/// The changes to a group that one consumer's request has caused so far.
///
/// The group itself stays unchanged until the plan from [`Delivery::finish`] is applied.
struct Delivery<'a> {
    stream: &'a Stream,
    group_name: &'a Bytes,
    group: &'a Group,
    consumer: Name,
    /// Whether the group does not have the consumer yet.
    is_new: bool,
    /// Whether the consumer has taken an entry that is now pending.
    is_active: bool,
    last_delivered: Id,
    /// Overrides `group.pending`. `Some` always names `consumer`, and `None` removes an entry that the group has.
    pending: BTreeMap<Id, Option<Pending>>,
    result: StreamResult,
}

impl<'a> Delivery<'a> {
    fn new(stream: &'a Stream, group_name: &'a Bytes, consumer: &[u8]) -> Result<Self, Failure> {
        check_name("a consumer's name", consumer)?;
        let group = stream.group(group_name)?;
        let known = group.consumers.get(consumer);
        Ok(Self {
            stream,
            group_name,
            group,
            consumer: known.map_or_else(|| consumer.into(), |known| known.name.clone()),
            is_new: known.is_none(),
            is_active: false,
            last_delivered: group.last_delivered,
            pending: BTreeMap::new(),
            result: StreamResult::default(),
        })
    }

    fn assign(&mut self, id: Id, delivered_ms: u64, deliveries: u64) {
        self.pending.insert(id, Some(Pending { consumer: self.consumer.clone(), delivered_ms, deliveries }));
    }

    /// Claims an entry if `claim` allows it. Returns `false` if the response is full.
    fn claim(&mut self, id: Id, claim: &ClaimEntries, scope: &Scope<'_>) -> bool {
        let old = match self.pending.get(&id) {
            Some(changed) => changed.as_ref(),
            None => self.group.pending.get(&id),
        };
        let Some(payload) = self.stream.entries.get(&id) else {
            // A deleted entry cannot be claimed, and stops being pending.
            if old.is_some() {
                self.pending.insert(id, None);
                self.result.deleted.push(unpack(id));
            }
            return true;
        };
        let now = scope.time_ms;
        let deliveries = match old {
            Some(old) if old.is_idle(claim.min_idle_ms, now) => old.deliveries,
            None if claim.force => 1,
            _ => return true,
        };
        let is_allowed = self.result.entries.is_empty() || scope.has_allowance();
        if !is_allowed {
            return false;
        }
        let payload = (!claim.ids_only).then_some(payload);
        let Some(entry) = budget::load(scope, id, payload) else { return false };
        let delivered_ms = match claim.delivered {
            Some(Delivered::IdleMs(idle)) => now.checked_sub(idle).unwrap_or(now),
            Some(Delivered::DeliveredMs(time)) => time.min(now),
            None => now,
        };
        let deliveries = deliveries.saturating_add((!claim.ids_only).into());
        self.assign(id, delivered_ms, claim.deliveries.unwrap_or(deliveries));
        self.result.entries.push(entry);
        self.is_active = true;
        true
    }

    /// Returns the plan. If `registers`, a new consumer is created even if nothing else changes.
    fn finish(self, registers: bool, exempt_bytes: u64, scope: &Scope<'_>) -> Result<Plan, Failure> {
        let Self { group_name, group, consumer, is_new, is_active, last_delivered, pending, result, .. } =
            self;
        let is_recorded = match group.consumers.get(&*consumer) {
            Some(known) => {
                !scope.at.rules.notes_idle_consumers()
                    || known.seen_ms.abs_diff(scope.time_ms) < SEEN_INTERVAL_MS
            }
            None => !registers,
        };
        let is_unchanged = pending.is_empty() && last_delivered == group.last_delivered;
        if is_unchanged && is_recorded {
            return Ok(Plan::answer(result));
        }
        let added = pending.keys().filter(|id| group.pending.get(*id).is_none()).count() as u64;
        let consumer_bytes = if is_new { consumer_cost(&consumer) } else { 0 };
        let bytes = added * PENDING_BYTES + consumer_bytes;
        if bytes > exempt_bytes && scope.reserve(bytes).is_err() {
            return Err(Code::NoSpace.with(
                "the message quota is used up by pending entries and consumers: acknowledge entries, delete \
                 consumers, or raise --quota-message-bytes",
            ));
        }
        let now = scope.time_ms;
        Ok(Plan::edit_group(result, group_name, move |group| {
            group.last_delivered = last_delivered;
            // The consumer must exist before an entry is assigned to it.
            group.see(&consumer, now, is_active.then_some(now));
            pending.into_iter().for_each(|(id, new)| group.set_pending(id, new));
        }))
    }
}

impl Stream {
    pub(super) fn create_consumer(
        &self,
        create: &GroupConsumer,
        exempt_bytes: u64,
        scope: &Scope<'_>,
    ) -> Result<Plan, Failure> {
        let mut delivery = Delivery::new(self, &create.group, &create.consumer)?;
        if !delivery.is_new {
            return Ok(Plan::answer(counted(0)));
        }
        delivery.result.count = 1;
        delivery.finish(true, exempt_bytes, scope)
    }

    pub(super) fn read_group(
        &self,
        read: &ReadGroup,
        exempt_bytes: u64,
        scope: &Scope<'_>,
    ) -> Result<Plan, Failure> {
        let mut delivery = Delivery::new(self, &read.group, &read.consumer)?;
        if let Some(after) = read.pending_after {
            self.redeliver(&mut delivery, pack(after), read.limit, scope)?;
        } else {
            let result = self.read_after(delivery.last_delivered, read.limit, scope);
            delivery.last_delivered = result.id.map_or(delivery.last_delivered, pack);
            if !read.no_ack {
                for id in result.entries.iter().filter_map(|entry| entry.id) {
                    delivery.assign(pack(id), scope.time_ms, 1);
                    delivery.is_active = true;
                }
            }
            delivery.result = result;
        }
        delivery.finish(true, exempt_bytes, scope)
    }

    /// Returns a consumer's pending entries to it again.
    fn redeliver(
        &self,
        delivery: &mut Delivery<'_>,
        after: Id,
        limit: u64,
        scope: &Scope<'_>,
    ) -> Result<(), Failure> {
        let group = delivery.group;
        let Some(consumer) = group.consumers.get(&*delivery.consumer) else { return Ok(()) };
        for (id, ()) in consumer.pending.ascending(Excluded(&after)).take(at_most(limit)) {
            let payload = self.entries.get(id);
            let entry = if scope.has_allowance() { budget::load(scope, *id, payload) } else { None };
            let Some(entry) = entry else {
                delivery.result.more = true;
                // An empty result would say that nothing is pending.
                return if delivery.result.entries.is_empty() { Err(budget::too_large()) } else { Ok(()) };
            };
            delivery.result.entries.push(entry);
            // A deleted entry is returned without fields, and that does not count as a delivery.
            if let Some(old) = payload.and(group.pending.get(id)) {
                delivery.assign(*id, scope.time_ms, old.deliveries.saturating_add(1));
            }
        }
        Ok(())
    }

    pub(super) fn claim(
        &self,
        claim: &ClaimEntries,
        exempt_bytes: u64,
        scope: &Scope<'_>,
    ) -> Result<Plan, Failure> {
        let mut delivery = Delivery::new(self, &claim.group, &claim.consumer)?;
        delivery.last_delivered = delivery.last_delivered.max(claim.last_delivered_id.map_or(0, pack));
        let all_fit = claim.ids.iter().all(|id| delivery.claim(pack(*id), claim, scope));
        delivery.result.more = !all_fit;
        delivery.finish(false, exempt_bytes, scope)
    }

    /// Plans an XAUTOCLAIM. The result's id is the pending entry at which to continue, if any is left.
    pub(super) fn claim_idle(
        &self,
        request: &ClaimIdle,
        exempt_bytes: u64,
        scope: &Scope<'_>,
    ) -> Result<Plan, Failure> {
        let mut delivery = Delivery::new(self, &request.group, &request.consumer)?;
        let ClaimIdle { min_idle_ms, ids_only, .. } = *request;
        let claim = ClaimEntries { min_idle_ms, ids_only, ..ClaimEntries::default() };
        let limit = at_most(if request.limit == 0 { DEFAULT_CLAIMS } else { request.limit });
        let group = delivery.group;
        let first = request.first.map_or(0, pack);
        for (visited, (id, _)) in group.pending.ascending(Included(&first)).enumerate() {
            let is_done = delivery.pending.len() == limit || visited / ATTEMPTS_PER_CLAIM == limit;
            if !is_done {
                let fits = budget::visit(scope, visited) && delivery.claim(*id, &claim, scope);
                delivery.result.more = !fits;
            }
            if is_done || delivery.result.more {
                delivery.result.id = Some(unpack(*id));
                break;
            }
        }
        delivery.finish(false, exempt_bytes, scope)
    }

    pub(super) fn acknowledge(&self, request: &AcknowledgeEntries) -> Result<Plan, Failure> {
        let group = self.group(&request.group)?;
        let mut ids = BTreeSet::new();
        for id in &request.ids {
            let owner = group.pending.get(&pack(*id)).map(|pending| &*pending.consumer);
            if request.consumer.as_deref().is_some_and(|consumer| owner != Some(consumer)) {
                let why = format!("the entry {}-{} is not pending for this consumer", id.ms, id.sequence);
                return Err(Code::StaleReceipt.with(why));
            }
            if owner.is_some() {
                ids.insert(pack(*id));
            }
        }
        let count = ids.len();
        let remove = move |group: &mut Group| ids.into_iter().for_each(|id| group.set_pending(id, None));
        Ok(Plan::edit_group(counted(count), &request.group, remove).only_if(count > 0))
    }
}
