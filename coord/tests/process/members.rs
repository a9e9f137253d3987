//! A cluster grows, loses its original nodes and restarts under writes, and loses no acknowledged write.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_coord::pb::etcdserverpb::{
    MemberAddRequest, MemberRemoveRequest, PutRequest, RangeRequest, cluster_client::ClusterClient,
    kv_client::KvClient,
};
use tokio::{task::JoinHandle, time::timeout};

use crate::{
    common::{Cluster, Node, channel, free_ports, has_line, signal, until},
    server::members,
};

const LONG: Duration = Duration::from_secs(60);

/// Writes one key after the other, on whichever node takes it; each until it is acknowledged.
struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinHandle<u64>,
}

impl Writer {
    fn start(ports: Vec<u16>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut clients: Vec<_> = ports.into_iter().map(|port| KvClient::new(channel(port))).collect();
            let mut written = 0;
            while !stopped.load(Relaxed) {
                let put = PutRequest { key: key(written), value: key(written), ..PutRequest::default() };
                // The same write again does no harm.
                let answer = tokio::time::timeout(Duration::from_secs(2), clients[0].put(put)).await;
                if matches!(answer, Ok(Ok(_))) {
                    written += 1;
                } else {
                    clients.rotate_left(1);
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
            written
        });
        Self { stop, task }
    }

    /// How many keys were acknowledged.
    async fn stop(self) -> u64 {
        self.stop.store(true, Relaxed);
        self.task.await.unwrap()
    }
}

fn key(n: u64) -> bytes::Bytes {
    format!("key-{n:08}").into()
}

/// Adds a member by way of the node at `port`, and starts it once it has a directory.
async fn grow(cluster: &mut Cluster, by: u16) -> u64 {
    let port = free_ports(1);
    let id = add(by, port).await;
    cluster.prepare(id, port);
    cluster.node(id).start_with(&["--join"]);
    until("the new node has a vote", LONG, async || has_vote(by, id).await).await;
    id
}

/// Adds a member that is to listen at `port`, and says which id it has.
async fn add(by: u16, port: u16) -> u64 {
    let peer_ur_ls = vec![format!("http://127.0.0.1:{}", port + 1)];
    let request = MemberAddRequest { peer_ur_ls, is_learner: false };
    let added = ClusterClient::new(channel(by)).member_add(request).await.unwrap().into_inner();
    added.member.unwrap().id
}

/// Is it a member with a vote, and has it said who it is?
async fn has_vote(by: u16, id: u64) -> bool {
    members(by).await.iter().any(|member| member.id == id && !member.is_learner && !member.name.is_empty())
}

