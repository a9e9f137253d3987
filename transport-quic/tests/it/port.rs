//! Calls and transports on a `PeerPort`.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::future::join_all;
use quorate_core::NodeId;
use quorate_runtime_tokio::Transport as _;
use quorate_transport_quic::{CallError, ClusterId, Credentials, PeerAddress, PeerPort, Secret};

use crate::common::{Cluster, GROUP, Node, Touch, eventually, logs, warned, within};

pub(crate) const CLUSTER: ClusterId = ClusterId(7);
const MAX_BYTES: usize = 64 << 10;

/// Binds a port that answers each request with its bytes reversed.
pub(crate) fn bind(credentials: &Credentials) -> PeerPort {
    logs();
    let port = PeerPort::bind((Ipv4Addr::LOCALHOST, 0).into(), credentials).unwrap();
    port.serve(Arc::new(|request| Box::pin(async move { request.iter().rev().copied().collect() })));
    port
}

/// Binds ports that share a secret.
fn ports<const N: usize>() -> [PeerPort; N] {
    let secrets = [Secret::generate().unwrap()];
    [(); N].map(|()| bind(&Credentials::from_secrets(&secrets).unwrap()))
}

/// Makes a call, and repeats it if a busy machine makes it time out.
pub(crate) async fn call_at(from: &PeerPort, to: &PeerAddress, request: &[u8]) -> Result<Bytes, CallError> {
    within("a call is answered or refused", async {
        loop {
            match from.call(to, Bytes::copy_from_slice(request)).await {
                Err(err) if ["no answer", "timed out"].iter().any(|why| err.to_string().contains(why)) => {}
                result => return result,
            }
        }
    })
    .await
}

pub(crate) async fn call(from: &PeerPort, to: &PeerPort, request: &[u8]) -> Result<Bytes, CallError> {
    call_at(from, &to.local_addr().into(), request).await
}

/// Starts node `id` on `port`.
pub(crate) fn node(port: &PeerPort, cluster: ClusterId, id: u64) -> Node {
    Node::run(NodeId(id), port.transport(cluster, NodeId(id)))
}

/// Starts nodes 1 and 2, and waits until 1 has dialled 2.
pub(crate) async fn pair(a: &PeerPort, b: &PeerPort) -> (Node, Node) {
    let (one, two) = (node(a, CLUSTER, 1), node(b, CLUSTER, 2));
    one.transport.set_peer(two.id, b.local_addr()).unwrap();
    one.exchanges_with(&two).await;
    (one, two)
}

/// Makes `port` never answer, and returns the number of requests that it has received.
pub(crate) fn stall(port: &PeerPort) -> Arc<AtomicUsize> {
    let received = Arc::new(AtomicUsize::new(0));
    let count = received.clone();
    port.serve(Arc::new(move |_| {
        count.fetch_add(1, Relaxed);
        Box::pin(std::future::pending())
    }));
    received
}

/// Starts a call to a stalled port and waits until its handler runs.
pub(crate) async fn stalled_call(
    from: &PeerPort,
    to: &PeerPort,
    received: &AtomicUsize,
) -> tokio::task::JoinHandle<Result<Bytes, CallError>> {
    let (from, to, before) = (from.clone(), to.clone(), received.load(Relaxed));
    let pending = tokio::spawn(async move { call(&from, &to, b"").await });
    eventually("the request arrives", || received.load(Relaxed) > before).await;
    pending
}

#[tokio::test]
async fn calls_reach_an_address_a_name_and_the_caller_itself() {
    let [a, b] = ports();
    assert_eq!(call(&a, &b, b"abc").await.unwrap(), "cba");
    assert_eq!(call(&a, &a, b"abc").await.unwrap(), "cba");
    assert_eq!(call(&b, &a, b"").await.unwrap(), "");
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let name = format!("localhost:{}", b.local_addr().port()).parse().unwrap();
    let either = PeerAddress::Any(vec![silent.local_addr().unwrap().into(), name]);
    assert_eq!(call_at(&a, &either, b"abc").await.unwrap(), "cba");

    b.serve(Arc::new(|_| Box::pin(async { "replaced".into() })));
    // More than the handshakes that one address may have in progress.
    for response in join_all((0..12).map(|_| call(&a, &b, b""))).await {
        assert_eq!(response.unwrap(), "replaced");
    }
}

