//! Generates commands of every kind for the coordination state machine and applies them to two replicas. The
//! including module supplies `Random`, backed by a seed or by fuzzer input.

use bytes::Bytes;
use quorate_coord::{
    machine::{Command, Machine, OLDEST_VERSION, Reply},
    pb::{
        authpb::Permission,
        command::{
            AuthChange, AuthEnable, Author, Beginning, Command as Wire, ForcedRecovery, LeaseRenewal,
            MemberRecord, MembersChange, MembershipWish, RaftMembers, Secret, Tick, UserAdd, UserPassword,
            WishEnded, auth_change::Change as Access, command::Op, members_change::Change as Known,
        },
        etcdserverpb::{
            AlarmRequest, AuthDisableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
            AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserDeleteRequest,
            AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest, Compare,
            DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
            TxnRequest, compare::TargetUnion, request_op::Request,
        },
    },
};
use quorate_core::{
    Entry, EntryKind, Frozen as _, Index, LogId, Membership, NodeId, StateMachine as _, Term,
};

use super::Random;

/// Two machines that are given the same, of which the other is restored from a snapshot now and then.
pub(crate) struct Pair {
    pub(crate) one: Machine,
    other: Machine,
}

impl Pair {
    pub(crate) fn new(random: &mut Random) -> Self {
        let (mut one, mut other) = (Machine::new(), Machine::new());
        if random.chance(0.1) {
            // Else hardly anybody would ever come so far.
            for change in ask_who_it_is() {
                let command = Command::Auth(AuthChange { change: Some(change) });
                assert_eq!(one.apply_command(command.clone()), other.apply_command(command));
            }
        }
        Self { one, other }
    }

    /// Applies one more, and gives it with its reply.
    pub(crate) fn step(&mut self, random: &mut Random, index: u64) -> (Bytes, Reply) {
        let Self { one, other } = self;
        let id = LogId { term: Term(1), index: Index(index) };
        let payload = payload(random, one.now());
        let entry = Entry { id, kind: EntryKind::Command, payload: payload.clone() };
        let reply = one.apply(&entry);
        assert_eq!(other.apply(&entry), reply, "command {index}");
        if random.chance(0.03) {
            let members = Membership::of_voters((1..=random.between(1, 4)).map(NodeId));
            one.membership(id, &members);
            other.membership(id, &members);
        }
        if random.chance(0.05) {
            let bytes = snapshot(one);
            assert_eq!(snapshot(other), bytes, "command {index}");
            *other = Machine::new();
            other.restore(&mut &bytes[..]).unwrap();
            assert_eq!(other.digest(), one.digest(), "command {index}");
        }
        (payload, reply)
    }

    /// Are they the same still?
    pub(crate) fn end(&self) {
        assert_eq!(self.other, self.one);
    }
}

pub(crate) fn snapshot(machine: &Machine) -> Vec<u8> {
    let mut bytes = Vec::new();
    machine.write(&mut bytes).unwrap();
    bytes
}

fn payload(random: &mut Random, now: u64) -> Bytes {
    let command = command(random, now);
    let author = Author { user: user(random), revision: random.below(8) };
    let payload = if random.chance(0.3) { command.encode_as(author) } else { command.encode() };
    let mut payload = payload.to_vec();
    match random.below(40) {
        // Of a format to come; of no kind; no command at all.
        0 => payload = wire(OLDEST_VERSION + 1, Some(Op::Put(put(random)))),
        1 => payload = wire(OLDEST_VERSION, None),
        2 => payload.truncate(payload.len() / 2),
        3 => payload.iter_mut().for_each(|byte| *byte ^= 0x55),
        _ => {}
    }
    payload.into()
}

fn wire(version: u32, op: Option<Op>) -> Vec<u8> {
    prost::Message::encode_to_vec(&Wire { version, op, ..Wire::default() })
}

fn command(random: &mut Random, now: u64) -> Command {
    match random.below(32) {
        0..=7 => Command::Put(put(random)),
        8..=10 => Command::DeleteRange(delete(random)),
        11..=16 => Command::Txn(txn(random, 0)),
        17 => Command::Compact(CompactionRequest { revision: random.below(60) as i64, physical: false }),
        18..=22 => {
            let from = if random.chance(0.9) { now } else { random.below(5000) };
            Command::Tick(Tick { from, to: (from + random.below(1500)).saturating_sub(100) })
        }
        23..=25 => {
            let ttl = if random.chance(0.1) { i64::MAX } else { random.below(8) as i64 - 1 };
            Command::LeaseGrant(LeaseGrantRequest { id: lease(random), ttl })
        }
        26 => Command::LeaseRevoke(LeaseRevokeRequest { id: lease(random) }),
        27 | 28 => {
            Command::LeaseRenew(LeaseRenewal { ids: (0..random.below(4)).map(|_| lease(random)).collect() })
        }
        29 => {
            let [action, alarm] = [3, 3].map(|kinds| random.below(kinds) as i32);
            Command::Alarm(AlarmRequest { action, member_id: random.below(3), alarm })
        }
        30 if random.chance(0.5) => Command::Members(members(random)),
        30 => Command::Auth(access(random)),
        _ => Command::Recovered(ForcedRecovery { node: random.below(4), ..ForcedRecovery::default() }),
    }
}

fn key(random: &mut Random) -> Bytes {
    Bytes::from(["a", "b", "c", "ca", "d", ""][random.below(6) as usize])
}

/// One key, some, or all from there on.
fn end(random: &mut Random) -> Bytes {
    Bytes::from(["", "", "", "c", "e", "\0"][random.below(6) as usize])
}

