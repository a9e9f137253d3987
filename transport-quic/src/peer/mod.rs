//! Per-peer state: send queues, the current connection and counters.

pub(crate) mod pending;
mod queue;

use std::{
    fmt::Display,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use quinn::Connection;
use quorate_core::{Class, GroupId, Message, NodeId};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{
    config::{
        address::{PeerAddress, canonical},
        limits::Limits,
    },
    connection::patience::Patience,
    peer::{
        pending::Calls,
        queue::{Overflow, Queue},
    },
    protocol::code::Code,
    stats::{BulkCounters, ConnectionStats, Counter, Counters, PeerStats},
    throttle::{concurrency::ConcurrencyLimiter, rate::RateLimiter},
};

/// The state of a remote node, which outlives its connections.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(crate) id: NodeId,
    /// The listen address. `None` if the peer is not in the address book, in which case only the peer can
    /// dial.
    address: watch::Sender<Option<PeerAddress>>,
    /// The result of the last resolution of `address`.
    resolved: Mutex<Vec<SocketAddr>>,
    /// Whether a dialler task has been started.
    dialled: AtomicBool,
    /// Cancelled when the peer is removed from the peer table, which stops its dialler.
    pub(crate) evicted: CancellationToken,
    /// Limits the rate of incoming connections.
    reconnects: RateLimiter,
    control: Outbox,
    append: Outbox,
    /// The connection in use.
    link: watch::Sender<Option<Arc<Link>>>,
    /// See [`Peer::lock_notifications`].
    notifications: Mutex<()>,
    /// Whether the last connection carried valid traffic. If so, the next dial skips the backoff.
    healthy: AtomicBool,
    /// Whether the peer closed the last connection because of its allow-list and has not accepted this node
    /// since.
    disallows: AtomicBool,
    warnings: RateLimiter,
    pub(crate) patience: Patience,
    pub(crate) connections: Counter,
    pub(crate) violations: Counter,
    pub(crate) found_ended: Counter,
    pub(crate) forwarded: Counter,
    pub(crate) served: Counter,
    pub(crate) forward_sent_bytes: Counter,
    pub(crate) forward_received_bytes: Counter,
    pub(crate) bulk: BulkCounters,
    /// Packet totals of closed connections.
    sent_packets: Counter,
    lost_packets: Counter,
}

/// The send queue and counters for one message class.
#[derive(Debug)]
pub(crate) struct Outbox {
    pub(crate) queue: Queue,
    pub(crate) counters: Counters,
}

/// An established connection and its per-connection state.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) connection: Connection,
    pub(crate) dialled_by: NodeId,
    /// The negotiated transport version.
    pub(crate) version: u8,
    pub(crate) since: Instant,
    /// Whether this node dialled from a temporary port instead of its listen port.
    pub(crate) has_own_port: bool,
    /// Whether the connection was closed because the peer's port is closed.
    pub(crate) peer_ended: AtomicBool,
    /// Notified when something is sent that the peer must acknowledge.
    pub(crate) written: Notify,
    /// Limits the requests in flight.
    pub(crate) limiter: ConcurrencyLimiter,
    /// Pending short requests.
    pub(crate) calls: Calls,
    /// Whether the peer has opened its calls stream.
    pub(crate) has_calls_stream: AtomicBool,
    /// Permits for bulk streams opened by this node.
    pub(crate) bulk_out: Arc<Semaphore>,
    /// Permits for bulk streams opened by the peer.
    pub(crate) bulk_in: Arc<Semaphore>,
}

impl Link {
    pub(crate) fn new(connection: Connection, dialled_by: NodeId, version: u8, limits: &Limits) -> Self {
        let permits = |count: u32| Semaphore::new(count as usize);
        Self {
            connection,
            dialled_by,
            version,
            since: Instant::now(),
            has_own_port: false,
            peer_ended: AtomicBool::new(false),
            written: Notify::new(),
            limiter: ConcurrencyLimiter::new(limits.forwards, limits.forwards_waiting),
            calls: Calls::default(),
            has_calls_stream: AtomicBool::new(false),
            bulk_out: Arc::new(permits(limits.bulk_streams)),
            bulk_in: Arc::new(permits(limits.bulk_streams)),
        }
    }
}

