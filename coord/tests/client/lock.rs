//! Locks and elections: one holder at a time, increasing tokens, and a queue shared with etcd's Go client.

use std::{
    process::Stdio,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use quorate_coord::client::{Claim, Client, Delete, Error, Get, Lock, Options, Put, Txn};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::Command,
    task::{JoinHandle, JoinSet},
    time::{sleep, timeout},
};

use crate::{
    common::{skipped, until},
    proxy::{Proxy, Way},
    server::LONG,
    support::{Cluster, client},
};

against_both! {
    a_lock_is_exclusive_and_its_tokens_increase(3);
    a_cancelled_waiter_leaves_the_queue(1);
    a_waiter_rejoins_the_queue_after_an_outage(1);
    a_partitioned_holder_sees_the_loss_before_the_lock_passes_on(1);
    a_lock_whose_key_is_deleted_is_lost(1);
    etcdctl_shares_the_wait_queue(1);
    leaders_are_elected_and_observed(1);
}

async fn a_lock_is_exclusive_and_its_tokens_increase(cluster: &Cluster) {
    let (busy, tokens) = (Arc::new(AtomicBool::new(false)), Arc::new(Mutex::new(Vec::new())));
    let mut all = JoinSet::new();
    for n in 0..12 {
        let (client, busy, tokens) = (cluster.client(), busy.clone(), tokens.clone());
        all.spawn(async move {
            for _ in 0..3 {
                let lock = client.lock("jobs").await.unwrap();
                assert!(!busy.swap(true, SeqCst), "two hold it");
                tokens.lock().unwrap().push(lock.token());
                let write = Txn::new().when(lock.held()).then(Put::new("last", lock.token().to_string()));
                assert!(client.run(write).await.unwrap().succeeded);
                assert!(busy.swap(false, SeqCst));
                if n % 2 == 0 { lock.release().await.unwrap() } else { drop(lock) }
            }
        });
    }
    all.join_all().await;
    let tokens = std::mem::take(&mut *tokens.lock().unwrap());
    assert_eq!(tokens.len(), 36);
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
    let client = cluster.client();
    assert_eq!(client.get("last").await.unwrap().unwrap().value, tokens[35].to_string());
    waiting(&client, "jobs/", 0).await;
}

pub(crate) async fn waiting(client: &Client, queue: &str, count: i64) {
    let now = || async { client.run(Get::prefix(queue).count_only()).await.unwrap().count };
    until("as many stand in the queue", LONG, async || now().await == count).await;
}

async fn a_cancelled_waiter_leaves_the_queue(cluster: &Cluster) {
    let client = cluster.client();
    let lock = client.lock("a").await.unwrap();
    assert_eq!(client.try_lock("a").await.unwrap().map(|lock| lock.token()), None);
    let first = contend(&client);
    waiting(&client, "a/", 2).await;
    let second = contend(&client);
    waiting(&client, "a/", 3).await;
    first.abort();
    waiting(&client, "a/", 2).await;
    let token = lock.token();
    lock.release().await.unwrap();
    assert!(second.await.unwrap().token() > token);
    waiting(&client, "a/", 0).await;
    assert!(client.try_lock("a").await.unwrap().is_some());
}

async fn a_waiter_rejoins_the_queue_after_an_outage(cluster: &Cluster) {
    let other = cluster.client();
    let held = other.lock("a").await.unwrap();
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let limit = Duration::from_secs(1);
    let client = Options::new().timeout(limit).connect_lazy([proxy.url.clone()]).unwrap();
    let waits = tokio::spawn(async move { client.lock(Claim::new("a").ttl(limit)).await });
    waiting(&other, "a/", 2).await;
    // The key exists before the waiter knows it. The waiter then opens a second connection, for watches and renewals.
    until("the waiter has joined the queue", LONG, async || proxy.made() >= 2).await;
    // If joining is slow, the first renewal opens that connection before the response arrives.
    sleep(limit / 4).await;
    // The outage outlasts the waiter's lease, and then a request timeout.
    proxy.set(Way::Silent);
    waiting(&other, "a/", 1).await;
    sleep(2 * limit).await;
    assert!(!waits.is_finished());
    proxy.set(Way::Open);
    waiting(&other, "a/", 2).await;
    let token = held.token();
    held.release().await.unwrap();
    assert!(waits.await.unwrap().unwrap().token() > token);
}

