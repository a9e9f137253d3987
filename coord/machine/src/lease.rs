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
//!
//! A tick ends a bounded number of leases. The rest are *overdue*: they still exist
//! and can be renewed, and the leader sends further ticks without delay until none is left.

use std::ops::Bound;

use bytes::Bytes;
use quorate_coord_api::pb::command::{LeaseState, LeasesState, Tick};

use super::{error::KvError, tree::Tree};

/// Minimum lease TTL in seconds, as in etcd by default. Shorter requests are raised to it.
pub const MIN_TTL: i64 = 2;

/// Maximum lease TTL in seconds, as in etcd.
pub const MAX_TTL: i64 = 9_000_000_000;

/// All leases and their attached keys. Ids are ordered as unsigned numbers.
#[derive(Clone, PartialEq, Default, Debug)]
pub(super) struct Leases {
    /// The replicated clock: milliseconds counted by ticks.
    now: u64,
    leases: Tree<u64, Lease>,
    /// Attached keys, indexed by lease id and key.
    keys: Tree<Bytes, ()>,
    /// Expiry queue, indexed by deadline and lease id.
    due: Tree<(u64, u64), ()>,
    /// Renewed since the last tick.
    renewed: Tree<u64, ()>,
    /// Renewed between the last two ticks.
    settling: Tree<u64, ()>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Lease {
    /// In seconds.
    ttl: i64,
    /// The expiry time, or `None` until the TTL starts to run.
    deadline: Option<u64>,
    /// It is from an earlier timeline, in which its holder may have lost it.
    is_inherited: bool,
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
        Self::default()
    }

    pub(super) const fn now(&self) -> u64 {
        self.now
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub(super) const fn len(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn has(&self, id: i64) -> bool {
        self.leases.get(&number(id)).is_some()
    }

    /// Returns whether keys can be attached to the lease, and whether it can be renewed.
    pub(super) fn is_usable(&self, id: i64) -> bool {
        self.leases.get(&number(id)).is_some_and(|lease| !lease.is_inherited)
    }

    /// Lets every lease run for its whole TTL once more, because the lost timeline may have just renewed it.
    pub(super) fn inherit(&mut self) {
        for id in self.ids() {
            self.restart(id);
            if let Some(lease) = self.leases.get_mut(&number(id)) {
                lease.is_inherited = true;
            }
        }
    }

    /// Returns all lease ids, ascending as unsigned numbers.
    pub(super) fn ids(&self) -> Vec<i64> {
        self.leases.iter().map(|(id, _)| id.cast_signed()).collect()
    }

    pub(super) fn info(&self, id: i64) -> Option<LeaseInfo> {
        let lease = self.leases.get(&number(id))?;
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
        self.insert(id, Lease { ttl, deadline: None, is_inherited: false });
        self.renewed.insert(number(id), ());
        Ok(ttl)
    }

    /// Renews a lease and returns its TTL in seconds, or 0 if it does not exist or is inherited.
    pub(super) fn renew(&mut self, id: i64) -> i64 {
        if self.is_usable(id) { self.restart(id) } else { 0 }
    }

    fn restart(&mut self, id: i64) -> i64 {
        let Some(lease) = self.leases.get_mut(&number(id)) else { return 0 };
        let ttl = lease.ttl;
        if let Some(deadline) = lease.deadline.take() {
            self.due.remove(&(deadline, number(id)));
        }
        self.settling.remove(&number(id));
        self.renewed.insert(number(id), ());
        ttl
    }

    /// Removes a lease and returns its attached keys, sorted.
    pub(super) fn end(&mut self, id: i64) -> Option<Vec<Bytes>> {
        let lease = self.leases.remove(&number(id))?;
        if let Some(deadline) = lease.deadline {
            self.due.remove(&(deadline, number(id)));
        }
        self.renewed.remove(&number(id));
        self.settling.remove(&number(id));
        let keys: Vec<Bytes> = self.bound(id).collect();
        for key in &keys {
            self.unbind(id, key);
        }
        Some(keys)
    }

    /// Advances the clock, unless the tick counts from another time.
    pub(super) fn tick(&mut self, tick: Tick) {
        if tick.from != self.now || tick.to <= self.now {
            return;
        }
        self.now = tick.to;
        let settled = std::mem::replace(&mut self.settling, std::mem::take(&mut self.renewed));
        for (id, ()) in settled.iter() {
            let Some(lease) = self.leases.get_mut(id) else { continue };
            let deadline =
                self.now.saturating_add(u64::try_from(lease.ttl).unwrap_or(0).saturating_mul(1000));
            lease.deadline = Some(deadline);
            self.due.insert((deadline, *id), ());
        }
    }

    /// Returns the lease with the earliest deadline, if the clock has reached it.
    pub(super) fn overdue(&self) -> Option<i64> {
        let ((deadline, id), ()) = self.due.first()?;
        (*deadline <= self.now).then_some(id.cast_signed())
    }

    /// Attaches `key` to lease `id`. Id 0 means no lease.
    pub(super) fn bind(&mut self, id: i64, key: &[u8]) {
        if id != 0 {
            self.keys.insert(of_lease(id, key).into(), ());
        }
    }

    pub(super) fn unbind(&mut self, id: i64, key: &[u8]) {
        if id != 0 {
            self.keys.remove(&of_lease(id, key)[..]);
        }
    }

    /// Converts to the snapshot form. Attachments are omitted because each key records its lease.
    pub(super) fn to_state(&self) -> LeasesState {
        let state = |(id, lease): &(u64, Lease)| {
            let (renewed, settling) = (self.renewed.get(id).is_some(), self.settling.get(id).is_some());
            let waits = if renewed { 2 } else { u32::from(settling) };
            let Lease { ttl, deadline, is_inherited } = *lease;
            LeaseState { id: id.cast_signed(), ttl, waits, deadline: deadline.unwrap_or(0), is_inherited }
        };
        LeasesState { now: self.now, leases: self.leases.iter().map(state).collect() }
    }

    /// Restores from a snapshot; the caller then attaches the keys. Returns `None` if the state is invalid.
    pub(super) fn of_state(state: &LeasesState) -> Option<Self> {
        let mut leases = Self { now: state.now, ..Self::new() };
        for &LeaseState { id, ttl, waits, deadline, is_inherited } in &state.leases {
            if id == 0 || !(MIN_TTL..=MAX_TTL).contains(&ttl) || leases.has(id) {
                return None;
            }
            match (waits, deadline) {
                (2, 0) => leases.renewed.insert(number(id), ()),
                (1, 0) => leases.settling.insert(number(id), ()),
                (0, 1..) => leases.due.insert((deadline, number(id)), ()),
                _ => return None,
            };
            leases.insert(id, Lease { ttl, deadline: (waits == 0).then_some(deadline), is_inherited });
        }
        Some(leases)
    }

    fn insert(&mut self, id: i64, lease: Lease) {
        self.leases.insert(number(id), lease);
    }

    pub(super) fn bound(&self, id: i64) -> impl Iterator<Item = Bytes> {
        let prefix = id.to_be_bytes();
        let keys = self.keys.ascending(Bound::Included(&prefix[..]));
        keys.take_while(move |(key, ())| key.starts_with(&prefix))
            .map(move |(key, ())| key.slice(prefix.len()..))
    }
}

const fn number(id: i64) -> u64 {
    id.cast_unsigned()
}

fn of_lease(id: i64, key: &[u8]) -> Vec<u8> {
    [&id.to_be_bytes(), key].concat()
}
