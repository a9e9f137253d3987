//! What the engine has promised, held against the committed log and true time.
//!
//! - **lock**: a write that is guarded by a lock's token (the revision in which the holder's key came into being) is done only
//!   while that is the lock's holder, so that none is done after a later holder's.
//! - **lease**: one ends only by its time, which has passed since it was last renewed, less by what clocks went fast; and by as
//!   many ticks as it takes, so that no single one ends it. Once somebody leads in peace, it ends within its time and
//!   [`SLACK`]. With it go its keys, in a revision of their own.
//! - **watch**: what any replica tells of changes, from any revision on, restored or not, is what the log has made: no gap, nothing
//!   twice, in order, and each revision whole.
//! - **kv**: the keys are what the log has made of them.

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
    crew,
    ledger::{Ledger, revision},
};
use crate::{
    check::violation::{Broken, Verdict, hold},
    report::stats::{Count, Counts},
    workload::{Auditor, Replica, coord::Coord},
};

/// How much longer than its time a lease may live after its last renewal, in µs by the leader's clock: three ticks, and
/// what it takes to have them applied.
const SLACK: u64 = 3_000_000;

/// How often the whole store is compared, in commands.
const WHOLE: u64 = 32;

/// Everything that is known.
pub(super) struct Audit {
    /// How much faster or slower clocks may go, in parts per million.
    drift: u64,
    ledger: Ledger,
    leases: BTreeMap<i64, Lease>,
    /// How many ticks have counted.
    ticks: u64,
    time: u64,
    /// For each lock, the newest token of which a write was done.
    tokens: BTreeMap<Bytes, i64>,
    commands: u64,
}

/// A lease, since it was renewed last.
struct Lease {
    /// Seconds.
    ttl: i64,
    /// When that was, in µs of true time.
    renewed: u64,
    /// By how many µs clocks had been set forward.
    jumped: u64,
    ticks: u64,
}

