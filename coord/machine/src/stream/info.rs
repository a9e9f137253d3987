//! Describes and lists streams, groups, consumers and pending entries.

use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    ConsumerInfo, Failure, GroupInfo, InspectStream, ListPending, ListStreams, PendingEntry, ScanStreams,
    StreamInfo, StreamResult, failure::Code,
};

use super::{
    Id, Stream, Streams, at_most, budget, counted,
    entries::load_all,
    group::{Consumer, Group, Pending},
    pack, unpack,
};
use crate::{
    auth::Access,
    messaging::{Kind, Scope},
};

const MAX_LISTED: u32 = 1000;

impl Streams {
    pub(crate) fn describe_all(&self) -> impl Iterator<Item = StreamInfo> {
        self.streams.iter().map(|(name, stream)| stream.info(name))
    }

    pub(super) fn list(
        &self,
        prefix: &[u8],
        list: &ListStreams,
        scope: &Scope<'_>,
    ) -> Result<StreamResult, Failure> {
        let limit = list_limit(list.limit)?;
        let after = list.after.as_deref().filter(|after| *after >= prefix);
        let from = after.map_or(Included(prefix), Excluded);
        let mut result = StreamResult::default();
        for (name, stream) in self.streams.ascending(from).take_while(|(name, _)| name.starts_with(prefix)) {
            if result.streams.len() == limit {
                break;
            }
            let described = if may_read(name, scope) {
                stream.describe(name, scope).map(|described| described.streams)
            } else {
                budget::require(scope, 0).map(|()| Vec::new())
            };
            match described {
                Ok(streams) => result.streams.extend(streams),
                Err(failure) if result.streams.is_empty() => return Err(failure),
                Err(_) => return Ok(StreamResult { more: true, ..result }),
            }
        }
        Ok(result)
    }

    /// Lists streams in the order of their creation. The result's count is the next cursor, or 0 at the end.
    pub(super) fn scan(&self, scan: ScanStreams, scope: &Scope<'_>) -> Result<StreamResult, Failure> {
        let mut rest = self.by_serial.ascending(Included(&scan.cursor));
        let mut streams = Vec::new();
        for (_, name) in rest.by_ref().take(list_limit(scan.limit)?) {
            budget::require(scope, name.len())?;
            if may_read(name, scope) {
                streams.push(StreamInfo { name: Bytes::copy_from_slice(name), ..StreamInfo::default() });
            }
        }
        let count = rest.next().map_or(0, |(serial, _)| *serial);
        Ok(StreamResult { streams, count, ..StreamResult::default() })
    }
}

fn may_read(name: &[u8], scope: &Scope<'_>) -> bool {
    scope.authorize(Access::Read, Kind::Stream, name).is_ok()
}

fn list_limit(limit: u32) -> Result<usize, Failure> {
    match limit {
        0 => Ok(MAX_LISTED as usize),
        1..=MAX_LISTED => Ok(limit as usize),
        _ => Err(Code::Invalid.with(format!("the limit is {limit}, but must be at most {MAX_LISTED}"))),
    }
}

impl Stream {
    fn info(&self, name: &[u8]) -> StreamInfo {
        let groups = self.groups.iter().map(|(name, group)| GroupInfo {
            name: Bytes::copy_from_slice(name),
            consumers: group.consumers.len() as u64,
            pending: group.pending.len() as u64,
            lag: self.count_after(group.last_delivered) as u64,
            last_delivered_id: Some(unpack(group.last_delivered)),
            ..GroupInfo::default()
        });
        StreamInfo {
            name: Bytes::copy_from_slice(name),
            length: self.entries.len() as u64,
            first_id: self.entries.first().map(|(id, _)| unpack(*id)),
            last_id: Some(unpack(self.last_id)),
            bytes: self.bytes(name),
            groups: groups.collect(),
            entries_added: self.entries_added,
            max_deleted_id: Some(unpack(self.max_deleted_id)),
            idempotency: Some(self.keys.info()),
            max_bytes: self.max_bytes,
            expires_ms: self.expires_ms,
        }
    }

    fn count_after(&self, id: Id) -> usize {
        id.checked_add(1).map_or(0, |next| self.entries.len() - self.entries.rank(&next))
    }

    pub(super) fn describe(&self, name: &[u8], scope: &Scope<'_>) -> Result<StreamResult, Failure> {
        budget::require(scope, name.len() + self.group_bytes as usize)?;
        Ok(StreamResult { streams: vec![self.info(name)], ..StreamResult::default() })
    }

