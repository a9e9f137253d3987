//! Checks the coordination service's guarantees against the committed log and true time.
//!
//! - **lock**: a write guarded by a fencing token (the create revision of the holder's key) succeeds only
//!   while that key holds the lock, and so never after a later holder's write.
//! - **lease**: a lease expires only after its TTL has passed since its last renewal, allowing for fast
//!   clocks, and only after several ticks. Under a stable leader it expires within its TTL plus
//!   [`SLACK`]. Its keys are deleted with it, in a revision of their own.
//! - **watch**: every replica, restored or not, reports exactly the log's changes from any revision: in
//!   order, without gaps or duplicates, and in whole revisions.
//! - **kv**: the keys are those that the log produces.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use bytes::Bytes;
use quorate_coord::{
    machine::{Command, KvError, Machine, Reply, Response},
    pb::{
        etcdserverpb::{RangeRequest, TxnRequest, compare::TargetUnion},
        mvccpb::Event,
    },
};

use super::{
    clients,
    ledger::{Ledger, revision},
};
use crate::{
    check::violation::{Broken, Verdict, ensure},
    report::stats::{Count, Counts},
    workload::{Auditor, Replica, coord::store},
};

/// How long a lease may outlive its TTL, in µs on the leader's clock: three ticks and the time to apply them.
const SLACK: u64 = 3_000_000;

/// How often the whole store is compared, in commands.
const WHOLE: u64 = 32;

/// The auditor's state.
pub(super) struct Audit {
    /// Maximum clock drift in parts per million.
    drift: u64,
    ledger: Ledger,
    leases: BTreeMap<i64, Lease>,
    /// The number of ticks that advanced the store's time.
    ticks: u64,
    time: u64,
    /// For each lock, the newest token that guarded a successful write.
    tokens: BTreeMap<Bytes, i64>,
    commands: u64,
}

/// A lease as of its last renewal.
struct Lease {
    /// Seconds.
    ttl: i64,
    /// The true time of the renewal, in µs.
    renewed: u64,
    /// The total forward jump of all clocks at the renewal, in µs.
    jumped: u64,
    ticks: u64,
}