fn everything() -> (Bytes, Bytes) {
    (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
}

fn store(machine: &dyn Replica) -> Result<&Machine, Broken> {
    let coord = machine.machine().downcast_ref::<Coord>();
    coord.map(Coord::store).ok_or_else(|| Broken("contract", "the machine is no store".to_owned()))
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

    /// Time has gone on; the store says which leases there are still.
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
            // What is less than a millisecond is rounding.
            hold!(
                lived + ahead + 1000 >= least,
                "lease",
                "lease {id} of {} s has ended {lived} µs after it was renewed; clocks were set forward by {ahead} µs",
                lease.ttl
            );
            hold!(
                ticks >= lease.ttl as u64 + 2,
                "lease",
                "lease {id} of {} s has ended by {ticks} ticks after it was renewed",
                lease.ttl
            );
        }
        hold!(left.len() + over.len() == self.leases.len(), "lease", "there are leases that nobody has made");
        self.leases.retain(|id, _| !over.contains(id));
        // In which order they end is the store's to say: each of them whole, and apart from the others.
        let (begin, end) = everything();
        let changes = store.history(&begin, &end, self.ledger.revision + 1);
        let changes =
            changes.map_err(|error| Broken("watch", format!("the newest changes are not told: {error}")))?;
        for event in changes {
            if revision(&event) <= self.ledger.revision {
                continue;
            }
            let key = event.kv.map(|kv| kv.key).unwrap_or_default();
            let lease = self.ledger.keys.get(&key).map_or(0, |kv| kv.lease);
            hold!(
                over.contains(&lease),
                "lease",
                "{key:?} is gone with a tick, and not by its lease {lease}"
            );
            self.ledger.end_lease(lease);
        }
        for id in over {
            let left = self.ledger.bound_to(id);
            hold!(left.is_empty(), "lease", "lease {id} has ended, but {left:?} are still there");
        }
        Ok(())
    }

    /// Was that a write that only the holder of a lock may do?
    fn check_guard(&mut self, txn: &TxnRequest, done: bool, counts: &mut Counts) -> Verdict {
        let Some((lock, key, token)) = guard_of(txn) else { return Ok(()) };
        let keys = self.ledger.keys.values().filter(|kv| crew::lock_of(&kv.key).as_ref() == Some(&lock));
        let holder = keys.min_by_key(|kv| kv.create_revision).map(|kv| (&kv.key, kv.create_revision));
        let newest = self.tokens.entry(lock.clone()).or_default();
        let holds = holder == Some((key, token));
        hold!(
            done == holds,
            "lock",
            "a write by {key:?} with token {token} is {}, but {lock:?} is held by {holder:?}",
            if done { "done" } else { "refused" }
        );
        counts.bump(if done { Count::Guarded } else { Count::GuardedLate });
        if done {
            hold!(token >= *newest, "lock", "a write with token {token} is done after one with {newest}");
            *newest = token;
        }
        Ok(())
    }

    /// What was changed of these keys in these revisions is what the log has made; of those up to `forgotten` nobody knows what was
    /// there before.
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
            format!("from revision {from} on, change {at} is told as {found:?}, and must be {expected:?}");
        Err(Broken("watch", what))
    }

    /// Whoever keeps up hears of all, whatever was compacted; `None` if the replica doesn't know.
    fn check_recent(&self, store: &Machine, from: i64, most: usize) -> Result<Option<()>, Broken> {
        let Some(known) = store.recent(from, most) else { return Ok(None) };
        let (begin, end) = everything();
        let whole = known.upto == store.revision() || known.events.len() >= most;
        hold!(whole, "watch", "from revision {from} on, {most} are asked for, and told up to {}", known.upto);
        self.check_told(&known.events, (&begin, &end), from..=known.upto, 0).map(Some)
    }

    fn check_keys(&self, store: &Machine) -> Verdict {
        let (key, range_end) = everything();
        let found = store.range(&RangeRequest { key, range_end, ..RangeRequest::default() });
        let found = found.map_err(|error| Broken("kv", format!("the keys can't be read: {error}")))?;
        let wrong = found.kvs.iter().find(|kv| self.ledger.keys.get(&kv.key) != Some(kv));
        hold!(
            wrong.is_none() && found.kvs.len() == self.ledger.keys.len(),
            "kv",
            "the log has made {} keys, and there are {}; {wrong:?} is none of them",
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
                    hold!(known == ttl, "lease", "lease {id} has {known} s, and is renewed for {ttl}");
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
            // What was refused has changed nothing, and nothing else changes what is followed here.
            (_, Ok(_) | Err(_)) => {}
        }
        let expected = self.ledger.revision;
        hold!(revision == expected, "kv", "{command:?} leads to revision {revision}, not {expected}");
        if expected > before {
            let known = self.check_recent(store, before + 1, usize::MAX)?;
            hold!(known.is_some(), "watch", "the newest change is not known, in revision {revision}");
        }
        self.commands += 1;
        if self.commands.is_multiple_of(WHOLE) { self.check_keys(store) } else { Ok(()) }
    }

    /// Somebody watches, from some revision on: mostly from a short while ago.
    fn visited(&mut self, machine: &dyn Replica, dice: u64, counts: &mut Counts) -> Verdict {
        // One of so many, by other dice than the last.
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
            // He may be a little behind a compaction, too.
            let from = from - somewhere % 8;
            let most = if roll(2, 2) == 0 { 3 } else { usize::MAX };
            hold!(
                from >= store.recent_from() || store.recent(from, most).is_none(),
                "watch",
                "changes from revision {from} on are told by who doesn't know them"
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
                hold!(
                    from >= store.compacted(),
                    "watch",
                    "history is told from revision {from} on, which is gone"
                );
                let found: Vec<Event> = found.collect();
                self.check_told(&found, (&begin, &end), from..=newest, store.compacted())
            }
            Err(error) => {
                let gone = from < store.compacted() && error == KvError::Compacted;
                hold!(gone, "watch", "history is not told from revision {from} on: {error}");
                Ok(())
            }
        }
    }

    fn goes_on(&self, since: u64, now: u64) -> Result<bool, Broken> {
        for (id, lease) in &self.leases {
            let slow = u128::from(1_000_000 - self.drift);
            let longest = (lease.ttl as u128 * 1_000_000 + u128::from(SLACK)) * 1_000_000 / slow;
            let lives = now.saturating_sub(since.max(lease.renewed));
            hold!(
                u128::from(lives) <= longest,
                "lease",
                "lease {id} of {} s is there {lives} µs after it was renewed, while somebody leads",
                lease.ttl
            );
        }
        Ok(!self.leases.is_empty())
    }
}

/// A lock, whose key is to be there, and since which revision: if it is a write that is guarded so.
fn guard_of(txn: &TxnRequest) -> Option<(Bytes, &Bytes, i64)> {
    let [compare] = &txn.compare[..] else { return None };
    match compare.target_union {
        Some(TargetUnion::CreateRevision(token)) if token > 0 => {
            Some((crew::lock_of(&compare.key)?, &compare.key, token))
        }
        _ => None,
    }
}
