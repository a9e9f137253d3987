//! The state of one UDP port, which its transport and its calls share.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use bytes::Bytes;
use quinn::{ConnectionError, Endpoint, ServerConfig};
use quorate_core::NodeId;
use quorate_runtime_tokio::BoxFuture;
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    config::limits::Limits,
    connection::socket::Sockets,
    pki::{advice, keys::Subject},
    protocol::{
        code::{Code, alert},
        version,
    },
    state::Shared,
    stats::Refusals,
    throttle::{admission::Admission, rate::RateLimiter},
    tls::Tls,
};

/// The rate limit for warnings about unidentified nodes: count and period.
const WARNINGS: (u32, Duration) = (10, Duration::from_secs(10));

/// The maximum number of calls that are answered concurrently.
const CALLS: usize = 64;

pub(crate) type Handler = Arc<dyn Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync>;

pub(crate) struct Listener {
    pub(crate) sockets: Sockets,
    pub(crate) limits: Limits,
    pub(crate) runtime: Handle,
    /// Cancelled when the port closes.
    pub(crate) stop: CancellationToken,
    /// The accept loop, handshakes and calls.
    pub(crate) tasks: TaskTracker,
    /// Limits concurrent incoming handshakes.
    pub(crate) admission: Arc<Admission>,
    /// Limits concurrent incoming calls.
    pub(crate) calls: Semaphore,
    /// Limits warnings about unidentified nodes.
    pub(crate) warnings: RateLimiter,
    pub(crate) refusals: Refusals,
    tls: watch::Sender<Arc<Tls>>,
    endpoint: Mutex<Option<Endpoint>>,
    /// The newest transport on this port.
    node: Mutex<Weak<Shared>>,
    handler: Mutex<Option<Handler>>,
}

impl Listener {
    pub(crate) fn new(
        (endpoint, sockets): (Endpoint, Sockets),
        tls: Tls,
        limits: Limits,
        runtime: Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            sockets,
            runtime,
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
            admission: Admission::new(limits.handshakes),
            calls: Semaphore::new(CALLS),
            warnings: RateLimiter::new(WARNINGS.0, WARNINGS.1),
            refusals: Refusals::default(),
            tls: watch::Sender::new(Arc::new(tls)),
            endpoint: Mutex::new(Some(endpoint)),
            node: Mutex::default(),
            handler: Mutex::default(),
            limits,
        })
    }

    /// Locks the endpoint, which is `None` once the port is closed. The lock also serializes starting and
    /// stopping the transport.
    pub(crate) fn endpoint(&self) -> MutexGuard<'_, Option<Endpoint>> {
        lock(&self.endpoint)
    }

    pub(crate) fn tls(&self) -> Arc<Tls> {
        self.tls.borrow().clone()
    }

    pub(crate) fn watch_tls(&self) -> watch::Receiver<Arc<Tls>> {
        self.tls.subscribe()
    }

    /// Replaces the TLS configuration for new handshakes.
    pub(crate) fn set_tls(&self, tls: Tls, server: ServerConfig) {
        // The lock serializes changes, so that the client and server configurations match.
        let endpoint = self.endpoint();
        self.tls.send_replace(Arc::new(tls));
        if let Some(endpoint) = &*endpoint {
            endpoint.set_server_config(Some(server));
        }
    }

    /// Returns whether certificates name no node, so that diallers state who they are.
    pub(crate) fn uses_claims(&self) -> bool {
        self.tls.borrow().subject != Subject::Node
    }

    pub(crate) fn node(&self) -> Option<Arc<Shared>> {
        lock(&self.node).upgrade()
    }

    /// Makes `node` the port's transport, and stops the previous one.
    pub(crate) fn set_node(&self, node: &Arc<Shared>) {
        let previous = std::mem::replace(&mut *lock(&self.node), Arc::downgrade(node));
        if let Some(previous) = previous.upgrade() {
            previous.halt();
        }
    }

    /// Returns the node that listens at `address` according to the transport's address book.
    pub(crate) fn node_at(&self, address: SocketAddr) -> Option<NodeId> {
        self.node()?.node_at(address)
    }

    pub(crate) fn handler(&self) -> Option<Handler> {
        lock(&self.handler).clone()
    }

    /// Replaces the handler of calls. A closed port keeps none.
    pub(crate) fn set_handler(&self, mut handler: Option<Handler>) {
        let mut current = lock(&self.handler);
        if handler.is_none() || !self.stop.is_cancelled() {
            // The previous handler is dropped after the lock is released, because it may own the port.
            std::mem::swap(&mut *current, &mut handler);
        }
    }

    /// Describes a failed handshake with its cause and remedy.
    pub(crate) fn explain(&self, err: &ConnectionError) -> String {
        /// The TLS alert `unknown_ca`.
        const UNKNOWN_AUTHORITY: u8 = 48;
        if self.tls().subject == Subject::SecretHolder && alert(err) == Some(UNKNOWN_AUTHORITY) {
            advice::WRONG_SECRET.into()
        } else {
            version::hint(err)
        }
    }

    /// Stops the transport, drops the handler and closes all connections, without waiting. The first call
    /// returns the endpoint.
    pub(crate) fn close(&self) -> Option<Endpoint> {
        self.stop.cancel();
        self.tasks.close();
        if let Some(node) = self.node() {
            node.halt();
        }
        self.set_handler(None);
        let endpoint = self.endpoint().take();
        endpoint.inspect(|endpoint| endpoint.close(Code::Shutdown.number(), SHUTTING_DOWN))
    }
}

/// The reason that accompanies [`Code::Shutdown`].
pub(crate) const SHUTTING_DOWN: &[u8] = b"the node is shutting down";

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