fn everything() -> (Bytes, Bytes) {
    (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
}

impl Audit {
    pub(super) fn new(drift: u64) -> Self {
        Self {
            drift,
            ledger: Ledger::new(),
            leases: BTreeMap::new(),
            ticks: 0,
            time: 0,
            tokens: BTreeMap::new(),
            commands: 0,
        }
    }

    fn renew(&mut self, id: i64, ttl: i64, now: u64, jumped: u64) {
        self.leases.insert(id, Lease { ttl, renewed: now, jumped, ticks: self.ticks });
    }

    /// Checks the leases that expired with a tick.
    fn ticked(&mut self, now: u64, jumped: u64, store: &Machine, counts: &mut Counts) -> Verdict {
        self.ticks += u64::from(store.now() != self.time);
        self.time = store.now();
        let left: BTreeSet<i64> = store.leases().into_iter().collect();
        let mut over = BTreeSet::new();
        for (id, lease) in &self.leases {
            if left.contains(id) {
                continue;
            }
            over.insert(*id);
            counts.bump(Count::LeasesOver);
            let (lived, ticks) = (now - lease.renewed, self.ticks - lease.ticks);
            let fast = u128::from(1_000_000 + self.drift);
            let least = (lease.ttl as u128 * 1_000_000 * 1_000_000 / fast) as u64;
            let ahead = jumped - lease.jumped;
            // Allow one millisecond for rounding.
            ensure!(
                lived + ahead + 1000 >= least,
                "lease",
                "lease {id} of {} s expired {lived} µs after it was renewed; clocks were set forward by \
                 {ahead} µs",
                lease.ttl
            );
            ensure!(
                ticks >= lease.ttl as u64 + 2,
                "lease",
                "lease {id} of {} s expired only {ticks} ticks after it was renewed",
                lease.ttl
            );
        }
        ensure!(
            left.len() + over.len() == self.leases.len(),
            "lease",
            "the store has leases that were never granted"
        );
        self.leases.retain(|id, _| !over.contains(id));
        // The store chooses the order of expiry, but each lease must get one whole revision.
        let (begin, end) = everything();
        let changes = store.history(&begin, &end, self.ledger.revision + 1);
        let changes =
            changes.map_err(|error| Broken("watch", format!("cannot read the newest changes: {error}")))?;
        for event in changes {
            if revision(&event) <= self.ledger.revision {
                continue;
            }
            let key = event.kv.map(|kv| kv.key).unwrap_or_default();
            let lease = self.ledger.keys.get(&key).map_or(0, |kv| kv.lease);
            ensure!(
                over.contains(&lease),
                "lease",
                "a tick deleted {key:?}, but its lease {lease} did not expire"
            );
            self.ledger.end_lease(lease);
        }
        for id in over {
            let left = self.ledger.bound_to(id);
            ensure!(left.is_empty(), "lease", "lease {id} expired, but its keys {left:?} remain");
        }
        Ok(())
    }

    /// Checks a transaction if it is guarded by a fencing token.
    fn check_guard(&mut self, txn: &TxnRequest, done: bool, counts: &mut Counts) -> Verdict {
        let Some((lock, key, token)) = guard_of(txn) else { return Ok(()) };
        let keys = self.ledger.keys.values().filter(|kv| clients::lock_of(&kv.key).as_ref() == Some(&lock));
        let holder = keys.min_by_key(|kv| kv.create_revision).map(|kv| (&kv.key, kv.create_revision));
        let newest = self.tokens.entry(lock.clone()).or_default();
        let holds = holder == Some((key, token));
        ensure!(
            done == holds,
            "lock",
            "a write by {key:?} with token {token} is {}, but {lock:?} is held by {holder:?}",
            if done { "done" } else { "refused" }
        );
        counts.bump(if done { Count::Guarded } else { Count::GuardedLate });
        if done {
            ensure!(
                token >= *newest,
                "lock",
                "a write with token {token} succeeded after one with token {newest}"
            );
            *newest = token;
        }
        Ok(())
    }

    /// Checks the reported changes of a key range against the ledger. Previous values are unavailable up to
    /// revision `forgotten`.
    fn check_told(
        &self,
        found: &[Event],
        keys: (&Bytes, &Bytes),
        revisions: RangeInclusive<i64>,
        forgotten: i64,
    ) -> Verdict {
        let from = *revisions.start();
        let wrong = self.ledger.first_difference(found, keys, revisions, forgotten);
        let Some((at, expected)) = wrong else { return Ok(()) };
        let found = found.get(at);
        let what =
            format!("change {at} since revision {from} is reported as {found:?}, expected {expected:?}");
        Err(Broken("watch", what))
    }

    /// Checks the recent changes, which compaction must not affect. Returns `None` if the replica lacks them.
    fn check_recent(&self, store: &Machine, from: i64, most: usize) -> Result<Option<()>, Broken> {
        let Some(known) = store.recent(from, most) else { return Ok(None) };
        let (begin, end) = everything();
        let whole = known.upto == store.revision() || known.events.len() >= most;
        ensure!(
            whole,
            "watch",
            "up to {most} changes since revision {from} were requested, but they stop at revision {}",
            known.upto
        );
        self.check_told(&known.events, (&begin, &end), from..=known.upto, 0).map(Some)
    }

    fn check_keys(&self, store: &Machine) -> Verdict {
        let (key, range_end) = everything();
        let found = store.range(&RangeRequest { key, range_end, ..RangeRequest::default() });
        let found = found.map_err(|error| Broken("kv", format!("the keys can't be read: {error}")))?;
        let wrong = found.kvs.iter().find(|kv| self.ledger.keys.get(&kv.key) != Some(kv));
        ensure!(
            wrong.is_none() && found.kvs.len() == self.ledger.keys.len(),
            "kv",
            "the log produces {} keys and the store has {}; first unexpected key: {wrong:?}",
            self.ledger.keys.len(),
            found.kvs.len()
        );
        Ok(())
    }
}

impl Auditor for Audit {
    fn committed(
        &mut self,
        now: u64,
        jumped: u64,
        command: &Bytes,
        reply: &Bytes,
        machine: &dyn Replica,
        counts: &mut Counts,
    ) -> Verdict {
        let store = store(machine)?;
        let command = Command::decode(command.clone()).map_err(|error| Broken("kv", error.to_string()))?;
        let Reply { revision, result } =
            Reply::try_from(reply.clone()).map_err(|error| Broken("kv", error.to_string()))?;
        let before = self.ledger.revision;
        match (&command, result) {
            (Command::Put(put), Ok(_)) => self.ledger.put(put),
            (Command::DeleteRange(delete), Ok(_)) => self.ledger.delete_range(delete),
            (Command::Txn(txn), Ok(Response::Txn(done))) => {
                self.check_guard(txn, done.succeeded, counts)?;
                self.ledger.txn(txn, done.succeeded);
            }
            (Command::LeaseGrant(_), Ok(Response::LeaseGrant(lease))) => {
                self.renew(lease.id, lease.ttl, now, jumped);
            }
            (Command::LeaseRenew(renewal), Ok(Response::LeaseRenew(renewed))) => {
                for (id, ttl) in renewal.ids.iter().zip(renewed.ttls) {
                    let known = self.leases.get(id).map_or(0, |lease| lease.ttl);
                    ensure!(
                        known == ttl,
                        "lease",
                        "lease {id} has a TTL of {known} s, but is renewed for {ttl} s"
                    );
                    if ttl > 0 {
                        self.renew(*id, ttl, now, jumped);
                    }
                }
            }
            (Command::LeaseRevoke(revoke), Ok(_)) => {
                self.leases.remove(&revoke.id);
                self.ledger.end_lease(revoke.id);
            }
            (Command::Tick(_), Ok(_)) => self.ticked(now, jumped, store, counts)?,
            // Failed commands change nothing, and the remaining ones do not affect the ledger.
            (_, Ok(_) | Err(_)) => {}
        }
        let expected = self.ledger.revision;
        ensure!(revision == expected, "kv", "{command:?} leads to revision {revision}, not {expected}");
        if expected > before {
            let known = self.check_recent(store, before + 1, usize::MAX)?;
            ensure!(known.is_some(), "watch", "the change in the newest revision {revision} is missing");
        }
        self.commands += 1;
        if self.commands.is_multiple_of(WHOLE) { self.check_keys(store) } else { Ok(()) }
    }

    /// Simulates a watch from some revision, usually a recent one.
    fn visited(&mut self, machine: &dyn Replica, dice: u64, counts: &mut Counts) -> Verdict {
        // Each `die` starts at a different byte of the random bits.
        let roll = |die: u32, sides: u64| (dice >> (8 * die)) % sides;
        if roll(0, 8) > 0 {
            return Ok(());
        }
        let store = store(machine)?;
        let (compacted, newest) = (store.compacted().max(1), store.revision());
        let somewhere = roll(4, 1 << 32) as i64;
        let from = match roll(1, 16) {
            0 => compacted,
            1 => compacted - 1 + somewhere % (newest + 3 - compacted),
            _ => newest + 1 - somewhere % (newest + 1 - compacted).clamp(1, 40),
        };
        counts.bump(if newest - from < 40 { Count::Watched } else { Count::WatchedFar });
        if roll(3, 2) == 0 {
            // A watcher may also be slightly behind a compaction.
            let from = from - somewhere % 8;
            let most = if roll(2, 2) == 0 { 3 } else { usize::MAX };
            ensure!(
                from >= store.recent_from() || store.recent(from, most).is_none(),
                "watch",
                "changes since revision {from} are reported by a replica that does not have them"
            );
            return self.check_recent(store, from, most).map(drop);
        }
        let (begin, end) = match roll(2, 4) {
            0 => (Bytes::from_static(b"key1"), Bytes::new()),
            1 => (Bytes::from_static(b"lock"), Bytes::from_static(b"locl")),
            _ => everything(),
        };
        match store.history(&begin, &end, from) {
            Ok(found) => {
                ensure!(
                    from >= store.compacted(),
                    "watch",
                    "history is returned from the compacted revision {from}"
                );
                let found: Vec<Event> = found.collect();
                self.check_told(&found, (&begin, &end), from..=newest, store.compacted())
            }
            Err(error) => {
                let gone = from < store.compacted() && error == KvError::Compacted;
                ensure!(gone, "watch", "cannot read the history from revision {from}: {error}");
                Ok(())
            }
        }
    }

    fn goes_on(&self, since: u64, now: u64) -> Result<bool, Broken> {
        for (id, lease) in &self.leases {
            let slow = u128::from(1_000_000 - self.drift);
            let longest = (lease.ttl as u128 * 1_000_000 + u128::from(SLACK)) * 1_000_000 / slow;
            let lives = now.saturating_sub(since.max(lease.renewed));
            ensure!(
                u128::from(lives) <= longest,
                "lease",
                "lease {id} of {} s still exists {lives} µs after it was renewed, under a stable leader",
                lease.ttl
            );
        }
        Ok(!self.leases.is_empty())
    }
}

/// Returns the lock, key and fencing token of a guarded write.
fn guard_of(txn: &TxnRequest) -> Option<(Bytes, &Bytes, i64)> {
    let [compare] = &txn.compare[..] else { return None };
    match compare.target_union {
        Some(TargetUnion::CreateRevision(token)) if token > 0 => {
            Some((clients::lock_of(&compare.key)?, &compare.key, token))
        }
        _ => None,
    }
}
