//! The peer ports: calls between addresses, and the address books and allow lists of the transports.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quorate::{
    cluster::environment::{self, Handler},
    members::{Link, PeerControl},
};
use quorate_core::{GroupId, Message, NodeId};
use quorate_runtime_tokio::{BoxFuture, BoxStream, ForwardError, Inbound, Transport};
use quorate_transport_quic::PeerAddress;
use tokio::sync::{Notify, oneshot};

use crate::{
    real::{
        checks::disks::NodeKey,
        env::{Gate, Network, Process, Run, Transports, lock, sleep},
    },
    rng::{Purpose, Rng},
};

/// The ports of all hosts.
pub(crate) struct Ports {
    run: Arc<Run>,
    network: Arc<Network>,
    /// See [`Plan::late_calls`](super::plan::Plan::late_calls).
    late_calls: f64,
    /// The slots from this one on run copies.
    first_copy: usize,
    state: Mutex<State>,
    allow_list_changed: Arc<Notify>,
}

struct State {
    /// The last port that served at each address.
    listeners: BTreeMap<String, (Port, Handler)>,
    /// The book of the last transport in each slot.
    books: BTreeMap<usize, Arc<Mutex<Book>>>,
    /// For a witness and a node, the start time of the node's last run that the witness has recorded.
    met: BTreeMap<(NodeKey, NodeKey), u64>,
    /// No call arrives before this time.
    stalled_until: u64,
    rng: Rng,
}

/// What one transport knows about its peers. The rules are those of `QuicTransport`.
#[derive(Debug)]
struct Book {
    node: NodeKey,
    address: String,
    started: u64,
    addresses: BTreeMap<NodeId, Vec<String>>,
    allowed: Option<BTreeSet<NodeId>>,
    /// The number of open connections to each peer. A new one may open before the old one has closed.
    connections: BTreeMap<NodeId, usize>,
    refused_by: BTreeSet<NodeId>,
}

impl Book {
    fn allows(&self, other: &Self) -> bool {
        self.allowed.as_ref().is_none_or(|allowed| allowed.contains(&NodeId(other.node.id)))
    }

    fn dials(&self, other: &Self) -> bool {
        let known = self.addresses.get(&NodeId(other.node.id));
        self.node.cluster == other.node.cluster
            && self.allows(other)
            && known.is_some_and(|known| known.contains(&other.address))
    }

    /// Returns whether `other` allows this node, and notes a refusal.
    fn is_accepted_by(&mut self, other: &Self) -> bool {
        let accepted = other.allows(self);
        if !accepted {
            self.refused_by.insert(NodeId(other.node.id));
        }
        accepted
    }
}

impl Ports {
    pub(crate) fn new(
        run: &Arc<Run>,
        network: &Arc<Network>,
        late_calls: f64,
        first_copy: usize,
    ) -> Arc<Self> {
        let (listeners, books, met) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let state =
            Mutex::new(State { listeners, books, met, stalled_until: 0, rng: run.rng(Purpose::Network) });
        let (run, network) = (run.clone(), network.clone());
        Arc::new(Self { run, network, late_calls, first_copy, state, allow_list_changed: Arc::default() })
    }

    /// Returns whether `witness` has completed a handshake with a run of `node` that began after `time`.
    pub(crate) fn has_met(&self, witness: NodeKey, node: NodeKey, time: u64) -> bool {
        lock(&self.state).met.get(&(witness, node)).is_some_and(|started| *started > time)
    }

    /// Holds all calls back until `time`. Raft's messages still flow.
    pub(crate) fn stall_until(&self, time: u64) {
        lock(&self.state).stalled_until = time;
    }

    /// Waits until calls are answered at once.
    pub(crate) async fn until_unstalled(&self) {
        let stall = lock(&self.state).stalled_until.saturating_sub(self.run.now());
        if stall > 0 {
            sleep(stall).await;
        }
    }

    /// Forgets the listeners, which refer back to this.
    pub(crate) fn close(&self) {
        lock(&self.state).listeners.clear();
    }

    fn books(&self, a: usize, b: usize) -> [Arc<Mutex<Book>>; 2] {
        [a, b].map(|slot| lock(&self.state).books[&slot].clone())
    }

    /// Sometimes waits, also for longer than any caller does.
    async fn linger(&self) {
        let delay = {
            let rng = &mut lock(&self.state).rng;
            let (least, most) = rng.pick(&[(50_000, 500_000), (500_000, 2_000_000), (2_000_000, 15_000_000)]);
            rng.chance(self.late_calls).then(|| rng.between(least, most))
        };
        if let Some(delay) = delay {
            self.run.during_faults(delay).await;
        }
    }

    /// Carries a call and its response. Returns `None` if nothing listens at the address, or it stops.
    async fn exchange(&self, from: usize, address: &str, request: Bytes) -> Option<Bytes> {
        self.until_unstalled().await;
        self.linger().await;
        // Like QUIC, the caller retransmits its first packet, so it also reaches a port that opens a little later.
        let mut listener = None;
        for pause in [0, 300_000, 700_000] {
            sleep(pause).await;
            listener = lock(&self.state).listeners.get(address).cloned();
            listener = listener.filter(|(port, _)| port.process.is_alive());
            if listener.is_some() {
                break;
            }
        }
        let (port, handler) = listener?;
        self.network.cross(from, port.slot).await;
        let response = port.process.ended.unless(async { handler(request).await }).await?;
        self.linger().await;
        self.network.cross(port.slot, from).await;
        Some(response)
    }
}

