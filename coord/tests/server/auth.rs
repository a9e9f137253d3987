//! Authentication and tokens, on one node and on three.

use std::{pin::pin, time::Duration};

use quorate_coord::{
    machine::Machine,
    pb::{
        authpb::{Permission, UserAddOptions, permission::Type},
        etcdserverpb::{
            AlarmRequest, AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
            AuthRoleGetRequest, AuthRoleGrantPermissionRequest, AuthRoleListRequest,
            AuthRoleRevokePermissionRequest, AuthStatusRequest, AuthUserAddRequest,
            AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGetRequest,
            AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest, AuthenticateRequest,
            CompactionRequest, HashKvRequest, HashRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
            MemberListRequest, MemberRemoveRequest, PutRequest, RangeRequest, SnapshotRequest, StatusRequest,
            WatchRequest, auth_client::AuthClient, lease_client::LeaseClient, watch_client::WatchClient,
            watch_request::RequestUnion,
        },
        v3electionpb::{LeaderRequest, election_client::ElectionClient},
    },
};
use quorate_core::NodeId;
use quorate_runtime_tokio::MemoryNetwork;
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{sleep, timeout},
};
use tonic::{Code, Request, Status, transport::Channel};

use crate::{
    support::{Served, alone, bytes, get, leader, op, put, serve_at, start, stop, txn, within},
    watches::{Stream, on},
};

const EMPTY: (Code, &str) = (Code::InvalidArgument, "etcdserver: user name is empty");
const DENIED: (Code, &str) = (Code::PermissionDenied, "etcdserver: permission denied");
const INVALID: (Code, &str) = (Code::Unauthenticated, "etcdserver: invalid auth token");
const FAILED: (Code, &str) =
    (Code::InvalidArgument, "etcdserver: authentication failed, invalid user ID or password");
const DISABLED: (Code, &str) = (Code::FailedPrecondition, "etcdserver: authentication is not enabled");

#[track_caller]
fn is<T: std::fmt::Debug>(answer: Result<T, Status>, expected: (Code, &str)) {
    let status = answer.unwrap_err();
    assert_eq!((status.code(), status.message()), expected);
}

/// Builds a request with this token, unless it is empty.
fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    request
}

fn user(name: &str, password: &str) -> AuthUserAddRequest {
    AuthUserAddRequest { name: name.into(), password: password.into(), ..AuthUserAddRequest::default() }
}

fn change_password(name: &str, password: &str) -> AuthUserChangePasswordRequest {
    AuthUserChangePasswordRequest { name: name.into(), password: password.into(), ..Default::default() }
}

fn grant(user: &str, role: &str) -> AuthUserGrantRoleRequest {
    AuthUserGrantRoleRequest { user: user.into(), role: role.into() }
}

async fn login(auth: &mut AuthClient<Channel>, name: &str, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(auth.authenticate(request).await?.into_inner().token)
}

