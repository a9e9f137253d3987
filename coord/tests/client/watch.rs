//! Watches: each change once, in order, whatever happens to connections and nodes.

use std::{pin::pin, time::Duration};

use quorate_coord::{
    client::{Changes, Client, Compact, Delete, Error, Event, Put, Txn, Watch, Watcher},
    server::{self as serving, QUOTA_BYTES},
};
use tokio_stream::StreamExt as _;

use crate::{
    common::until,
    proxy::{Proxy, Way},
    server::{self, CLUSTER_ID, Served, within},
    support::{Cluster, client},
};

against_both! {
    events_are_filtered_and_grouped_by_revision(1);
    a_watch_starts_at_the_requested_revision(1);
    a_watch_from_a_compacted_revision_fails(1);
    a_slow_watcher_misses_nothing_and_blocks_no_other(1);
    no_gap_and_no_duplicate_while_connections_are_cut(3);
    a_watch_fails_over_when_its_node_hangs(3);
}

async fn next(watcher: &mut Watcher) -> Changes {
    watcher.next().await.expect("it goes on").unwrap()
}

async fn events_are_filtered_and_grouped_by_revision(cluster: &Cluster) {
    let client = cluster.client();
    let mut all = client.watch(Watch::prefix("a/").prev_kv()).await.unwrap();
    let mut puts = client.watch(Watch::key("a/1").no_deletes()).await.unwrap();
    let mut deletes = client.watch(Watch::all().no_puts()).await.unwrap();
    let both = Txn::new().then(Put::new("a/1", "1")).then(Put::new("a/2", "2")).then(Put::new("b", "3"));
    let first = client.run(both).await.unwrap().revision();
    client.put("a/1", "one").await.unwrap();
    let last = client.run(Delete::prefix("a/")).await.unwrap().revision();

    let changes = next(&mut all).await;
    assert_eq!((changes.revision, changes.events.len()), (first, 2));
    assert_eq!(changes.events[1].key(), b"a/2");
    let changes = next(&mut all).await;
    assert_eq!((changes.revision, changes.events[0].value()), (first + 1, &b"one"[..]));
    assert_eq!(changes.events[0].prev_kv.as_ref().unwrap().value, "1");
    let changes = next(&mut all).await;
    assert_eq!((changes.revision, changes.events.len()), (last, 2));
    assert!(changes.events.iter().all(Event::is_delete));

    let values =
        [next(&mut puts).await, next(&mut puts).await].map(|changes| changes.events[0].value().to_vec());
    assert_eq!(values, [&b"1"[..], b"one"]);
    assert_eq!(next(&mut deletes).await.revision, last);
    // It is a stream, too.
    client.put("a/3", "").await.unwrap();
    assert_eq!(pin!(all).as_mut().next().await.unwrap().unwrap().revision, last + 1);
}

async fn a_watch_starts_at_the_requested_revision(cluster: &Cluster) {
    let client = cluster.client();
    let first = client.put("a", "1").await.unwrap();
    for n in 2..=40 {
        client.put("a", n.to_string()).await.unwrap();
    }
    let mut watcher = client.watch(Watch::key("a").from_revision(first)).await.unwrap();
    assert_eq!(watcher.from_revision(), first);
    for revision in first..first + 40 {
        assert_eq!(next(&mut watcher).await.revision, revision);
    }
    let mut watcher = client.watch(Watch::key("a")).await.unwrap();
    let put = client.put("a", "last").await.unwrap();
    assert_eq!((watcher.from_revision(), next(&mut watcher).await.revision), (put, put));
}

async fn a_watch_from_a_compacted_revision_fails(cluster: &Cluster) {
    let client = cluster.client();
    client.put("a", "1").await.unwrap();
    client.put("a", "2").await.unwrap();
    let last = client.put("a", "3").await.unwrap();
    client.run(Compact::before(last)).await.unwrap();
    let mut watcher = client.watch(Watch::key("a").from_revision(last - 1)).await.unwrap();
    assert_eq!(watcher.next().await, Some(Err(Error::Compacted { revision: last })));
    assert_eq!(watcher.next().await, None);
    let mut watcher = client.watch(Watch::key("a").from_revision(last)).await.unwrap();
    assert_eq!(next(&mut watcher).await.revision, last);
}

