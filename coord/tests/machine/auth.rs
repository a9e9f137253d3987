//! Users, roles and permissions: the result of each change, and authorization.

use bytes::Bytes;
use proptest::{collection::vec, prelude::*, sample::select};
use prost::Message as _;
use quorate_coord::{
    machine::{AuthError, Command, KvError, Machine, Reply, RestoreError},
    pb::{
        authpb::{Permission, Role, permission::Type},
        command::{
            AuthChange, AuthEnable, AuthState, Author, LeaseRenewal, MembersChange, Secret, Tick, UserAdd,
            UserPassword, UserState, auth_change::Change,
        },
        etcdserverpb::{
            AlarmRequest, AuthDisableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
            AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserDeleteRequest,
            AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, CompactionRequest, Compare,
            LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
            alarm_request::AlarmAction,
        },
    },
};
use quorate_core::StateMachine as _;

use crate::support::{bytes, delete, entry, get, op, put, range, snapshot, txn, within};

pub(crate) fn secret(text: &str) -> Option<Secret> {
    Some(Secret { bytes: bytes(text) })
}

pub(crate) fn enable() -> Change {
    Change::Enable(AuthEnable { token_key: secret("key") })
}

fn disable() -> Change {
    Change::Disable(AuthDisableRequest {})
}

pub(crate) fn add_user(name: &str) -> Change {
    Change::UserAdd(UserAdd { name: name.into(), password: secret("hash"), no_password: false })
}

fn delete_user(name: &str) -> Change {
    Change::UserDelete(AuthUserDeleteRequest { name: name.into() })
}

pub(crate) fn change_password(name: &str) -> Change {
    Change::UserPassword(UserPassword { name: name.into(), password: secret("another") })
}