fn lease(random: &mut Random) -> i64 {
    [0, 1, 2, 3, -4, i64::MAX][random.below(6) as usize]
}

fn put(random: &mut Random) -> PutRequest {
    PutRequest {
        key: key(random),
        value: format!("{:x}", random.below(32)).into(),
        lease: if random.chance(0.4) { lease(random) } else { 0 },
        prev_kv: random.chance(0.3),
        ignore_value: random.chance(0.1),
        ignore_lease: random.chance(0.1),
    }
}

fn delete(random: &mut Random) -> DeleteRangeRequest {
    DeleteRangeRequest { key: key(random), range_end: end(random), prev_kv: random.chance(0.3) }
}

fn range(random: &mut Random) -> RangeRequest {
    RangeRequest {
        key: key(random),
        range_end: end(random),
        limit: random.below(3) as i64,
        revision: if random.chance(0.2) { random.below(40) as i64 } else { 0 },
        sort_order: random.below(3) as i32,
        sort_target: random.below(5) as i32,
        ..RangeRequest::default()
    }
}

/// One that nobody has looked at: it may put a key twice, or delete what it has put.
fn txn(random: &mut Random, depth: u32) -> TxnRequest {
    let compare = (0..random.below(3)).map(|_| {
        let number = random.below(6) as i64;
        let target_union = match random.below(5) {
            0 => TargetUnion::Version(number),
            1 => TargetUnion::CreateRevision(number),
            2 => TargetUnion::ModRevision(number),
            3 => TargetUnion::Value(format!("{number:x}").into()),
            _ => TargetUnion::Lease(number),
        };
        Compare {
            result: random.below(4) as i32,
            target: random.below(5) as i32,
            key: key(random),
            range_end: end(random),
            target_union: Some(target_union),
        }
    });
    let compare = compare.collect();
    let mut ops = || {
        let op = |_| match random.below(8) {
            0..=3 => Request::RequestPut(put(random)),
            4 => Request::RequestDeleteRange(delete(random)),
            5 if depth < 2 => Request::RequestTxn(txn(random, depth + 1)),
            _ => Request::RequestRange(range(random)),
        };
        (0..4).map(op).map(|request| RequestOp { request: Some(request) }).collect()
    };
    TxnRequest { compare, success: ops(), failure: ops() }
}

/// What is known of members.
fn members(random: &mut Random) -> MembersChange {
    let id = random.below(5);
    let url = || vec![format!("http://{id}")];
    let record = |format| MemberRecord {
        id,
        name: format!("n{id}"),
        peer_urls: url(),
        client_urls: Vec::new(),
        format,
    };
    let change = match random.below(9) {
        0 => Known::Raft(RaftMembers { index: 1, voters: vec![1, 2, 3], learners: vec![4], next_id: 5 }),
        1 => Known::Record(record(OLDEST_VERSION)),
        2 => Known::Hearsay(record(0)),
        3 => Known::Moved(record(0)),
        4 => Known::First(record(OLDEST_VERSION)),
        5 | 6 => {
            let kind = random.below(6) as i32;
            Known::Wish(MembershipWish { number: 0, kind, id, peer_urls: url() })
        }
        7 => Known::Resume(true),
        _ => Known::Refused(WishEnded { number: random.below(3), ..WishEnded::default() }),
    };
    MembersChange {
        cluster: random.below(2),
        term: random.below(3),
        change: Some(change),
        protocol: OLDEST_VERSION,
        beginning: (random.below(2) == 0).then(|| Beginning { requested_at: 1, now: random.below(1_000) }),
    }
}

fn user(random: &mut Random) -> String {
    ["", "root", "ann", "bob"][random.below(4) as usize].into()
}

fn secret(n: u64) -> Option<Secret> {
    Some(Secret { bytes: vec![n as u8; 32].into() })
}

fn ask_who_it_is() -> [Access; 3] {
    let (name, role) = ("root".to_owned(), "root".to_owned());
    [
        Access::UserAdd(UserAdd { name: name.clone(), password: secret(1), no_password: false }),
        Access::UserGrantRole(AuthUserGrantRoleRequest { user: name, role }),
        Access::Enable(AuthEnable { token_key: secret(2) }),
    ]
}

/// Who may do what.
fn access(random: &mut Random) -> AuthChange {
    let (name, role) = (user(random), user(random));
    let change = match random.below(11) {
        0 => Access::Enable(AuthEnable { token_key: secret(random.below(3)) }),
        1 => Access::Disable(AuthDisableRequest {}),
        2 => {
            let (password, no_password) = (secret(random.below(3)), random.chance(0.3));
            Access::UserAdd(UserAdd { name, password: password.filter(|_| !no_password), no_password })
        }
        3 => Access::UserDelete(AuthUserDeleteRequest { name }),
        4 => Access::UserPassword(UserPassword { name, password: secret(random.below(3)) }),
        5 => Access::UserGrantRole(AuthUserGrantRoleRequest { user: name, role }),
        6 => Access::UserRevokeRole(AuthUserRevokeRoleRequest { name, role }),
        7 => Access::RoleAdd(AuthRoleAddRequest { name }),
        8 => Access::RoleDelete(AuthRoleDeleteRequest { role }),
        9 => {
            let perm_type = random.below(3) as i32;
            let perm = Some(Permission { perm_type, key: key(random), range_end: end(random) });
            Access::RoleGrantPermission(AuthRoleGrantPermissionRequest { name, perm })
        }
        _ => Access::RoleRevokePermission(AuthRoleRevokePermissionRequest {
            role,
            key: key(random),
            range_end: end(random),
        }),
    };
    AuthChange { change: Some(change) }
}
