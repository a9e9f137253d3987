//! A replica whose state differs from the others'.

use std::{
    cell::Cell,
    collections::HashMap,
    fs,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use quorate::{App, Builder, Error, Node, Stopped, core::Index};
use serde::{Deserialize, Serialize};

use crate::support::{Log, Site, until, within};

/// Adds `STEP` for each command. A read can corrupt it, as faulty memory would.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
struct Tally<const STEP: u64 = 1>(Cell<u64>);

/// A total that is slow to hash.
const SLOW: u64 = u64::MAX;

impl<const STEP: u64> App for Tally<STEP> {
    type Command = ();
    type Reply = HashMap<u64, ()>;

    fn apply(&mut self, (): ()) -> HashMap<u64, ()> {
        *self.0.get_mut() += STEP;
        (0..20).map(|key| (key, ())).collect()
    }

    fn state_hash(&self) -> Option<u64> {
        if self.0.get() == SLOW {
            std::thread::sleep(Duration::from_millis(300));
        }
        Some(self.0.get())
    }
}

async fn start(site: &Site, configure: fn(Builder) -> Builder) -> Vec<Node<Tally>> {
    let nodes = site.start_each(configure, |_| Tally::default()).await;
    nodes[0].propose(()).await.unwrap();
    nodes
}

async fn corrupt(node: &Node<Tally>) {
    node.read(|tally| tally.0.set(1000)).await.unwrap();
}

async fn assert_diverged(node: &Node<Tally>) {
    let stopped = within(node.stopped()).await;
    assert!(matches!(stopped, Stopped::Diverged { node: id, .. } if id == node.id()), "{stopped}");
    assert!(matches!(node.read_stale(|_| ()).await, Err(Error::Stopped(Stopped::Diverged { .. }))));
    assert!(matches!(node.propose(()).await, Err(Error::Stopped(Stopped::Diverged { .. }))));
    node.shutdown().await;
}

fn last_index(node: &Node<Tally>) -> Index {
    node.raft().progress().borrow().last
}

#[tokio::test]
async fn idle_cluster_detects_corruption_and_a_restart_heals_it() {
    let site = Site::new(3);
    let nodes = start(&site, |builder| builder).await;
    let follower = nodes.iter().position(|node| node.leader() != Some(node.id())).unwrap();
    let victim = &nodes[follower];
    victim.read(|_| ()).await.unwrap();
    until(async || victim.raft().agreement().borrow().confirmed == last_index(victim)).await;
    let before = *victim.raft().progress().borrow();

    corrupt(victim).await;
    assert_diverged(victim).await;
    let after = *nodes[(follower + 1) % 3].raft().progress().borrow();
    let elections = after.leadership.term.0 - before.leadership.term.0;
    assert!(after.last <= before.last.plus(elections), "{before:?}, then {after:?}");

    let restarted: Node<Tally> = within(site.builder(follower).start(Tally::default())).await.unwrap();
    assert_eq!(restarted.read(|tally| tally.0.get()).await.unwrap(), 1);
}

#[tokio::test]
async fn busy_cluster_detects_corruption_that_reached_a_snapshot() {
    let site = Site::new(3);
    let nodes =
        start(&site, |builder| builder.config(|config| config.state_hash_every = Some(u64::MAX))).await;
    let done = AtomicBool::new(false);
    let load = async || {
        while !done.load(SeqCst) {
            nodes[0].propose(()).await.unwrap();
        }
    };
    let fault = async {
        // The corruption must not be found before the snapshot has it.
        let (_, snapshot) =
            tokio::join!(nodes[2].read_stale(|tally| tally.0.set(1 << 40)), nodes[2].raft().snapshot());
        snapshot.unwrap();
        assert_diverged(&nodes[2]).await;
        done.store(true, SeqCst);
    };
    tokio::join!(load(), load(), load(), fault);

    let error = within(site.builder(2).start(Tally::<1>::default())).await.unwrap_err();
    assert!(matches!(error, Error::Stopped(Stopped::Diverged { .. })), "{error}");
}

#[tokio::test]
async fn joining_node_with_a_different_apply_never_serves() {
    let site = Site::new(3);
    let nodes = start(&site, |builder| builder).await;
    nodes[2].shutdown().await;
    fs::remove_dir_all(site.dir(2)).unwrap();
    let error = within(site.builder(2).start(Tally::<2>::default())).await.unwrap_err();
    assert!(matches!(error, Error::Stopped(Stopped::Diverged { .. })), "{error}");
    assert_eq!(nodes[0].read(|tally| tally.0.get()).await.unwrap(), 1);
}

#[tokio::test]
async fn a_starting_node_waits_while_no_majority_agrees() {
    let (site, log) = (Site::new(3), Log::capture());
    let nodes = start(&site, |builder| builder).await;
    nodes[0].shutdown().await;
    nodes[1].shutdown().await;
    nodes[2].read_stale(|tally| tally.0.set(1000)).await.unwrap();

    let first = tokio::spawn(site.builder(0).start(Tally::<1>::default()));
    until(async || log.contains("no majority agrees")).await;
    assert!(!first.is_finished());
    let _second = within(site.builder(1).start(Tally::<1>::default())).await.unwrap();
    within(first).await.unwrap().unwrap();
    assert_diverged(&nodes[2]).await;
}

#[tokio::test]
async fn starts_when_hashing_outlasts_the_request_timeout() {
    let dir = tempfile::tempdir().unwrap();
    let builder =
        quorate::builder(dir.path()).config(|config| config.request_timeout = Duration::from_millis(200));
    within(builder.start(Tally::<1>(Cell::new(SLOW)))).await.unwrap();
}

#[tokio::test]
async fn a_node_can_be_set_to_only_warn() {
    let site = Site::new(3);
    let nodes = start(&site, |builder| builder.stop_on_divergence(false)).await;
    corrupt(&nodes[2]).await;
    for total in [1001, 1002] {
        nodes[2].propose(()).await.unwrap();
        let index = last_index(&nodes[2]);
        until(async || nodes[2].raft().agreement().borrow().outvoted >= index).await;
        assert_eq!(nodes[2].read(|tally| tally.0.get()).await.unwrap(), total);
    }
    assert!(nodes[2].status().await.is_diverged && !nodes[2].is_ready().await);
    until(async || !nodes[0].status().await.is_diverged && nodes[0].is_ready().await).await;
}

#[tokio::test]
async fn the_order_of_a_map_in_a_reply_raises_no_alarm() {
    let site = Site::new(3);
    let nodes = start(&site, |builder| builder.config(|config| config.state_hash_every = Some(1))).await;
    nodes[0].propose(()).await.unwrap();
    let index = last_index(&nodes[0]);
    for node in &nodes {
        until(async || node.raft().agreement().borrow().confirmed >= index).await;
        assert_eq!(*node.raft().divergences().borrow(), []);
    }
}
