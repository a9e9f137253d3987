//! Leases and the replicated clock that expires them (decision 17).
//!
//! No replica reads a clock. Time is a number in the state that advances when a [`Tick`] is applied. The
//! sender of a tick measures the time since the previous one and names the value it counted from. Of two
//! ticks that count from the same value, only the first takes effect. The replicated clock therefore never
//! runs ahead of real time, whichever nodes send ticks and whichever ticks are lost.
//!
//! The clock can lag by the time since the last tick, and a lease granted or renewed in that interval must
//! not lose that time. Its TTL therefore starts at the second tick after the renewal. The first tick may have
//! been measured before the renewal, but the second cannot have been, because its sender has applied the
//! first. A lease lives for at least its TTL and, while a leader sends ticks, for at most about two ticks
//! more. Without a leader, leases do not expire.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;

use super::{cow::CowMap, error::KvError};
use crate::pb::command::{LeaseState, LeasesState, Tick};

/// Minimum lease TTL in seconds, as in etcd by default. Shorter requests are raised to it.
pub const MIN_TTL: i64 = 2;

/// Maximum lease TTL in seconds, as in etcd.
pub const MAX_TTL: i64 = 9_000_000_000;

/// All leases and their attached keys.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct Leases {
    /// The replicated clock: milliseconds counted by ticks.
    now: u64,
    leases: CowMap<Lease>,
    /// Attached keys, indexed by lease id and key.
    keys: CowMap<()>,
    /// Expiry queue, indexed by deadline and lease id.
    due: CowMap<()>,
    /// Renewed since the last tick.
    renewed: BTreeSet<i64>,
    /// Renewed between the last two ticks.
    settling: BTreeSet<i64>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Lease {
    /// In seconds.
    ttl: i64,
    /// The expiry time, or `None` until the TTL starts to run.
    deadline: Option<u64>,
}

/// A lease's TTL and attached keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseInfo {
    /// Remaining TTL in seconds, rounded down.
    pub remaining: i64,
    /// Granted TTL in seconds, which each renewal restores.
    pub granted: i64,
    /// The attached keys, sorted.
    pub keys: Vec<Bytes>,
}

impl Leases {
    pub(super) fn new() -> Self {
        Self {
            now: 0,
            leases: CowMap::new(),
            keys: CowMap::new(),
            due: CowMap::new(),
            renewed: BTreeSet::new(),
            settling: BTreeSet::new(),
        }
    }

    pub(super) const fn now(&self) -> u64 {
        self.now
    }

    pub(super) fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn has(&self, id: i64) -> bool {
        self.leases.get(&number(id)).is_some()
    }

    /// Returns all lease ids, ascending as unsigned numbers.
    pub(super) fn ids(&self) -> Vec<i64> {
        self.leases.iter().filter_map(|(id, _)| parse(id)).collect()
    }

    pub(super) fn info(&self, id: i64) -> Option<LeaseInfo> {
        let (_, lease) = self.leases.get(&number(id))?;
        let left =
            |deadline: u64| i64::try_from(deadline.saturating_sub(self.now) / 1000).unwrap_or(i64::MAX);
        let remaining = lease.deadline.map_or(lease.ttl, left);
        Some(LeaseInfo { remaining, granted: lease.ttl, keys: self.bound(id).collect() })
    }

    /// Grants a lease and returns its TTL in seconds.
    pub(super) fn grant(&mut self, id: i64, ttl: i64) -> Result<i64, KvError> {
        if id == 0 {
            return Err(KvError::LeaseNotFound);
        }
        if ttl > MAX_TTL {
            return Err(KvError::LeaseTtlTooLarge);
        }
        if self.has(id) {
            return Err(KvError::LeaseExists);
        }
        let ttl = ttl.max(MIN_TTL);
        self.insert(id, Lease { ttl, deadline: None });
        self.renewed.insert(id);
        Ok(ttl)
    }

    /// Renews a lease and returns its TTL in seconds, or 0 if it does not exist.
    pub(super) fn renew(&mut self, id: i64) -> i64 {
        let Some((_, lease)) = self.leases.get(&number(id)) else { return 0 };
        let ttl = lease.ttl;
        if let Some(deadline) = lease.deadline {
            self.due.remove(&due(deadline, id));
            self.insert(id, Lease { ttl, deadline: None });
        }
        self.settling.remove(&id);
        self.renewed.insert(id);
        ttl
    }