async fn a_slow_watcher_misses_nothing_and_blocks_no_other(cluster: &Cluster) {
    let client = cluster.client();
    let mut slow = client.watch(Watch::key("a")).await.unwrap();
    let mut fast = client.watch(Watch::key("a")).await.unwrap();
    let first = fast.from_revision();
    for revision in first..first + 300 {
        client.put("a", "").await.unwrap();
        assert_eq!(next(&mut fast).await.revision, revision);
    }
    for revision in first..first + 300 {
        assert_eq!(next(&mut slow).await.revision, revision);
    }
    client.put("a", "").await.unwrap();
    assert_eq!(next(&mut slow).await.revision, first + 300);
}

async fn writes(client: Client, count: usize) -> Vec<i64> {
    let mut revisions = Vec::new();
    for n in 0..count {
        revisions.push(client.put(format!("w/{}", n % 7), n.to_string()).await.unwrap());
    }
    revisions
}

async fn no_gap_and_no_duplicate_while_connections_are_cut(cluster: &Cluster) {
    let urls = cluster.urls();
    let proxies = [Proxy::to(&urls[0]).await, Proxy::to(&urls[1]).await, Proxy::to(&urls[2]).await];
    let client = client(proxies.each_ref().map(|proxy| proxy.url.clone()));
    let mut watcher = client.watch(Watch::prefix("w/")).await.unwrap();
    let writes = tokio::spawn(writes(cluster.client(), 1500));
    let cuts = tokio::spawn(async move {
        for n in 0.. {
            tokio::time::sleep(Duration::from_millis(40)).await;
            proxies[n % 3].cut().await;
        }
    });
    let mut told = Vec::new();
    while told.len() < 1500 {
        let changes = next(&mut watcher).await;
        assert_eq!(changes.events.len(), 1);
        told.push(changes.revision);
    }
    cuts.abort();
    assert_eq!(told, writes.await.unwrap());
}

async fn a_watch_fails_over_when_its_node_hangs(cluster: &Cluster) {
    let urls = cluster.urls();
    let proxies = [Proxy::to(&urls[0]).await, Proxy::to(&urls[1]).await];
    let client = client(proxies.each_ref().map(|proxy| proxy.url.clone()));
    let mut watcher = client.watch(Watch::key("a")).await.unwrap();
    proxies[0].set(Way::Silent);
    let revision = cluster.client().put("a", "1").await.unwrap();
    assert_eq!(next(&mut watcher).await.revision, revision);
    assert!(proxies[1].made() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_fail_over_from_a_node_at_its_watch_limit() {
    let served = server::alone().await;
    // Another port, with room for a stream and one watch on it.
    let mut options = server::Setup::default();
    options.limits.watches = 2;
    let cluster = serving::Cluster { id: CLUSTER_ID, members: vec![], quota_bytes: QUOTA_BYTES };
    let full = Served::start(served.node.clone(), cluster, options).await;
    let other = client([served.url.clone()]);
    other.put("a", "1").await.unwrap();

    let proxies = [Proxy::to(&served.url).await, Proxy::to(&full.url).await];
    let client = client(proxies.each_ref().map(|proxy| proxy.url.clone()));
    let mut watchers = Vec::new();
    for _ in 0..2 {
        watchers.push(client.watch(Watch::key("a")).await.unwrap());
    }
    proxies[0].cut().await;
    until("the next one is asked", Duration::from_secs(30), async || proxies[1].made() > 0).await;
    let put = other.put("a", "2").await.unwrap();
    for watcher in &mut watchers {
        assert_eq!(within(next(watcher)).await.revision, put);
    }
}