/// The rate limit for warnings about one peer: count and period.
const WARNINGS: (u32, Duration) = (5, Duration::from_secs(10));

/// The period over which a peer's connections are counted.
const RECONNECT_WINDOW: Duration = Duration::from_secs(10);

/// Returns the socket addresses that need no name resolution.
fn fixed(address: Option<&PeerAddress>) -> Vec<SocketAddr> {
    match address {
        Some(PeerAddress::Socket(address)) => vec![*address],
        Some(PeerAddress::Any(all)) => all.iter().flat_map(|one| fixed(Some(one))).collect(),
        Some(PeerAddress::Name { .. }) | None => Vec::new(),
    }
}

impl Peer {
    pub(crate) fn new(id: NodeId, address: Option<PeerAddress>, limits: &Limits) -> Self {
        let outbox =
            |limit, overflow| Outbox { queue: Queue::new(limit, overflow), counters: Counters::default() };
        Self {
            id,
            resolved: Mutex::new(fixed(address.as_ref())),
            address: watch::Sender::new(address),
            dialled: AtomicBool::new(false),
            evicted: CancellationToken::new(),
            reconnects: RateLimiter::new(limits.reconnects, RECONNECT_WINDOW),
            control: outbox(limits.control, Overflow::Oldest),
            append: outbox(limits.append, Overflow::Newest),
            link: watch::Sender::new(None),
            notifications: Mutex::new(()),
            healthy: AtomicBool::new(true),
            disallows: AtomicBool::new(false),
            warnings: RateLimiter::new(WARNINGS.0, WARNINGS.1),
            connections: Counter::default(),
            violations: Counter::default(),
            found_ended: Counter::default(),
            patience: Patience::default(),
            forwarded: Counter::default(),
            served: Counter::default(),
            forward_sent_bytes: Counter::default(),
            forward_received_bytes: Counter::default(),
            bulk: BulkCounters::default(),
            sent_packets: Counter::default(),
            lost_packets: Counter::default(),
        }
    }

    /// Subscribes to the peer's listen address.
    pub(crate) fn address(&self) -> watch::Receiver<Option<PeerAddress>> {
        self.address.subscribe()
    }

    /// Sets the listen address; `None` stops dialling. Does nothing if the address is unchanged.
    pub(crate) fn set_address(&self, address: Option<PeerAddress>) {
        self.address.send_if_modified(|known| {
            let is_new = *known != address;
            if is_new {
                self.resolved_to(fixed(address.as_ref()));
                *known = address;
            }
            is_new
        });
    }

    /// Records the result of resolving the peer's address.
    pub(crate) fn resolved_to(&self, addresses: Vec<SocketAddr>) {
        *self.resolved.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
    }

    /// Returns whether the address book says that the peer listens at `address`.
    pub(crate) fn listens_at(&self, address: SocketAddr) -> bool {
        let resolved = self.resolved.lock().unwrap_or_else(PoisonError::into_inner);
        resolved.iter().any(|&known| canonical(known) == canonical(address))
    }

    /// Returns the peer's address on `host`, according to the address book.
    pub(crate) fn address_on(&self, host: IpAddr) -> Option<SocketAddr> {
        let resolved = self.resolved.lock().unwrap_or_else(PoisonError::into_inner);
        resolved.iter().copied().find(|known| known.ip().to_canonical() == host.to_canonical())
    }

    /// Returns whether the peer's address includes a host name, possibly unresolved, with this port.
    pub(crate) fn is_named_with(&self, port: u16) -> bool {
        let address = self.address.borrow();
        address.as_ref().is_some_and(|address| address.names_port(port))
    }

