//! Rejected peers: wrong certificate authority, cluster or node, and expired or unnamed certificates.

use std::{
    ops::Range,
    time::{Duration, SystemTime},
};

use quorate_core::NodeId;
use quorate_runtime_tokio::Transport as _;
use quorate_transport_quic::{
    BindError, ClusterId, Options, QuicTransport,
    pki::{Ca, Identity, PkiError},
};
use rcgen::ExtendedKeyUsagePurpose;

use crate::common::{
    Cluster, Node, assert_closed, assert_refused, eventually, rand, raw_client, raw_client_with_altered,
    raw_connection, raw_server, warned, within,
};

/// A node of the same address book, with another cluster or authority.
fn intruder(cluster: &Cluster, id: u64, other: ClusterId, ca: &Ca) -> Node {
    let mut options = cluster.options(id);
    options.cluster = other;
    options.identity = ca.issue_for(other, NodeId(id), &in_force()).unwrap().identity().unwrap();
    Node::start(&options)
}

/// Each has been dialled by the other, in vain.
async fn both_refuse(a: &Node, b: &Node) {
    eventually("both have been dialled in vain", || {
        [a, b].iter().all(|node| node.transport.stats().refused.total() > 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_authority_is_refused_on_both_sides() {
    let cluster = Cluster::of(3);
    let (a, good) = (cluster.start(1), cluster.start(3));
    let b = intruder(&cluster, 2, cluster.id, &Ca::generate(cluster.id).unwrap());
    let (at_a, at_b) = (a.address().to_string(), b.address().to_string());
    // Each dials the other: the dialler doesn't take the certificate, and whoever is dialled hears of it.
    warned(&["peer=2", &at_b, "can't connect to the peer", "UnknownIssuer"]).await;
    warned(&["peer=1", &at_a, "can't connect to the peer", "UnknownIssuer"]).await;
    warned(&["refusing a connection", &format!("from={at_b}"), "address_of=2"]).await;
    both_refuse(&a, &b).await;
    assert!(!a.peer(b.id).connected && !b.peer(a.id).connected);
    assert!(b.inbox.all().is_empty());
    a.exchanges_with(&good).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_sided_trust_is_logged_on_both_sides() {
    let cluster = Cluster::of(2);
    let other = Ca::generate(cluster.id).unwrap();
    let issued = other.issue(NodeId(2)).unwrap();
    let both = format!("{}{}", cluster.ca.certificate(), other.certificate());
    let mut options = cluster.options(2);
    options.identity = Identity::from_pem(issued.certificate(), issued.key(), &both).unwrap();
    let (a, b) = (cluster.start(1), Node::start(&options));
    let (at_a, at_b) = (format!("from={}", a.address()), format!("from={}", b.address()));
    // The one that dials has done its part of the handshake when the other looks at its certificate.
    warned(&["the peer refuses this node", "peer=1", &at_a, "UnknownIssuer", "to the CA file"]).await;
    warned(&["refusing a connection", &at_b, "address_of=2", "UnknownIssuer", "to the CA file"]).await;
    assert!(a.inbox.all().is_empty() && b.inbox.all().is_empty());
    assert_eq!(a.peer(b.id).connections, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_another_authority_is_refused_by_the_node() {
    let cluster = Cluster::of(1);
    let a = cluster.start(1);
    let other = Ca::generate(cluster.id).unwrap();
    let client = raw_client(&cluster.ca, Some(&other.issue(NodeId(2)).unwrap()));
    assert_refused(&cluster, &client, &a, "UnknownIssuer").await;
    assert!(a.transport.stats().peers.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_of_the_same_authority_is_refused_on_both_sides() {
    let cluster = Cluster::of(3);
    let (a, good) = (cluster.start(1), cluster.start(3));
    let other = ClusterId(rand());
    let b = intruder(&cluster, 2, other, &cluster.ca);
    let (at_a, at_b) = (a.address().to_string(), b.address().to_string());
    warned(&["peer=2", &at_b, "not valid for name", &other.to_string()]).await;
    warned(&["peer=1", &at_a, "not valid for name", &cluster.id.to_string()]).await;
    both_refuse(&a, &b).await;
    assert!(!a.peer(b.id).connected && !b.peer(a.id).connected);
    a.exchanges_with(&good).await;

    // One that asks for the node by its right name gets through TLS, and no further.
    let issued = cluster.ca.issue_for(other, NodeId(2), &in_force()).unwrap();
    let client = raw_client(&cluster.ca, Some(&issued));
    assert_closed(&raw_connection(&cluster, &client, &a).await, 3).await;
    let from = format!("from={}", client.local_addr().unwrap());
    warned(&["refusing a connection", &from, "node 2 belongs to cluster", &other.to_string()]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unsupported_certificate_is_logged_with_cause_and_remedy() {
    const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
    const ECDSA_WITH_SHA256: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, 2];
    let cluster = Cluster::of(1);
    let a = cluster.start(1);
    let issued = cluster.ca.issue(NodeId(2)).unwrap();
    // The last byte turns these into version 1, and into the algorithm of a P-521 authority.
    for (field, last, cause) in [
        (VERSION_3, 0, "version 1 certificates are not supported; reissue"),
        (ECDSA_WITH_SHA256, 4, "unsupported algorithm, such as P-521"),
    ] {
        let client = raw_client_with_altered(&cluster.ca, &issued, |der| {
            for end in field.len()..der.len() {
                if der[..end].ends_with(field) {
                    der[end - 1] = last;
                }
            }
        });
        assert_refused(&cluster, &client, &a, cause).await;
    }
}

/// A validity that has begun and is not over.
fn in_force() -> Range<SystemTime> {
    let now = SystemTime::now();
    now - Duration::from_secs(3600)..now + Duration::from_secs(3600)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_not_the_one_dialled_is_refused() {
    let cluster = Cluster::of(2);
    let b = cluster.start(2);
    // The address book has node 3 where node 2 is.
    let a = cluster.start_with(1, |options| options.peers = vec![(NodeId(3), b.address().into())]);
    let at_b = b.address().to_string();
    warned(&["peer=3", &at_b, "not valid for name", "node-3.", "node-2."]).await;
    assert!(!a.peer(NodeId(3)).connected);
    // Node 2 dials, too, and is taken for what it is.
    a.exchanges_with(&b).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refuses_a_client_with_the_nodes_own_id() {
    let cluster = Cluster::of(1);
    let a = cluster.start(1);
    let client = raw_client(&cluster.ca, Some(&cluster.ca.issue(NodeId(1)).unwrap()));
    assert_refused(&cluster, &client, &a, "claims to be node 1, which is this node").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refuses_a_client_without_a_certificate() {
    let cluster = Cluster::of(1);
    let a = cluster.start(1);
    let client = raw_client(&cluster.ca, None);
    assert_refused(&cluster, &client, &a, "no certificates").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_certificate_fails_handshakes_and_bind() {
    let cluster = Cluster::of(2);
    let hour = Duration::from_secs(3600);
    let past = SystemTime::now() - 2 * hour..SystemTime::now() - hour;
    let expired = cluster.ca.issue_for(cluster.id, NodeId(2), &past).unwrap();
    let at_server = cluster.addresses[1].1;
    let server = raw_server(at_server, &expired);
    let serving = tokio::spawn(async move {
        while let Some(incoming) = server.accept().await {
            let refused = incoming.await;
            assert!(refused.is_err());
        }
    });
    let a = cluster.start(1);
    warned(&["peer=2", &at_server.to_string(), "certificate expired"]).await;
    serving.abort();

    let client = raw_client(&cluster.ca, Some(&expired));
    assert_refused(&cluster, &client, &a, "certificate expired").await;

    let mut options = cluster.options(2);
    options.identity = expired.identity().unwrap();
    let error = QuicTransport::bind(options).unwrap_err();
    assert!(error.to_string().contains("expired"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_the_wrong_identity_does_not_start() {
    let cluster = Cluster::of(2);
    let refused = |identity| QuicTransport::bind(Options { identity, ..cluster.options(1) }).unwrap_err();
    let error = refused(cluster.identity(NodeId(2)));
    assert!(matches!(error, BindError::Pki(_)), "{error:?}");
    assert!(error.to_string().contains("it is for node 2"), "{error}");

    let options = Options { cluster: ClusterId(1), ..cluster.options(1) };
    let error = QuicTransport::bind(options).unwrap_err().to_string();
    assert!(error.contains("this is node 1 of cluster 0000000000000001"), "{error}");

    let (a, other) = (cluster.ca.issue(NodeId(1)).unwrap(), Ca::generate(cluster.id).unwrap());
    let stranger = Identity::from_pem(a.certificate(), a.key(), other.certificate()).unwrap();
    let error = refused(stranger).to_string();
    assert!(error.contains("UnknownIssuer"), "{error}");

    let b = cluster.ca.issue(NodeId(1)).unwrap();
    let mixed = Identity::from_pem(a.certificate(), b.key(), cluster.ca.certificate());
    let error = refused(mixed.unwrap()).to_string();
    assert!(error.contains("key"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_an_identity_without_both_key_usages() {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let cluster = Cluster::of(2);
    let a = cluster.start(1);
    for (usage, lacks) in [(ServerAuth, "clientAuth"), (ClientAuth, "serverAuth")] {
        let mut options = cluster.options(2);
        options.identity = cluster.identity_for(NodeId(2), std::slice::from_ref(&usage));
        let error = QuicTransport::bind(options).unwrap_err();
        assert!(
            matches!(error, BindError::Pki(PkiError::Usage { missing }) if missing == lacks),
            "{error:?}"
        );
        let words = format!("is not for {lacks}");
        assert!(error.to_string().contains(&words), "{error}");
        // Nor is it taken later on.
        let error = a.transport.set_identity(&cluster.identity_for(a.id, &[usage])).unwrap_err();
        assert!(matches!(error, PkiError::Usage { missing } if missing == lacks), "{error:?}");
    }
    // Whoever has both, or says nothing of it, is taken, by peers as well.
    for usages in [&[ServerAuth, ClientAuth][..], &[]] {
        let mut options = cluster.options(2);
        options.identity = cluster.identity_for(NodeId(2), usages);
        a.transport.set_identity(&cluster.identity_for(a.id, usages)).unwrap();
        let b = Node::start(&options);
        a.exchanges_with(&b).await;
        within("it stops", b.transport.shutdown()).await;
    }
}

#[test]
fn bind_fails_outside_a_runtime() {
    let cluster = Cluster::of(1);
    assert!(matches!(QuicTransport::bind(cluster.options(1)), Err(BindError::NoRuntime)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bind_error_names_the_address_in_use() {
    let cluster = Cluster::of(1);
    let a = cluster.start(1);
    let error = QuicTransport::bind(cluster.options(1)).unwrap_err().to_string();
    assert!(error.contains(&a.address().to_string()), "{error}");
}