/// Enables authentication, with only the user root, who has no password.
pub(crate) async fn enable_for_root(channel: Channel) {
    let mut auth = AuthClient::new(channel);
    let options = Some(UserAddOptions { no_password: true });
    auth.user_add(AuthUserAddRequest { options, ..user("root", "") }).await.unwrap();
    auth.user_grant_role(grant("root", "root")).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

/// Sets up the users root and alice, whose passwords are their names. alice may read and write `a` to `b`.
async fn enable(served: &Served) {
    let mut auth = served.auth().await;
    for name in ["root", "alice"] {
        auth.user_add(user(name, name)).await.unwrap();
    }
    auth.role_add(AuthRoleAddRequest { name: "a".into() }).await.unwrap();
    let perm = Permission { perm_type: Type::Readwrite.into(), key: bytes("a"), range_end: bytes("b") };
    let request = AuthRoleGrantPermissionRequest { name: "a".into(), perm: Some(perm) };
    auth.role_grant_permission(request).await.unwrap();
    auth.user_grant_role(grant("root", "root")).await.unwrap();
    auth.user_grant_role(grant("alice", "a")).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
}

#[tokio::test]
async fn a_batch_of_keepalives_is_answered_up_to_the_first_forbidden_lease() {
    let served = alone().await;
    let mut leases = LeaseClient::new(served.channel().await);
    for (lease, key) in [(1, "a"), (2, "z")] {
        leases.lease_grant(LeaseGrantRequest { ttl: 600, id: lease }).await.unwrap();
        served.kv().await.put(PutRequest { lease, ..put(key, "") }).await.unwrap();
    }
    enable(&served).await;
    let alice = login(&mut served.auth().await, "alice", "alice").await.unwrap();
    let requests = tokio_stream::iter([1, 2, 1].map(|id| LeaseKeepAliveRequest { id }));
    let mut responses = leases.lease_keep_alive(with(&alice, requests)).await.unwrap().into_inner();
    assert_eq!(responses.message().await.unwrap().map(|renewed| (renewed.id, renewed.ttl)), Some((1, 600)));
    is(responses.message().await, DENIED);
    served.stop().await;
}

#[tokio::test]
async fn open_watches_and_observers_end_when_their_permission_does() {
    let served = alone().await;
    let (mut auth, mut kv) = (served.auth().await, served.kv().await);
    let watch = async |token: &str| {
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(on("a/1", ""))) };
        let requests = with(token, tokio_stream::once(create));
        let mut responses =
            WatchClient::new(served.channel().await).watch(requests).await.unwrap().into_inner();
        assert!(!within(responses.message()).await.unwrap().unwrap().canceled);
        responses
    };
    let mut anonymous = watch("").await;
    enable(&served).await;
    let alice = login(&mut auth, "alice", "alice").await.unwrap();
    let root = login(&mut auth, "root", "root").await.unwrap();
    let mut permitted = watch(&alice).await;
    let mut elections = ElectionClient::new(served.channel().await);
    let mut leaders =
        elections.observe(with(&alice, LeaderRequest { name: "a".into() })).await.unwrap().into_inner();

    for value in ["1", "2"] {
        auth.role_add(with(&root, AuthRoleAddRequest { name: value.into() })).await.unwrap();
        kv.put(with(&root, put("a/1", value))).await.unwrap();
        assert_eq!(within(permitted.message()).await.unwrap().unwrap().events.len(), 1);
        assert_eq!(within(leaders.message()).await.unwrap().unwrap().kv.unwrap().value, value);
    }
    let changed = (Code::Unavailable, "quorate: permissions have changed; open the watches again");
    is(within(anonymous.message()).await, changed);

    auth.role_delete(with(&root, AuthRoleDeleteRequest { role: "a".into() })).await.unwrap();
    kv.put(with(&root, put("a/1", "private"))).await.unwrap();
    is(within(permitted.message()).await, changed);
    is(within(leaders.message()).await, DENIED);
    served.stop().await;
}

#[tokio::test]
async fn a_login_yields_a_token_with_the_users_permissions() {
    let served = alone().await;
    let (mut auth, mut kv) = (served.auth().await, served.kv().await);
    is(login(&mut auth, "root", "root").await, DISABLED);
    enable(&served).await;
    is(kv.put(put("a", "1")).await, EMPTY);
    is(kv.range(get("a")).await, EMPTY);
    is(login(&mut auth, "alice", "root").await, FAILED);
    is(login(&mut auth, "nobody", "root").await, FAILED);
    let alice = login(&mut auth, "alice", "alice").await.unwrap();
    let root = login(&mut auth, "root", "root").await.unwrap();

    kv.put(with(&alice, put("a", "1"))).await.unwrap();
    assert_eq!(kv.range(with(&alice, get("a"))).await.unwrap().into_inner().kvs[0].value, "1");
    is(kv.put(with(&alice, put("b", "1"))).await, DENIED);
    is(kv.range(with(&alice, get("b"))).await, DENIED);
    is(kv.range(with(&alice, RangeRequest { serializable: true, ..get("b") })).await, DENIED);
    kv.txn(with(&alice, txn([op(get("a"))]))).await.unwrap();
    is(kv.txn(with(&alice, txn([op(get("b"))]))).await, DENIED);
    is(kv.txn(with(&alice, txn([op(put("b", ""))]))).await, DENIED);
    is(kv.txn(txn([op(get("a"))])).await, EMPTY);
    kv.put(with(&root, put("b", "1"))).await.unwrap();

    // The header that etcd's gateway uses, and the optional prefix.
    for header in [alice.clone(), format!("Bearer {alice}")] {
        let mut request = Request::new(get("a"));
        request.metadata_mut().insert("authorization", header.parse().unwrap());
        kv.range(request).await.unwrap();
    }
    for token in ["x", &alice[1..], "abcdefghijklmnop.17"] {
        is(kv.range(with(token, get("a"))).await, INVALID);
        is(kv.put(with(token, put("a", ""))).await, INVALID);
    }

    auth.auth_disable(with(&root, AuthDisableRequest {})).await.unwrap();
    kv.put(put("b", "2")).await.unwrap();
    kv.put(with("whatever", put("b", "3"))).await.unwrap();
    is(login(&mut auth, "root", "root").await, DISABLED);
    // Earlier tokens are now invalid.
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    is(kv.put(with(&root, put("b", "4"))).await, INVALID);
    served.stop().await;
}

