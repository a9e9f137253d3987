//! Transport statistics.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use quorate_core::{Class, NodeId};

/// Statistics of a transport since it was bound.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stats {
    /// Per-peer statistics, ordered by node id.
    pub peers: Vec<PeerStats>,
    /// Connections that the endpoint holds, including those that are closing.
    pub open_connections: usize,
    /// Incoming handshakes in progress.
    pub handshakes: usize,
    /// Messages to nodes that are neither in the address book nor connected.
    pub unroutable: u64,
    /// Refused incoming connections, by reason.
    pub refused: RefusalStats,
    /// Connections closed because the peer's certificate was no longer accepted.
    pub outdated: u64,
    /// Connections closed because the peer was removed from the allow-list.
    pub disallowed: u64,
}

/// Counts of refused incoming connections, by reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RefusalStats {
    /// The TLS handshake failed: an unknown authority, an expired or missing certificate, or no known ALPN
    /// protocol.
    pub tls: u64,
    /// The peer rejected this node's certificate.
    pub by_peer: u64,
    /// The certificate names another cluster, this node itself, or no node.
    pub identity: u64,
    /// The node is not on the allow-list.
    pub not_allowed: u64,
    /// There is no common transport version.
    pub version: u64,
    /// There were too many concurrent handshakes, in total or from one address.
    pub crowded: u64,
    /// The peer exceeded its reconnect rate limit.
    pub too_often: u64,
    /// The peer table was full.
    pub no_room: u64,
}

impl RefusalStats {
    /// Returns the sum over all reasons.
    #[must_use]
    pub const fn total(&self) -> u64 {
        self.tls
            + self.by_peer
            + self.identity
            + self.not_allowed
            + self.version
            + self.crowded
            + self.too_often
            + self.no_room
    }
}

/// Statistics for one peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerStats {
    /// The peer's id.
    pub peer: NodeId,
    /// Whether the peer is connected.
    pub connected: bool,
    /// Whether the peer closed the last connection because this node is not on its
    /// [allow-list](crate::QuicTransport::set_allowed), and has not accepted this node since.
    pub disallows: bool,
    /// The connection in use, if there is one.
    pub connection: Option<ConnectionStats>,
    /// Connections established.
    pub connections: u64,
    /// Protocol violations, each of which closed the connection.
    pub violations: u64,
    /// The number of times a probe found the peer's port closed, meaning that its process had exited.
    pub found_ended: u64,
    /// UDP packets sent over all connections, including retransmissions.
    pub sent_packets: u64,
    /// Sent packets that were lost.
    pub lost_packets: u64,
    /// Requests forwarded to the peer.
    pub forwarded: u64,
    /// Bytes of requests and responses sent to the peer.
    pub forward_sent_bytes: u64,
    /// Requests that the peer forwarded to this node.
    pub served: u64,
    /// Bytes of requests and responses received from the peer.
    pub forward_received_bytes: u64,
    /// Control messages: votes, heartbeats, acknowledgements and reads.
    pub control: ClassStats,
    /// Append messages, which carry log entries.
    pub append: ClassStats,
    /// Bulk streams.
    pub bulk: BulkStats,
}

/// Statistics for one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConnectionStats {
    /// The peer's address.
    pub address: SocketAddr,
    /// Which of the two nodes dialled.
    pub dialled_by: NodeId,
    /// The negotiated transport version.
    pub version: u8,
    /// The time since the connection was established.
    pub age: Duration,
    /// The current estimate of the round-trip time.
    pub rtt: Duration,
}

/// Statistics for one message class.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClassStats {
    /// Messages passed to the connection. They may not have arrived.
    pub sent: u64,
    /// Stream bytes of the sent messages.
    pub sent_bytes: u64,
    /// Messages received.
    pub received: u64,
    /// Stream bytes of the received messages.
    pub received_bytes: u64,
    /// Messages dropped because the queue was full, they waited too long for a connection, or they were too
    /// large.
    pub dropped: u64,
    /// Messages currently queued.
    pub queued: usize,
    /// The size of the queued messages: their entries plus 64 bytes each.
    pub queued_bytes: usize,
}

/// Statistics for bulk streams.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct BulkStats {
    /// Outgoing streams that the peer accepted.
    pub opened: u64,
    /// Incoming streams that this node accepted.
    pub accepted: u64,
    /// Incoming streams refused because there were too many.
    pub refused: u64,
    /// Streams currently open or being opened, in either direction.
    pub open: u64,
    /// Bytes written to streams.
    pub sent_bytes: u64,
    /// Bytes read from streams.
    pub received_bytes: u64,
}

/// Counts one class of one peer.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) sent: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) received: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) dropped: Counter,
}

impl Counters {
    pub(crate) fn stats(&self, (queued, queued_bytes): (usize, usize)) -> ClassStats {
        ClassStats {
            sent: self.sent.count(),
            sent_bytes: self.sent_bytes.count(),
            received: self.received.count(),
            received_bytes: self.received_bytes.count(),
            dropped: self.dropped.count(),
            queued,
            queued_bytes,
        }
    }
}

/// Counts the bulk streams of one peer.
#[derive(Debug, Default)]
pub(crate) struct BulkCounters {
    pub(crate) opened: Counter,
    pub(crate) accepted: Counter,
    pub(crate) refused: Counter,
    pub(crate) begun: Counter,
    pub(crate) ended: Counter,
    pub(crate) sent_bytes: Counter,
    pub(crate) received_bytes: Counter,
}

impl BulkCounters {
    pub(crate) fn stats(&self) -> BulkStats {
        let ended = self.ended.count();
        BulkStats {
            opened: self.opened.count(),
            accepted: self.accepted.count(),
            refused: self.refused.count(),
            open: self.begun.count().saturating_sub(ended),
            sent_bytes: self.sent_bytes.count(),
            received_bytes: self.received_bytes.count(),
        }
    }
}

/// Counts refused incoming connections.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    pub(crate) tls: Counter,
    pub(crate) by_peer: Counter,
    pub(crate) identity: Counter,
    pub(crate) not_allowed: Counter,
    pub(crate) version: Counter,
    pub(crate) crowded: Counter,
    pub(crate) too_often: Counter,
    pub(crate) no_room: Counter,
}

impl Refusals {
    pub(crate) fn stats(&self) -> RefusalStats {
        RefusalStats {
            tls: self.tls.count(),
            by_peer: self.by_peer.count(),
            identity: self.identity.count(),
            not_allowed: self.not_allowed.count(),
            version: self.version.count(),
            crowded: self.crowded.count(),
            too_often: self.too_often.count(),
            no_room: self.no_room.count(),
        }
    }
}

impl PeerStats {
    /// Returns the statistics for one message class.
    #[must_use]
    pub const fn class(&self, class: Class) -> &ClassStats {
        match class {
            Class::Control => &self.control,
            Class::Append => &self.append,
        }
    }
}

/// A monotonic counter. It provides no memory ordering.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, count: u64) {
        self.0.fetch_add(count, Relaxed);
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.load(Relaxed)
    }
}
