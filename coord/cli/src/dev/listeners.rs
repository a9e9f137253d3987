//! A development node's SQS, Redis and DNS listeners.
//!
//! They are passed as flags and chosen at each start of the node, so a port in use turns off only its listener.

use std::net::{SocketAddr, UdpSocket};

use tokio::net::TcpSocket;

/// The address of each listener that is on.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Listeners {
    pub(crate) sqs: Option<SocketAddr>,
    pub(crate) resp: Option<SocketAddr>,
    pub(crate) dns: Option<SocketAddr>,
}

impl Listeners {
    /// Chooses the ports that follow the node's metrics port. Also returns a notice for each that is in use.
    pub(crate) fn choose(client: SocketAddr, dns: bool) -> (Self, Vec<String>) {
        let mut notices = Vec::new();
        let mut choose = |what, is_wanted: bool, offset: u16, udp: bool| {
            let port = u32::from(client.port()) + u32::from(offset);
            let address = u16::try_from(port).ok().map(|port| SocketAddr::new(client.ip(), port));
            let is_usable = |at: &SocketAddr| is_free(*at) && (!udp || UdpSocket::bind(at).is_ok());
            let address = is_wanted.then_some(address)?.filter(is_usable);
            if address.is_none() {
                notices.push(format!("{what} is off because port {port} is not free; see --base-port"));
            }
            address
        };
        let listeners = Self {
            sqs: choose("SQS", cfg!(feature = "queue"), 3, false),
            resp: choose("Redis", cfg!(feature = "stream"), 4, false),
            dns: choose("DNS", dns, 5, true),
        };
        (listeners, notices)
    }

    /// Returns the flags for `quorate serve`.
    pub(crate) fn flags(self) -> impl Iterator<Item = String> {
        let all = [("sqs", self.sqs), ("resp", self.resp), ("dns", self.dns)];
        all.into_iter().filter_map(|(name, address)| Some(format!("--listen-{name}={}", address?)))
    }
}

/// The probe does not listen, so it blocks no node even while a process that is being spawned has a copy of it.
fn is_free(address: SocketAddr) -> bool {
    TcpSocket::new_v4().is_ok_and(|socket| socket.set_reuseaddr(true).is_ok() && socket.bind(address).is_ok())
}
