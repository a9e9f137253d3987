//! Copies, restores and incomplete peer lists never give two clusters that both serve.

use std::{fs, net::UdpSocket, path::Path};

use quorate::{Builder, Error, Node, NodeId, ProblemKind, Stopped};
use quorate_core::{GroupId, Membership};
use quorate_storage_redb::{self as storage, ArchiveReader, Identity, RedbStore};

use crate::support::{
    Counter, Log, Site, copy_dir, has_problem, open, stop_all, until, until_voters, within,
};

async fn start(builder: Builder) -> quorate::Result<Node<Counter>> {
    within(builder.start(Counter::default())).await
}

async fn refusal(builder: Builder) -> Stopped {
    match start(builder).await {
        Err(Error::Stopped(stopped)) => stopped,
        other => panic!("{other:?}"),
    }
}

async fn total(node: &Node<Counter>) -> u64 {
    node.read(|counter| counter.0).await.unwrap()
}

fn without_peers(site: &Site, node: usize) -> Builder {
    site.builder(node).peers(Vec::<String>::new())
}

/// Returns a stopped cluster whose counter is 5, and copies of its directories at other addresses.
async fn cluster_and_copies() -> (Site, Site) {
    let (site, lab) = (Site::new(3), Site::new(3));
    let nodes = site.start_all().await;
    nodes[0].propose(5).await.unwrap();
    stop_all(&nodes).await;
    (0..3).for_each(|node| copy_dir(&site.dir(node), &lab.dir(node)));
    (site, lab)
}

/// Writes a backup of a counter with this total to `path`.
async fn back_up(path: &Path, total: u64) {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir, Counter::default()).await.unwrap();
    node.propose(total).await.unwrap();
    node.backup(path).await.unwrap();
    node.shutdown().await;
}