    /// Returns `true` on the first call only, so that exactly one dialler is started.
    pub(crate) fn needs_dialler(&self) -> bool {
        !self.dialled.swap(true, Relaxed)
    }

    /// Counts an incoming connection and returns whether it is within the rate limit.
    pub(crate) fn may_connect(&self) -> bool {
        self.reconnects.allows()
    }

    /// Returns whether the peer is neither in the address book nor connected, so that only its counters
    /// remain.
    pub(crate) fn is_evictable(&self) -> bool {
        self.address.borrow().is_none() && self.link.borrow().is_none()
    }

    pub(crate) const fn outbox(&self, class: Class) -> &Outbox {
        match class {
            Class::Control => &self.control,
            Class::Append => &self.append,
        }
    }

    /// Queues a message. A full queue drops messages.
    pub(crate) fn send(&self, group: GroupId, message: Message) {
        let outbox = self.outbox(message.class());
        let dropped = outbox.queue.push(group, message);
        if dropped > 0 {
            outbox.counters.dropped.add(dropped);
        }
    }

    /// The connection in use.
    pub(crate) fn link(&self) -> Option<Arc<Link>> {
        self.link.borrow().clone()
    }

    /// Waits until there is a connection.
    pub(crate) async fn connected(&self) {
        self.wait(Option::is_some).await;
    }

    /// Waits until there is no connection.
    pub(crate) async fn disconnected(&self) {
        self.wait(Option::is_none).await;
    }

    /// Hold this lock from changing the current connection until the node has been notified. Otherwise the
    /// notifications for an old and a new connection could be reordered, and the node would consider a
    /// connected peer unreachable.
    pub(crate) fn lock_notifications(&self) -> MutexGuard<'_, ()> {
        self.notifications.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes `new` the current connection, unless the existing one takes precedence.
    pub(crate) fn install(&self, me: NodeId, new: &Arc<Link>, limits: &Limits) -> Installed {
        let mut replaced = None;
        let installed = self.link.send_if_modified(|link| {
            let taken = link.as_ref().is_none_or(|old| {
                let old = Current {
                    dialled_by: old.dialled_by,
                    age: old.since.elapsed(),
                    closed: old.connection.close_reason().is_some(),
                };
                takes_over(&old, new.dialled_by, me.min(self.id), limits.dial_timeout)
            });
            if taken {
                replaced = link.replace(new.clone());
            }
            taken
        });
        if !installed {
            return Installed::Rejected;
        }
        self.connections.add(1);
        for outbox in [&self.control, &self.append] {
            outbox.counters.dropped.add(outbox.queue.drop_older(limits.stale));
        }
        let Some(old) = replaced else {
            return Installed::New;
        };
        old.connection.close(Code::Duplicate.number(), b"replaced by a newer connection");
        Installed::Replaced
    }

    /// Adds the packet counts of a closed connection to the totals.
    pub(crate) fn record_closed(&self, link: &Link) {
        let path = link.connection.stats().path;
        self.sent_packets.add(path.sent_packets);
        self.lost_packets.add(path.lost_packets);
    }

    /// Removes a closed connection. Returns `true` if it was the current one, which leaves the peer
    /// disconnected.
    pub(crate) fn uninstall(&self, link: &Arc<Link>) -> bool {
        self.link.send_if_modified(|current| {
            let is_current = current.as_ref().is_some_and(|current| Arc::ptr_eq(current, link));
            if is_current {
                *current = None;
            }
            is_current
        })
    }

    /// Records whether the connection has carried valid traffic.
    pub(crate) fn set_healthy(&self, healthy: bool) {
        self.healthy.store(healthy, Relaxed);
    }

    /// Records whether the peer's allow-list excludes this node.
    pub(crate) fn mark_disallows(&self, disallows: bool) {
        self.disallows.store(disallows, Relaxed);
    }

