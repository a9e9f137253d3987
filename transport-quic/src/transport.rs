//! The public [`QuicTransport`] and its life cycle.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use quinn::Endpoint;
use quorate_core::{GroupId, Message, NodeId};
use quorate_runtime_tokio::{BoxFuture, BoxStream, ForwardError, Inbound, Transport};
use tokio::{runtime::Handle, time::timeout};
use tracing::{debug, info};

use crate::{
    bulk,
    config::{address::PeerAddress, limits::LimitsError, options::Options},
    connection::{accept, dial, probe, revalidate, socket::Sockets},
    listener::Listener,
    peer::Peer,
    pki::{Identity, PkiError},
    port::PeerPort,
    rpc::forward,
    state::Shared,
    stats::Stats,
    tls::Tls,
};

/// A [`Transport`] over QUIC with mutual TLS. See the [crate documentation](crate) for the protocol.
pub struct QuicTransport {
    pub(crate) shared: Arc<Shared>,
    /// The port that this transport shares and keeps open. `None` if it has bound its own.
    pub(crate) port: Option<PeerPort>,
}

/// The error returned by [`QuicTransport::bind`] and [`PeerPort::bind`].
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The address can't be bound.
    #[error("can't listen on UDP {listen}: {error}")]
    Listen {
        /// The address.
        listen: SocketAddr,
        /// The cause.
        error: io::Error,
    },
    /// The certificates can't be used.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// There are more peers than the limits allow.
    #[error(transparent)]
    TooManyPeers(#[from] TooManyPeers),
    /// The limits are invalid.
    #[error(transparent)]
    Limits(#[from] LimitsError),
    /// Called outside a tokio runtime.
    #[error("a transport needs a tokio runtime to run in")]
    NoRuntime,
}

/// The error returned when the address book is full. See [`Limits::peers`](crate::Limits::peers).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the address book has {found} peers, and the limit is {limit}")]
pub struct TooManyPeers {
    /// The number of peers that the address book would hold.
    pub found: usize,
    /// The maximum number of peers.
    pub limit: usize,
}

/// How long shutdown waits for peers to be notified.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl QuicTransport {
    /// Binds the listen address. Nothing is sent or received before [`Transport::start`]. Must be called
    /// within a tokio runtime, on which the transport's tasks then run.
    ///
    /// # Errors
    /// If the address can't be bound, the options are invalid, there is no runtime, or the identity is for
    /// another node or would be rejected by peers (expired, from another authority, or valid for only one TLS
    /// role).
    pub fn bind(options: Options) -> Result<Self, BindError> {
        let runtime = Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        let Options { id, cluster, listen, peers, resolver, allow, identity, limits } = options;
        limits.check()?;
        let (tls, server) = Tls::for_node(&identity, (cluster, id), &limits)?;
        let peers: BTreeMap<_, _> = peers
            .into_iter()
            .filter(|&(peer, _)| peer != id)
            .map(|(peer, address)| (peer, Arc::new(Peer::new(peer, Some(address), &limits))))
            .collect();
        if peers.len() > limits.peers {
            return Err(TooManyPeers { found: peers.len(), limit: limits.peers }.into());
        }
        let failed = |error| BindError::Listen { listen, error };
        let (sockets, endpoint, _) =
            Sockets::listen(listen, limits.socket_buffer, &identity.keys, server).map_err(failed)?;
        let listener = Listener::new((endpoint, sockets), tls, limits, runtime);
        Ok(Self { shared: Shared::new(&listener, (cluster, id), resolver, allow, peers), port: None })
    }

    /// Returns the listen address, with the assigned port if port 0 was requested.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.listener.sockets.local
    }

    /// Returns the size of the socket's buffers, which the operating system may have made smaller than
    /// [`Limits::socket_buffer`](crate::Limits::socket_buffer).
    #[must_use]
    pub fn socket_buffer(&self) -> usize {
        self.shared.listener.sockets.buffer
    }

    /// Replaces this node's certificate, key and trusted authorities without a restart. The change applies to
    /// all new handshakes. Existing connections stay open unless the peer's certificate is no longer
    /// accepted; those are closed and redialled immediately.
    ///
    /// To rotate the cluster's authority, first give every node both authorities. Then give each node in turn
    /// a certificate from the new one, and finally remove the old authority. [`Identity::load`] reads the
    /// files.
    ///
    /// # Errors
    /// If the identity is unusable, as for [`QuicTransport::bind`]. The previous identity then stays in
    /// effect. Always fails for the transport of a [`PeerPort`]; use [`PeerPort::set_credentials`].
    pub fn set_identity(&self, identity: &Identity) -> Result<(), PkiError> {
        let shared = &self.shared;
        if self.port.is_some() {
            return Err(PkiError::Crypto {
                what: "can't use a per-node certificate on a `PeerPort`".into(),
                why: "call `PeerPort::set_credentials` instead".into(),
            });
        }
        let who = (shared.cluster, shared.id);
        let (tls, server) = Tls::for_node(identity, who, &shared.limits)?;
        shared.listener.set_tls(tls, server);
        debug!(node = %shared.id, "replaced this node's certificate and authorities");
        revalidate::check_all(shared);
        Ok(())
    }

    /// Sets the allow-list: the nodes of the cluster that may connect, or `None` for all. Connections to
    /// other nodes are closed, and new ones are refused.
    #[doc(alias = "allowlist")]
    pub fn set_allowed(&self, allowed: Option<BTreeSet<NodeId>>) {
        {
            let mut now = self.shared.allowed.write().unwrap_or_else(PoisonError::into_inner);
            // Connected peers have already been checked against this list, and verifying certificates is
            // expensive.
            if *now == allowed {
                return;
            }
            *now = allowed;
        }
        revalidate::check_all(&self.shared);
    }

    /// Adds a peer to the address book or changes its address. A disconnected peer is dialled immediately. An
    /// existing connection is kept, even to the old address, until it ends or the peer dials. This node's own
    /// id is ignored.
    ///
    /// # Errors
    /// If the peer is new and [`Limits::peers`](crate::Limits::peers) is reached.
    pub fn set_peer(&self, peer: NodeId, address: impl Into<PeerAddress>) -> Result<(), TooManyPeers> {
        let shared = &self.shared;
        if peer == shared.id {
            return Ok(());
        }
        // The lock excludes a concurrent start or shutdown.
        let endpoint = shared.listener.endpoint();
        let limit = shared.limits.peers;
        let full = TooManyPeers { found: limit.saturating_add(1), limit };
        let peer = shared.peer_or_new(peer, Some(address.into())).ok_or(full)?;
        if let Some(endpoint) = endpoint.as_ref().filter(|_| shared.inbound().is_some()) {
            let _within = shared.listener.runtime.enter();
            dial::start(shared, endpoint, &peer);
        }
        Ok(())
    }

    /// Removes a peer from the address book, so that it is no longer dialled. An existing connection stays
    /// open, so that a node removed from the cluster can learn of its removal, and the peer can still
    /// connect. To exclude it, use [`QuicTransport::set_allowed`].
    pub fn remove_peer(&self, peer: NodeId) {
        if let Some(known) = self.shared.peer(peer) {
            known.set_address(None);
            self.shared.forget(peer);
        }
    }

    /// Dials every peer once, before [`Transport::start`]. Returns those that answer, and whether each has a transport
    /// version in common with this node.
    pub async fn compare_versions(&self) -> Vec<(NodeId, bool)> {
        let Some(endpoint) = self.shared.listener.endpoint().clone() else { return Vec::new() };
        dial::compare_versions(&self.shared, &endpoint).await
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let shared = &self.shared;
        let endpoint = shared.listener.endpoint();
        let peers = shared.all_peers();
        let on_own_ports =
            peers.iter().filter_map(|peer| peer.link()).filter(|link| link.has_own_port).count();
        Stats {
            peers: peers.iter().map(|peer| peer.stats()).collect(),
            open_connections: endpoint.as_ref().map_or(0, Endpoint::open_connections) + on_own_ports,
            handshakes: shared.listener.admission.in_progress(),
            unroutable: shared.unroutable.count(),
            refused: shared.listener.refusals.stats(),
            outdated: shared.outdated.count(),
            disallowed: shared.disallowed.count(),
        }
    }

    /// Stops the transport. If the port is its own, closes it and returns the endpoint.
    fn stop(&self) -> Option<Endpoint> {
        let endpoint = if self.port.is_some() { None } else { self.shared.listener.close() };
        self.shared.halt();
        endpoint
    }
}

