//! Access control with users and certificates.

use std::{fs, time::Duration};

use quorate_coord::{
    client::{Claim, Client, Delete, Error, Options, Put, Result, Tls, Watch},
    pb::{
        authpb::{Permission, permission},
        etcdserverpb::{
            AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest,
            AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
            AuthUserGrantRoleRequest, StatusRequest,
        },
    },
};
use tokio::time::sleep;

use crate::{
    common::until,
    proxy::Proxy,
    support::Cluster,
    tls::{authority, issue},
};

against_both! {
    logs_in_again_when_its_token_is_rejected(1);
    reports_authentication_and_permission_errors(1);
    lock_monitoring_resumes_when_permission_is_restored(1);
}

/// The user root, and ada, who may read and write what begins with `a/`.
async fn with_users(cluster: &Cluster) -> Client {
    let client = cluster.client();
    let add = |name: &str| AuthUserAddRequest {
        name: name.into(),
        password: "secret".into(),
        ..Default::default()
    };
    let grant = |user: &str, role: &str| AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    client.run(add("root")).await.unwrap();
    client.run(AuthRoleAddRequest { name: "root".into() }).await.unwrap();
    client.run(grant("root", "root")).await.unwrap();
    client.run(add("ada")).await.unwrap();
    client.run(AuthRoleAddRequest { name: "own".into() }).await.unwrap();
    client.run(permit()).await.unwrap();
    client.run(grant("ada", "own")).await.unwrap();
    client.run(AuthEnableRequest {}).await.unwrap();
    client
}

/// What ada may do.
fn permit() -> AuthRoleGrantPermissionRequest {
    let perm = Permission {
        perm_type: permission::Type::Readwrite.into(),
        key: "a/".into(),
        range_end: "a0".into(),
    };
    AuthRoleGrantPermissionRequest { name: "own".into(), perm: Some(perm) }
}

async fn login(cluster: &Cluster, name: &str, password: &str) -> Result<Client> {
    Options::new().user(name, password).connect(cluster.urls()).await
}

async fn logs_in_again_when_its_token_is_rejected(cluster: &Cluster) {
    // It needs no token before there are users, and one after that.
    let early = login(cluster, "ada", "secret").await.unwrap();
    early.put("b", "1").await.unwrap();
    with_users(cluster).await;
    early.put("a/1", "1").await.unwrap();
    assert!(early.put("b", "2").await.unwrap_err().is_permission_denied());

    let [ada, root] =
        [login(cluster, "ada", "secret").await.unwrap(), login(cluster, "root", "secret").await.unwrap()];
    let mut watcher = ada.watch(Watch::prefix("a/")).await.unwrap();
    for n in 2..5 {
        // To change the password makes its tokens void, even if it stays the same.
        let change = AuthUserChangePasswordRequest {
            name: "ada".into(),
            password: "secret".into(),
            ..Default::default()
        };
        root.run(change).await.unwrap();
        let put = ada.put("a/1", n.to_string()).await.unwrap();
        assert_eq!(watcher.next().await.unwrap().unwrap().revision, put);
        let mut another = ada.watch(Watch::key("a/1").from_revision(put)).await.unwrap();
        assert_eq!(another.next().await.unwrap().unwrap().revision, put);
    }
    root.run(AuthDisableRequest {}).await.unwrap();
    ada.put("b", "3").await.unwrap();
}

async fn reports_authentication_and_permission_errors(cluster: &Cluster) {
    let nobody = with_users(cluster).await;
    let error = login(cluster, "ada", "wrong").await.unwrap_err();
    assert_eq!(error.to_string(), "etcdserver: authentication failed, invalid user ID or password");
    assert_eq!(nobody.put("a/1", "1").await.unwrap_err().to_string(), "etcdserver: user name is empty");
    let ada = login(cluster, "ada", "secret").await.unwrap();
    for error in [
        ada.run(Put::new("b", "")).await.unwrap_err(),
        ada.watch(Watch::all()).await.unwrap_err(),
        ada.run(AuthDisableRequest {}).await.unwrap_err(),
    ] {
        assert!(error.is_permission_denied() && error.nothing_done(), "{error:?}");
    }
    assert!(matches!(nobody.watch(Watch::key("a/1")).await, Err(Error::Refused { .. })));
    // Another watch of the same user is not harmed.
    let mut watcher = ada.watch(Watch::prefix("a/")).await.unwrap();
    assert!(ada.watch(Watch::all()).await.is_err());
    let put = ada.put("a/1", "").await.unwrap();
    assert_eq!(watcher.next().await.unwrap().unwrap().revision, put);
}

