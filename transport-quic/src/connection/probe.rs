//! Notices a peer that has stopped answering, long before its connection times out (decision 45).
//!
//! A peer whose acknowledgement is overdue is pinged, and reported as silent if it answers none of the pings. If its host
//! also sends an ICMP "port unreachable" error, its process has probably ended, and the report comes much sooner.
//!
//! On Linux, the connection's own packets [bounce](super::socket::bounces). Other systems report such errors only to
//! a connected socket, so a one-byte datagram is also sent from one when an acknowledgement is overdue. An open
//! port ignores it.
//!
//! Only ports on which the peer is known to listen are probed. Another source port may belong to a NAT that
//! admits only the address the peer sends to, and would be reported as closed although the peer is alive.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::FutureExt as _;
use quorate_core::NodeId;
use quorate_runtime_tokio::Inbound;
use tokio::{
    net::UdpSocket,
    time::{Instant, sleep, sleep_until, timeout},
};
use tracing::{debug, info};

use crate::{
    peer::{Link, Peer},
    protocol::code::Code,
    state::Shared,
};

/// The time between two pings of a silent peer, in addition to two round trips.
const PING_PAUSE: Duration = Duration::from_millis(25);

/// A peer is reported after this many pings at the earliest. A few may be lost.
const PINGS: u32 = 6;

/// A silence up to this long may come from this machine or the network, so it adds to the patience with every peer.
const COMMON_SILENCE: Duration = Duration::from_millis(300);

/// How long the connection to a closed port is kept, in case a firewall has only rejected packets for a moment.
const LINGER: Duration = Duration::from_millis(300);

/// The time for the peer's last packets to be processed, since an error can overtake them.
const SETTLE: Duration = Duration::from_millis(2);

/// How long the peer must then be silent, in addition to a round trip. A firewall's errors look like those of a closed
/// port, but a live peer acknowledges within 5 ms.
const SILENCE: Duration = Duration::from_millis(6);

/// Not a valid QUIC packet, whose first byte always has bit 0x40 set.
const PROBE: [u8; 1] = [0];

/// Runs for the lifetime of the connection, and closes it if the peer's process ends.
pub(crate) async fn watch(shared: Arc<Shared>, peer: Arc<Peer>, link: Arc<Link>, inbound: Arc<dyn Inbound>) {
    let bounced = shared.listener.sockets.bounces.watch(link.connection.remote_address());
    let watcher = Watcher { shared: &shared, peer: &peer, link: &link, inbound: &*inbound };
    loop {
        tokio::select! {
            () = bounced.notified() => {}
            () = watcher.ping_until_closed() => {}
        }
        if let Some(address) = listen_address(&peer, &link)
            && watcher.has_ended().await
        {
            peer.found_ended.add(1);
            link.peer_ended.store(true, Relaxed);
            info!(peer = %peer.id, from = %address, "the peer's process has ended: its port is closed");
            return link.connection.close(Code::Abandoned.number(), b"the port is closed");
        }
    }
}

struct Watcher<'a> {
    shared: &'a Shared,
    peer: &'a Peer,
    link: &'a Link,
    inbound: &'a (dyn Inbound + 'static),
}

