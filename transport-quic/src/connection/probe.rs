//! Detects that a peer's process has ended while its host is up, from an ICMP "port unreachable" error.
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
use tokio::{
    net::UdpSocket,
    time::{MissedTickBehavior, interval, sleep, timeout},
};
use tracing::{debug, info};

use crate::{
    peer::{Link, Peer},
    protocol::code::Code,
    state::Shared,
};

/// The number of consecutive checks for which an acknowledgement must be outstanding.
const MISSED_CHECKS: u32 = 2;

/// The time for the peer's last packets to be processed, since an error can overtake them.
const SETTLE: Duration = Duration::from_millis(2);

/// How long the peer must then be silent, in addition to a round trip. A firewall's errors look like those of a closed
/// port, but a live peer acknowledges within 5 ms.
const SILENCE: Duration = Duration::from_millis(6);

/// Not a valid QUIC packet, whose first byte always has bit 0x40 set.
const PROBE: [u8; 1] = [0];

/// Runs for the lifetime of the connection, and closes it if the peer's process ends.
pub(crate) async fn watch(shared: Arc<Shared>, peer: Arc<Peer>, link: Arc<Link>) {
    let period = (shared.limits.keep_alive / 4).clamp(Duration::from_millis(20), Duration::from_millis(250));
    let bounced = shared.listener.sockets.bounces.watch(link.connection.remote_address());
    loop {
        tokio::select! {
            () = bounced.notified() => {}
            () = probe_until_closed(&peer, &link, period) => {}
        }
        if let Some(address) = listen_address(&peer, &link)
            && stays_silent(&link).await
        {
            peer.found_ended.add(1);
            link.peer_ended.store(true, Relaxed);
            info!(peer = %peer.id, from = %address, "the peer's process has ended: its port is closed");
            return link.connection.close(Code::Abandoned.number(), b"the port is closed");
        }
    }
}

async fn probe_until_closed(peer: &Peer, link: &Link, period: Duration) {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before = Traffic::of(link);
    let mut missed = 0;
    loop {
        ticks.tick().await;
        let now = Traffic::of(link);
        if now.received != before.received {
            (before, missed) = (now, 0);
        } else if now.sent != before.sent {
            missed += 1;
        }
        let is_overdue = missed >= MISSED_CHECKS && period * missed > link.connection.rtt() * 4;
        let Some(address) = listen_address(peer, link).filter(|_| is_overdue) else { continue };
        match port_is_closed(address, period).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(err) => debug!(peer = %peer.id, %address, "can't tell whether the port is closed: {err}"),
        }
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

async fn stays_silent(link: &Link) -> bool {
    sleep(SETTLE).await;
    let before = Traffic::of(link).received;
    ping(link);
    sleep(SILENCE + link.connection.rtt()).await;
    Traffic::of(link).received == before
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