async fn lock_monitoring_resumes_when_permission_is_restored(cluster: &Cluster) {
    with_users(cluster).await;
    let root = login(cluster, "root", "secret").await.unwrap();
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let ada = Options::new().user("ada", "secret").connect([proxy.url.clone()]).await.unwrap();
    let lock = ada.lock(Claim::new("a").ttl(Duration::from_secs(60))).await.unwrap();
    // Watches have a connection of their own.
    until("its key is watched", Duration::from_secs(30), async || proxy.made() == 2).await;
    let mut watcher = ada.watch(Watch::prefix("a/")).await.unwrap();

    let revoke =
        AuthRoleRevokePermissionRequest { role: "own".into(), key: "a/".into(), range_end: "a0".into() };
    root.run(revoke).await.unwrap();
    proxy.cut().await;
    // Neither can go on; the lock's is told so first.
    assert!(watcher.next().await.unwrap().unwrap_err().is_permission_denied());
    root.run(permit()).await.unwrap();
    root.run(Delete::prefix("a/")).await.unwrap();
    lock.lost().await;
    assert_eq!(lock.remaining(), Duration::ZERO);
}

#[tokio::test]
async fn a_token_that_has_expired_is_replaced() {
    let Some(cluster) = Cluster::etcd(1, "http", &["--auth-token-ttl", "1"]) else { return };
    with_users(&cluster).await;
    let ada = login(&cluster, "ada", "secret").await.unwrap();
    let mut watcher = ada.watch(Watch::prefix("a/")).await.unwrap();
    for _ in 0..2 {
        sleep(Duration::from_millis(2500)).await;
        // The stream has the old one; a new watch needs a new one.
        let mut another = ada.watch(Watch::prefix("a/")).await.unwrap();
        let put = ada.put("a/1", "").await.unwrap();
        for watcher in [&mut watcher, &mut another] {
            assert_eq!(watcher.next().await.unwrap().unwrap().revision, put);
        }
    }
}

#[tokio::test]
async fn mutual_tls_verifies_both_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name).display().to_string();
    let (ca, stranger) = (authority("ours", 365), authority("another", 365));
    fs::write(file("ca.pem"), ca.pem()).unwrap();
    for name in ["server", "client"] {
        issue(&ca, dir.path(), name, 365);
    }
    let (ca_file, cert_file, key_file) = (file("ca.pem"), file("server.pem"), file("server.key"));
    let more = [
        "--client-cert-auth",
        "--trusted-ca-file",
        &ca_file,
        "--cert-file",
        &cert_file,
        "--key-file",
        &key_file,
    ];
    let Some(cluster) = Cluster::etcd(1, "https", &more) else { return };
    let [cert, key] = ["client.pem", "client.key"].map(|name| fs::read(file(name)).unwrap());
    let connect = |tls: Tls| async {
        let client = Options::new().tls(tls).timeout(Duration::from_secs(2)).connect(cluster.urls()).await?;
        client.run(StatusRequest {}).await.map(drop)
    };
    let good = Tls::new().ca(ca.pem()).identity(cert.clone(), key.clone());
    until("it serves", Duration::from_secs(30), async || connect(good.clone()).await.is_ok()).await;
    // Without a scheme an endpoint is what the client is.
    let bare = cluster.urls()[0].strip_prefix("https://").unwrap().to_owned();
    let client = Options::new().tls(good.clone()).connect([bare]).await.unwrap();
    client.put("a", "1").await.unwrap();

    let none = connect(Tls::new().ca(ca.pem())).await.unwrap_err();
    assert!(none.nothing_done(), "{none:?}");
    for untrusted in
        [Tls::new().ca(stranger.pem()).identity(cert, key), good.clone().server_name("elsewhere")]
    {
        // On a busy machine, the timeout can expire before the first handshake.
        until("the server's certificate is rejected", Duration::from_secs(30), async || {
            let error = connect(untrusted.clone()).await.unwrap_err();
            matches!(error, Error::Unavailable(why) if why.contains("certificate"))
        })
        .await;
    }
    for wrong in [Tls::new().ca("no PEM"), good.identity("no", "PEM")] {
        assert!(matches!(connect(wrong).await, Err(Error::Configuration(_))));
    }
}
