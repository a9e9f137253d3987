//! The public [`PeerPort`] and its life cycle.

use std::{collections::BTreeMap, fmt, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use quinn::AsyncUdpSocket;
use quorate_core::NodeId;
use quorate_runtime_tokio::BoxFuture;
use tokio::{
    runtime::Handle,
    sync::Mutex,
    time::{Instant, sleep},
};
use tracing::{info, warn};

use crate::{
    config::{
        address::{PeerAddress, Resolver},
        limits::Limits,
    },
    connection::{
        accept,
        call::{self, CallError},
        revalidate,
        socket::Sockets,
    },
    listener::Listener,
    pki::{PkiError, credentials::Credentials, names::ClusterId},
    state::Shared,
    tls::Tls,
    transport::{BindError, QuicTransport},
};

/// A UDP port on which a node calls others by address before it has an id, and then also runs its
/// [`QuicTransport`]. It uses the default [`Limits`].
///
/// Clones share the port. It closes when the last clone and its transport are dropped, or on
/// [`PeerPort::close`].
///
/// ```
/// use std::sync::Arc;
///
/// use quorate_core::NodeId;
/// use quorate_transport_quic::{ClusterId, Credentials, PeerPort, Secret};
///
/// async fn join(secret: Secret) -> Result<(), Box<dyn std::error::Error>> {
///     let port = PeerPort::bind("0.0.0.0:7000".parse()?, &Credentials::from_secrets(&[secret])?)?;
///     port.serve(Arc::new(|request| Box::pin(async move { request })));
///     let response = port.call(&"b.example:7000".parse()?, "hello".into()).await?;
///     // Once the nodes have agreed on their ids:
///     let transport = port.transport(ClusterId(7), NodeId(1));
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct PeerPort(Arc<Owner>);

/// Closes the port when dropped. Tasks hold only the listener, so they do not keep the port open.
struct Owner {
    listener: Arc<Listener>,
    /// Kept so that `close` can drop the last reference itself.
    socket: Mutex<Option<Arc<dyn AsyncUdpSocket>>>,
}

/// A follower can forward any command that a leader's log can hold, which is at most 32 MiB.
const FORWARD_BYTES: usize = 33 << 20;

/// How long `close` waits for the socket to be released.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

impl PeerPort {
    /// Binds `listen` and starts to accept connections. Must be called within a tokio runtime, on which the
    /// port's tasks then run.
    ///
    /// # Errors
    /// If the address can't be bound, there is no runtime, or peers would reject the certificate (expired,
    /// from another authority, or valid for only one TLS role).
    pub fn bind(listen: SocketAddr, credentials: &Credentials) -> Result<Self, BindError> {
        let runtime = Handle::try_current().map_err(|_| BindError::NoRuntime)?;
        let limits = Limits { forward_bytes: FORWARD_BYTES, ..Limits::default() };
        let (tls, server) = Tls::new(&credentials.keys, credentials.subject, &limits)?;
        let failed = |error| BindError::Listen { listen, error };
        let (sockets, endpoint, socket) =
            Sockets::listen(listen, limits.socket_buffer, &credentials.keys, server).map_err(failed)?;
        let listener = Listener::new((endpoint.clone(), sockets), tls, limits, runtime);
        listener.tasks.spawn(accept::accept(listener.clone(), endpoint));
        Ok(Self(Arc::new(Owner { listener, socket: Mutex::new(Some(socket)) })))
    }

    /// Returns the listen address, with the assigned port if port 0 was requested.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.listener.sockets.local
    }

    /// Answers calls with `handler` from now on, replacing any earlier handler. Requests and responses are at
    /// most 64 KiB, and at most 64 calls are answered at a time.
    ///
    /// The handler's future is dropped when the port closes, or five seconds after the caller has given up.
    /// A handler that owns a clone of the port keeps it open until [`PeerPort::close`].
    pub fn serve(&self, handler: Arc<dyn Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync>) {
        self.0.listener.set_handler(Some(handler));
    }

    /// Sends one request to the node that listens at `address`, which may be this one, and returns its
    /// response. The request is delivered at most once.
    ///
    /// Host names are resolved on each call, for at most ten seconds. All results are dialled at once, and
    /// the first to answer within a second gets the request. The wait for the response is unbounded while
    /// that node is alive; drop the future to give up.
    pub fn call(&self, address: &PeerAddress, request: Bytes) -> BoxFuture<Result<Bytes, CallError>> {
        Box::pin(call::call(self.0.listener.clone(), address.clone(), request))
    }

    /// Returns the Raft transport on this port, as node `id` of `cluster`, with an empty address book.
    ///
    /// The port stays open after the transport is shut down or dropped, and this method can then be called
    /// again with other ids. A port has one transport at a time: an earlier one that still runs is stopped.
    #[must_use]
    pub fn transport(&self, cluster: ClusterId, id: NodeId) -> QuicTransport {
        let shared = Shared::new(&self.0.listener, (cluster, id), Resolver::default(), None, BTreeMap::new());
        QuicTransport { shared, port: Some(self.clone()) }
    }

    /// Replaces the credentials for all new handshakes. Existing connections stay open unless the certificate
    /// that the peer presented is no longer trusted; those are closed, and the transport redials immediately.
    ///
    /// # Errors
    /// If peers would reject the certificate, as for [`PeerPort::bind`]. The previous credentials then stay
    /// in effect.
    pub fn set_credentials(&self, credentials: &Credentials) -> Result<(), PkiError> {
        let listener = &self.0.listener;
        let (tls, server) = Tls::new(&credentials.keys, credentials.subject, &listener.limits)?;
        listener.set_tls(tls, server);
        info!(address = %listener.sockets.local, "replaced this node's credentials");
        if let Some(node) = listener.node() {
            revalidate::check_all(&node);
        }
        Ok(())
    }

    /// Stops the transport, closes all connections, drops the handler and releases the port, so that it can
    /// be bound again at once.
    ///
    /// Drop the transport's bulk streams and pending requests first, because they hold the socket. This
    /// method waits up to ten seconds for them.
    pub async fn close(&self) {
        let listener = &self.0.listener;
        drop(listener.close());
        let mut socket = self.0.socket.lock().await;
        // quinn's tasks end once the connections have drained, and offer nothing to wait on.
        let until = Instant::now() + RELEASE_TIMEOUT;
        while socket.as_ref().is_some_and(|socket| Arc::strong_count(socket) > 1) {
            if Instant::now() >= until {
                warn!(address = %listener.sockets.local, "the port stays bound until its streams are dropped");
                break;
            }
            sleep(Duration::from_millis(2)).await;
        }
        *socket = None;
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        drop(self.listener.close());
    }
}

impl fmt::Debug for PeerPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerPort").field("local", &self.local_addr()).finish_non_exhaustive()
    }
}
