//! Once a revocation is acknowledged, no server honours the permission.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use quorate_coord_client::{
    Client, Compare, Error, Get, Result, Txn, Watch, Watcher,
    pb::{
        authpb::{Permission, permission::Type},
        etcdserverpb::{
            AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
            AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
            AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, kv_client::KvClient,
        },
    },
};
use tokio::time::timeout;

use super::users::{ROOT, Users};
use crate::rng::Rng;

const DENIED: &str = "revoked permissions denied";

const GUEST: &str = "guest";

/// Adds the users and enables authentication, if the run has it. No fault is active yet.
pub(super) async fn enable(users: &Users) {
    if !users.settings.has_auth {
        return;
    }
    let client = users.client_of(None);
    for user in [ROOT, GUEST] {
        let add = AuthUserAddRequest { name: user.into(), password: user.into(), ..Default::default() };
        users.insist("add user", async || or_done_before(client.run(add.clone()).await)).await;
    }
    users
        .insist("grant role", || {
            client.run(AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() })
        })
        .await;
    users
        .insist("enable authentication", async || or_done_before(client.run(AuthEnableRequest {}).await))
        .await;
}

/// Accepts the refusals that follow an attempt whose outcome was unknown.
fn or_done_before<T>(result: Result<T>) -> Result<()> {
    let is_done =
        |message: &str| message.ends_with("already exists") || message.ends_with("user name is empty");
    match result {
        Err(Error::Refused { message, .. }) if is_done(&message) => Ok(()),
        result => result.map(drop),
    }
}

pub(super) async fn run(users: Arc<Users>) {
    if users.settings.has_auth {
        users.together("the guest's calls", [grant_and_revoke(users.clone()).boxed()]).await;
    }
}

async fn grant_and_revoke(users: Arc<Users>) {
    let (root, guest, mut rng) = (users.client(), users.client_of(Some(GUEST)), users.rng());
    let mut revoked = Vec::new();
    while users.pause(&mut rng).await {
        let key = format!("secret/{:x}", rng.next());
        if lend(&users, &root, &guest, &key, &mut rng).await.is_some() {
            revoked.push(key);
        }
        for key in revoked.last().into_iter().chain(revoked.get(rng.index(revoked.len().max(1)))) {
            for endpoint in guest.endpoints() {
                let only = guest.only(&endpoint).expect("it is the client's own endpoint");
                match trespass(&only, &root, key, &mut rng).await {
                    Ok(true) => users.run.fail("permission", format!("{endpoint} lets the guest use {key}")),
                    Err(error) if error.is_permission_denied() => users.run.add_named(DENIED, 1),
                    result => drop(users.allow("trespass", result)),
                }
            }
        }
    }
}

/// Lets the guest use `key` through a role of that name, and takes that back. Returns `None` unless all is acknowledged.
async fn lend(users: &Users, root: &Client, guest: &Client, key: &str, rng: &mut Rng) -> Option<()> {
    let (role, user) = (key.to_owned(), GUEST.to_owned());
    let perm = Some(Permission {
        perm_type: Type::Readwrite.into(),
        key: role.clone().into(),
        ..Default::default()
    });
    users.allow("add role", root.run(AuthRoleAddRequest { name: role.clone() }).await)?;
    users.allow("grant", root.run(AuthRoleGrantPermissionRequest { name: role.clone(), perm }).await)?;
    users.allow(
        "grant role",
        root.run(AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() }).await,
    )?;
    users.allow("guest's put", guest.put(key, "allowed").await);
    if rng.chance(0.3) {
        void_token(users, root, guest, key).await;
    }
    let watcher = users.allow("guest's watch", guest.watch(Watch::key(key)).await);
    let revocation = match rng.below(3) {
        0 => root.run(AuthUserRevokeRoleRequest { name: user, role }).await.map(drop),
        1 => root.run(AuthRoleDeleteRequest { role }).await.map(drop),
        _ => root
            .run(AuthRoleRevokePermissionRequest { key: role.clone().into(), role, ..Default::default() })
            .await
            .map(drop),
    };
    users.allow("revoke", revocation)?;
    if let Some(watcher) = watcher {
        let is_leaking = sees_write(watcher, root, key).await == Ok(true);
        users
            .require("permission", !is_leaking, || format!("an open watch of {key} outlives its permission"));
    }
    Some(())
}

/// Sets the guest's password again, after which its earlier token must be refused.
async fn void_token(users: &Users, root: &Client, guest: &Client, key: &str) -> Option<()> {
    let old = users.connection_of(guest).await?;
    let change =
        AuthUserChangePasswordRequest { name: GUEST.into(), password: GUEST.into(), ..Default::default() };
    users.allow("change password", root.run(change).await)?;
    let mut kv = KvClient::new(old.channel.clone());
    let answer = timeout(Duration::from_secs(2), kv.range(old.request(Get::key(key)))).await.ok()?;
    users.require("permission", answer.is_err(), || "a token outlives its password".into());
    Some(())
}

/// Returns whether the guest can use `key`.
async fn trespass(guest: &Client, root: &Client, key: &str, rng: &mut Rng) -> Result<bool, Error> {
    match rng.below(5) {
        0 => guest.put(key, "forbidden").await.map(|_| true),
        1 => guest.delete(key).await.map(|_| true),
        2 => guest.run(Get::key(key)).await.map(|_| true),
        3 => guest.run(Txn::new().when(Compare::exists(key))).await.map(|_| true),
        _ => sees_write(guest.watch(Watch::key(key)).await?, root, key).await,
    }
}

async fn sees_write(mut watcher: Watcher, root: &Client, key: &str) -> Result<bool> {
    let written = root.put(key, "private").await?;
    while let Ok(Some(changes)) = timeout(Duration::from_secs(2), watcher.next()).await {
        if changes?.events.iter().filter_map(|event| event.kv.as_ref()).any(|kv| kv.mod_revision >= written) {
            return Ok(true);
        }
    }
    Ok(false)
}