impl Transport for QuicTransport {
    fn start(&self, inbound: Arc<dyn Inbound>) {
        let shared = &self.shared;
        let endpoint = shared.listener.endpoint();
        let Some(endpoint) = endpoint.as_ref().filter(|_| !shared.stop.is_cancelled()) else { return };
        let before = shared.inbound.lock().unwrap_or_else(PoisonError::into_inner).replace(inbound);
        if before.is_some() {
            return;
        }
        info!(node = %shared.id, cluster = %shared.cluster, address = %shared.listener.sockets.local, "listening for peers");
        let _within = shared.listener.runtime.enter();
        if self.port.is_none() {
            shared.listener.tasks.spawn(accept::accept(shared.listener.clone(), endpoint.clone()));
        }
        shared.tasks.spawn(revalidate::run(shared.clone()));
        for peer in shared.all_peers() {
            dial::start(shared, endpoint, &peer);
        }
    }

    fn send(&self, group: GroupId, to: NodeId, message: Message) {
        match self.shared.peer(to) {
            Some(peer) => peer.send(group, message),
            None => self.shared.unroutable.add(1),
        }
    }

    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        let shared = self.shared.clone();
        Box::pin(async move {
            match shared.peer(to) {
                Some(peer) => forward::call(&shared, &peer, group, request).await,
                None => Err(ForwardError::NotDelivered { to, why: "the peer's address is unknown".into() }),
            }
        })
    }

    fn longest_request(&self) -> usize {
        self.shared.limits.forward_bytes
    }

    fn open(&self, group: GroupId, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>> {
        let shared = self.shared.clone();
        Box::pin(async move {
            match shared.peer(to) {
                Some(peer) => bulk::open(&shared, &peer, group).await,
                None => Err(ForwardError::NotDelivered { to, why: "the peer's address is unknown".into() }),
            }
        })
    }

    fn probe(&self, peer: NodeId) {
        if let Some(link) = self.shared.peer(peer).and_then(|peer| peer.link()) {
            probe::ping(&link);
            link.written.notify_one();
        }
    }

    fn shutdown(&self) -> BoxFuture<()> {
        let endpoint = self.stop();
        let tasks = self.shared.tasks.clone();
        let handshakes = self.port.is_none().then(|| self.shared.listener.tasks.clone());
        Box::pin(async move {
            if let Some(handshakes) = handshakes {
                handshakes.wait().await;
            }
            tasks.wait().await;
            if let Some(endpoint) = endpoint {
                // Best effort: a peer that misses the close detects the loss by other means.
                let _heard = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await.is_ok();
            }
        })
    }
}

/// Stops the transport immediately, without waiting for tasks or peers.
impl Drop for QuicTransport {
    fn drop(&mut self) {
        drop(self.stop());
    }
}

impl fmt::Debug for QuicTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QuicTransport")
            .field("id", &self.shared.id)
            .field("cluster", &self.shared.cluster)
            .field("local", &self.shared.listener.sockets.local)
            .finish_non_exhaustive()
    }
}