impl Watcher<'_> {
    /// Handles each silence of the peer. Returns once a probe finds its port closed.
    async fn ping_until_closed(&self) {
        loop {
            let received = self.until_overdue().await;
            let began = Instant::now() - self.pause();
            let patience = self.peer.patience.at_least(self.shared.patience.at_least(self.pause() * PINGS));

            // The pings are counted too, because this process may itself have been paused.
            let mut is_reported = false;
            for pings in 1_u32.. {
                ping(self.link);
                if self.is_port_closed().await {
                    return;
                }
                if self.received() != received {
                    break;
                }
                if !is_reported && pings >= PINGS && began.elapsed() >= patience {
                    is_reported = true;
                    info!(peer = %self.peer.id, "the peer has not answered for {:.0?}", began.elapsed());
                    self.report(Inbound::silent);
                }
            }

            self.peer.patience.learn(began.elapsed());
            self.shared.patience.learn(began.elapsed().min(COMMON_SILENCE));
            if is_reported {
                self.report(Inbound::reachable);
            }
        }
    }

    /// Waits until something that was sent has gone unacknowledged for a pause. Returns the datagrams received so far.
    async fn until_overdue(&self) -> u64 {
        let mut before = Traffic::of(self.link);
        loop {
            // Keep-alive packets are sent without notice.
            let has_written =
                timeout(self.shared.limits.keep_alive / 2, self.link.written.notified()).await.is_ok();
            let now = Traffic::of(self.link);
            let is_waiting = has_written || (now.received == before.received && now.sent != before.sent);

            before = now;
            if is_waiting {
                sleep(self.pause()).await;
                let received = self.received();
                if received == before.received {
                    return received;
                }
            }
        }
    }

    /// Probes the peer's port, which takes a pause unless it is closed.
    async fn is_port_closed(&self) -> bool {
        let until = Instant::now() + self.pause();
        if let Some(address) = listen_address(self.peer, self.link) {
            match port_is_closed(address, self.pause()).await {
                Ok(true) => return true,
                Ok(false) => {}
                Err(err) => {
                    debug!(peer = %self.peer.id, %address, "can't tell whether the port is closed: {err}");
                }
            }
        }
        sleep_until(until).await;
        false
    }

    /// After an ICMP error, reports the peer if it is silent. Returns whether it stays so.
    async fn has_ended(&self) -> bool {
        let began = Instant::now();
        sleep(SETTLE).await;
        let received = self.received();

        let patience = self.shared.patience_after_errors.at_least(SILENCE) + self.link.connection.rtt();
        if self.answers_within(received, patience).await {
            self.shared
                .patience_after_errors
                .learn(began.elapsed().saturating_sub(SETTLE + SILENCE + self.link.connection.rtt()));
            return false;
        }

        info!(peer = %self.peer.id, "the peer has not answered for {:.0?}, and its port seems closed", began.elapsed());
        self.report(Inbound::silent);
        if !self.answers_within(received, LINGER).await {
            return true;
        }

        self.shared.patience_after_errors.learn(began.elapsed());
        self.report(Inbound::reachable);
        false
    }

    async fn answers_within(&self, received: u64, time: Duration) -> bool {
        let until = Instant::now() + time;
        while self.received() == received && Instant::now() < until {
            ping(self.link);
            sleep_until(until.min(Instant::now() + self.pause())).await;
        }
        self.received() != received
    }

    fn report(&self, report: fn(&(dyn Inbound + 'static), NodeId)) {
        // A connection that was replaced says nothing about the peer.
        let _notifications = self.peer.lock_notifications();
        if self.peer.link().is_some_and(|current| std::ptr::eq(&raw const *current, self.link)) {
            report(self.inbound, self.peer.id);
        }
    }

    fn pause(&self) -> Duration {
        PING_PAUSE + self.link.connection.rtt() * 2
    }

    fn received(&self) -> u64 {
        Traffic::of(self.link).received
    }
}

/// Returns the address at which the peer is known to listen on the connection's remote host.
fn listen_address(peer: &Peer, link: &Link) -> Option<SocketAddr> {
    let remote = link.connection.remote_address();
    let is_listen_address =
        link.dialled_by != peer.id || peer.listens_at(remote) || peer.is_named_with(remote.port());
    if is_listen_address { Some(remote) } else { peer.address_on(remote.ip()) }
}

/// Sends a packet that a live peer acknowledges. quinn offers no ping, so this opens a stream and abandons it.
pub(crate) fn ping(link: &Link) {
    // If no stream is available, requests are in flight and serve the same purpose.
    if let Some(Ok((mut send, _recv))) = link.connection.open_bi().now_or_never() {
        let _already_closed = send.reset(Code::Abandoned.number());
    }
}

/// Counts of datagrams received and of frames sent that require an acknowledgement.
struct Traffic {
    received: u64,
    sent: u64,
}

impl Traffic {
    fn of(link: &Link) -> Self {
        let stats = link.connection.stats();
        let frames = stats.frame_tx;
        Self {
            received: stats.udp_rx.datagrams,
            sent: frames.stream + frames.reset_stream + frames.ping + frames.immediate_ack,
        }
    }
}

/// Probes `address`. Returns `false` if the host does not reply within `max_wait`.
async fn port_is_closed(address: SocketAddr, max_wait: Duration) -> io::Result<bool> {
    let address = match address {
        SocketAddr::V6(v6) => v6.ip().to_ipv4_mapped().map_or(address, |ip| (ip, v6.port()).into()),
        SocketAddr::V4(_) => address,
    };
    let any: SocketAddr = if address.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { ([0_u16; 8], 0).into() };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(address).await?;
    socket.send(&PROBE).await?;
    match timeout(max_wait, socket.recv(&mut [0])).await {
        Ok(Err(err)) => match err.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Ok(true),
            _ => Err(err),
        },
        Ok(Ok(_)) | Err(_) => Ok(false),
    }
}
