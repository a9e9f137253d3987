//! The [`Transport`] trait for reaching peers, and the [`Inbound`] trait through which a transport delivers.

pub(crate) mod forward;
pub(crate) mod memory;

use std::{error::Error, fmt::Debug, future::Future, pin::Pin, sync::Arc};

use bytes::Bytes;
use quorate_core::{GroupId, Message, NodeId};
use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream. Readers and writers see a closed or lost stream as an error or as EOF.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// A boxed [`Stream`].
pub type BoxStream = Box<dyn Stream>;

/// A boxed, `'static` future.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send + 'static>>;

/// Best-effort message delivery between nodes. A transport may lose, delay, duplicate and reorder messages,
/// but must identify their sender reliably. Its queues must be bounded, and must drop rather than block when
/// full.
pub trait Transport: Debug + Send + Sync + 'static {
    /// Starts delivering to `inbound`, from each connection once its [`Handshake`] has succeeded. Called once, before the
    /// first send.
    fn start(&self, inbound: Arc<dyn Inbound>);

    /// Sends a message of `group` to `to`, or drops it. Never blocks.
    fn send(&self, group: GroupId, to: NodeId, message: Message);

    /// Sends a request to `to` and returns its response. Unlike a message, a request is delivered at most
    /// once.
    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>>;

    /// Returns the maximum size of a request for [`Transport::forward`]. The runtime never passes a larger
    /// one. Unlimited by default.
    fn longest_request(&self) -> usize {
        usize::MAX
    }

    /// Opens a stream to `to` for bulk data, such as a snapshot. The stream has lower priority than all other
    /// traffic between the two nodes, applies backpressure, and ends with the connection.
    fn open(&self, group: GroupId, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>>;

    /// Asks the transport to check now whether the process of `peer` has [ended](Inbound::ended), because another node
    /// suspects that. Never blocks, and does nothing by default.
    fn probe(&self, _peer: NodeId) {}

    /// Closes all connections and stops receiving.
    fn shutdown(&self) -> BoxFuture<()>;
}

/// The receiver to which a transport delivers.
pub trait Inbound: Send + Sync + 'static {
    /// Delivers a message. Never blocks, and drops the message if the node can't keep up.
    fn receive(&self, group: GroupId, from: NodeId, message: Message);

    /// Reports that the connection to `peer` closed or died, losing whatever was in flight to it. Call this
    /// after delivering everything received on that connection, even if a new connection replaced it at once,
    /// because a restarted peer may no longer be the leader.
    ///
    /// Never blocks, and does nothing by default. A transport that can't detect this need not call it.
    fn unreachable(&self, _peer: NodeId) {}

    /// Reports evidence that the process of `peer` has ended, such as a closed port. Call this after
    /// [`Inbound::unreachable`], and not for a timeout. If `peer` was the leader, its followers then elect another
    /// without waiting for the election timeout. A false report causes an election only if a majority makes it.
    ///
    /// Never blocks, and does nothing by default. A transport that can't detect this need not call it.
    fn ended(&self, _peer: NodeId) {}

    /// Reports that `peer` has not answered for much longer than usual, although its connection is open. If it is the
    /// leader, that counts like [`Inbound::ended`]. Call [`Inbound::reachable`] if it answers after all.
    ///
    /// Never blocks, and does nothing by default. A transport that can't detect this need not call it.
    fn silent(&self, _peer: NodeId) {}

    /// Reports that `peer` is reachable, for the first time or again. A message from the peer implies the
    /// same. Never blocks, and does nothing by default. A transport that can't detect this need not call it.
    fn reachable(&self, _peer: NodeId) {}

    /// Delivers a forwarded request, and returns its response.
    fn forwarded(
        &self,
        group: GroupId,
        from: NodeId,
        request: Bytes,
    ) -> BoxFuture<Result<Bytes, ForwardError>>;

    /// Delivers a stream that a peer [opened](Transport::open). Never blocks. The default drops the stream.
    fn opened(&self, _group: GroupId, _from: NodeId, _stream: BoxStream) {}

    /// Returns the handshake to run on each new connection, or `None` if the node has stopped.
    fn handshake(&self) -> Option<Arc<dyn Handshake>>;
}

/// Lets two nodes check that neither has lost durable state since they last met.
///
/// On each new connection, both sides send their [greeting](Handshake::greeting) and pass the one they receive
/// to [`Handshake::admit`]. The transport delivers nothing from the connection until `admit` succeeds. If it
/// fails, the transport finishes sending its own greeting, closes the connection and tries again later.
///
/// The node ignores a transport that has run no handshake, because a wiped or stale node could vote through it.
pub trait Handshake: Send + Sync + 'static {
    /// The bytes to send to `peer`, at most 64 KiB. Fails if the store has stopped.
    fn greeting(&self, peer: NodeId) -> BoxFuture<Result<Bytes, Box<dyn Error + Send + Sync>>>;

    /// Checks and durably records the greeting of `peer`. Fails if the two nodes must not communicate.
    fn admit(&self, peer: NodeId, greeting: Bytes) -> BoxFuture<Result<(), Box<dyn Error + Send + Sync>>>;
}

/// Why a forwarded request got no response.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ForwardError {
    /// The request was not sent, or was refused before it had any effect. It is safe to retry.
    #[error("not delivered to node {to}: {why}")]
    NotDelivered {
        /// The destination.
        to: NodeId,
        /// The reason.
        why: String,
    },
    /// The request had no effect, because the destination or the path to it is overloaded. An immediate retry
    /// would add to the load, so the caller gets an overload error.
    #[error("node {to} is busy: {why}")]
    Busy {
        /// The destination.
        to: NodeId,
        /// Describes the limit that was reached.
        why: String,
    },
    /// The request was sent, and its outcome is unknown.
    #[error("no answer from node {to}: {why}")]
    Unknown {
        /// The destination.
        to: NodeId,
        /// What happened.
        why: String,
    },
}