pub(crate) fn grant_role(user: &str, role: &str) -> Change {
    Change::UserGrantRole(AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn revoke_role(user: &str, role: &str) -> Change {
    Change::UserRevokeRole(AuthUserRevokeRoleRequest { name: user.into(), role: role.into() })
}

pub(crate) fn add_role(name: &str) -> Change {
    Change::RoleAdd(AuthRoleAddRequest { name: name.into() })
}

fn delete_role(name: &str) -> Change {
    Change::RoleDelete(AuthRoleDeleteRequest { role: name.into() })
}

fn permission(kind: Type, key: &str, range_end: &str) -> Permission {
    Permission { perm_type: kind.into(), key: bytes(key), range_end: bytes(range_end) }
}

pub(crate) fn grant(role: &str, kind: Type, key: &str, range_end: &str) -> Change {
    let perm = Some(permission(kind, key, range_end));
    Change::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

fn revoke(role: &str, key: &str, range_end: &str) -> Change {
    let (key, range_end) = (bytes(key), bytes(range_end));
    Change::RoleRevokePermission(AuthRoleRevokePermissionRequest { role: role.into(), key, range_end })
}

pub(crate) fn command(change: Change) -> Command {
    Command::Auth(AuthChange { change: Some(change) })
}

/// Returns the user as of the current auth revision.
pub(crate) fn author(machine: &Machine, user: &str) -> Author {
    Author { user: user.into(), revision: machine.auth_revision() }
}

/// Applies a command as `user`. Checks that the reply survives encoding and that an error changes nothing.
pub(crate) fn ask(machine: &mut Machine, user: &str, command: Command) -> Result<(), KvError> {
    let author = if user.is_empty() { Author::default() } else { author(machine, user) };
    let before = machine.clone();
    let reply = machine.apply(&entry(command.encode_as(author)));
    assert_eq!(Reply::try_from(Bytes::from(reply.clone())), Ok(reply.clone()));
    if reply.result.is_err() {
        assert_eq!(*machine, before);
        assert_eq!(machine.digest(), before.digest());
    }
    reply.result.map(drop)
}

/// Users `root`, and `alice` with the role `r`, who may read `r` to `s` and `b`, and write `w` to `x` and `b`.
fn guarded() -> Machine {
    let mut machine = crate::support::started();
    for change in [
        add_user("root"),
        grant_role("root", "root"),
        add_role("r"),
        grant("r", Type::Read, "r", "s"),
        grant("r", Type::Write, "w", "x"),
        grant("r", Type::Readwrite, "b", ""),
        add_user("alice"),
        grant_role("alice", "r"),
        enable(),
    ] {
        ask(&mut machine, "", command(change)).unwrap();
    }
    machine
}

/// Each row has a change, its error, and whether the auth revision increases.
#[test]
fn auth_changes_match_etcd() {
    use AuthError::*;
    let mut machine = crate::support::started();
    assert_eq!(machine.auth_revision(), 1);
    for (change, error, counts) in [
        (enable(), Some(RootUserNotExist), false),
        (disable(), None, false),
        (add_user(""), Some(UserEmpty), false),
        (add_user("root"), None, true),
        (add_user("root"), Some(UserAlreadyExist), false),
        (enable(), Some(RootRoleNotExist), false),
        (grant_role("root", "r"), Some(RoleNotFound), false),
        (grant_role("nobody", "nothing"), Some(UserNotFound), false),
        // There need not be such a role.
        (grant_role("root", "root"), None, true),
        (grant_role("root", "root"), None, false),
        (add_role(""), Some(RoleEmpty), false),
        (add_role("r"), None, true),
        (add_role("r"), Some(RoleAlreadyExist), false),
        (grant_role("root", "r"), None, true),
        (revoke_role("nobody", "r"), Some(UserNotFound), false),
        (revoke_role("root", "s"), Some(RoleNotGranted), false),
        (grant("s", Type::Read, "a", ""), Some(RoleNotFound), false),
        (grant("r", Type::Read, "a", ""), None, true),
        (grant("r", Type::Write, "a", ""), None, true),
        (grant("r", Type::Write, "a", "a"), Some(InvalidAuthMgmt), false),
        (grant("r", Type::Write, "b", "a"), Some(InvalidAuthMgmt), false),
        (grant("r", Type::Write, "", "a"), Some(InvalidAuthMgmt), false),
        (grant("r", Type::Read, "a", "\0"), None, true),
        (
            Change::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: "r".into(), perm: None }),
            Some(PermissionNotGiven),
            false,
        ),
        (revoke("s", "a", ""), Some(RoleNotFound), false),
        (revoke("r", "a", "b"), Some(PermissionNotGranted), false),
        (revoke("r", "a", "\0"), None, true),
        (revoke("r", "a", "\0"), Some(PermissionNotGranted), false),
        (change_password("nobody"), Some(UserNotFound), false),
        (change_password("root"), None, true),
        (enable(), None, false),
        (enable(), None, false),
        // Somebody must be left in charge.
        (delete_user("root"), Some(InvalidAuthMgmt), false),
        (revoke_role("root", "root"), Some(InvalidAuthMgmt), false),
        (delete_role("root"), Some(InvalidAuthMgmt), false),
        (add_role("root"), None, true),
        (delete_role("r"), None, true),
        (delete_role("r"), Some(RoleNotFound), false),
        (revoke_role("root", "r"), Some(RoleNotGranted), false),
        (delete_user("nobody"), Some(UserNotFound), false),
        (disable(), None, true),
        (disable(), None, false),
        (delete_role("root"), None, true),
        (enable(), Some(RootRoleNotExist), false),
        (delete_user("root"), None, true),
    ] {
        let before = machine.auth_revision();
        let answer = ask(&mut machine, "root", command(change.clone()));
        assert_eq!(answer, error.map_or(Ok(()), |error| Err(error.into())), "{change:?}");
        assert_eq!(machine.auth_revision(), before + u64::from(counts), "{change:?}");
        assert_eq!(machine.revision(), 1, "no key has changed");
    }
    let odd = Permission { perm_type: 3, ..permission(Type::Read, "a", "") };
    ask(&mut machine, "", command(add_role("r"))).unwrap();
    let odd = AuthRoleGrantPermissionRequest { name: "r".into(), perm: Some(odd) };
    let refused = ask(&mut machine, "", command(Change::RoleGrantPermission(odd)));
    assert_eq!(refused, Err(InvalidAuthMgmt.into()));
    let keyless = Change::Enable(AuthEnable { token_key: secret("") });
    for change in [add_user("root"), grant_role("root", "root")] {
        ask(&mut machine, "", command(change)).unwrap();
    }
    for nothing in [AuthChange { change: Some(keyless) }, AuthChange { change: None }] {
        let refused = ask(&mut machine, "", Command::Auth(nothing));
        assert!(matches!(refused, Err(KvError::BadCommand(_))), "{refused:?}");
    }
}

#[test]
fn access_is_unrestricted_while_auth_is_disabled() {
    let mut machine = crate::support::started();
    ask(&mut machine, "", Command::Put(put("a", "1"))).unwrap();
    assert_eq!(machine.may_read(&Author::default(), b"a", b"\0"), Ok(()));
    let mut machine = guarded();
    let empty = Err(AuthError::UserEmpty.into());
    assert_eq!(ask(&mut machine, "", Command::Put(put("a", "1"))), empty);
    assert_eq!(machine.may_read(&Author::default(), b"a", b""), empty);
    ask(&mut machine, "root", command(disable())).unwrap();
    ask(&mut machine, "", Command::Put(put("a", "1"))).unwrap();
}

/// Each row has the outcomes for the cluster itself, an anonymous client, alice and root.
#[test]
fn each_command_checks_its_authors_permissions() {
    use AuthError::{PermissionDenied, UserEmpty};
    let (yes, denied, empty) = (Ok(()), Err(PermissionDenied.into()), Err(UserEmpty.into()));
    let mut machine = guarded();
    for lease in [1, 2, 3] {
        ask(&mut machine, "alice", Command::LeaseGrant(LeaseGrantRequest { id: lease, ttl: 60 })).unwrap();
    }
    let bind = |key, lease| Command::Put(PutRequest { lease, ..put(key, "") });
    ask(&mut machine, "root", bind("w1", 1)).unwrap();
    ask(&mut machine, "root", bind("w1", 2)).unwrap();
    ask(&mut machine, "root", bind("secret", 2)).unwrap();
    let alarm = |action: AlarmAction| AlarmRequest { action: action.into(), ..AlarmRequest::default() };
    let compare = |key: &str| Compare { key: bytes(key), ..Compare::default() };
    let txn_of = |op: RequestOp| Command::Txn(txn([op]));
    let nested = |op: RequestOp| Command::Txn(txn([self::op(txn([self::op(txn([op]))]))]));
    let otherwise = |op: RequestOp| Command::Txn(TxnRequest { failure: vec![op], ..TxnRequest::default() });
    let replacing = |key: &str| PutRequest { prev_kv: true, ..put(key, "") };
    let keeping = |key: &str| PutRequest { ignore_value: true, ..put(key, "") };
    let mut told = delete("w", "w5");
    told.prev_kv = true;
    let only_root = [&yes, &empty, &denied, &yes];
    let only_clients = [&empty, &empty, &yes, &yes];
    let not_alice = [&empty, &empty, &denied, &yes];
    let table: Vec<(Command, [&Result<(), KvError>; 4])> = vec![
        (Command::Put(put("w1", "")), only_clients),
        (Command::Put(put("b", "")), only_clients),
        (Command::Put(put("r1", "")), not_alice),
        // What is replaced is read; what is kept isn't.
        (Command::Put(replacing("b")), only_clients),
        (Command::Put(replacing("w1")), not_alice),
        (Command::Put(keeping("w1")), only_clients),
        // Who may end the lease, ends the key.
        (bind("w1", 1), only_clients),
        (bind("w1", 2), not_alice),
        (bind("w1", 3), only_clients),
        (Command::DeleteRange(delete("w", "w5")), only_clients),
        (Command::DeleteRange(delete("w", "\0")), not_alice),
        (Command::DeleteRange(told), not_alice),
        (txn_of(op(get("r1"))), only_clients),
        (txn_of(op(get("w1"))), not_alice),
        (txn_of(op(put("w1", ""))), only_clients),
        (txn_of(op(put("r1", ""))), not_alice),
        (txn_of(op(replacing("w1"))), not_alice),
        (txn_of(op(PutRequest { lease: 2, ..put("w1", "") })), not_alice),
        (txn_of(op(delete("r1", ""))), not_alice),
        (nested(op(range("r", "s"))), only_clients),
        (nested(op(range("r", "t"))), not_alice),
        (nested(op(put("r1", ""))), not_alice),
        (otherwise(op(get("secret"))), not_alice),
        (Command::Txn(TxnRequest { compare: vec![compare("r1")], ..TxnRequest::default() }), only_clients),
        (Command::Txn(TxnRequest { compare: vec![compare("w1")], ..TxnRequest::default() }), not_alice),
        (Command::Compact(CompactionRequest { revision: 2, physical: false }), only_root),
        (Command::LeaseGrant(LeaseGrantRequest { id: 9, ttl: 60 }), only_clients),
        (Command::LeaseRevoke(LeaseRevokeRequest { id: 1 }), only_clients),
        (Command::LeaseRevoke(LeaseRevokeRequest { id: 2 }), not_alice),
        (Command::LeaseRenew(LeaseRenewal { ids: vec![1, 3, 7] }), [&yes, &empty, &yes, &yes]),
        (Command::LeaseRenew(LeaseRenewal { ids: vec![1, 2] }), only_root),
        (Command::Tick(Tick { from: 0, to: 500 }), only_root),
        (Command::Alarm(alarm(AlarmAction::Get)), [&yes, &empty, &yes, &yes]),
        (Command::Alarm(alarm(AlarmAction::Activate)), only_root),
        (Command::Alarm(alarm(AlarmAction::Deactivate)), only_root),
        (Command::Members(MembersChange::default()), only_root),
        (command(add_user("eve")), not_alice),
        (command(disable()), not_alice),
    ];
    for (command, [by_itself, nobody, alice, root]) in table {
        let asked = |author: Option<Author>| {
            let result = machine.clone().apply_as(author.as_ref(), command.clone()).result;
            // Whatever else may be wrong with it.
            match result {
                Err(KvError::Auth(error @ (PermissionDenied | UserEmpty))) => Err(error.into()),
                _ => Ok(()),
            }
        };
        assert_eq!(asked(None), *by_itself, "the cluster: {command:?}");
        assert_eq!(asked(Some(Author::default())), *nobody, "nobody: {command:?}");
        assert_eq!(asked(Some(author(&machine, "alice"))), *alice, "alice: {command:?}");
        assert_eq!(asked(Some(author(&machine, "root"))), *root, "root: {command:?}");
    }
}

/// A certificate may name any user.
#[test]
fn an_unknown_user_cannot_write_or_compact() {
    let mut machine = guarded();
    let denied = Err(AuthError::PermissionDenied.into());
    assert_eq!(ask(&mut machine, "eve", Command::Put(put("w1", ""))), denied);
    let compact = Command::Compact(CompactionRequest { revision: 1, physical: false });
    assert_eq!(ask(&mut machine, "eve", compact), Err(AuthError::UserNotFound.into()));
}

#[test]
fn an_author_is_stale_once_its_user_changes() {
    let mut machine = guarded();
    let old = Err(AuthError::AuthOldRevision.into());
    for (user, command) in [("alice", Command::Put(put("w1", ""))), ("root", command(disable()))] {
        let before = author(&machine, user);
        let ask_as = |machine: &Machine, author| {
            machine.clone().apply_as(Some(author), command.clone()).result.map(drop)
        };
        // What others are or may is nothing to them.
        ask(&mut machine, "root", self::command(add_role(user))).unwrap();
        assert_eq!(ask_as(&machine, &before), Ok(()));
        ask(&mut machine, "root", self::command(change_password(user))).unwrap();
        assert_eq!(ask_as(&machine, &before), old);
        assert_eq!(ask_as(&machine, &author(&machine, user)), Ok(()));
    }
    // What they may counts as it is now.
    let before = author(&machine, "alice");
    ask(&mut machine, "root", command(revoke("r", "w", "x"))).unwrap();
    let denied = Err(AuthError::PermissionDenied.into());
    assert_eq!(machine.may_write(&before, b"w1", b""), denied);
    ask(&mut machine, "root", command(delete_user("alice"))).unwrap();
    ask(&mut machine, "root", command(add_user("alice"))).unwrap();
    assert_eq!(machine.may_write(&before, b"w1", b""), old);
}

#[test]
fn users_can_read_only_their_own_roles_and_permissions() {
    let machine = guarded();
    let [root, alice] = ["root", "alice"].map(|user| author(&machine, user));
    let denied = KvError::from(AuthError::PermissionDenied);
    assert_eq!(machine.users(&root).unwrap(), ["alice", "root"]);
    assert_eq!(machine.roles(&root).unwrap(), ["r"]);
    assert_eq!(machine.users(&alice), Err(denied.clone()));
    assert_eq!(machine.roles(&alice), Err(denied.clone()));
    assert_eq!(machine.roles_of(&alice, "alice").unwrap(), ["r"]);
    assert_eq!(machine.roles_of(&alice, "root"), Err(denied.clone()));
    assert_eq!(machine.roles_of(&root, "eve"), Err(AuthError::UserNotFound.into()));
    let all = [
        permission(Type::Readwrite, "b", ""),
        permission(Type::Read, "r", "s"),
        permission(Type::Write, "w", "x"),
    ];
    assert_eq!(machine.permissions_of(&alice, "r").unwrap(), all);
    assert_eq!(machine.permissions_of(&alice, "root"), Err(denied));
    assert_eq!(machine.permissions_of(&root, "root"), Err(AuthError::RoleNotFound.into()));
}

#[test]
fn seeing_a_lease_requires_read_access_to_its_keys() {
    let mut machine = guarded();
    ask(&mut machine, "root", Command::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).unwrap();
    let see = |machine: &Machine, user| machine.may_see_lease(&author(machine, user), 1);
    assert_eq!(see(&machine, "alice"), Ok(()));
    ask(&mut machine, "root", Command::Put(PutRequest { lease: 1, ..put("r1", "") })).unwrap();
    assert_eq!(see(&machine, "alice"), Ok(()));
    ask(&mut machine, "root", Command::Put(PutRequest { lease: 1, ..put("w1", "") })).unwrap();
    assert_eq!(see(&machine, "alice"), Err(AuthError::PermissionDenied.into()));
    assert_eq!(see(&machine, "root"), Ok(()));
    assert_eq!(machine.may_see_lease(&Author::default(), 1), Err(AuthError::UserEmpty.into()));
}

#[test]
fn authors_round_trip_and_an_anonymous_put_omits_its_author() {
    let alice = Author { user: "alice".into(), revision: 3 };
    let (write, compact) =
        (Command::Put(put("a", "1")), Command::Compact(CompactionRequest { revision: 2, physical: false }));
    assert_eq!(write.clone().encode_as(Author::default()), write.clone().encode());
    for command in [write, compact.clone()] {
        let decoded = Command::decode_with_author(command.clone().encode_as(alice.clone()));
        assert_eq!(decoded, Ok((command, Some(alice.clone()))));
    }
    // Else it would be the cluster that does it by itself.
    let nobody = Command::decode_with_author(compact.clone().encode_as(Author::default()));
    assert_eq!(nobody, Ok((compact, Some(Author::default()))));
}

#[test]
fn debug_output_redacts_secrets() {
    let machine = guarded();
    let shown = format!("{machine:?} {:?} {:?}", command(enable()), command(add_user("x")));
    for hidden in ["hash", "key\"", "104, 97, 115, 104"] {
        assert!(!shown.contains(hidden), "{hidden}");
    }
}

/// Keys of up to three bytes of 0, 1 and 2. Ranges that begin and end with shorter ones leave no gap that has none of these.
fn keys(most: usize) -> Vec<Bytes> {
    let mut keys: Vec<Vec<u8>> = vec![vec![]];
    let mut from = 0;
    for _ in 0..most {
        let to = keys.len();
        for at in from..to {
            (0..3).for_each(|byte| keys.push([&keys[at][..], &[byte]].concat()));
        }
        from = to;
    }
    keys.into_iter().skip(1).map(Bytes::from).collect()
}

fn a_range() -> impl Strategy<Value = (Bytes, Bytes)> {
    let end = prop_oneof![1 => Just(Bytes::new()), 3 => select(keys(2))];
    (select(keys(2)), end)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// Permissions of several roles cover a range if they cover each key in it.
    #[test]
    fn permissions_add_up(
        granted in vec((a_range(), 0..3_i32, 0..3_usize), 0..8),
        asked in a_range(),
    ) {
        let mut machine = crate::support::started();
        let roles = ["p", "q", "r"];
        for change in [add_user("root"), grant_role("root", "root"), add_user("u")] {
            ask(&mut machine, "", command(change)).unwrap();
        }
        for role in roles {
            ask(&mut machine, "", command(add_role(role))).unwrap();
            ask(&mut machine, "", command(grant_role("u", role))).unwrap();
        }
        // The last one for a range in a role is in force.
        let mut permissions = std::collections::BTreeMap::new();
        for ((key, range_end), perm_type, role) in granted {
            let perm = Permission { perm_type, key: key.clone(), range_end: range_end.clone() };
            let grant = AuthRoleGrantPermissionRequest { name: roles[role].into(), perm: Some(perm) };
            if ask(&mut machine, "", command(Change::RoleGrantPermission(grant))).is_ok() {
                permissions.insert((role, key, range_end), perm_type);
            }
        }
        ask(&mut machine, "", command(enable())).unwrap();
        let author = author(&machine, "u");
        for (access, other) in [(Type::Read, Type::Write), (Type::Write, Type::Read)] {
            let may = |key: &[u8]| {
                permissions.iter().any(|((_, begin, end), kind)| {
                    *kind != other as i32 && within(key, begin, end)
                })
            };
            let mut meant: Vec<Bytes> = keys(3).into_iter().filter(|key| within(key, &asked.0, &asked.1)).collect();
            if meant.is_empty() {
                meant.push(asked.0.clone());
            }
            let (key, range_end) = &asked;
            let answer = match access {
                Type::Read => machine.may_read(&author, key, range_end),
                _ => machine.may_write(&author, key, range_end),
            };
            prop_assert_eq!(answer.is_ok(), meant.iter().all(|key| may(key)), "{:?}", permissions);
        }
    }

    /// A restored machine equals the original, and applies later changes alike.
    #[test]
    fn users_survive_a_snapshot(changes in vec(a_change(), 0..40), more in vec(a_change(), 0..10)) {
        let mut machine = crate::support::started();
        changes.into_iter().for_each(|change| drop(ask(&mut machine, "root", command(change))));
        let mut other = Machine::read_snapshot(&mut &snapshot(&machine)[..]).unwrap();
        for change in more {
            let answers = [&mut machine, &mut other].map(|machine| ask(machine, "root", command(change.clone())));
            prop_assert_eq!(&answers[0], &answers[1]);
        }
        prop_assert_eq!(snapshot(&machine), snapshot(&other));
        prop_assert_eq!(machine, other);
    }
}

fn a_change() -> impl Strategy<Value = Change> {
    let user = || select(vec!["root", "root", "u", "v", ""]);
    let role = || select(vec!["root", "r", "s", ""]);
    let key = || select(vec!["a", "b", "", "\0"]);
    let kind = select(vec![Type::Read, Type::Write, Type::Readwrite]);
    prop_oneof![
        2 => Just(enable()),
        1 => Just(disable()),
        6 => user().prop_map(add_user),
        1 => user().prop_map(delete_user),
        1 => user().prop_map(change_password),
        6 => (user(), role()).prop_map(|(user, role)| grant_role(user, role)),
        1 => (user(), role()).prop_map(|(user, role)| revoke_role(user, role)),
        4 => role().prop_map(add_role),
        1 => role().prop_map(delete_role),
        4 => (role(), kind, key(), key()).prop_map(|(role, kind, key, end)| grant(role, kind, key, end)),
        1 => (role(), key(), key()).prop_map(|(role, key, end)| revoke(role, key, end)),
    ]
}

#[test]
fn rejects_snapshots_with_invalid_users_or_roles() {
    let empty = snapshot(&Machine::new());
    // The length of this part, which is empty, and then the queues and streams, and the digest.
    let (before, after) = (&empty[..empty.len() - 24], &empty[empty.len() - 20..empty.len() - 8]);
    let read = |state: &AuthState| {
        let part = state.encode_to_vec();
        let bytes = [before, &(part.len() as u32).to_le_bytes(), &part, after, &[0; 8]].concat();
        Machine::read_snapshot(&mut &bytes[..]).unwrap_err()
    };
    let user = |name: &str, roles: &[&str]| UserState {
        name: name.into(),
        password: secret("hash"),
        no_password: false,
        roles: roles.iter().map(|&role| role.into()).collect(),
        since: 2,
        logouts: 0,
    };
    let role = |name: &str, permissions: &[(&str, &str)]| Role {
        name: bytes(name),
        key_permission: permissions.iter().map(|(key, end)| permission(Type::Read, key, end)).collect(),
    };
    let fine = AuthState {
        changes: 5,
        users: vec![user("alice", &["r"]), user("root", &["r", "root"])],
        roles: vec![role("r", &[("a", ""), ("a", "b")]), role("s", &[])],
        token_key: secret("key"),
    };
    let error = read(&fine);
    assert!(matches!(error, RestoreError::Digest { .. }), "{error}");
    let users = |users: Vec<UserState>| AuthState { users, token_key: None, ..fine.clone() };
    let roles = |roles: Vec<Role>| AuthState { roles, users: vec![], token_key: None, changes: 5 };
    for (what, state) in [
        ("out of order", users(vec![user("b", &[]), user("a", &[])])),
        ("twice", users(vec![user("a", &[]), user("a", &[])])),
        ("nameless", users(vec![user("", &[])])),
        ("a role that isn't", users(vec![user("a", &["x"])])),
        ("roles out of order", users(vec![user("a", &["s", "r"])])),
        ("from the future", users(vec![UserState { since: 7, ..user("a", &[]) }])),
        ("from nowhere", users(vec![UserState { since: 1, ..user("a", &[]) }])),
        ("a password that isn't", users(vec![UserState { no_password: true, ..user("a", &[]) }])),
        ("no password", users(vec![UserState { password: secret(""), ..user("a", &[]) }])),
        ("roles out of order", roles(vec![role("b", &[]), role("a", &[])])),
        ("a nameless role", roles(vec![role("", &[])])),
        ("a permission twice", roles(vec![role("a", &[("a", ""), ("a", "")])])),
        ("out of order", roles(vec![role("a", &[("b", ""), ("a", "")])])),
        ("a permission for nothing", roles(vec![role("a", &[("b", "a")])])),
        ("nobody in charge", AuthState { users: vec![user("root", &[])], ..fine.clone() }),
        ("no key", AuthState { token_key: secret(""), ..fine.clone() }),
    ] {
        let error = read(&state);
        assert!(error.to_string().contains("invalid user or role"), "{what}: {error}");
    }
}