fn restore(site: &Site, node: usize, backup: &Path) -> Result<(), storage::Error> {
    let identity = Identity { cluster: node as u128 + 1, node: NodeId(1) };
    let (voters, mut archive) = (Membership::of_voters([identity.node]), ArchiveReader::open(backup)?);
    RedbStore::restore(site.dir(node), identity, GroupId::default(), voters, &mut archive)?.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_that_list_only_each_other_send_nothing_to_the_originals() {
    let (site, mut lab) = cluster_and_copies().await;
    let originals: Vec<UdpSocket> = site.addresses.iter().map(|at| UdpSocket::bind(at).unwrap()).collect();
    // The third member keeps its original address in the copies' member list.
    lab.addresses.pop();
    for expected in [6, 7] {
        let copies = lab.start_all().await;
        assert_eq!(copies[0].propose(1).await.unwrap(), expected);
        stop_all(&copies).await;
    }
    for socket in originals {
        socket.set_nonblocking(true).unwrap();
        assert!(socket.recv(&mut [0]).is_err(), "a copy contacted {socket:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_that_lists_the_originals_is_refused() {
    let (site, lab) = cluster_and_copies().await;
    let nodes = site.start_all().await;
    let (id, copy) = (nodes[1].id(), lab.builder(1).peers([&site.addresses[0], &site.addresses[2]]));
    let stopped = refusal(copy.clone()).await;
    let expected = (id, &site.addresses[1]);
    assert!(
        matches!(&stopped, Stopped::Copy { node, original, .. } if (*node, original) == expected),
        "{stopped}"
    );
    assert_eq!(nodes[1].propose(1).await.unwrap(), 6);

    nodes[1].shutdown().await;
    assert_eq!(refusal(copy).await, stopped);
    assert_eq!(site.start(1).await.id(), id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_moves_while_one_of_its_peers_is_down() {
    let (mut site, lab) = cluster_and_copies().await;
    site.addresses[1].clone_from(&lab.addresses[1]);
    let (stayed, moved) = tokio::join!(site.start(0), site.start(1));
    assert_eq!((moved.propose(1).await.unwrap(), moved.id().0 <= 3), (6, true));
    until_voters(&stayed, &site.addresses).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_restored_on_any_nodes_gives_one_cluster() {
    let files = tempfile::tempdir().unwrap();
    let backup = files.path().join("backup");
    back_up(&backup, 5).await;
    for restored in [&[0, 1, 2][..], &[1, 2], &[2]] {
        let site = Site::new(3);
        restored.iter().for_each(|node| restore(&site, *node, &backup).unwrap());
        for expected in [6, 7] {
            let nodes = site.start_all().await;
            until_voters(&nodes[0], &site.addresses).await;
            assert_eq!(nodes[1].propose(1).await.unwrap(), expected, "{restored:?}");
            assert_eq!(total(&nodes[2]).await, expected);
            stop_all(&nodes).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_node_joins_only_a_cluster_from_the_same_backup() {
    let site = Site::new(3);
    let [backup, other] = ["backup", "other"].map(|name| site.root.path().join(name));
    tokio::join!(back_up(&backup, 5), back_up(&other, 50));
    for (node, backup) in [&backup, &backup, &other].into_iter().enumerate() {
        restore(&site, node, backup).unwrap();
    }
    let first = site.start(0).await;
    first.propose(1).await.unwrap();
    let second = site.start(1).await;
    assert_eq!(total(&second).await, 6);

    let builder = site.builder(2);
    let health = builder.health();
    let _waiting = tokio::spawn(start(builder));
    until(async || health.status().await.problem.is_some_and(|why| why.contains("which has a quorum"))).await;
    assert_eq!(first.propose(1).await.unwrap(), 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_refuses_a_directory_in_use() {
    let site = Site::new(2);
    let backup = site.root.path().join("backup");
    back_up(&backup, 5).await;
    let _waiting = tokio::spawn(site.builder(0).start(Counter::default()));
    until(async || site.dir(0).join("quorate.node").exists()).await;
    assert!(matches!(restore(&site, 0, &backup), Err(storage::Error::InUse)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_formed_a_cluster_alone_stops_and_either_cluster_can_be_kept() {
    let site = Site::new(3);
    stop_all(&site.start_all().await).await;
    fs::remove_dir_all(site.dir(2)).unwrap();
    let stray = start(without_peers(&site, 2)).await.unwrap();
    stray.propose(50).await.unwrap();

    let others = <[_; 2]>::from(tokio::join!(site.start(0), site.start(1)));
    assert!(matches!(within(stray.stopped()).await, Stopped::OtherCluster { .. }));
    stray.shutdown().await;
    assert!(matches!(refusal(site.builder(2)).await, Stopped::OtherCluster { .. }));
    assert_eq!(others[1].propose(1).await.unwrap(), 1);

    // A supervisor must not get it to serve while the others are down.
    stop_all(&others).await;
    assert!(matches!(refusal(site.builder(2)).await, Stopped::OtherCluster { .. }));

    (0..2).for_each(|node| fs::remove_dir_all(site.dir(node)).unwrap());
    let kept = async {
        loop {
            if let Ok(node) = start(site.builder(2)).await {
                break node;
            }
        }
    };
    let (first, _second, _kept) = tokio::join!(site.start(0), site.start(1), within(kept));
    assert_eq!(total(&first).await, 50);
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_clusters_that_list_each_other_both_serve_and_report_it() {
    let site = Site::new(4);
    let pair = async |nodes: [usize; 2], peers: &[String]| {
        let [one, other] = nodes.map(|node| start(site.builder(node).peers(peers)));
        let (one, other) = tokio::join!(one, other);
        [one.unwrap(), other.unwrap()]
    };
    stop_all(&pair([0, 1], &site.addresses[..2]).await).await;
    stop_all(&pair([2, 3], &site.addresses[2..]).await).await;

    let clusters = [pair([0, 1], &site.addresses).await, pair([2, 3], &site.addresses).await];
    for [node, _] in &clusters {
        until(async || has_problem(node, ProblemKind::Timeline).await).await;
        assert_eq!(node.propose(1).await.unwrap(), 1);
    }
}

#[tokio::test]
async fn wiped_member_without_peers_waits_for_its_clusters_quorum() {
    let (site, log) = (Site::new(3), Log::capture());
    let nodes = site.start_all().await;
    nodes[0].propose(5).await.unwrap();
    stop_all(&nodes[1..]).await;
    until(async || nodes[0].leader().is_none()).await;
    fs::remove_dir_all(site.dir(2)).unwrap();
    let wiped = tokio::spawn(start(without_peers(&site, 2)));
    until(async || log.contains("to admit this node")).await;
    let _restarted = site.start(1).await;
    assert_eq!(total(&wiped.await.unwrap().unwrap()).await, 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_one_restored_directory_give_one_cluster() {
    let site = Site::new(3);
    let backup = site.root.path().join("backup");
    back_up(&backup, 5).await;
    restore(&site, 0, &backup).unwrap();
    (1..3).for_each(|copy| copy_dir(&site.dir(0), &site.dir(copy)));
    let first = site.start(0).await;
    first.propose(1).await.unwrap();
    for copy in <[_; 2]>::from(tokio::join!(site.start(1), site.start(2))) {
        assert_eq!(total(&copy).await, 6);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_node_is_a_voter_when_start_returns() {
    let site = Site::new(3);
    let mut nodes = site.start_all().await;
    for (node, expected) in (0..3).zip(1..) {
        nodes[node].shutdown().await;
        fs::remove_dir_all(site.dir(node)).unwrap();
        nodes[node] = start(site.builder(node)).await.unwrap();
        let raft = nodes[node].raft().status().await.unwrap().raft;
        assert!(raft.membership.is_voter(raft.id) && raft.membership_index <= raft.commit, "{raft:?}");
        assert_eq!(nodes[node].propose(1).await.unwrap(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_with_a_damaged_store_stays_removed() {
    let site = Site::new(3);
    let nodes = site.start_all().await;
    let id = nodes[2].id();
    nodes[2].shutdown().await;
    until(async || {
        nodes[0].remove_member(id).await.is_ok() || nodes[0].members().await.is_ok_and(|all| all.len() == 2)
    })
    .await;
    until(async || nodes[1].members().await.is_ok_and(|all| all.len() == 2)).await;
    fs::write(site.dir(2).join("quorate.store"), [7; 20_000]).unwrap();
    assert_eq!(refusal(site.builder(2)).await, Stopped::Removed(id));
    assert_eq!(nodes[0].members().await.unwrap().len(), 2);
}