#[tokio::test]
async fn a_password_change_or_user_deletion_invalidates_tokens() {
    let served = alone().await;
    enable(&served).await;
    let (mut auth, mut kv) = (served.auth().await, served.kv().await);
    let root = login(&mut auth, "root", "root").await.unwrap();
    let first = login(&mut auth, "alice", "alice").await.unwrap();
    auth.user_change_password(with(&root, change_password("alice", "new"))).await.unwrap();
    is(kv.range(with(&first, get("a"))).await, INVALID);
    is(login(&mut auth, "alice", "alice").await, FAILED);
    let second = login(&mut auth, "alice", "new").await.unwrap();
    // Other changes do not invalidate the token.
    auth.role_add(with(&root, AuthRoleAddRequest { name: "more".into() })).await.unwrap();
    kv.range(with(&second, get("a"))).await.unwrap();
    auth.user_delete(with(&root, AuthUserDeleteRequest { name: "alice".into() })).await.unwrap();
    is(kv.range(with(&second, get("a"))).await, INVALID);
    auth.user_add(with(&root, user("alice", "new"))).await.unwrap();
    is(kv.range(with(&second, get("a"))).await, INVALID);
    // A user without a password cannot log in.
    auth.user_change_password(with(&root, change_password("alice", ""))).await.unwrap();
    is(login(&mut auth, "alice", "new").await, FAILED);
    is(login(&mut auth, "alice", "").await, FAILED);
    let no_password = Some(UserAddOptions { no_password: true });
    let request = AuthUserAddRequest { options: no_password, ..user("carol", "carol") };
    auth.user_add(with(&root, request)).await.unwrap();
    is(login(&mut auth, "carol", "carol").await, FAILED);
    served.stop().await;
}

/// The responses to an anonymous caller, alice and root.
#[tokio::test]
async fn each_service_authorizes_its_caller() {
    let served = alone().await;
    enable(&served).await;
    let (mut auth, mut kv) = (served.auth().await, served.kv().await);
    let (mut cluster, mut maintenance) = (served.cluster().await, served.maintenance().await);
    let alice = login(&mut auth, "alice", "alice").await.unwrap();
    let root = login(&mut auth, "root", "root").await.unwrap();

    macro_rules! only_users {
        ($($client:ident.$method:ident($request:expr);)*) => { $(
            is($client.$method(with("", $request)).await.map(drop), EMPTY);
            $client.$method(with(&alice, $request)).await.unwrap();
            $client.$method(with(&root, $request)).await.unwrap();
        )* };
    }
    macro_rules! only_root {
        ($($client:ident.$method:ident($request:expr);)*) => { $(
            is($client.$method(with("", $request)).await.map(drop), EMPTY);
            is($client.$method(with(&alice, $request)).await.map(drop), DENIED);
            $client.$method(with(&root, $request)).await.unwrap();
        )* };
    }
    only_users! {
        cluster.member_list(MemberListRequest { linearizable: true });
        maintenance.status(StatusRequest {});
        maintenance.alarm(AlarmRequest::default());
        auth.role_get(AuthRoleGetRequest { role: "a".into() });
    }
    only_root! {
        maintenance.hash(HashRequest {});
        maintenance.hash_kv(HashKvRequest { revision: 0 });
        maintenance.snapshot(SnapshotRequest {});
        kv.compact(CompactionRequest { revision: 1, physical: false });
        auth.auth_status(AuthStatusRequest {});
        auth.user_add(user("eve", "eve"));
        auth.user_get(AuthUserGetRequest { name: "eve".into() });
        auth.user_list(AuthUserListRequest {});
        auth.user_grant_role(grant("eve", "a"));
        auth.user_revoke_role(AuthUserRevokeRoleRequest { name: "eve".into(), role: "a".into() });
        auth.user_change_password(change_password("eve", "Eve"));
        auth.user_delete(AuthUserDeleteRequest { name: "eve".into() });
        auth.role_add(AuthRoleAddRequest { name: "r".into() });
        auth.role_grant_permission(AuthRoleGrantPermissionRequest {
            name: "r".into(),
            perm: Some(Permission { key: bytes("k"), ..Permission::default() }),
        });
        auth.role_revoke_permission(AuthRoleRevokePermissionRequest {
            role: "r".into(),
            key: bytes("k"),
            range_end: bytes(""),
        });
        auth.role_list(AuthRoleListRequest {});
        auth.role_delete(AuthRoleDeleteRequest { role: "r".into() });
        auth.auth_enable(AuthEnableRequest {});
        auth.auth_disable(AuthDisableRequest {});
    }
    let status = auth.auth_status(AuthStatusRequest {}).await.unwrap().into_inner();
    let header = status.header.unwrap();
    assert_eq!((header.member_id, header.revision), (1, 1));
    assert!(!status.enabled && status.auth_revision > 10, "{}", status.auth_revision);
    served.stop().await;
}

