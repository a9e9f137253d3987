//! The service inside the test's process.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use quorate::{
    Builder, Health, Role,
    cluster::environment::{Clock, Space},
};
use quorate_coord::{
    client::Watch,
    embedded::{self, Embedded},
    pb::etcdserverpb::StatusRequest,
};

use tokio::task::JoinSet;

use crate::common::until;

const LIMIT: Duration = Duration::from_secs(60);

struct Three {
    nodes: Vec<(Embedded, Health)>,
    _root: tempfile::TempDir,
}

impl Three {
    async fn start(adjust: impl Fn(Builder, usize) -> Builder) -> Self {
        let (root, secret) = (tempfile::tempdir().unwrap(), quorate::Secret::generate().unwrap().expose());
        let port = crate::common::free_ports(3);
        let peers = [port + 1, port + 11, port + 21].map(|port| format!("127.0.0.1:{port}"));

        let start = async |node: usize| {
            let builder = embedded::builder(root.path().join(node.to_string())).advertise(&peers[node]);
            let builder = adjust(builder.peers(&peers).secret(&secret), node);
            let health = builder.health();
            (embedded::start(builder).await.unwrap(), health)
        };
        let nodes: [_; 3] = tokio::join!(start(0), start(1), start(2)).into();
        Self { nodes: nodes.into(), _root: root }
    }

    async fn leader(&self) -> Option<usize> {
        for (position, (_, health)) in self.nodes.iter().enumerate() {
            if health.status().await.role == Role::Leader {
                return Some(position);
            }
        }
        None
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_through_a_follower_survive_the_leaders_crash_and_are_applied_once() {
    let mut three = Three::start(|builder, node| builder.priority((node == 2).into())).await;
    until("the node with a priority leads", LIMIT, async || three.leader().await == Some(2)).await;

    let client = three.nodes[0].0.client();
    let is_done = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for _ in 0..32 {
        let (client, is_done) = (client.clone(), is_done.clone());
        writers.spawn(async move {
            let mut count = 0;
            while !is_done.load(Relaxed) {
                client.put("key", "value").await.unwrap();
                count += 1;
            }
            count
        });
    }

    let version = async || client.get("key").await.ok().flatten().map_or(0, |kv| kv.version);
    until("the writers run", LIMIT, async || version().await > 200).await;
    drop(three.nodes.pop());

    until("another node leads", LIMIT, async || three.leader().await.is_some()).await;
    is_done.store(true, Relaxed);
    let acknowledged: i64 = writers.join_all().await.into_iter().sum();
    assert_eq!(version().await, acknowledged);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_a_full_disk_refuses_take_no_room_in_the_log() {
    let is_full = Arc::new(AtomicBool::new(false));
    let three = Three::start(|builder, node| {
        let is_full = is_full.clone();
        let free = move || if node == 2 && is_full.load(Relaxed) { 100 << 20 } else { 1 << 39 };
        builder.hooks(|hooks| hooks.measure_space(move || Space { free: free(), capacity: 1 << 40 }))
    })
    .await;

    let (client, stream) = (three.nodes[0].0.client(), three.nodes[0].0.stream("events"));
    client.put("key", "value").await.unwrap();
    is_full.store(true, Relaxed);

    let last_index = async || client.run(StatusRequest {}).await.unwrap().raft_index;
    until("refusals add no entry", LIMIT, async || {
        let before = last_index().await;
        let are_refused =
            client.put("key", "value").await.is_err() && stream.append([("n", "1")]).await.is_err();
        are_refused && last_index().await == before
    })
    .await;

    client.delete("key").await.unwrap();
    is_full.store(false, Relaxed);
    until("writes succeed again", LIMIT, async || client.put("key", "value").await.is_ok()).await;
}

#[derive(Debug)]
struct AnHourAhead;

impl Clock for AnHourAhead {
    fn wall(&self) -> Duration {
        SystemTime::UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(3600)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_takes_the_time_from_its_peers() {
    // A node that asked nobody would read the machine's clock, so that has to be the one that is outvoted.
    let ahead = |builder: Builder| builder.hooks(|hooks| hooks.clock = Some(Arc::new(AnHourAhead)));
    let three = Three::start(|builder, node| if node == 0 { builder } else { ahead(builder) }).await;

    let id = three.nodes[0].0.stream("events").append([("n", "1")]).await.unwrap();
    let error = Duration::from_millis(id.milliseconds()).abs_diff(AnHourAhead.wall());
    assert!(error < LIMIT, "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_embedded_nodes_share_keys_watches_locks_and_elections() {
    let (root, secret) = (tempfile::tempdir().unwrap(), quorate::Secret::generate().unwrap().expose());
    let port = crate::common::free_ports(2);
    let peers = [port + 1, port + 11].map(|port| format!("127.0.0.1:{port}"));
    let start = |node: usize| {
        let builder = embedded::builder(root.path().join(node.to_string())).advertise(&peers[node]);
        embedded::start(builder.peers(&peers).secret(&secret).election_timeout(Duration::from_millis(500)))
    };
    let test = async {
        let (a, b) = tokio::try_join!(start(0), start(1)).unwrap();
        let mut changes = b.watch(Watch::prefix("config/")).await.unwrap();
        let revision = a.put("config/color", "blue").await.unwrap();
        assert_eq!(changes.next().await.unwrap().unwrap().revision, revision);
        assert_eq!(b.get("config/color").await.unwrap().unwrap().value, "blue");

        let lock = a.lock("jobs").await.unwrap();
        assert!(b.try_lock("jobs").await.unwrap().is_none());
        lock.release().await.unwrap();
        let _leadership = b.campaign("scheduler").await.unwrap();
        assert!(a.leader("scheduler").await.unwrap().is_some());

        a.shutdown().await;
        let a = start(0).await.unwrap();
        assert_eq!(a.get("config/color").await.unwrap().unwrap().mod_revision, revision);
    };
    tokio::time::timeout(Duration::from_secs(120), test).await.expect("timed out");
}