impl Gate for Ports {
    fn dial(&self, a: usize, b: usize) -> BoxFuture<bool> {
        let ([one, other], network) = (self.books(a, b), self.network.clone());
        Box::pin(async move {
            network.cross(a, b).await;
            network.cross(b, a).await;
            let (mut one, mut other) = (lock(&one), lock(&other));
            (one.dials(&other) && one.is_accepted_by(&other))
                || (other.dials(&one) && other.is_accepted_by(&one))
        })
    }

    fn hold(&self, a: usize, b: usize) -> BoxFuture<()> {
        let (books, changed) = (self.books(a, b), self.allow_list_changed.clone());
        if (a < self.first_copy) != (b < self.first_copy) {
            let (one, other) = (lock(&books[0]).node, lock(&books[1]).node);
            self.run.fail("copies", format!("a copy is connected to the original cluster: {one} to {other}"));
        }
        let connected = [(0, 1), (1, 0)].map(|(local, remote)| {
            let (mut book, peer) = (lock(&books[local]), lock(&books[remote]));
            let id = NodeId(peer.node.id);
            if a < self.first_copy {
                lock(&self.state).met.insert((book.node, peer.node), peer.started);
            }
            book.refused_by.remove(&id);
            *book.connections.entry(id).or_default() += 1;
            Connected(books[local].clone(), id)
        });
        let is_allowed = move || {
            let (mut one, mut other) = (lock(&books[0]), lock(&books[1]));
            one.is_accepted_by(&other) && other.is_accepted_by(&one)
        };
        Box::pin(async move {
            while is_allowed() {
                changed.notified().await;
            }
            drop(connected);
        })
    }
}

/// Counts as an open connection to a peer until it is dropped.
struct Connected(Arc<Mutex<Book>>, NodeId);

impl Drop for Connected {
    fn drop(&mut self) {
        *lock(&self.0).connections.entry(self.1).or_insert(1) -= 1;
    }
}

/// The port of one process.
#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) ports: Arc<Ports>,
    pub(crate) transports: Arc<Transports>,
    pub(crate) slot: usize,
    pub(crate) address: String,
    pub(crate) process: Arc<Process>,
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Port({})", self.address)
    }
}

impl environment::Network for Port {
    fn serve(&self, handler: Handler) {
        lock(&self.ports.state).listeners.insert(self.address.clone(), (self.clone(), handler));
    }

    fn call(&self, address: &PeerAddress, request: Bytes) -> BoxFuture<Result<Bytes, String>> {
        let (ports, from, address) = (self.ports.clone(), self.slot, address.to_string());
        let (respond, response) = oneshot::channel();
        if self.process.is_alive() {
            // A task of its own, because the request travels on even if the caller gives up or ends.
            self.ports.run.spawn(async move {
                if let Some(bytes) = ports.exchange(from, &address, request).await {
                    drop(respond.send(bytes));
                }
            });
        }
        Box::pin(async move { response.await.map_err(|_| "no connection".to_owned()) })
    }

    fn transport(&self, cluster: u64, id: NodeId) -> Arc<dyn PeerControl> {
        let book = Arc::new(Mutex::new(Book {
            node: NodeKey { cluster, id: id.0 },
            address: self.address.clone(),
            started: self.ports.run.now(),
            addresses: BTreeMap::new(),
            allowed: None,
            connections: BTreeMap::new(),
            refused_by: BTreeSet::new(),
        }));
        lock(&self.ports.state).books.insert(self.slot, book.clone());
        let inner = self.transports.of(self.slot, id, &self.process);
        Arc::new(Controlled { inner, book, allow_list_changed: self.ports.allow_list_changed.clone() })
    }

    fn close(&self) -> BoxFuture<()> {
        lock(&self.ports.state).listeners.remove(&self.address);
        Box::pin(async {})
    }
}

/// A simulated transport with a [`Book`].
#[derive(Debug)]
struct Controlled {
    inner: Arc<dyn Transport>,
    book: Arc<Mutex<Book>>,
    allow_list_changed: Arc<Notify>,
}

impl PeerControl for Controlled {
    fn set_peer(&self, peer: NodeId, address: PeerAddress) -> bool {
        let all = match address {
            PeerAddress::Any(all) => all,
            one => vec![one],
        };
        lock(&self.book).addresses.insert(peer, all.iter().map(ToString::to_string).collect());
        true
    }

    fn remove_peer(&self, peer: NodeId) {
        let mut book = lock(&self.book);
        book.addresses.remove(&peer);
        book.refused_by.remove(&peer);
    }

    fn set_allowed(&self, allowed: Option<BTreeSet<NodeId>>) {
        let mut book = lock(&self.book);
        if book.allowed != allowed {
            book.allowed = allowed;
            self.allow_list_changed.notify_waiters();
        }
    }

    fn links(&self) -> Vec<(NodeId, Link)> {
        let book = lock(&self.book);
        let link = |peer: &NodeId| match book.connections.get(peer) {
            _ if book.refused_by.contains(peer) => Link::Refused,
            None | Some(0) => Link::Down,
            Some(_) => Link::Up,
        };
        let peers: BTreeSet<&NodeId> = book.addresses.keys().chain(book.connections.keys()).collect();
        peers.into_iter().map(|peer| (*peer, link(peer))).collect()
    }
}

impl Transport for Controlled {
    fn start(&self, inbound: Arc<dyn Inbound>) {
        self.inner.start(inbound);
    }

    fn send(&self, group: GroupId, to: NodeId, message: Message) {
        self.inner.send(group, to, message);
    }

    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        self.inner.forward(group, to, request)
    }

    fn open(&self, group: GroupId, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>> {
        self.inner.open(group, to)
    }

    fn shutdown(&self) -> BoxFuture<()> {
        self.inner.shutdown()
    }
}
