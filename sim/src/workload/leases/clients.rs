//! Clients that follow etcd's `concurrency.Mutex` and `concurrency.Election` recipes.
//!
//! A session is a lease that is kept alive. To acquire a lock, a client creates a key under the lock's
//! prefix, attached to its lease. The oldest key holds the lock until it is deleted, and its create revision
//! is the fencing token for the holder's writes.

use bytes::Bytes;
use prost::Message as _;
use quorate_coord::{
    machine::{Command, Reply, Response},
    pb::{
        command::LeaseRenewal,
        etcdserverpb::{
            CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
            PutRequest, RangeRequest, RangeResponse, ResponseOp, TxnRequest, TxnResponse,
            range_request::SortTarget, response_op::Response as Done,
        },
        mvccpb::KeyValue,
    },
};

use crate::workload::{Op, Random, StatefulClients, coord::CoordLoad};

/// There are few locks, to cause contention.
const LOCKS: &[&str] = &["lock1", "lock2", "election"];

/// The number of draws after which a client stops waiting for a reply.
const PATIENCE: u32 = 20;

/// All clients.
pub(super) struct LockClients {
    all: Vec<LockClient>,
    /// The workload that runs between lock operations.
    load: CoordLoad,
    /// Recently requested lease ids, live or not.
    leases: Vec<i64>,
    /// The newest revision that any client has seen.
    revision: i64,
}

/// A client.
#[derive(Clone, Default)]
struct LockClient {
    /// The session's lease, or 0.
    lease: i64,
    /// The lock that the client wants.
    lock: usize,
    /// The create revision of its key, or 0 if it knows of none.
    token: i64,
    holds: bool,
    /// The operation generated but not yet sent. `waits` holds the one in flight.
    drawn: Option<(Bytes, Step)>,
    waits: Option<(Bytes, Step)>,
    patience: u32,
}

/// A step of the lock recipe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Grant(i64),
    Renew,
    /// Creates the client's key and reads the holder.
    Acquire,
    /// Reads the holder.
    Look,
    /// Writes under the fencing token.
    Guarded,
    Release,
    Revoke,
}

/// Returns the lock that a key belongs to.
pub(super) fn lock_of(key: &Bytes) -> Option<Bytes> {
    let slash = key.iter().position(|byte| *byte == b'/')?;
    Some(key.slice(..slash))
}

impl LockClient {
    fn key(&self) -> Bytes {
        format!("{}/{:x}", LOCKS[self.lock], self.lease).into()
    }

    /// Returns a request for the oldest key under the lock's prefix.
    fn holder(&self) -> RangeRequest {
        let name = LOCKS[self.lock];
        RangeRequest::range(format!("{name}/"), format!("{name}0")).ascending(SortTarget::Create).limit(1)
    }

    /// Returns a comparison on the create revision of the client's key, where 0 means that it is absent.
    fn since(&self, revision: i64) -> Compare {
        Compare::create_revision(self.key()).equals(revision)
    }

    fn next_step(&self, random: &mut Random) -> Step {
        match (self.lease, random.below(20)) {
            (0, _) => Step::Grant(random.between(1, 1 << 20) as i64),
            (_, 0..=4) => Step::Renew,
            _ if self.token == 0 => Step::Acquire,
            _ if self.holds && random.chance(0.8) => Step::Guarded,
            (_, 5 | 6) => Step::Release,
            (_, 7) => Step::Revoke,
            _ => Step::Acquire,
        }
    }

    fn command(&self, step: Step, random: &mut Random) -> Command {
        let key = self.key();
        match step {
            Step::Grant(id) => {
                Command::LeaseGrant(LeaseGrantRequest { id, ttl: random.between(1, 4) as i64 })
            }
            Step::Renew => Command::LeaseRenew(LeaseRenewal { ids: vec![self.lease] }),
            Step::Acquire | Step::Look => {
                let put = PutRequest::new(key.clone(), "").lease(self.lease);
                let txn = TxnRequest::new().when(self.since(0)).then(put).then(self.holder());
                Command::Txn(txn.otherwise(RangeRequest::key(key)).otherwise(self.holder()))
            }
            Step::Guarded => {
                // Write to the lock key itself, like an election's proclaim, or to another key.
                let own = random.chance(0.5);
                let put = PutRequest {
                    key: if own { key } else { format!("guarded by {}", LOCKS[self.lock]).into() },
                    value: format!("{}", self.token).into(),
                    lease: if own { self.lease } else { 0 },
                    ..PutRequest::default()
                };
                Command::Txn(TxnRequest::new().when(self.since(self.token)).then(put))
            }
            Step::Release => Command::DeleteRange(DeleteRangeRequest::key(key)),
            Step::Revoke => Command::LeaseRevoke(LeaseRevokeRequest { id: self.lease }),
        }
    }

    fn leave(&mut self) {
        (self.token, self.holds) = (0, false);
    }

    /// Ends the session. The client starts over, possibly with another lock.
    fn forget(&mut self) {
        self.leave();
        self.lock = (self.lock + self.lease as usize) % LOCKS.len();
        self.lease = 0;
    }

    fn sees_holder(&mut self, found: &RangeResponse) {
        // Even a stale reply is conclusive, because an older key cannot appear later.
        self.holds = self.token > 0 && created(&found.kvs) == Some(self.token);
    }

