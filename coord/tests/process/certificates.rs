//! Certificates and authorities are replaced while the processes run; peers may be names.

use std::{fs, os::unix::fs::symlink, sync::Arc, time::Duration};

use quorate_core::NodeId;
use quorate_transport_quic::{ClusterId, node_name, pki::Ca};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{
    common::{CLUSTER, Cluster, Node, has_line, quorate, signal, until},
    input::assert_fails,
    one_command::put,
    tls::trusting,
};

const LIMIT: Duration = Duration::from_secs(60);

const TAKEN: &str = "certificates reloaded";
const REFUSED: &str = "certificate reload failed; keeping the previous certificates";

/// Has the node read its files, and waits until it has said this once more.
async fn reload(node: &Node, says: &str) {
    let said = || node.log_text().matches(says).count();
    let before = said();
    signal(node.pid(), "HUP");
    until(says, LIMIT, async || said() > before).await;
}

/// A certificate of one authority, for a node that takes those of several.
fn write(node: &Node, of: &Ca, takes: &[&Ca]) {
    of.issue(NodeId(node.id)).unwrap().save(&node.dir).unwrap();
    let authorities: String = takes.iter().map(|ca| ca.certificate()).collect();
    fs::write(node.dir.join("ca.pem"), authorities).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_rotates_the_ca_and_rejects_unusable_certificates() {
    let mut cluster = Cluster::manual(3);
    let [old, new] = [(); 2].map(|()| Ca::generate(ClusterId(CLUSTER)).unwrap());
    for node in &mut cluster.nodes {
        write(node, &old, &[&old]);
        node.start();
    }
    cluster.wait_for_leader().await;

    // Not a certificate, another node's, one that its own authorities don't know: nothing changes.
    fs::write(cluster.nodes[0].dir.join("node.pem"), "no certificate").unwrap();
    reload(&cluster.nodes[0], REFUSED).await;
    old.issue(NodeId(2)).unwrap().save(&cluster.nodes[0].dir).unwrap();
    reload(&cluster.nodes[0], REFUSED).await;
    write(&cluster.nodes[0], &new, &[&old]);
    reload(&cluster.nodes[0], REFUSED).await;
    assert!(cluster.nodes[0].runs());
    put(cluster.nodes[0].port, "after refusals").await;

    // Both authorities; then certificates of the new one; then the old one is taken away.
    for (of, takes) in [(&old, &[&old, &new][..]), (&new, &[&old, &new]), (&new, &[&new])] {
        for node in &cluster.nodes {
            write(node, of, takes);
            reload(node, TAKEN).await;
            put(node.port, "under way").await;
        }
    }
    // Whoever has only the new authority, and a certificate of it, is let in by those that never were restarted.
    cluster.nodes[2].kill();
    cluster.nodes[2].start();
    cluster.wait_for_leader().await;
    put(cluster.nodes[2].port, "new").await;
    // And whoever has only a certificate of the old one is not: it takes the others, so it is they who refuse.
    cluster.nodes[2].kill();
    write(&cluster.nodes[2], &old, &[&old, &new]);
    let from = format!("from=127.0.0.1:{} ", cluster.nodes[2].port + 1);
    let refused =
        |node: &Node| has_line(&node.log_text(), &["refusing a connection", &from, "UnknownIssuer"]);
    assert!(!cluster.nodes.iter().any(refused));
    cluster.nodes[2].start();
    for node in &cluster.nodes[..2] {
        until("the node is refused", LIMIT, async || refused(node)).await;
    }
    put(cluster.nodes[0].port, "without it").await;
    assert!(cluster.nodes.iter_mut().all(Node::runs));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_reloads_the_client_port_certificate() {
    let mut cluster = Cluster::manual(1);
    let node = &mut cluster.nodes[0];
    let files = "[client-tls]\ncert = \"client/node.pem\"\nkey = \"client/node.key\"\n[[members]]";
    node.edit_config(|config| config.replacen("[[members]]", files, 1));
    let mut serve = quorate();
    serve.args(["serve", "--bootstrap", "--config"]).arg(node.config());
    assert_fails(&mut serve, 1, "client TLS certificates: can't read");
    assert!(!node.dir.join("store").exists(), "nothing was made");

    // A node's certificate will do: its name is one of DNS.
    let [old, new] = [(); 2].map(|()| Ca::generate(ClusterId(CLUSTER)).unwrap());
    let dir = node.dir.join("client");
    let issue = |ca: &Ca| ca.issue(NodeId(1)).unwrap().save(&dir).unwrap();
    issue(&old);
    node.start();
    let served_by = async |ca: &Ca| is_served_by(node, ca).await;
    assert!(served_by(&old).await && !served_by(&new).await);
    issue(&new);
    reload(node, TAKEN).await;
    assert!(served_by(&new).await && !served_by(&old).await);
    fs::write(dir.join("node.pem"), "no certificate").unwrap();
    reload(node, REFUSED).await;
    assert!(served_by(&new).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_files_are_loaded_without_a_signal() {
    let mut cluster = Cluster::manual(2);
    let [old, new, newest] = [(); 3].map(|()| Ca::generate(ClusterId(CLUSTER)).unwrap());
    let [node, peer] = &mut cluster.nodes[..] else { unreachable!() };
    // The layout of a Kubernetes secret volume: each file is a link through `data`, which is swapped.
    let dir = node.dir.clone();
    for (name, ca) in [("old", &old), ("new", &new), ("newest", &newest)] {
        ca.issue(NodeId(1)).unwrap().save(&dir.join(name)).unwrap();
    }
    symlink("old", dir.join("data")).unwrap();
    for file in ["ca.pem", "node.pem", "node.key"] {
        fs::remove_file(dir.join(file)).unwrap();
        symlink(format!("data/{file}"), dir.join(file)).unwrap();
    }
    node.configure("", "[client-tls]\ncert = \"node.pem\"\nkey = \"node.key\"\n");
    write(peer, &new, &[&new]);
    node.start();
    peer.start();
    assert!(is_served_by(node, &old).await);

    symlink("new", dir.join("next")).unwrap();
    fs::rename(dir.join("next"), dir.join("data")).unwrap();
    until("clients see the new certificate", LIMIT, async || is_served_by(node, &new).await).await;
    put(peer.port, "needs the new certificate and authority on both nodes").await;

    // The key is rewritten in place, and the certificate is late.
    fs::copy(dir.join("newest/node.key"), dir.join("node.key")).unwrap();
    until("both ports refuse the pair", LIMIT, async || node.log_text().matches(REFUSED).count() >= 2).await;
    assert!(is_served_by(node, &new).await);
    put(peer.port, "with the previous pair").await;
    fs::rename(dir.join("newest/node.pem"), dir.join("node.pem")).unwrap();
    until("the complete pair is loaded", LIMIT, async || is_served_by(node, &newest).await).await;
}

/// Whether the certificate on the node's client port is from this authority.
async fn is_served_by(node: &Node, ca: &Ca) -> bool {
    until("the port is open", LIMIT, async || TcpStream::connect(node.endpoint()).await.is_ok()).await;
    let tcp = TcpStream::connect(node.endpoint()).await.unwrap();
    let client = TlsConnector::from(Arc::new(trusting(ca.certificate()).with_no_client_auth()));
    client.connect(node_name(ClusterId(CLUSTER), NodeId(node.id)).try_into().unwrap(), tcp).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_certificates_survives_sighup() {
    let mut cluster = Cluster::manual(1);
    let node = &mut cluster.nodes[0];
    let is_tls =
        |line: &str| ["[tls]", "ca =", "cert =", "key ="].iter().any(|start| line.starts_with(start));
    node.edit_config(|config| config.split_inclusive('\n').filter(|line| !is_tls(line)).collect());
    node.start();
    until("it leads", LIMIT, async || node.status().await.is_some_and(|status| status.leader > 0)).await;
    reload(node, "no certificates to reload").await;
    assert!(node.runs());
    put(node.port, "still there").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_forms_while_a_peer_name_does_not_resolve() {
    let mut cluster = Cluster::manual(3);
    let third = cluster.nodes[2].port + 1;
    for node in &mut cluster.nodes {
        // The newline leaves `listen-peer` unchanged.
        let peer = |host: &str| format!("\npeer = \"{host}:{third}\"");
        // A name with an empty label fails without a DNS query, so the first two nodes wait for the third to dial.
        let host = if node.id == 3 { "localhost" } else { "node-3..invalid" };
        node.edit_config(|config| config.replace(&peer("127.0.0.1"), &peer(host)));
    }
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    cluster.wait_for_leader().await;
    put(cluster.nodes[0].port, "without the third").await;
    cluster.nodes[2].start();
    cluster.wait_for_leader().await;
    put(cluster.nodes[2].port, "with it").await;
}