    /// Returns whether the last connection carried valid traffic, and clears the flag.
    pub(crate) fn take_healthy(&self) -> bool {
        self.healthy.swap(false, Relaxed)
    }

    /// Logs a rate-limited warning about this peer.
    pub(crate) fn warn(&self, from: &dyn Display, what: &str, why: &dyn Display) {
        if let Some(suppressed) = self.warnings.try_acquire() {
            warn!(peer = %self.id, %from, suppressed, "{what}: {why}");
        }
    }

    pub(crate) fn stats(&self) -> PeerStats {
        let class = |outbox: &Outbox| outbox.counters.stats(outbox.queue.len());
        let link = self.link();
        let path = link.as_ref().map(|link| link.connection.stats().path);
        let (sent, lost) = path.map_or((0, 0), |path| (path.sent_packets, path.lost_packets));
        let connection = link.zip(path).map(|(link, path)| ConnectionStats {
            address: link.connection.remote_address(),
            dialled_by: link.dialled_by,
            version: link.version,
            age: link.since.elapsed(),
            rtt: path.rtt,
        });
        PeerStats {
            peer: self.id,
            disallows: self.disallows.load(Relaxed),
            connected: connection.is_some(),
            connection,
            connections: self.connections.count(),
            violations: self.violations.count(),
            found_ended: self.found_ended.count(),
            sent_packets: self.sent_packets.count() + sent,
            lost_packets: self.lost_packets.count() + lost,
            forwarded: self.forwarded.count(),
            forward_sent_bytes: self.forward_sent_bytes.count(),
            served: self.served.count(),
            forward_received_bytes: self.forward_received_bytes.count(),
            control: class(&self.control),
            append: class(&self.append),
            bulk: self.bulk.stats(),
        }
    }

    async fn wait(&self, condition: impl Fn(&Option<Arc<Link>>) -> bool) {
        // This cannot fail, because `self` owns the sender.
        let _seen = self.link.subscribe().wait_for(|link| condition(link)).await.is_ok();
    }
}

/// The result of installing a new connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Installed {
    /// It is now current, and there was none before.
    New,
    /// It replaced another connection, which was closed.
    Replaced,
    /// The existing connection takes precedence.
    Rejected,
}

/// The properties of the current connection that decide whether a new one replaces it.
struct Current {
    dialled_by: NodeId,
    age: Duration,
    closed: bool,
}

/// Returns whether a new connection replaces the current one. Both nodes must reach the same result,
/// whichever connection they see first. `tie` is how long after one connection is established a competing
/// dial may still be in progress.
///
/// A node dials only while disconnected, and a dial takes at most `tie`. A new dial by the peer therefore
/// means that the current connection is dead on its side, unless both dialled simultaneously. In that case
/// the connection dialled by the lower id wins.
fn takes_over(current: &Current, new_by: NodeId, lower: NodeId, tie: Duration) -> bool {
    let same_side = current.dialled_by == new_by;
    current.closed || same_side || new_by == lower || current.age > tie
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_dials_keep_the_lower_ids_connection() {
        let (a, b, tie) = (NodeId(1), NodeId(2), Duration::from_secs(2));
        let current = |dialled_by| Current { dialled_by, age: Duration::from_millis(3), closed: false };
        // Each node sees its own connection first, then the other's.
        assert!(!takes_over(&current(a), b, a, tie));
        assert!(takes_over(&current(b), a, a, tie));
    }

    #[test]
    fn a_redial_replaces_the_current_connection() {
        let (a, b, tie) = (NodeId(1), NodeId(2), Duration::from_secs(2));
        let current = |dialled_by, age, closed| Current { dialled_by, age, closed };
        assert!(takes_over(&current(b, Duration::ZERO, false), b, a, tie));
        assert!(takes_over(&current(a, Duration::ZERO, true), b, a, tie));
        assert!(takes_over(&current(a, Duration::from_secs(3), false), b, a, tie));
    }
}