    /// Removes a lease and returns its attached keys, sorted.
    pub(super) fn end(&mut self, id: i64) -> Option<Vec<Bytes>> {
        let lease = self.leases.remove(&number(id))?;
        if let Some(deadline) = lease.deadline {
            self.due.remove(&due(deadline, id));
        }
        self.renewed.remove(&id);
        self.settling.remove(&id);
        let keys: Vec<Bytes> = self.bound(id).collect();
        for key in &keys {
            self.unbind(id, key);
        }
        Some(keys)
    }

    /// Advances the clock and returns the expired leases.
    pub(super) fn tick(&mut self, tick: Tick) -> Vec<i64> {
        if tick.from != self.now || tick.to <= self.now {
            return Vec::new();
        }
        self.now = tick.to;
        let settled = std::mem::replace(&mut self.settling, std::mem::take(&mut self.renewed));
        for id in settled {
            let Some((_, lease)) = self.leases.get(&number(id)) else { continue };
            let ttl = lease.ttl;
            let deadline = self.now.saturating_add(u64::try_from(ttl).unwrap_or(0).saturating_mul(1000));
            self.insert(id, Lease { ttl, deadline: Some(deadline) });
            mark(&mut self.due, &due(deadline, id));
        }
        let over = due(self.now, -1);
        let over = self.due.range((&[], Bound::Included(&over)));
        over.filter_map(|(due, ())| parse(due.get(8..)?)).collect()
    }

    /// Attaches `key` to lease `id`. Id 0 means no lease.
    pub(super) fn bind(&mut self, id: i64, key: &[u8]) {
        if id != 0 {
            mark(&mut self.keys, &of_lease(id, key));
        }
    }

    pub(super) fn unbind(&mut self, id: i64, key: &[u8]) {
        if id != 0 {
            self.keys.remove(&of_lease(id, key));
        }
    }

    /// Converts to the snapshot form. Attachments are omitted because each key records its lease.
    pub(super) fn to_state(&self) -> LeasesState {
        let state = |(id, lease): &(Bytes, Lease)| {
            let id = parse(id)?;
            let waits = if self.renewed.contains(&id) { 2 } else { u32::from(self.settling.contains(&id)) };
            Some(LeaseState { id, ttl: lease.ttl, waits, deadline: lease.deadline.unwrap_or(0) })
        };
        LeasesState { now: self.now, leases: self.leases.iter().filter_map(state).collect() }
    }

    /// Restores from a snapshot; the caller then attaches the keys. Returns `None` if the state is invalid.
    pub(super) fn of_state(state: &LeasesState) -> Option<Self> {
        let mut leases = Self { now: state.now, ..Self::new() };
        for &LeaseState { id, ttl, waits, deadline } in &state.leases {
            if id == 0 || !(MIN_TTL..=MAX_TTL).contains(&ttl) || leases.has(id) {
                return None;
            }
            match (waits, deadline) {
                (2, 0) => _ = leases.renewed.insert(id),
                (1, 0) => _ = leases.settling.insert(id),
                (0, deadline) if deadline > state.now => mark(&mut leases.due, &due(deadline, id)),
                _ => return None,
            }
            leases.insert(id, Lease { ttl, deadline: (waits == 0).then_some(deadline) });
        }
        Some(leases)
    }

    fn insert(&mut self, id: i64, lease: Lease) {
        let id = number(id);
        let new = |lease| (Bytes::copy_from_slice(&id), lease);
        self.leases.update(&id, lease, |_, was, lease| *was = lease, new);
    }

    fn bound(&self, id: i64) -> impl Iterator<Item = Bytes> {
        let begin = number(id);
        let own = self.keys.range((&begin, Bound::Unbounded));
        let own: Vec<Bytes> = own
            .take_while(|(key, ())| key.starts_with(&begin))
            .map(|(key, ())| key.slice(begin.len()..))
            .collect();
        own.into_iter()
    }
}

/// Encodes a lease id so that byte order matches numeric order, with negative ids last.
const fn number(id: i64) -> [u8; 8] {
    id.to_be_bytes()
}

fn parse(id: &[u8]) -> Option<i64> {
    id.try_into().ok().map(i64::from_be_bytes)
}

fn of_lease(id: i64, key: &[u8]) -> Vec<u8> {
    [&number(id), key].concat()
}

fn due(deadline: u64, id: i64) -> [u8; 16] {
    let mut due = [0; 16];
    let (time, lease) = due.split_at_mut(8);
    time.copy_from_slice(&deadline.to_be_bytes());
    lease.copy_from_slice(&number(id));
    due
}

fn mark(set: &mut CowMap<()>, item: &[u8]) {
    set.update(item, (), |_, (), ()| (), |()| (Bytes::copy_from_slice(item), ()));
}
