//! Connection lifecycle: one per pair, reconnection after a restart, and none after shutdown.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_core::NodeId;
use quorate_runtime_tokio::Transport as _;
use quorate_transport_quic::{Credentials, Limits, Options, PeerPort, Secret};
use tokio::runtime::Runtime;

use crate::common::{
    Cluster, Node,
    Touch::{Lost, Made},
    eventually, logged, met, pair, warned, within,
};

/// A node in a runtime of its own, so that it can be killed: its tasks end at once, nobody is told.
struct Killable {
    runtime: Runtime,
    node: Node,
}

impl Killable {
    fn start(options: &Options) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let node = {
            let _within = runtime.enter();
            Node::start(options)
        };
        Self { runtime, node }
    }

    /// Ends everything that runs in it, before anything of it can be let go of in an orderly way.
    fn kill(self) {
        let runtime = self.runtime;
        std::thread::spawn(move || runtime.shutdown_timeout(Duration::from_secs(10))).join().unwrap();
        drop(self.node);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_to_a_restarted_peer() {
    let cluster = Cluster::of(2);
    for (stays, restarts) in [(1, 2), (2, 1)] {
        let stays = cluster.start(stays);
        for _ in 0..3 {
            let other = Killable::start(&cluster.options(restarts));
            stays.exchanges_with(&other.node).await;
            other.kill();
        }
        assert!(stays.peer(NodeId(restarts)).connections >= 3);
        within("it stops", stays.transport.shutdown()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_peer_resets_the_old_connection() {
    let cluster = Cluster::of(2);
    // The one that is restarted knows no address: it cannot dial, so only its reset can help before the timeout.
    let mut deaf = deaf(&cluster, 2);
    deaf.limits.idle_timeout = Duration::from_secs(3600);
    let mut options = cluster.options(1);
    options.limits.idle_timeout = Duration::from_secs(3600);
    options.limits.keep_alive = Duration::from_millis(100);
    // That the port was closed in between would be noticed first.
    options.limits.probe = false;
    let a = Node::start(&options);
    let killed = Killable::start(&deaf);
    let address = killed.node.address();
    a.exchanges_with(&killed.node).await;
    killed.kill();
    let b = Node::start(&deaf);
    assert_eq!(b.address(), address);
    a.exchanges_with(&b).await;
    let from = format!("from={address}");
    eventually("the reset is logged", || !logged(&["the peer was restarted", &from]).is_empty()).await;
}

/// Knows no address: it waits to be dialled, so who has which connection when is certain.
fn deaf(cluster: &Cluster, id: u64) -> Options {
    let mut options = cluster.options(id);
    options.peers.clear();
    options
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_reachable_and_unreachable_peers() {
    let cluster = Cluster::of(2);
    let a = Node::start(&deaf(&cluster, 1));
    for (round, mut told) in [(1, vec![]), (2, vec![Made(NodeId(2)), Lost(NodeId(2))])] {
        let b = cluster.start(2);
        a.exchanges_with(&b).await;
        assert!(a.peer(b.id).connected, "though it is not in the address book");
        told.push(Made(b.id));
        assert_eq!(a.inbox.touch(), told, "in round {round}");
        assert_eq!(b.inbox.touch(), [Made(a.id)]);
        within("it stops", b.transport.shutdown()).await;
        assert_eq!(b.inbox.touch(), [Made(a.id), Lost(a.id)]);
        eventually("the node is told", || a.inbox.touch().len() > told.len()).await;
        told.push(Lost(b.id));
        assert_eq!(a.inbox.touch(), told, "in round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_connection_is_reported_as_lost_and_restored() {
    let cluster = Cluster::of(2);
    // The old connection is still thought to be alive when the new one comes: nothing is said on it that a peer which was
    // restarted would answer with a reset, nor is it waited for.
    let patient = |mut options: Options| {
        options.limits.idle_timeout = Duration::from_secs(3600);
        options.limits.keep_alive = Duration::from_secs(1000);
        options.limits.probe = false;
        options
    };
    let a = Node::start(&patient(deaf(&cluster, 1)));
    let dials = patient(cluster.options(2));
    let b = Killable::start(&dials);
    a.exchanges_with(&b.node).await;
    // What is left to be acknowledged is.
    tokio::time::sleep(Duration::from_millis(300)).await;
    b.kill();
    assert_eq!(a.inbox.touch(), [Made(NodeId(2))]);
    let b = Node::start(&dials);
    eventually("it has dialled again", || a.inbox.touch().len() > 2 && a.peer(b.id).connections == 2).await;
    a.exchanges_with(&b).await;
    assert_eq!(a.inbox.touch(), [Made(b.id), Lost(b.id), Made(b.id)]);
    assert!(logged(&["the peer was restarted", &format!("from={}", b.address())]).is_empty(), "no reset");
    assert_eq!(b.inbox.touch(), [Made(a.id)]);
    // By then the old one has ended, too, and nothing more was told of it.
    within("it stops", a.transport.shutdown()).await;
    assert_eq!(a.inbox.touch(), [Made(b.id), Lost(b.id), Made(b.id), Lost(b.id)]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_dials_leave_one_connection() {
    for _ in 0..5 {
        let (a, b) = pair(|_| {}).await;
        let connections = (a.peer(b.id).connections, b.peer(a.id).connections);
        a.exchanges_with(&b).await;
        assert_eq!((a.transport.stats().open_connections, b.transport.stats().open_connections), (1, 1));
        assert_eq!(
            (a.peer(b.id).connections, b.peer(a.id).connections),
            connections,
            "and it stays the same"
        );
        assert_eq!(a.peer(b.id).violations + b.peer(a.id).violations, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_notifies_the_peer_and_frees_the_port() {
    let (a, b) = pair(|_| {}).await;
    let address = b.address();
    within("it stops", b.transport.shutdown()).await;
    let from = format!("from={address}");
    eventually("the farewell is logged", || !logged(&["the peer is shutting down", &from]).is_empty()).await;
    eventually("it is disconnected", || !a.peer(b.id).connected).await;
    eventually("the node is told", || a.inbox.touch().last() == Some(&Lost(b.id))).await;
    eventually("its end is reported", || *a.inbox.ended.lock().unwrap() == [b.id]).await;
    eventually("the port is free", || UdpSocket::bind(address).is_ok()).await;
    let requests = a.transport.forward(crate::common::GROUP, b.id, "x".into()).await;
    assert!(requests.is_err());
    // Twice is as good as once.
    within("it stops", b.transport.shutdown()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_timeout_disconnects_a_silent_peer() {
    let cluster = Cluster::of(2);
    let mut options = cluster.options(1);
    options.limits.idle_timeout = Duration::from_millis(800);
    options.limits.keep_alive = Duration::from_millis(200);
    options.limits.probe = false;
    let a = Node::start(&options);
    let b = Killable::start(&cluster.options(2));
    a.exchanges_with(&b.node).await;
    b.kill();
    let lost = a.inbox.lost().len();
    eventually("the silent peer is given up", || !a.peer(NodeId(2)).connected).await;
    eventually("the node is told", || a.inbox.lost().len() > lost).await;
    assert_eq!(a.inbox.lost().last(), Some(&NodeId(2)));
    within("it stops", a.transport.shutdown()).await;
    assert_eq!(*a.inbox.ended.lock().unwrap(), [], "a timeout does not show that the process has ended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_port_reveals_an_ended_process() {
    let cluster = Cluster::of(2);
    let mut options = cluster.options(1);
    // Nothing else can tell.
    options.limits.idle_timeout = Duration::from_secs(3600);
    options.limits.keep_alive = Duration::from_millis(200);
    let a = Node::start(&options);
    let b = Killable::start(&cluster.options(2));
    met(&[&a, &b.node]).await;
    assert_eq!(a.peer(NodeId(2)).found_ended, 0, "whoever lives is not taken for dead");
    b.kill();
    eventually("it is disconnected", || !a.peer(NodeId(2)).connected).await;
    eventually("the node is told", || a.inbox.touch().last() == Some(&Lost(NodeId(2)))).await;
    assert_eq!(a.peer(NodeId(2)).found_ended, 1);
    let b = cluster.start(2);
    a.exchanges_with(&b).await;
}

/// Returns a node that sends no keep-alives and has no timeout, after its peer, node 2, was killed.
async fn idle_beside_a_killed_peer() -> Node {
    let cluster = Cluster::of(2);
    let patient = |mut options: Options| {
        options.limits.idle_timeout = Duration::from_secs(3600);
        options.limits.keep_alive = Duration::from_secs(1000);
        options
    };
    let b = Killable::start(&patient(deaf(&cluster, 2)));
    let a = Node::start(&patient(cluster.options(1)));
    met(&[&a, &b.node]).await;
    a.transport.probe(b.node.id);
    // Lets the last acknowledgements arrive.
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(*a.inbox.ended.lock().unwrap(), [], "a probe of a live peer reports nothing");
    assert_eq!(b.node.peer(a.id).violations, 0);
    b.kill();
    a
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_requested_probe_finds_an_ended_process() {
    let a = idle_beside_a_killed_peer().await;
    a.transport.probe(NodeId(2));
    eventually("its end is reported", || *a.inbox.ended.lock().unwrap() == [NodeId(2)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_to_an_ended_process_fails_without_a_timeout() {
    let a = idle_beside_a_killed_peer().await;
    let error = a.transport.forward(crate::common::GROUP, NodeId(2), "x".into()).await.unwrap_err();
    assert_eq!(a.peer(NodeId(2)).found_ended, 1, "{error}");
    eventually("its end is reported", || *a.inbox.ended.lock().unwrap() == [NodeId(2)]).await;
}

/// The port is bound again before a periodic probe is due, so only the error for the connection's own packet remains.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_bounced_packet_reveals_an_ended_process() {
    let a = idle_beside_a_killed_peer().await;
    let peer = || a.peer(NodeId(2));
    let (before, address) = (peer().sent_packets, peer().connection.unwrap().address);
    a.transport.probe(NodeId(2));
    eventually("a packet is sent", || peer().sent_packets > before).await;
    let _silent = UdpSocket::bind(address).unwrap();
    eventually("its end is reported", || *a.inbox.ended.lock().unwrap() == [NodeId(2)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_answers_no_pings_is_reported_until_it_does() {
    static IS_CUT: AtomicBool = AtomicBool::new(false);
    let cluster = Cluster::of(2);
    let patient = |mut options: Options| {
        options.limits.idle_timeout = Duration::from_secs(3600);
        options
    };
    let b = Node::start(&patient(deaf(&cluster, 2)));
    let mut options = patient(cluster.options(1));
    options.peers = vec![(b.id, relay(b.address(), |_| IS_CUT.load(Relaxed)).await.into())];
    let a = Node::start(&options);
    met(&[&a, &b]).await;

    IS_CUT.store(true, Relaxed);
    eventually("its silence is reported", || *a.inbox.silent.lock().unwrap() == [b.id]).await;
    IS_CUT.store(false, Relaxed);
    eventually("the report is taken back", || a.inbox.silent.lock().unwrap().is_empty()).await;
    assert_eq!(a.peer(b.id).connections, 1);
    assert_eq!(*a.inbox.ended.lock().unwrap(), []);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connects_despite_a_stale_nat_entry() {
    let cluster = Cluster::of(2);
    let b = Node::start(&deaf(&cluster, 2));
    let mut options = cluster.options(1);
    let listen = options.listen;
    options.peers = vec![(b.id, relay(b.address(), move |from| from == listen).await.into())];
    options.limits.idle_timeout = Duration::from_secs(1);
    let a = Node::start(&options);
    met(&[&a, &b]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_succeed_despite_a_stale_nat_entry() {
    let credentials = Credentials::from_secrets(&[Secret::generate().unwrap()]).unwrap();
    let [a, b] = [(); 2].map(|()| PeerPort::bind("127.0.0.1:0".parse().unwrap(), &credentials).unwrap());
    b.serve(Arc::new(|request| Box::pin(async move { request })));
    let stale = a.local_addr();
    let nat = relay(b.local_addr(), move |from| from == stale).await.into();
    within("a call succeeds", async { while a.call(&nat, "hello".into()).await.is_err() {} }).await;
}

/// Relays datagrams between `target` and its latest client, unless it `drops` their sender. Returns its address.
async fn relay(target: SocketAddr, drops: impl Fn(SocketAddr) -> bool + Send + 'static) -> SocketAddr {
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut buffer, mut client) = (vec![0; 65_536], None);
        while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
            if drops(from) {
                continue;
            }
            if from != target {
                client = Some(from);
            }
            if let Some(client) = client {
                drop(socket.send_to(&buffer[..len], if from == target { client } else { target }).await);
            }
        }
    });
    address
}

#[tokio::test]
async fn small_socket_buffers_are_reported() {
    let mut options = Cluster::of(1).options(1);
    options.limits.socket_buffer = 64 << 10;
    let granted = Node::start(&options);
    assert_eq!(granted.transport.socket_buffer(), 64 << 10);
    assert_eq!(logged(&["UDP buffers", "instead of 65536"]), [""; 0]);

    let mut options = Cluster::of(1).options(1);
    options.limits.socket_buffer = 2_000_000_000;
    let capped = Node::start(&options);
    warned(&[&format!(
        "the UDP buffers have {} bytes instead of 2000000000",
        capped.transport.socket_buffer()
    )])
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn does_not_probe_an_unlisted_source_address() {
    let cluster = Cluster::of(2);
    let a = Node::start(&deaf(&cluster, 1));
    let b = Killable::start(&cluster.options(2));
    a.exchanges_with(&b.node).await;
    b.kill();
    // The port is closed; but by its silence alone the peer is given up.
    eventually("the silent peer is given up", || !a.peer(NodeId(2)).connected).await;
    assert_eq!(a.peer(NodeId(2)).found_ended, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keep_alives_preserve_an_idle_connection() {
    let (a, b) = pair(|limits| limits.keep_alive = Duration::from_millis(80)).await;
    let connections = (a.peer(b.id).connections, b.peer(a.id).connections);
    // Without keep-alives, the idle timeout would close the connection meanwhile.
    tokio::time::sleep(Limits::default().idle_timeout * 3 / 2).await;
    assert_eq!((a.peer(b.id).connections, b.peer(a.id).connections), connections);
    assert_eq!(a.peer(b.id).found_ended + b.peer(a.id).found_ended, 0);
}