#[tokio::test]
async fn logins_and_anonymous_requests_write_nothing_to_the_log() {
    let served = alone().await;
    enable(&served).await;
    let (mut auth, mut kv) = (served.auth().await, served.kv().await);
    let end = async || served.node.status().await.unwrap().raft.last;
    is(kv.put(put("a", "1")).await, EMPTY);
    let before = end().await;
    is(kv.put(put("a", "1")).await, EMPTY);
    is(auth.user_add(user("eve", "eve")).await, EMPTY);
    login(&mut auth, "alice", "alice").await.unwrap();
    is(login(&mut auth, "alice", "root").await, FAILED);
    assert_eq!(end().await, before);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_valid_on_a_node_that_lags_behind_its_user() {
    let (network, nodes) = start(3).await;
    let leader = leader(&nodes).await;
    let far = nodes.values().find(|served| served.node.id().0 != leader).unwrap();
    // This node does not yet know that any users exist.
    far.kv().await.range(get("a")).await.unwrap();
    network.isolate(far.node.id());
    let near = &nodes[&leader];
    enable(near).await;
    let mut auth = near.auth().await;
    let root = login(&mut auth, "root", "root").await.unwrap();
    let stale = RangeRequest { serializable: true, ..get("a") };
    far.kv().await.range(with(&root, stale.clone())).await.unwrap();
    network.heal();
    far.kv().await.put(with(&root, put("a", "1"))).await.unwrap();
    is(far.kv().await.put(put("a", "1")).await, EMPTY);
    is(far.kv().await.range(stale.clone()).await, EMPTY);

    network.isolate(far.node.id());
    auth.user_add(with(&root, user("bob", "bob"))).await.unwrap();
    auth.user_grant_role(with(&root, grant("bob", "a"))).await.unwrap();
    let bob = login(&mut auth, "bob", "bob").await.unwrap();
    let mut kv = far.kv().await;
    let mut read = pin!(kv.range(with(&bob, stale)));
    assert!(timeout(Duration::from_millis(50), &mut read).await.is_err(), "the read waits for the leader");
    network.heal();
    within(read).await.unwrap();
    far.kv().await.put(with(&bob, put("a", "2"))).await.unwrap();
    stop(nodes).await;
}

/// A node starts with old or empty state, in which authentication is off.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_admits_nobody_until_it_knows_the_users() {
    let network = MemoryNetwork::new();
    let start = async |id: u64| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        serve_at(&network, id, (1..=3).map(NodeId), vec![], listener, Machine::new()).await
    };
    let (one, _two) = (start(1).await, start(2).await);
    enable(&one).await;
    network.cut(NodeId(1), NodeId(3));
    network.cut(NodeId(2), NodeId(3));
    let served = start(3).await;
    let (mut kv, mut cluster) = (served.kv().await, served.cluster().await);
    let mut watch = Stream::open(&served).await;
    served.maintenance().await.status(StatusRequest {}).await.unwrap();
    let serializable = RangeRequest { serializable: true, ..get("a") };
    let read = tokio::spawn(async move { kv.range(serializable).await });
    let removed = tokio::spawn(async move { cluster.member_remove(MemberRemoveRequest { id: 2 }).await });
    watch.ask(RequestUnion::CreateRequest(on("\0", "\0"))).await;
    sleep(Duration::from_millis(500)).await;
    assert!(!read.is_finished() && !removed.is_finished());
    network.heal();
    is(within(read).await.unwrap(), EMPTY);
    is(within(removed).await.unwrap(), EMPTY);
    let refused = watch.next().await;
    assert!(refused.canceled && refused.cancel_reason.contains(EMPTY.1), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_changes_do_not_fail_concurrent_requests() {
    let (_network, nodes) = start(3).await;
    let leader = leader(&nodes).await;
    enable(&nodes[&leader]).await;
    let mut auth = nodes[&leader].auth().await;
    let alice = login(&mut auth, "alice", "alice").await.unwrap();
    let root = login(&mut auth, "root", "root").await.unwrap();
    let mut writers = JoinSet::new();
    for served in nodes.values() {
        let (mut kv, alice) = (served.kv().await, alice.clone());
        writers.spawn(async move {
            for n in 0..40 {
                kv.put(with(&alice, put("a", &n.to_string()))).await.unwrap();
                kv.range(with(&alice, get("a"))).await.unwrap();
            }
        });
    }
    let mut roles = 0;
    while !writers.is_empty() {
        let name = format!("r{roles}");
        auth.role_add(with(&root, AuthRoleAddRequest { name })).await.unwrap();
        roles += 1;
        while let Some(done) = writers.try_join_next() {
            done.unwrap();
        }
    }
    assert!(roles > 1);
    stop(nodes).await;
}