    pub(super) fn inspect(
        &self,
        name: &[u8],
        InspectStream { full, limit }: InspectStream,
        scope: &Scope<'_>,
    ) -> Result<StreamResult, Failure> {
        let mut streams = self.describe(name, scope)?.streams;
        let result = if full {
            let infos = streams.iter_mut().flat_map(|info| &mut info.groups);
            for (info, (_, group)) in infos.zip(self.groups.iter()) {
                info.pending_entries = group.describe_pending(None, at_most(limit), scope)?;
                info.consumer_details = group.describe_consumers(at_most(limit), scope)?;
            }
            load_all(self.entries.iter(), limit, scope)
        } else {
            load_all(self.entries.first().into_iter().chain(self.last_entry()), 0, scope)
        };
        let may_be_partial = full && scope.at.rules.cuts_descriptions();
        if result.more && !may_be_partial {
            return Err(budget::too_large());
        }
        Ok(StreamResult { streams, ..result })
    }
}

impl Group {
    pub(super) fn describe(&self, scope: &Scope<'_>) -> Result<StreamResult, Failure> {
        let last = self.pending.descending::<Id>(Unbounded).next();
        let ends = self.pending.first().into_iter().chain(last);
        Ok(StreamResult {
            pending: ends.map(|(id, pending)| pending.describe(*id)).collect(),
            consumers: self.describe_consumers(0, scope)?,
            now_ms: scope.time_ms,
            ..counted(self.pending.len())
        })
    }

    /// Describes each consumer with up to `pending` of its entries.
    fn describe_consumers(&self, pending: usize, scope: &Scope<'_>) -> Result<Vec<ConsumerInfo>, Failure> {
        let describe = |consumer: &Consumer| {
            budget::require(scope, consumer.name.len())?;
            Ok(ConsumerInfo {
                name: Bytes::copy_from_slice(&consumer.name),
                pending: consumer.pending.len() as u64,
                seen_ms: consumer.seen_ms,
                active_ms: consumer.active_ms,
                pending_entries: self.describe_pending(Some(&consumer.name), pending, scope)?,
            })
        };
        self.consumers.iter().map(|(_, consumer)| describe(consumer)).collect()
    }

    fn describe_pending(
        &self,
        consumer: Option<&[u8]>,
        limit: usize,
        scope: &Scope<'_>,
    ) -> Result<Vec<PendingEntry>, Failure> {
        let pending = self.pending_from(0, consumer).take(limit);
        pending.map(|(id, it)| budget::require(scope, it.consumer.len()).map(|()| it.describe(id))).collect()
    }

    pub(super) fn list_pending(&self, list: &ListPending, scope: &Scope<'_>) -> StreamResult {
        let first = list.first.map_or(0, pack);
        let last = list.last.map_or(Id::MAX, pack);
        let mut result = StreamResult { now_ms: scope.time_ms, ..StreamResult::default() };
        for (id, pending) in self.pending_from(first, list.consumer.as_deref()) {
            if id > last || result.pending.len() == at_most(list.limit) {
                break;
            }
            if !budget::fits(scope, pending.consumer.len()) {
                return StreamResult { more: true, id: Some(unpack(id)), ..result };
            }
            if pending.is_idle(list.min_idle_ms, scope.time_ms) {
                result.pending.push(pending.describe(id));
            }
        }
        result
    }

    /// Iterates over the pending entries of one consumer, or of all.
    fn pending_from(
        &self,
        first: Id,
        consumer: Option<&[u8]>,
    ) -> Box<dyn Iterator<Item = (Id, &Pending)> + '_> {
        let Some(name) = consumer else {
            return Box::new(self.pending.ascending(Included(&first)).map(|(id, pending)| (*id, pending)));
        };
        let ids = self.consumers.get(name).map(|consumer| consumer.pending.ascending(Included(&first)));
        Box::new(ids.into_iter().flatten().filter_map(|(id, ())| Some((*id, self.pending.get(id)?))))
    }
}

impl Pending {
    pub(super) fn describe(&self, id: Id) -> PendingEntry {
        let Self { delivered_ms, deliveries, .. } = *self;
        let consumer = Bytes::copy_from_slice(&self.consumer);
        PendingEntry { id: Some(unpack(id)), consumer, delivered_ms, deliveries }
    }
}
