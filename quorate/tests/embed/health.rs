//! Readiness and status, and the test cluster that they are tried on.

use std::{
    fs,
    future::poll_fn,
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use metrics_exporter_prometheus::PrometheusBuilder;
use quorate::{Error, Health, Role, Stopped, testing::Cluster};
use tokio::time::sleep;

use crate::{
    diary::{Diary, note, numbers},
    support::{Counter, Site, stop_all, until, within},
};

#[tokio::test(start_paused = true)]
async fn health_follows_a_node_from_its_start_to_its_stop() {
    let handles = Arc::new(Mutex::new([None, None, None]));
    let shared = handles.clone();
    let start = move |builder: quorate::Builder, position: usize| {
        shared.lock().unwrap()[position] = Some(builder.health());
        builder.start(Diary::default())
    };
    let mut cluster = Cluster::start_with(3, start).await.unwrap();
    let health = |position: usize| -> Health { handles.lock().unwrap()[position].clone().unwrap() };
    let leader = cluster.leader().await;
    let id = cluster.node(leader).id();
    sleep(Duration::from_secs(1)).await;
    for position in 0..3 {
        let status = health(position).status().await;
        assert_eq!(status.role, if position == leader { Role::Leader } else { Role::Follower });
        assert_eq!((status.leader, status.lag, status.version), (Some(id), Some(0), Some(1)));
        assert!(!status.is_diverged && status.problem.is_none() && health(position).is_ready().await);
    }

    // Before the follower hears of the commands, it reports how far behind it is.
    let follower = (leader + 1) % 3;
    cluster.partition([follower]);
    for number in 0..5 {
        note(cluster.node(leader), number).await;
    }
    assert_eq!(cluster.node(follower).status().await.lag, None);
    cluster.heal();
    assert_eq!(cluster.node(follower).status().await.lag, Some(5));

    cluster.partition([leader]);
    assert!(!cluster.node(leader).is_ready().await);
    cluster.heal();
    for position in 0..3 {
        cluster.stop(position).await;
    }
    assert_eq!(health(0).status().await.role, Role::Stopped);

    let while_waiting = async {
        sleep(Duration::from_secs(10)).await;
        (health(0).is_ready().await, health(0).status().await)
    };
    let (restarted, (is_ready, status)) = tokio::join!(cluster.restart([0]), while_waiting);
    assert_eq!((is_ready, status.role, status.leader), (false, Role::Starting, None));
    assert!(status.problem.unwrap().contains("quorum"));
    assert!(matches!(restarted, Err(Error::Unavailable(why)) if why.contains("quorum")));
    assert_eq!(health(0).status().await.problem.unwrap(), "its start was cancelled");

    cluster.restart(0..3).await.unwrap();
    assert_eq!(numbers(cluster.node(0)).await.len(), 5);
}

#[tokio::test]
async fn empty_node_reports_the_peer_that_it_waits_for() {
    let site = Site::new(2);
    let builder = site.builder(0);
    let health = builder.health();
    let _start = tokio::spawn(builder.start(Diary::default()));
    until(async || health.status().await.problem.unwrap().contains(&site.addresses[1])).await;
    assert_eq!((health.status().await.role, health.is_ready().await), (Role::Starting, false));
}

#[tokio::test(start_paused = true)]
async fn a_test_cluster_replaces_a_wiped_node_and_stops_a_removed_one() {
    let mut cluster = Cluster::start(Diary::default).await.unwrap();
    note(cluster.node(0), 1).await;
    let former = cluster.node(0).id();
    cluster.stop(0).await;
    fs::remove_dir_all(cluster.dir(0)).unwrap();
    cluster.restart([0]).await.unwrap();
    assert_ne!(cluster.node(0).id(), former);
    assert_eq!(numbers(cluster.node(0)).await, [1]);

    cluster.partition([0]);
    assert!(cluster.node(0).read(|_| ()).await.is_err());
    let id = cluster.node(0).id();
    cluster.node(cluster.leader().await).remove_member(id).await.unwrap();
    cluster.heal();
    assert_eq!(within(cluster.node(0).stopped()).await, Stopped::Removed(id));
    let status = cluster.node(0).status().await;
    assert!(status.role == Role::Stopped && status.problem.unwrap().contains("removed"));
}

#[tokio::test]
async fn failed_start_from_a_cloned_builder_does_not_affect_health() {
    let dir = tempfile::tempdir().unwrap();
    let builder = quorate::builder(dir.path());
    let _node = builder.clone().start(Diary::default()).await.unwrap();
    builder.clone().start(Diary::default()).await.unwrap_err();
    assert!(builder.health().is_ready().await);
}

#[tokio::test(start_paused = true)]
async fn a_node_is_not_ready_while_it_shuts_down() {
    let cluster = Cluster::start(Counter::default).await.unwrap();
    let node = cluster.node(cluster.leader().await);
    node.propose(1).await.unwrap();
    assert!(node.is_ready().await);

    // The shutdown begins, but is not polled further.
    let mut shutdown = Box::pin(node.shutdown());
    let _pending = poll_fn(|cx| Poll::Ready(shutdown.as_mut().poll(cx))).await;
    assert_eq!(node.read(|counter| counter.0).await.unwrap(), 1);
    assert!(!node.is_ready().await);
}

#[tokio::test]
async fn the_gauge_of_problems_counts_a_start_that_waits_and_a_stop() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let problems = |id| {
        let prefix = format!("quorate_app_problems{{node=\"{id}\"}} ");
        recorder.handle().render().lines().find_map(|line| line.strip_prefix(&prefix)?.parse::<usize>().ok())
    };

    let site = Site::new(2);
    let nodes = site.start_all().await;
    let id = nodes[0].id();
    until(async || problems(id) == Some(0)).await;

    nodes[0].shutdown().await;
    until(async || problems(id) == Some(1)).await;
    stop_all(&nodes).await;

    // Alone, the node also lacks a quorum.
    let builder = site.builder(0);
    let health = builder.health();
    let _start = tokio::spawn(builder.start(Counter::default()));
    until(async || health.status().await.problems.len() == 2 && problems(id) == Some(2)).await;
}
