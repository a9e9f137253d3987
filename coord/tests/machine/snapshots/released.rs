//! A stored log must give the same results in every release.

use bytes::Bytes;
use prost::Message as _;
use quorate_coord::{
    machine::{Command, Machine},
    pb::{
        command::{CommandReply, LeaseRenewal, Tick},
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
            RangeRequest, RequestOp, TxnRequest, request_op::Request,
        },
    },
};
use quorate_core::{Frozen as _, StateMachine as _};

/// Enough for a tree of three levels.
const KEYS: u64 = 6_000;

/// A pseudorandom workload. It has its own generator, so that no dependency can change it.
struct Workload(u64);

impl Workload {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn one_in(&mut self, odds: u64) -> bool {
        self.below(odds) == 0
    }

    /// Returns a key number. A few keys are frequent, and so have long histories.
    fn number(&mut self) -> u64 {
        if self.one_in(4) { self.below(3) * 1_000 } else { self.below(KEYS) }
    }

    fn span(&mut self, most: u64) -> (Bytes, Bytes) {
        let first = self.number();
        (key(first), if self.one_in(3) { Bytes::new() } else { key(first + self.below(most)) })
    }

    fn lease(&mut self) -> i64 {
        self.below(40) as i64 - 10
    }

    fn revision(&mut self, machine: &Machine) -> i64 {
        let oldest = machine.compacted().max(1);
        oldest + self.below((machine.revision() - oldest + 1) as u64) as i64
    }

    fn put(&mut self, number: u64) -> PutRequest {
        let most = if self.one_in(20) { 600 } else { 12 };
        PutRequest {
            key: key(number),
            value: vec![self.below(256) as u8; self.below(most) as usize].into(),
            lease: if self.one_in(5) { self.lease() } else { 0 },
            prev_kv: self.one_in(2),
            ignore_value: self.one_in(30),
            ignore_lease: self.one_in(30),
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let most = if self.one_in(12) { 500 } else { 10 };
        let (key, range_end) = self.span(most);
        DeleteRangeRequest { key, range_end, prev_kv: self.one_in(2) }
    }

    fn range(&mut self, machine: &Machine) -> RangeRequest {
        let sorted = self.one_in(4);
        let (key, range_end) = self.span(if sorted { 300 } else { KEYS });
        RangeRequest {
            key,
            range_end,
            limit: self.below(20) as i64 + i64::from(!sorted),
            revision: if self.one_in(3) { 0 } else { self.revision(machine) },
            sort_order: self.below(3) as i32,
            sort_target: if sorted { self.below(5) as i32 } else { 0 },
            keys_only: self.one_in(5),
            count_only: self.one_in(5),
            min_mod_revision: if self.one_in(8) { self.revision(machine) } else { 0 },
            ..RangeRequest::default()
        }
    }

    fn operation(&mut self, machine: &Machine) -> RequestOp {
        let number = self.number();
        let request = match self.below(8) {
            0 => Request::RequestDeleteRange(self.delete()),
            1 => Request::RequestRange(self.range(machine)),
            _ => Request::RequestPut(self.put(number)),
        };
        RequestOp { request: Some(request) }
    }

    fn command(&mut self, machine: &Machine) -> Command {
        let number = self.number();
        match self.below(200) {
            0 => {
                let revision = self.revision(machine);
                Command::Compact(CompactionRequest { revision, physical: self.one_in(2) })
            }
            1..3 => Command::LeaseRevoke(LeaseRevokeRequest { id: self.lease() }),
            3..8 => Command::LeaseRenew(LeaseRenewal { ids: vec![self.lease(), self.lease()] }),
            8..16 => Command::Tick(Tick { from: machine.now(), to: machine.now() + self.below(1_500) }),
            16..36 => Command::LeaseGrant(LeaseGrantRequest { id: self.lease(), ttl: self.below(9) as i64 }),
            36..46 => Command::DeleteRange(self.delete()),
            46..86 => {
                let success = (0..self.below(8)).map(|_| self.operation(machine)).collect();
                Command::Txn(TxnRequest { success, ..TxnRequest::default() })
            }
            _ => Command::Put(self.put(number)),
        }
    }
}

/// Some keys are longer than 127 bytes.
fn key(number: u64) -> Bytes {
    format!("{number:05}{}", "k".repeat(if number % 97 == 1 { 130 } else { 0 })).into()
}

/// An FNV-1a hash of everything observed.
struct Trace(u64);

impl Trace {
    fn add(&mut self, bytes: &[u8]) {
        self.0 =
            bytes.iter().fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    }
}

/// Runs the workload, and returns each kind of result by name.
pub(crate) fn observe(seed: u64, rounds: usize) -> [(&'static str, u64); 9] {
    let (mut work, mut machine) = (Workload(seed), Machine::new());
    let [mut replies, mut reads, mut events, mut snapshots, mut sizes] = [1, 2, 3, 4, 5].map(Trace);
    for number in 0..KEYS {
        machine.apply_command(Command::Put(PutRequest { lease: 0, ..work.put(number * 7 % KEYS) }));
    }
    for round in 0..rounds {
        for _ in 0..600 {
            let command = work.command(&machine);
            let reply = CommandReply::decode(Bytes::from(machine.apply_command(command))).unwrap();
            replies.add(&CommandReply { version: 2, ..reply }.encode_to_vec());
            reads.add(&machine.range(&work.range(&machine)).unwrap().encode_to_vec());
        }
        let ((key, range_end), from) = (work.span(KEYS), work.revision(&machine));
        let recent = machine.recent(machine.recent_from(), 1_000).unwrap().events;
        for event in machine.history(&key, &range_end, from).unwrap().chain(recent) {
            events.add(&event.encode_to_vec());
        }
        let mut snapshot = Vec::new();
        machine.write(&mut snapshot).unwrap();
        snapshots.add(&snapshot);
        // The quota is checked once compacted versions have been freed.
        while !machine.is_tidy() {
            machine.tidy();
        }
        sizes.add(&machine.bytes().to_le_bytes());
        if round % 3 == 1 {
            machine = Machine::read_snapshot(&mut &snapshot[..]).unwrap();
        }
    }
    [
        ("replies", replies.0),
        ("reads", reads.0),
        ("events", events.0),
        ("snapshots", snapshots.0),
        ("sizes", sizes.0),
        ("revision", machine.revision() as u64),
        ("digest", machine.digest()),
        ("state_hash", machine.state_hash().unwrap()),
        ("hash_kv", machine.hash_kv(work.revision(&machine)).unwrap().0.into()),
    ]
}

/// The store of release 0.1.0 computed these values, so they must not change. `events` includes a later correction: a key
/// that one transaction deletes and puts again has no previous value. `snapshots`, `digest` and `state_hash` are those of
/// cluster version 7.
#[test]
fn a_fixed_workload_matches_the_first_release() {
    let expected = [
        ("replies", 13086225025714503593),
        ("reads", 7379593701289691976),
        ("events", 18398492872788078443),
        ("snapshots", 7090230379088786850),
        ("sizes", 12502266410788405622),
        ("revision", 8029),
        ("digest", 4479079819114426271),
        ("state_hash", 6964844418204520265),
        ("hash_kv", 2902706962),
    ];
    assert_eq!(observe(1, 6), expected);
}
