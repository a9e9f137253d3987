//! `doctor` on clusters whose UDP packets are dropped.

use std::{fs, net::UdpSocket, time::Duration};

use serde_json::Value;

use crate::common::{Cluster, quorate, until};

const LIMIT: Duration = Duration::from_secs(60);

/// Starts a cluster whose last node can't exchange packets with the others. Waits until `doctor` reports
/// exactly the members in `expected` as cut off. With a quorum, it must also name the others' peer ports.
async fn diagnose(count: u16, expected: &[u64]) {
    let mut cluster = Cluster::manual(count);
    let sockets: Vec<_> = (0..count).map(|_| UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
    let silent: Vec<_> = sockets.iter().map(|socket| socket.local_addr().unwrap().to_string()).collect();
    let members: Vec<_> = cluster.nodes.iter().map(|node| (node.id, node.port)).collect();
    for node in &mut cluster.nodes {
        let mut config = fs::read_to_string(node.config()).unwrap();
        for ((id, port), address) in members.iter().zip(&silent) {
            if (*id == u64::from(count)) != (node.id == u64::from(count)) {
                // The client URL goes too, so that only `--endpoints` tells where the member is.
                let member =
                    format!("\npeer = \"127.0.0.1:{}\"\nclient = \"http://127.0.0.1:{port}\"", port + 1);
                config = config.replace(&member, &format!("\npeer = \"{address}\""));
            }
        }
        fs::write(node.config(), config).unwrap();
        node.start_with(&[&format!("--metrics=127.0.0.1:{}", node.port + 2)]);
    }
    for node in &cluster.nodes {
        let is_settled = |leader| expected.contains(&node.id) || leader != 0;
        until("the node answers", LIMIT, async || {
            node.status().await.is_some_and(|it| is_settled(it.leader))
        })
        .await;
    }
    let endpoints: Vec<_> =
        cluster.nodes.iter().map(|node| format!("--endpoints={}", node.endpoint())).collect();
    let connected = cluster.nodes.iter().filter(|node| !expected.contains(&node.id));
    let ports: Vec<_> = connected.map(|node| format!("127.0.0.1:{}", node.port + 1)).collect();
    let mut found = Vec::new();
    // On a busy machine, a status request can miss the short timeout. Members also publish their
    // addresses a moment after the election.
    until("doctor reports the members", LIMIT, async || {
        let output = quorate().args(["doctor", "--json", "--timeout=1"]).args(&endpoints).output().unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        found = report["findings"].as_array().cloned().unwrap_or_default();
        found.retain(|finding| finding["check"] == "peers");
        let ids = found.iter().map(|finding| finding["what"].as_str().unwrap().split(' ').nth(1).unwrap());
        ids.map(|id| id.parse::<u64>().unwrap()).eq(expected.iter().copied())
            && ports.iter().all(|port| found[0]["what"].as_str().unwrap().contains(port))
    })
    .await;
    assert!(found[0]["advice"].as_str().unwrap().contains("peer port for UDP"), "{found:?}");
}

#[tokio::test]
async fn doctor_recognizes_a_cluster_that_never_formed() {
    diagnose(2, &[1, 2]).await;
}

#[tokio::test]
async fn doctor_names_the_blocked_member_and_the_ports_to_open() {
    diagnose(3, &[3]).await;
}