async fn a_partitioned_holder_sees_the_loss_before_the_lock_passes_on(cluster: &Cluster) {
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let (holder, other) = (client([proxy.url.clone()]), cluster.client());
    let lock = holder.lock(Claim::new("a").ttl(Duration::from_secs(3))).await.unwrap();
    let next = contend(&other);
    waiting(&other, "a/", 2).await;
    proxy.set(Way::Silent);
    lock.lost().await;
    assert!(!next.is_finished());
    assert_eq!(lock.remaining(), Duration::ZERO);
    let next = next.await.unwrap();
    assert!(next.token() > lock.token());
    // What it wanted to write comes too late.
    let late = Txn::new().when(lock.held()).then(Put::new("b", ""));
    assert!(!other.run(late).await.unwrap().succeeded);
}

async fn a_lock_whose_key_is_deleted_is_lost(cluster: &Cluster) {
    let client = cluster.client();
    let lock = client.lock(Claim::new("a").ttl(Duration::from_secs(60))).await.unwrap();
    let other = client.lock("b").await.unwrap();
    client.run(Delete::prefix("a/")).await.unwrap();
    lock.lost().await;
    assert_eq!(lock.remaining(), Duration::ZERO);
    assert!(timeout(Duration::from_millis(100), other.lost()).await.is_err());
    lock.release().await.unwrap();
}

/// `etcdctl lock` uses etcd's Go client. Skipped if it is not installed.
async fn etcdctl_shares_the_wait_queue(cluster: &Cluster) {
    let client = cluster.client();
    let ours: Lock = client.lock("a").await.unwrap();
    let url = &cluster.urls()[0];
    let mut command = Command::new("etcdctl");
    command
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", url, "lock", "a"])
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let Ok(mut theirs) = command.spawn() else {
        skipped("etcdctl is not installed (Debian's etcd-client)");
        return;
    };
    let mut lines = BufReader::new(theirs.stdout.take().unwrap()).lines();
    waiting(&client, "a/", 2).await;
    let after = contend(&client);
    waiting(&client, "a/", 3).await;
    assert!(timeout(Duration::from_millis(200), lines.next_line()).await.is_err(), "both have it");
    let token = ours.token();
    ours.release().await.unwrap();
    let key = lines.next_line().await.unwrap().unwrap();
    let held = client.get(key).await.unwrap().unwrap();
    assert!(held.create_revision > token);
    assert!(!after.is_finished());
    crate::common::signal(theirs.id().unwrap(), "INT");
    assert!(after.await.unwrap().token() > held.create_revision);
    theirs.wait().await.unwrap();
}

async fn leaders_are_elected_and_observed(cluster: &Cluster) {
    let client = cluster.client();
    assert_eq!(client.leader("top").await.unwrap(), None);
    let mut observer = client.observe("top");
    let seen = tokio::spawn(async move {
        let mut seen = Vec::new();
        while seen.last().is_none_or(|last| last != "two") {
            let leader = observer.next().await.unwrap();
            seen.push(String::from_utf8(leader.value.to_vec()).unwrap());
        }
        seen
    });
    let one = client.campaign(Claim::new("top").value("one")).await.unwrap();
    assert_eq!(client.leader("top").await.unwrap().unwrap().value, "one");
    let two = tokio::spawn({
        let client = client.clone();
        async move { client.campaign(Claim::new("top").value("two")).await.unwrap() }
    });
    waiting(&client, "top/", 2).await;
    one.proclaim("still one").await.unwrap();
    let leader = client.leader("top").await.unwrap().unwrap();
    assert_eq!((&leader.value[..], leader.create_revision), (&b"still one"[..], one.token()));
    one.resign().await.unwrap();
    let two = two.await.unwrap();
    assert_eq!(client.leader("top").await.unwrap().unwrap().value, "two");
    let seen = seen.await.unwrap();
    assert!(seen.is_sorted() && seen.ends_with(&["two".to_owned()]), "{seen:?}");
    client.run(Delete::key(two.key())).await.unwrap();
    assert_eq!(two.proclaim("too late").await, Err(Error::Lost));
}

/// Waits for the lock `a` in a task of its own.
fn contend(client: &Client) -> JoinHandle<Lock> {
    let client = client.clone();
    tokio::spawn(async move { client.lock("a").await.unwrap() })
}