    fn hear(&mut self, step: Step, response: Option<Response>) {
        match (step, response) {
            (Step::Grant(id), Some(Response::LeaseGrant(_))) => self.lease = id,
            (Step::Renew, Some(Response::LeaseRenew(renewed))) if renewed.ttls == [0] => self.forget(),
            (Step::Guarded, Some(Response::Txn(done))) if !done.succeeded => self.leave(),
            (Step::Acquire, Some(Response::Txn(done))) => self.hear_acquired(&done),
            // The lease is gone.
            (Step::Acquire, None) => self.forget(),
            _ => {}
        }
    }

    fn hear_acquired(&mut self, done: &TxnResponse) {
        let [own, holder] = &done.responses[..] else { return };
        self.token = match &own.response {
            Some(Done::ResponsePut(put)) => put.header.as_ref().map_or(0, |header| header.revision),
            Some(Done::ResponseRange(found)) => created(&found.kvs).unwrap_or_default(),
            _ => 0,
        };
        if let ResponseOp { response: Some(Done::ResponseRange(found)) } = holder {
            self.sees_holder(found);
        }
    }
}

fn created(kvs: &[KeyValue]) -> Option<i64> {
    kvs.first().map(|kv| kv.create_revision)
}

impl LockClients {
    pub(super) const fn new(load: CoordLoad) -> Self {
        Self { all: Vec::new(), load, leases: Vec::new(), revision: 1 }
    }

    fn lock_client(&mut self, client: usize) -> &mut LockClient {
        if self.all.len() <= client {
            let first = self.all.len();
            let new = |at| LockClient { lock: at % LOCKS.len(), ..LockClient::default() };
            self.all.extend((first..=client).map(new));
        }
        &mut self.all[client]
    }

    /// Generates a command unrelated to locks, which may use any client's lease.
    fn aside(&self, random: &mut Random) -> Command {
        // Fall back to an arbitrary lease id.
        let any = |random: &mut Random| random.pick(&self.leases).copied().unwrap_or(7);
        let key = |n: u64| Bytes::from(format!("key{n}"));
        let bound = |n, lease| PutRequest { key: key(n), lease, ..PutRequest::default() };
        match random.below(32) {
            0..=9 => Command::Put(bound(random.below(8), any(random))),
            // In any order.
            10..=14 => {
                let mut keys = [0, 1, 2, 3, 4, 5];
                random.shuffle(&mut keys);
                let puts = keys[..3].iter().map(|n| bound(*n, 0));
                Command::Txn(puts.fold(TxnRequest::new(), TxnRequest::then))
            }
            15 => Command::LeaseRevoke(LeaseRevokeRequest { id: any(random) }),
            16..=18 => {
                let ids = (0..random.between(1, 3)).map(|_| any(random)).collect();
                Command::LeaseRenew(LeaseRenewal { ids })
            }
            19 => Command::LeaseGrant(LeaseGrantRequest { id: any(random), ttl: 3 }),
            20 if random.chance(0.5) => {
                let revision = self.revision - random.below(30) as i64;
                Command::Compact(CompactionRequest { revision, physical: false })
            }
            _ => self.load.command(random),
        }
    }
}

impl StatefulClients for LockClients {
    fn next(&mut self, client: usize, read: bool, random: &mut Random) -> Op {
        let load = self.load;
        let lock_client = self.lock_client(client);
        lock_client.drawn = None;
        lock_client.patience = lock_client.patience.saturating_sub(1);
        if lock_client.patience == 0 {
            lock_client.waits = None;
        }
        let busy = lock_client.waits.is_some() || random.chance(0.2);
        if read {
            let looks = !busy && lock_client.token > 0 && !lock_client.holds;
            let query = if looks { lock_client.holder() } else { load.range(random) };
            let query = Bytes::from(query.encode_to_vec());
            lock_client.drawn = looks.then(|| (query.clone(), Step::Look));
            return Op::Read(query);
        }
        if busy {
            return Op::Write(self.aside(random).encode());
        }
        let step = lock_client.next_step(random);
        let command = lock_client.command(step, random).encode();
        lock_client.drawn = Some((command.clone(), step));
        Op::Write(command)
    }

    fn begun(&mut self, client: usize, op: &Bytes) {
        let lock_client = self.lock_client(client);
        let Some((_, step)) = lock_client.drawn.take_if(|(drawn, _)| drawn == op) else { return };
        // After these steps the client must assume that it holds nothing, whatever their outcome.
        match step {
            Step::Release => lock_client.leave(),
            Step::Revoke => lock_client.forget(),
            Step::Grant(_) | Step::Renew | Step::Acquire | Step::Look | Step::Guarded => {}
        }
        (lock_client.waits, lock_client.patience) = (Some((op.clone(), step)), PATIENCE);
        if let Step::Grant(id) = step {
            self.leases.push(id);
            let many = self.leases.len().saturating_sub(12);
            self.leases.drain(..many);
        }
    }

    fn ended(&mut self, client: usize, op: &Bytes, reply: Option<&Bytes>) {
        let waits = self.lock_client(client).waits.take_if(|(waits, _)| waits == op);
        let Some(reply) = reply else { return };
        if let Some((_, Step::Look)) = waits {
            let found = reply.strip_prefix(&[0]).and_then(|found| RangeResponse::decode(found).ok());
            found.iter().for_each(|found| self.lock_client(client).sees_holder(found));
            return;
        }
        let Ok(reply) = Reply::try_from(reply.clone()) else { return };
        self.revision = self.revision.max(reply.revision);
        if let Some((_, step)) = waits {
            self.lock_client(client).hear(step, reply.result.ok());
        }
    }
}
