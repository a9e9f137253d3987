//! Keys, transactions, and retries when a node fails.

use std::time::Duration;

use quorate_coord::client::{Compact, Compare, Delete, Error, Get, Options, Put, SortBy, Txn};
use tokio::{net::TcpListener, task::JoinSet};

use crate::{
    common::until,
    proxy::{Proxy, Way},
    support::{Cluster, client},
};

against_both! {
    keys_and_transactions(1);
    rejected_requests_report_the_reason(1);
    many_requests_share_a_connection(1);
    reconnects_without_duplicating_writes(1);
    fails_over_from_dead_and_hung_nodes(3);
    a_write_with_an_unknown_outcome_is_not_retried(3);
    sync_discovers_all_members_from_one_endpoint(3);
}

async fn keys_and_transactions(cluster: &Cluster) {
    let client = cluster.client();
    let first = client.put("a/1", "one").await.unwrap();
    assert_eq!(client.put("a/2", "two").await.unwrap(), first + 1);
    let one = client.get("a/1").await.unwrap().unwrap();
    assert_eq!((&one.value[..], one.create_revision, one.version), (&b"one"[..], first, 1));
    assert_eq!(client.get("a").await.unwrap(), None);
    client.put("a/1", "uno").await.unwrap();

    let newest = client.run(Get::prefix("a/").descending(SortBy::Mod).limit(1)).await.unwrap();
    assert_eq!((&newest.kvs[0].value[..], newest.more, newest.count), (&b"uno"[..], true, 2));
    let before = client.run(Get::key("a/1").revision(first)).await.unwrap();
    assert_eq!(before.kvs[0].value, "one");
    assert_eq!(client.run(Get::all().count_only()).await.unwrap().count, 2);
    assert_eq!(client.run(Get::range("a/1", "a/2").keys_only()).await.unwrap().kvs.len(), 1);
    let was = client.run(Put::new("a/2", "dos").prev_kv()).await.unwrap().prev_kv.unwrap();
    assert_eq!(was.value, "two");

    let swap = |was: &str, is: &str| {
        Txn::new()
            .when(Compare::value("a/1").equals(was))
            .when(Compare::exists("a/").with_prefix())
            .then(Put::new("a/1", is))
            .then(Delete::key("a/2").prev_kv())
            .otherwise(Get::prefix("a/"))
            .otherwise(Txn::new().then(Get::key("a/1")))
    };
    let refused = client.run(swap("one", "eins")).await.unwrap();
    assert!(!refused.succeeded);
    assert_eq!(refused.get(0).unwrap().count, 2);
    assert_eq!(refused.txn(1).unwrap().get(0).unwrap().kvs[0].value, "uno");
    assert_eq!(refused.put(0), None);
    let done = client.run(swap("uno", "eins")).await.unwrap();
    assert!(done.succeeded && done.put(0).is_some());
    assert_eq!(done.deleted(1).unwrap().prev_kvs[0].value, "dos");

    assert!(client.delete("a/1").await.unwrap());
    assert!(!client.delete("a/1").await.unwrap());
    let now = client.run(Get::all()).await.unwrap().revision();
    client.run(Compact::before(now)).await.unwrap();
    let old = client.run(Get::key("a/1").revision(first)).await;
    assert_eq!(old, Err(Error::Compacted { revision: 0 }));
}

async fn rejected_requests_report_the_reason(cluster: &Cluster) {
    let client = cluster.client();
    let error = client.put("", "x").await.unwrap_err();
    assert_eq!(error.to_string(), "etcdserver: key is not provided");
    assert!(error.nothing_done() && matches!(error, Error::Refused { .. }));
    let twice = Txn::new().then(Put::new("a", "1")).then(Put::new("a", "2"));
    let error = client.run(twice).await.unwrap_err();
    assert_eq!(error.to_string(), "etcdserver: duplicate key given in txn request");
    assert_eq!(client.get("a").await.unwrap(), None);
}

async fn many_requests_share_a_connection(cluster: &Cluster) {
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let client = client([proxy.url.clone()]);
    let mut puts = JoinSet::new();
    for n in 0..500 {
        let client = client.clone();
        puts.spawn(async move { client.put(format!("k/{n}"), "").await.unwrap() });
    }
    let mut revisions = puts.join_all().await;
    revisions.sort_unstable();
    revisions.dedup();
    assert_eq!(revisions.len(), 500);
    assert_eq!(client.run(Get::prefix("k/").count_only()).await.unwrap().count, 500);
    assert_eq!(proxy.made(), 1);
}

async fn reconnects_without_duplicating_writes(cluster: &Cluster) {
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let client = client([proxy.url.clone()]);
    let (mut done, mut known) = (0, 0);
    for n in 0..20 {
        // Whether the client has noticed yet that the connection has ended is a matter of luck. If not, it can't know.
        match client.put("a", n.to_string()).await {
            Ok(_) => (done, known) = (done + 1, known + 1),
            Err(Error::OutcomeUnknown(_)) => {
                let now = client.get("a").await.unwrap();
                done += i64::from(now.is_some_and(|now| now.value == n.to_string()));
            }
            Err(error) => panic!("{error}"),
        }
        proxy.cut().await;
    }
    assert_eq!(client.get("a").await.unwrap().unwrap().version, done);
    assert!(known > 1, "none was sent again");
    assert!(proxy.made() > 20);
}

async fn fails_over_from_dead_and_hung_nodes(cluster: &Cluster) {
    let gone = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let [one, two] = [Proxy::to(&cluster.urls()[0]).await, Proxy::to(&cluster.urls()[1]).await];
    let client = Options::new().in_order().timeout(Duration::from_secs(3));
    let client = client.connect_lazy([format!("http://{gone}"), one.url.clone(), two.url.clone()]).unwrap();
    client.put("a", "1").await.unwrap();
    assert_eq!([one.made(), two.made()], [1, 0]);
    // A node that hangs leaves a read time for the next, and the client stays there.
    one.set(Way::Silent);
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "1");
    client.put("a", "2").await.unwrap();
    one.set(Way::Open);
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "2");
    assert_eq!([one.made(), two.made()], [1, 1]);
}

async fn a_write_with_an_unknown_outcome_is_not_retried(cluster: &Cluster) {
    let proxies = [Proxy::to(&cluster.urls()[0]).await, Proxy::to(&cluster.urls()[1]).await];
    let client = Options::new().in_order().timeout(Duration::from_secs(2));
    let client = client.connect_lazy(proxies.each_ref().map(|proxy| proxy.url.clone())).unwrap();
    client.put("a", "1").await.unwrap();
    proxies[0].set(Way::Silent);
    let error = client.put("a", "2").await.unwrap_err();
    assert!(matches!(error, Error::OutcomeUnknown(_)) && !error.nothing_done(), "{error:?}");
    assert!(error.to_string().ends_with("the request may or may not have been applied"), "{error}");
    assert_eq!(client.get("a").await.unwrap().unwrap().value, "1");
}

async fn sync_discovers_all_members_from_one_endpoint(cluster: &Cluster) {
    let client = client([cluster.urls()[0].clone()]);
    assert_eq!(client.endpoints().len(), 1);
    let mut all = cluster.urls();
    all.sort();
    // Each says where it is a moment after it has started.
    until("all are found", Duration::from_secs(30), async || {
        client.sync().await.unwrap();
        let mut known: Vec<String> = client.endpoints().iter().map(ToString::to_string).collect();
        known.sort();
        known == all
    })
    .await;
    for endpoint in client.endpoints() {
        client.only(&endpoint).unwrap().put("a", "1").await.unwrap();
    }
}