#[tokio::test]
async fn a_silent_address_and_a_port_without_a_handler_are_unreachable() {
    let credentials = Credentials::from_secrets(&[Secret::generate().unwrap()]).unwrap();
    let a = bind(&credentials);
    let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let at = silent.local_addr().unwrap();
    let error = within("the call gives up", a.call(&at.into(), Bytes::new())).await.unwrap_err();
    assert!(matches!(&error, CallError::Unreachable { why } if why.contains(&at.to_string())), "{error}");

    let b = PeerPort::bind((Ipv4Addr::LOCALHOST, 0).into(), &credentials).unwrap();
    let error = call(&a, &b, b"").await.unwrap_err();
    assert!(matches!(&error, CallError::Unreachable { why } if why.contains("calls yet")), "{error}");
}

#[tokio::test]
async fn a_node_with_a_per_node_certificate_answers_no_calls() {
    let ([a], other) = (ports(), Cluster::of(1).start(1));
    let error = call_at(&a, &other.address().into(), b"").await.unwrap_err();
    assert!(matches!(&error, CallError::Failed { why } if why.contains("per-node certificates")), "{error}");
    let refused = a.transport(CLUSTER, NodeId(1)).set_identity(&Cluster::of(1).identity(NodeId(1)));
    assert!(refused.unwrap_err().to_string().contains("set_credentials"));
}

#[tokio::test]
async fn oversized_messages_and_panics_fail_the_call() {
    let [a, b] = ports();
    assert_eq!(call(&a, &b, &vec![1; MAX_BYTES]).await.unwrap(), vec![1; MAX_BYTES]);
    let failure = async |request: &[u8]| match call(&a, &b, request).await {
        Err(CallError::Failed { why }) => why,
        other => panic!("{other:?}"),
    };
    let why = failure(&vec![1; MAX_BYTES + 1]).await;
    assert!(why.contains("the request has 65537 bytes, and the limit is 65536"), "{why}");
    b.serve(Arc::new(|_| Box::pin(async { vec![1; MAX_BYTES + 1].into() })));
    let why = failure(b"").await;
    assert!(why.contains("the response has 65537 bytes"), "{why}");
    b.serve(Arc::new(|_| Box::pin(async { panic!("a deliberate panic in the handler") })));
    failure(b"").await;
}

#[tokio::test]
async fn concurrent_calls_are_bounded() {
    let [a, b] = ports();
    let received = stall(&b);
    let mut pending = Vec::new();
    for _ in 0..64 {
        pending.push(stalled_call(&a, &b, &received).await);
    }
    let error = call(&a, &b, b"").await.unwrap_err();
    assert!(matches!(&error, CallError::Unreachable { why } if why.contains("too many calls")), "{error}");
    assert_eq!(received.load(Relaxed), 64);
}

#[tokio::test]
async fn the_transport_and_calls_share_the_port() {
    let [a, b] = ports();
    let (one, two) = pair(&a, &b).await;
    assert_eq!(one.transport.forward(GROUP, two.id, "abc".into()).await.unwrap(), "cba");
    let _stream = two.transport.open(GROUP, one.id).await.unwrap();
    assert_eq!(one.inbox.stream().await.1, two.id);
    assert_eq!(call(&b, &a, b"abc").await.unwrap(), "cba");

    two.transport.set_allowed(Some(BTreeSet::new()));
    eventually("the removed node learns of it", || one.peer(two.id).disallows).await;
    // A restarted node learns it from the refusal alone.
    let one = node(&a, CLUSTER, 1);
    one.transport.set_peer(two.id, b.local_addr()).unwrap();
    eventually("the restarted node learns of it", || one.peer(two.id).disallows).await;
    assert_eq!(call(&a, &b, b"abc").await.unwrap(), "cba", "the allow-list does not apply to calls");
    two.transport.set_allowed(None);
    one.exchanges_with(&two).await;
    assert!(!one.peer(two.id).disallows);
}

#[tokio::test]
async fn nodes_that_dial_each_other_at_once_connect() {
    let [a, b] = ports();
    let (one, two) = (node(&a, CLUSTER, 1), node(&b, CLUSTER, 2));
    one.transport.set_peer(two.id, b.local_addr()).unwrap();
    two.transport.set_peer(one.id, a.local_addr()).unwrap();
    crate::common::met(&[&one, &two]).await;
    assert!(one.peer(two.id).connected && two.peer(one.id).connected);
}

#[tokio::test]
async fn another_node_at_the_address_is_never_taken_for_the_peer() {
    for (cluster, id, why) in [
        (CLUSTER, 3, "node 1 dialled node 2, but node 3 listens at this address"),
        (ClusterId(8), 2, "but this node belongs to cluster 0000000000000008"),
    ] {
        let [a, b, c] = ports();
        let (one, other) = (node(&a, CLUSTER, 1), node(&b, cluster, id));
        other.transport.set_allowed(Some(BTreeSet::new()));
        one.transport.set_peer(NodeId(2), b.local_addr()).unwrap();
        warned(&["refusing a connection", &format!("from={}", a.local_addr()), why]).await;
        warned(&["the peer refuses this node", &format!("from={}", b.local_addr()), why]).await;
        let stats = one.peer(NodeId(2));
        assert!(stats.connections == 0 && !stats.disallows, "{stats:?}");
        assert!(one.inbox.touch().is_empty() && other.inbox.touch().is_empty());
        assert!(other.transport.stats().refused.identity > 0);

        let two = node(&c, CLUSTER, 2);
        let either = PeerAddress::Any(vec![b.local_addr().into(), c.local_addr().into()]);
        one.transport.set_peer(two.id, either).unwrap();
        one.exchanges_with(&two).await;
    }
}

