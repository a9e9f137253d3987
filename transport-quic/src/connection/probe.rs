//! Quickly detects that a peer's process has exited while its host is up, from an ICMP "port unreachable"
//! reply.
//!
//! The operating system reports that only to a connected socket, and the QUIC socket is not connected. When
//! an acknowledgement is overdue, a one-byte datagram is therefore sent from a connected socket. An open port
//! ignores it.
//!
//! Only ports on which the peer is known to listen are probed. Another source port may belong to a NAT that
//! admits only the address the peer sends to, and would be reported as closed although the peer is alive.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::UdpSocket,
    time::{MissedTickBehavior, interval, timeout},
};
use tracing::{debug, info};

use crate::{
    peer::{Link, Peer},
    protocol::code::Code,
};

/// The number of consecutive checks for which an acknowledgement must be outstanding.
const MISSED_CHECKS: u32 = 2;

/// Not a valid QUIC packet, whose first byte always has bit 0x40 set.
const PROBE: [u8; 1] = [0];

/// Runs for the lifetime of the connection.
pub(crate) async fn watch(peer: Arc<Peer>, link: Arc<Link>, keep_alive: Duration) {
    let period = (keep_alive / 4).clamp(Duration::from_millis(20), Duration::from_millis(250));
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before = Traffic::of(&link);
    let mut missed = 0;
    loop {
        ticks.tick().await;
        let now = Traffic::of(&link);
        if now.received != before.received {
            (before, missed) = (now, 0);
        } else if now.sent != before.sent {
            missed += 1;
        }
        let late = period * missed > link.connection.rtt() * 4;
        if missed < MISSED_CHECKS || !late {
            continue;
        }
        let address = link.connection.remote_address();
        let is_listen_address = link.dialled_by != peer.id || peer.listens_at(address);
        if !is_listen_address && !peer.is_named_with(address.port()) {
            continue;
        }
        match port_is_closed(address, period).await {
            Ok(true) => {
                peer.found_ended.add(1);
                info!(peer = %peer.id, from = %address, "the peer's process has ended: its port is closed");
                link.connection.close(Code::Abandoned.number(), b"the port is closed");
                return;
            }
            Ok(false) => {}
            Err(err) => debug!(peer = %peer.id, %address, "can't tell whether the port is closed: {err}"),
        }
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
        Self { received: stats.udp_rx.datagrams, sent: stats.frame_tx.stream + stats.frame_tx.ping }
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
