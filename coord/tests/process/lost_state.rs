//! Server processes whose data directories are wiped, stale or restored from different backups.
//!
//! Each test runs the start order that is most dangerous: affected nodes first, intact nodes last. With
//! `QUORATE_ALL_ORDERS=1`, as in `.ci/full`, it runs every order.

use std::{fs, path::Path, process::Command, time::Duration};

use itertools::Itertools as _;

use crate::{
    common::{Cluster, Node, quorate, until},
    one_command,
    program::output_of,
};

const LONG: Duration = Duration::from_secs(60);

/// Start orders, beginning with the roles as given. Nodes in the same role are interchangeable.
pub(crate) fn orders(roles: &[&[u64]]) -> Vec<Vec<u64>> {
    let ids = roles.concat();
    let role = |id: &u64| roles.iter().position(|role| role.contains(id));
    let all =
        ids.iter().copied().permutations(ids.len()).unique_by(|order| order.iter().map(role).collect_vec());
    all.take(if std::env::var_os("QUORATE_ALL_ORDERS").is_some() { usize::MAX } else { 1 }).collect()
}

fn copy(from: &Path, to: &Path) {
    let _missing = fs::remove_dir_all(to);
    output_of(Command::new("cp").arg("-R").args([from, to]));
}

async fn write(node: &Node, keys: u64) {
    for key in 0..keys {
        one_command::put(node.port, &format!("k{key}")).await;
    }
}

async fn count(node: &Node) -> usize {
    one_command::keys(node.port).await.len()
}

/// Starts a node with an empty log file.
fn launch(node: &mut Node, flags: &[&str]) {
    fs::write(node.log(), "").unwrap();
    (node.bootstrap, node.says) = (false, Some("info,quorate_runtime_tokio::host::verifier=debug"));
    node.start_with(flags);
}

/// Also waits until it listens or has ended.
async fn start(node: &mut Node, flags: &[&str]) {
    launch(node, flags);
    until("the node starts", LONG, async || !node.runs() || node.status().await.is_some()).await;
}

/// Starts all nodes, and waits until each has recorded the run of every other.
async fn start_all(cluster: &mut Cluster, flags: &[&str]) {
    for node in &mut cluster.nodes {
        start(node, flags).await;
    }
    for pair in cluster.nodes.iter().permutations(2) {
        pair[0].logged(&[&format!("admitted node {}", pair[1].id)]).await;
    }
}

async fn assert_refused(node: &mut Node, why: &str) {
    assert_eq!(node.ended().await, Some(1));
    assert!(node.log_text().lines().any(|line| line.starts_with("error: ") && line.contains(why)));
}

/// Follows the documented forced recovery, and counts the keys.
async fn recover(node: &Node) -> usize {
    let output = output_of(quorate().args(["recover", "--force-single", "--yes", "--json"]).arg(node.data()));
    let output: serde_json::Value = serde_json::from_str(&output).unwrap();
    let mut alone =
        Cluster::manual_as(u64::from_str_radix(output["cluster"].as_str().unwrap(), 16).unwrap(), 1);
    copy(&node.data(), &alone.node(1).data());
    start(alone.node(1), &[]).await;
    count(alone.node(1)).await
}

/// The `affected` nodes acknowledge writes that the `lagging` nodes miss, and then lose them in each way.
async fn loses_nothing(affected: &[u64], lagging: &[u64], current: &[u64]) {
    let intact = [lagging, current].concat();
    let mut cluster = Cluster::manual((affected.len() + intact.len()) as u16);
    start_all(&mut cluster, &["--bootstrap"]).await;
    write(cluster.node(1), 1).await;
    for node in &mut cluster.nodes {
        node.kill();
        copy(&node.data(), &node.dir.join("old"));
    }
    start_all(&mut cluster, &[]).await;
    lagging.iter().for_each(|id| cluster.node(*id).kill());
    write(cluster.node(1), 10).await;
    assert_eq!(count(cluster.node(1)).await, 10);
    affected.iter().chain(current).for_each(|id| cluster.node(*id).kill());
    cluster.nodes.iter().for_each(|node| copy(&node.data(), &node.dir.join("latest")));

    let faults = [&["--bootstrap"][..], &["--join"], &[]];
    let mut has_warned = false;
    for (flags, order) in faults.into_iter().cartesian_product(orders(&[affected, lagging, current])) {
        println!("{flags:?}, started as {order:?}");
        let (mut suspects, mut witnessed) = (Vec::new(), false);
        for id in order {
            let node = cluster.node(id);
            if affected.contains(&id) {
                fs::remove_dir_all(node.data()).unwrap();
                if flags.is_empty() {
                    copy(&node.dir.join("old"), &node.data());
                }
                start(node, flags).await;
                suspects.push(id);
            } else {
                copy(&node.dir.join("latest"), &node.data());
                start(node, &[]).await;
                witnessed = true;
            }
            for id in suspects.extract_if(.., |_| witnessed) {
                let why = format!("node {id} has lost state");
                assert_refused(cluster.node(id), &why).await;
                // Not every time: a node can read a peer's greeting and stop before it has sent its own.
                let warning = format!("refusing a peer: {why}");
                has_warned |=
                    cluster.nodes.iter_mut().any(|it| it.runs() && it.log_text().contains(&warning));
            }
        }
        if intact.len() == 1 {
            cluster.node(1).kill();
            assert_eq!(recover(cluster.node(1)).await, 10);
            continue;
        }
        for id in &intact {
            assert_eq!(count(cluster.node(*id)).await, 10, "on node {id}");
        }
        intact.iter().for_each(|id| cluster.node(*id).kill());
    }
    assert!(has_warned, "no intact node has logged a refusal");
}

#[tokio::test]
async fn one_of_three_nodes_loses_its_state() {
    loses_nothing(&[2], &[3], &[1]).await;
}

#[tokio::test]
async fn two_of_three_nodes_lose_their_state() {
    loses_nothing(&[2, 3], &[], &[1]).await;
}

#[tokio::test]
async fn one_of_five_nodes_loses_its_state() {
    loses_nothing(&[2], &[4, 5], &[1, 3]).await;
}

#[tokio::test]
async fn two_of_five_nodes_lose_their_state() {
    loses_nothing(&[2, 3], &[4, 5], &[1]).await;
}

#[tokio::test]
async fn nodes_restored_from_another_backup_are_refused() {
    let source = Cluster::manual(1).run(&[]).await;
    let [early, late] = ["early", "late"].map(|name| source.dir.path().join(name));
    for (keys, file) in [(2, &early), (5, &late)] {
        write(&source.nodes[0], keys).await;
        output_of(quorate().args(["backup", "--endpoints", &source.nodes[0].endpoint()]).arg(file));
    }
    for (odd, rest) in [(&[1][..], &[2, 3][..]), (&[1], &[2, 3, 4, 5]), (&[1, 2], &[3, 4, 5])] {
        for order in orders(&[odd, rest]) {
            let mut cluster = Cluster::manual_as(7, order.len() as u16);
            for id in order {
                let (node, backup) = (cluster.node(id), if odd.contains(&id) { &late } else { &early });
                output_of(quorate().arg("restore").arg(backup).arg("--config").arg(node.config()));

                // It does not listen for clients before its cluster has a quorum.
                launch(node, &[]);
                node.logged(&["starting node"]).await;
            }
            for id in odd {
                assert_refused(cluster.node(*id), "not restored from the same backup").await;
            }
            for id in rest {
                assert_eq!(count(cluster.node(*id)).await, 2);
            }
        }
    }
}