#[tokio::test]
async fn a_port_runs_one_transport_after_another() {
    let [a, b] = ports();
    let (one, two) = pair(&a, &b).await;
    let mut previous = two;
    for id in 3..=5 {
        let gone = previous.id;
        // Shut the transport down, drop it, or just replace it.
        let _kept = match id {
            3 => {
                within("it shuts down", previous.transport.shutdown()).await;
                assert_eq!(previous.inbox.touch().last(), Some(&Touch::Lost(one.id)));
                Some(previous)
            }
            4 => {
                drop(previous);
                None
            }
            _ => Some(previous),
        };
        assert_eq!(call(&a, &b, b"abc").await.unwrap(), "cba");
        let next = node(&b, CLUSTER, id);
        assert!(next.transport.stats().peers.is_empty());
        eventually("the previous node is disconnected", || !one.peer(gone).connected).await;
        one.transport.set_peer(next.id, b.local_addr()).unwrap();
        one.exchanges_with(&next).await;
        previous = next;
    }
}

/// Returns an address outside the ephemeral range, so that no other test takes it while it is unbound.
fn reserved_address(first: u16) -> SocketAddr {
    let candidates = (first + (std::process::id() % 2000) as u16..).map(|port| (Ipv4Addr::LOCALHOST, port));
    candidates.map(SocketAddr::from).find(|address| UdpSocket::bind(address).is_ok()).unwrap()
}

#[tokio::test]
async fn a_closed_port_can_be_bound_again_at_once() {
    let credentials = Credentials::from_secrets(&[Secret::generate().unwrap()]).unwrap();
    let at = reserved_address(20_000);
    let (a, b) = (bind(&credentials), PeerPort::bind(at, &credentials).unwrap());
    let (one, _two) = pair(&a, &b).await;
    let received = stall(&b);
    let pending = stalled_call(&a, &b, &received).await;

    within("it closes", b.close()).await;
    let again = PeerPort::bind(at, &credentials).unwrap();
    assert_eq!(Arc::strong_count(&received), 1, "the handler is dropped");
    assert!(matches!(pending.await.unwrap(), Err(CallError::Failed { .. })));
    assert!(matches!(call(&b, &a, b"").await, Err(CallError::Failed { why }) if why.contains("is closed")));
    one.exchanges_with(&node(&again, CLUSTER, 2)).await;
}

#[tokio::test]
async fn the_port_closes_with_its_last_clone_and_transport() {
    let credentials = Credentials::from_secrets(&[Secret::generate().unwrap()]).unwrap();
    let at = reserved_address(23_000);
    let (a, b) = (bind(&credentials), PeerPort::bind(at, &credentials).unwrap());
    let (one, two) = pair(&a, &b).await;
    drop(b);
    one.exchanges_with(&two).await;
    drop(two);
    eventually("the port is released", || UdpSocket::bind(at).is_ok()).await;
}

#[tokio::test]
async fn the_probe_detects_a_process_that_has_exited() {
    let credentials = Credentials::from_secrets(&[Secret::generate().unwrap()]).unwrap();
    let (a, at) = (bind(&credentials), reserved_address(26_000));
    let one = node(&a, CLUSTER, 1);
    one.transport.set_peer(NodeId(2), at).unwrap();
    // On a busy machine, the idle timeout can come first.
    within("a probe finds the port closed", async {
        while one.peer(NodeId(2)).found_ended == 0 {
            let (credentials, (exit, exited)) = (credentials.clone(), tokio::sync::oneshot::channel::<()>());
            let process = tokio::task::spawn_blocking(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
                let two = runtime.block_on(async {
                    let two = node(&PeerPort::bind(at, &credentials).unwrap(), CLUSTER, 2);
                    let _dropped = exited.await;
                    two
                });
                // Without its runtime, the node cannot tell its peer that it stops.
                drop(runtime);
                drop(two);
            });
            eventually("it connects", || one.peer(NodeId(2)).connected).await;
            drop(exit);
            process.await.unwrap();
            eventually("it disconnects", || !one.peer(NodeId(2)).connected).await;
        }
    })
    .await;
}
