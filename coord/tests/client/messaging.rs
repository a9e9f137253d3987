//! Queues, streams and transactions through the Rust client.

use std::{ops::Bound::Excluded, time::Duration};

use quorate_coord::{
    client::{
        Client, Compare, Error, Get, Options, Put,
        messaging::{Entry, EntryId, Outcome, Queue, QueueSettings, Receive},
    },
    embedded,
};
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::{
    common::until,
    proxy::{Proxy, Way},
    support::{Cluster, Kind},
};

const LIMIT: Duration = Duration::from_secs(60);

async fn create(client: &Client, name: &str) -> Queue {
    let (queue, settings) = (client.queue(name), QueueSettings::new().visibility(Duration::from_secs(3600)));
    until("the queue exists", LIMIT, async || queue.create(settings.clone()).await.is_ok()).await;
    queue
}

/// Returns a node process, a client for it and a proxy to it.
async fn node_with_proxy() -> (crate::common::Cluster, Client, Proxy) {
    let cluster = crate::common::Cluster::start(1).await;
    let url = format!("http://{}", cluster.nodes[0].endpoint());
    let client = Options::new().timeout(LIMIT).connect_lazy([&url]).unwrap();
    (cluster, client, Proxy::to(&url).await)
}

fn ids(entries: Result<Vec<Entry>, Error>) -> Vec<EntryId> {
    entries.unwrap().iter().map(|entry| entry.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_embedded_transaction_is_atomic_and_names_the_failed_condition() {
    let dir = tempfile::tempdir().unwrap();
    let coord = embedded::start(embedded::builder(dir.path())).await.unwrap();
    let (jobs, next, events) =
        (create(&coord, "jobs").await, create(&coord, "next").await, coord.stream("events"));
    jobs.send("task").await.unwrap();
    let stale = jobs.receive(Receive::new()).await.unwrap().remove(0);
    jobs.extend(&stale.receipt, Duration::ZERO).await.unwrap();
    let task = jobs.receive(Receive::new()).await.unwrap().remove(0);
    assert_eq!((&task.id, task.receive_count), (&stale.id, 2));
    let claim = quorate_coord::client::Claim::new("worker").ttl(Duration::from_secs(600));
    let lock = coord.lock(claim).await.unwrap();

    let effects = coord.transaction().then(Put::new("result", "done")).append("events", [("done", "task")]);
    let effects = effects.send("next", "follow-up").then(Get::key("result"));
    for failing in 0..3 {
        let compare = |at| if at == failing { Compare::exists("nothing") } else { lock.held() };
        let guarded = (0..3).fold(effects.clone(), |all, at| all.when(compare(at))).acknowledge(&task);
        assert_eq!(guarded.commit().await, Ok(Outcome::ComparisonFailed(failing)));
    }
    let finish = effects.when(lock.held()).acknowledge(&task);
    assert_eq!(finish.clone().acknowledge(&stale).commit().await, Ok(Outcome::StaleReceipt(1)));
    let refused = finish.clone().send("missing", "x").commit().await;
    assert!(matches!(refused, Err(Error::Refused { code: Code::NotFound, .. })), "{refused:?}");
    assert_eq!((coord.get("result").await, events.last_id().await), (Ok(None), Ok(EntryId::ZERO)));

    let Ok(Outcome::Committed(done)) = finish.commit().await else { panic!("not committed") };
    assert_eq!(finish.commit().await, Ok(Outcome::StaleReceipt(0)));
    assert_eq!(done.keys.get(1).unwrap().kvs[0].mod_revision, done.revision);
    assert_eq!(ids(events.range(.., 0).await), done.entry_ids);
    let sent = next.receive(Receive::new().limit(10)).await.unwrap();
    assert_eq!(sent.into_iter().map(|message| message.id).collect::<Vec<_>>(), done.message_ids);
    assert_eq!(jobs.info().await.unwrap().in_flight, 0);

    assert_eq!(events.create_group("g", Some(EntryId::ZERO)).await, Ok(true));
    assert_eq!(events.create_group("g", None).await, Ok(false));
    let (owner, other) = (events.consumer("g", "owner"), events.consumer("g", "other"));
    let entry = owner.read(1, LIMIT).await.unwrap().remove(0);
    assert_eq!(entry.get("done").unwrap(), "task");
    let by = |consumer| coord.transaction().acknowledge_entries(consumer, [entry.id]);
    assert_eq!(by(&other).commit().await, Ok(Outcome::StaleReceipt(0)));
    assert!(by(&owner).commit().await.unwrap().is_committed());

    let second = events.append([("n", "2")]).await.unwrap();
    assert_eq!(ids(events.range(..second, 0).await), [entry.id]);
    assert_eq!(ids(events.reverse_range(..=second, 0).await), [second, entry.id]);
    assert_eq!(ids(events.range(..EntryId::ZERO, 0).await), []);
    assert_eq!(ids(events.range((Excluded(entry.id), Excluded(second)), 0).await), []);
    assert_eq!(events.trim_before(second).await, Ok(1));
    drop(lock);
    coord.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_poll_outlasts_the_timeout_and_a_broken_connection() {
    let (_cluster, direct, proxy) = node_with_proxy().await;
    let jobs = create(&direct, "jobs").await;
    let client = Options::new().timeout(Duration::from_secs(1)).connect_lazy([&proxy.url]).unwrap();
    // On a busy machine, any request can exceed so short a timeout.
    until("an empty poll lasts as long as requested", LIMIT, async || {
        let (started, wait) = (Instant::now(), Duration::from_millis(1500));
        let Ok(received) = client.queue("jobs").receive(Receive::new().wait(wait)).await else {
            return false;
        };
        assert!(received.is_empty() && started.elapsed() >= wait);
        true
    })
    .await;

    let client = Options::new().timeout(LIMIT).connect_lazy([&proxy.url]).unwrap();
    let (queue, stream) = (client.queue("jobs"), client.stream("events"));
    let disturb = async {
        sleep(Duration::from_millis(300)).await;
        proxy.cut().await;
        sleep(Duration::from_millis(300)).await;
        jobs.send("late").await.unwrap();
        direct.stream("events").append([("n", "1")]).await.unwrap()
    };
    let (received, read, id) = tokio::join!(
        queue.receive(Receive::new().wait(Duration::MAX)),
        stream.read(EntryId::ZERO, 0, Duration::MAX),
        disturb
    );
    assert_eq!(received.unwrap()[0].body, "late");
    assert_eq!(ids(read), [id]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_send_with_a_lost_response_is_not_repeated() {
    let (_cluster, direct, proxy) = node_with_proxy().await;
    let jobs = create(&direct, "jobs").await;
    let queue = Options::new().timeout(LIMIT).connect_lazy([&proxy.url]).unwrap().queue("jobs");
    // On a busy machine, the response can arrive before the connection is cut.
    until("a response is lost", LIMIT, async || {
        jobs.purge().await.unwrap();
        queue.info().await.unwrap();
        proxy.set(Way::Late);
        let lose_response = async {
            until("the message arrives", LIMIT, async || jobs.info().await.unwrap().ready > 0).await;
            proxy.cut().await;
        };
        let (sent, ()) = tokio::join!(queue.send("once"), lose_response);
        assert_eq!(jobs.info().await.unwrap().ready, 1);
        matches!(sent, Err(Error::OutcomeUnknown(_)))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_is_reported_to_have_no_queues() {
    let Some(cluster) = Cluster::start(Kind::Etcd, 1).await else { return };
    let error = cluster.client().queue("jobs").send("x").await.unwrap_err();
    assert!(error.nothing_done() && error.to_string().contains("no queues or streams"), "{error:?}");
}