async fn shrink(by: u16, id: u64) {
    let removed = ClusterClient::new(channel(by)).member_remove(MemberRemoveRequest { id }).await;
    let left = removed.unwrap().into_inner().members;
    assert!(left.iter().all(|member| member.id != id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_changes_lose_no_acknowledged_write() {
    let mut cluster = Cluster::manual(3).run(&[]).await;
    let writer = Writer::start(cluster.nodes.iter().map(|node| node.port).collect());
    let by = cluster.nodes[0].port;
    assert_eq!(grow(&mut cluster, by).await, 4);
    assert_eq!(grow(&mut cluster, by).await, 5);
    let fifth = cluster.node(5).port;

    // The leader goes, and says why.
    let led = cluster.wait_for_leader().await;
    shrink(fifth, led).await;
    assert_eq!(cluster.node(led).ended().await, Some(1));
    let why = format!("node {led} was removed from the cluster");
    assert!(cluster.node(led).log_text().contains(&why), "{}", cluster.node(led).log_text());
    // A follower goes, too: it may never hear of that but by being refused.
    let next = (1..=3).find(|id| *id != led).unwrap();
    shrink(fifth, next).await;
    assert_eq!(cluster.node(next).ended().await, Some(1));

    // Neither with what it has nor with nothing does it come back.
    cluster.node(led).start();
    assert_eq!(cluster.node(led).ended().await, Some(1));
    fs::remove_dir_all(cluster.node(next).data()).unwrap();
    cluster.node(next).start_with(&["--join"]);
    assert_eq!(cluster.node(next).ended().await, Some(1));
    let log = cluster.node(next).log_text();
    assert!(log.trim_end().ends_with("A removed id cannot be reused"), "{log}");

    let written = writer.stop().await;
    assert!(written > 0);
    let last = (1..=3).find(|id| ![led, next].contains(id)).unwrap();
    for id in [last, 4, 5] {
        cluster.node(id).kill();
    }
    // By their configurations these two don't know of each other.
    for id in [4, 5] {
        let config = fs::read_to_string(cluster.node(id).config()).unwrap();
        assert!(!config.contains(&format!("id = {}", 9 - id)), "{config}");
        cluster.node(id).start();
    }
    cluster.wait_for_leader().await;
    let all = RangeRequest { key: "key-".into(), range_end: "key.".into(), ..RangeRequest::default() };
    let found = cluster.node(4).kv().range(all).await.unwrap().into_inner();
    let missing: Vec<u64> = (0..written).filter(|n| found.kvs.iter().all(|kv| kv.key != key(*n))).collect();
    assert!(missing.is_empty(), "of {written} acknowledged writes these are lost: {missing:?}");
    cluster.node(last).start();
    cluster.wait_for_leader().await;
    let there: Vec<u64> = members(fifth).await.iter().map(|member| member.id).collect();
    assert_eq!(there, [last, 4, 5]);
}

/// The member knows neither of the new voters, and all peers that it knows have been removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_member_catches_up_after_all_its_peers_are_replaced() {
    let mut cluster = Cluster::manual(3).run(&[]).await;
    let away = cluster.node(3).pid();
    signal(away, "STOP");
    let (second, third) = (cluster.node(2).port, cluster.node(3).port);
    assert_eq!(grow(&mut cluster, second).await, 4);
    shrink(second, 1).await;
    let fourth = cluster.node(4).port;
    assert_eq!(grow(&mut cluster, fourth).await, 5);
    shrink(fourth, 2).await;
    signal(away, "CONT");
    until("it has heard of it all", LONG, async || {
        let there: Vec<u64> = members(third).await.iter().map(|member| member.id).collect();
        there == [3, 4, 5]
    })
    .await;
}

/// Snapshots and configurations hold the old addresses. Only the address caches have the new ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_new_addresses_reconnect_after_a_full_restart() {
    let mut cluster = Cluster::manual(3);
    for node in &mut cluster.nodes {
        node.configure("", "[snapshots]\nentries = 200\n");
        node.start();
    }
    cluster.wait_for_leader().await;
    let writer = Writer::start(cluster.nodes.iter().map(|node| node.port).collect());
    for node in &cluster.nodes {
        node.logged(&["snapshot taken"]).await;
    }
    writer.stop().await;

    let mut moved = Vec::new();
    for id in 1..=3 {
        let (before, now) = (cluster.node(id).port + 1, free_ports(1) + 1);
        let node = cluster.node(id);
        node.stop("TERM");
        node.edit_config(|text| text.replace(&format!("127.0.0.1:{before}"), &format!("127.0.0.1:{now}")));
        node.start();
        moved.push(now.to_string());
        until("all have written down where it is", LONG, async || {
            cluster.nodes.iter().all(|node| {
                let book = fs::read_to_string(node.data().join("members.toml")).unwrap_or_default();
                moved.iter().all(|port| book.contains(port))
            })
        })
        .await;
    }
    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_for_leader().await;
}

/// After a lost disk, a start with `--bootstrap` is refused, and so is the next start without it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_member_cannot_start_with_a_new_store() {
    let mut cluster = Cluster::manual(3).run(&[]).await;
    let led = cluster.wait_for_leader().await;
    let id = led % 3 + 1;
    // It has said who it is.
    let by = cluster.node(led).port;
    until("it is known", LONG, async || has_vote(by, id).await).await;
    let node = cluster.node(id);
    node.kill();
    fs::remove_dir_all(node.data()).unwrap();
    for (times, flags) in [(1, &["--bootstrap"][..]), (2, &[])] {
        node.start_with(flags);
        assert_eq!(node.ended().await, Some(1));
        let (log, why) = (node.log_text(), format!("node {id} has lost state"));
        let errors = log.lines().filter(|line| line.starts_with("error: ") && line.contains(&why));
        assert_eq!(errors.count(), times, "{log}");
    }
}

/// Starts it again, as a supervisor does, if it has given up before anybody had added it: the machine may be slow.
async fn supervise(node: &mut Node) {
    if !node.runs() {
        assert_eq!(node.ended().await, Some(1));
        assert!(!node.log_text().contains("was removed"), "{}", node.log_text());
        node.start();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_started_before_it_is_added_joins_and_keeps_running() {
    let mut cluster = Cluster::manual(3).run(&[]).await;
    let (by, port) = (cluster.nodes[0].port, free_ports(1));
    cluster.prepare(4, port);
    let node = cluster.node(4);
    node.start_with(&["--join"]);
    until("all refuse it", LONG, async || {
        supervise(node).await;
        let log = node.log_text();
        let refuses = |peer: u64| has_line(&log, &["the peer refuses this node", &format!("peer={peer} ")]);
        (1..=3).all(refuses)
    })
    .await;
    assert_eq!(add(by, port).await, 4);
    until("it has a vote", LONG, async || {
        supervise(node).await;
        has_vote(by, 4).await
    })
    .await;
    // Nobody writes, and followers have nothing to say to it: it must not take their silence for a refusal.
    let ended = timeout(Duration::from_secs(6), node.ended()).await;
    assert!(ended.is_err(), "it has given up: {}", node.log_text());
}
