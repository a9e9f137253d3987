//! Peers with another transport version.

use quorate_core::NodeId;
use quorate_transport_quic::QuicTransport;

use crate::common::{
    Cluster, eventually, raw_client_that_speaks, raw_connection, raw_server_that_speaks, warned, within,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_of_a_mismatch_learn_the_versions_and_what_to_do() {
    let cluster = Cluster::of(1);
    let a = cluster.start(1);
    let issued = cluster.ca.issue(NodeId(3)).unwrap();
    let client = raw_client_that_speaks(&[b"quorate/5", b"quorate/none"], &cluster.ca, Some(&issued));

    let connection = raw_connection(&cluster, &client, &a).await;
    let mut versions = connection.open_uni().await.unwrap();
    versions.write_all(b"qrte\x04\x05").await.unwrap();
    versions.finish().unwrap();

    let why = "no transport version in common: node 1 knows [6], node 3 knows [4, 5]";
    let closed = within("it is refused", connection.closed()).await.to_string();
    assert!(closed.contains(why) && closed.contains("stop all nodes"), "{closed}");
    warned(&["refusing a connection", &format!("from={}", client.local_addr().unwrap()), why]).await;
    eventually("it is counted", || a.transport.stats().refused.version > 0).await;
    assert!(a.transport.stats().peers.iter().all(|peer| peer.connections == 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_refuses_unknown_alpn_protocols() {
    let cluster = Cluster::of(1);
    let a = cluster.start(1);
    let issued = cluster.ca.issue(NodeId(3)).unwrap();
    for protocols in [&[&b"quorate"[..]][..], &[b"h3"], &[b"quorate/9"]] {
        let client = raw_client_that_speaks(protocols, &cluster.ca, Some(&issued));
        let name = quorate_transport_quic::node_name(cluster.id, a.id);
        let connecting = client.connect(a.address(), &name).unwrap();
        let refused = within("it is refused", connecting).await.unwrap_err();
        assert!(refused.to_string().contains("protocol"), "{refused}");
        let from = format!("from={}", client.local_addr().unwrap());
        warned(&["refusing a connection", &from, "none of the transport versions [6]"]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transport_compares_versions_before_it_starts() {
    let cluster = Cluster::of(4);
    let _current = cluster.start(2);
    let issued = cluster.ca.issue(NodeId(3)).unwrap();
    let outdated = raw_server_that_speaks(b"quorate/none", cluster.options(3).listen, &issued);
    tokio::spawn(async move {
        // Node 2 dials it too.
        while let Some(incoming) = outdated.accept().await {
            tokio::spawn(async move { incoming.await?.accept_uni().await });
        }
    });

    let transport = QuicTransport::bind(cluster.options(1)).unwrap();
    let answers = within("it has asked all peers", transport.compare_versions()).await;
    assert_eq!(answers, [(NodeId(2), true), (NodeId(3), false)]);
}
