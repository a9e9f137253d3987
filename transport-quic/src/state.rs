//! The state shared by a transport's tasks: peer table, allow-list, memory budgets and counters.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError, RwLock},
};

use quorate_core::NodeId;
use quorate_runtime_tokio::Inbound;
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    config::{
        address::{PeerAddress, Resolver},
        limits::Limits,
    },
    connection::patience::Patience,
    listener::Listener,
    peer::Peer,
    pki::names::ClusterId,
    stats::Counter,
};

pub(crate) struct Shared {
    pub(crate) id: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) listener: Arc<Listener>,
    pub(crate) limits: Limits,
    pub(crate) resolver: Resolver,
    /// The allow-list. `None` allows every node of the cluster.
    pub(crate) allowed: RwLock<Option<BTreeSet<NodeId>>>,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
    /// The memory budget for forwarded requests, in bytes.
    pub(crate) memory: Arc<Semaphore>,
    /// The memory budget for unsent long responses, in bytes.
    pub(crate) answers: Arc<Semaphore>,
    /// For a peer that is merely silent, and for one whose port seems closed.
    pub(crate) patience: Patience,
    pub(crate) patience_after_errors: Patience,
    pub(crate) unroutable: Counter,
    pub(crate) outdated: Counter,
    pub(crate) disallowed: Counter,
    pub(crate) peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    /// The receiver of incoming messages. `None` before start and after shutdown.
    pub(crate) inbound: Mutex<Option<Arc<dyn Inbound>>>,
}

impl Shared {
    /// Creates the state of a transport and registers it with the listener.
    pub(crate) fn new(
        listener: &Arc<Listener>,
        (cluster, id): (ClusterId, NodeId),
        resolver: Resolver,
        allowed: Option<BTreeSet<NodeId>>,
        peers: BTreeMap<NodeId, Arc<Peer>>,
    ) -> Arc<Self> {
        let limits = listener.limits.clone();
        let shared = Arc::new(Self {
            id,
            cluster,
            listener: listener.clone(),
            resolver,
            allowed: RwLock::new(allowed),
            stop: listener.stop.child_token(),
            tasks: TaskTracker::new(),
            memory: Arc::new(Semaphore::new(limits.forward_memory.min(Semaphore::MAX_PERMITS))),
            answers: Arc::new(Semaphore::new(limits.answer_bytes)),
            patience: Patience::default(),
            patience_after_errors: Patience::default(),
            unroutable: Counter::default(),
            outdated: Counter::default(),
            disallowed: Counter::default(),
            peers: RwLock::new(peers),
            inbound: Mutex::new(None),
            limits,
        });
        listener.set_node(&shared);
        shared
    }

    pub(crate) fn inbound(&self) -> Option<Arc<dyn Inbound>> {
        self.inbound.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Tells the tasks to close their connections and end, and stops delivering.
    pub(crate) fn halt(&self) {
        let inbound = {
            let _endpoint = self.listener.endpoint();
            self.stop.cancel();
            self.tasks.close();
            self.inbound.lock().unwrap_or_else(PoisonError::into_inner).take()
        };
        // Dropped without the locks, because it may own the transport.
        drop(inbound);
    }

    pub(crate) fn allows(&self, node: NodeId) -> bool {
        let allowed = self.allowed.read().unwrap_or_else(PoisonError::into_inner);
        allowed.as_ref().is_none_or(|allowed| allowed.contains(&node))
    }

    pub(crate) fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    pub(crate) fn all_peers(&self) -> Vec<Arc<Peer>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// Returns the peer, creating its entry if necessary. A full table evicts a disconnected node that is not
    /// in the address book; if there is none, returns `None`.
    pub(crate) fn peer_or_new(&self, id: NodeId, address: Option<PeerAddress>) -> Option<Arc<Peer>> {
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(peer) = peers.get(&id) {
            if address.is_some() {
                peer.set_address(address);
            }
            return Some(peer.clone());
        }
        if peers.len() >= self.limits.peers {
            let gone = peers.iter().find(|(_, peer)| peer.is_evictable()).map(|(&id, _)| id)?;
            if let Some(gone) = peers.remove(&gone) {
                gone.evicted.cancel();
            }
        }
        let peer = Arc::new(Peer::new(id, address, &self.limits));
        peers.insert(id, peer.clone());
        Some(peer)
    }

    /// Removes a peer's entry if it is neither in the address book nor connected.
    pub(crate) fn forget(&self, id: NodeId) {
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        if peers.get(&id).is_some_and(|peer| peer.is_evictable())
            && let Some(gone) = peers.remove(&id)
        {
            gone.evicted.cancel();
        }
    }

    /// Returns the node that listens at `address` according to the address book.
    pub(crate) fn node_at(&self, address: SocketAddr) -> Option<NodeId> {
        let peers = self.peers.read().unwrap_or_else(PoisonError::into_inner);
        peers.values().find(|peer| peer.listens_at(address)).map(|peer| peer.id)
    }
}
