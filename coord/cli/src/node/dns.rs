//! The settings and sockets of the DNS listener.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use quorate_coord_server::discovery::{Dns, Domain};

use super::{listen::Reserved, protocols::ProtocolArgs};
use crate::{Failure, Result, failure::Context as _};

const DEFAULT_DOMAIN: &str = "quorate";

/// The default and the minimum of `dns-max-stale`, in seconds.
const DEFAULT_MAX_STALE: u64 = 3600;
const MIN_MAX_STALE: u64 = 2;

pub(super) fn validate(args: &ProtocolArgs) -> Result {
    if args.listen_dns.is_some_and(|address| address.port() == 0) {
        return Err(Failure::new("listen-dns: give a port other than 0, because UDP and TCP share it"));
    }
    domain(args)?;
    max_stale(args).map(drop)
}

fn domain(args: &ProtocolArgs) -> Result<Domain> {
    Domain::parse(args.dns_domain.as_deref().unwrap_or(DEFAULT_DOMAIN)).context("dns-domain")
}

fn max_stale(args: &ProtocolArgs) -> Result<Duration> {
    match args.dns_max_stale.unwrap_or(DEFAULT_MAX_STALE) {
        seconds @ MIN_MAX_STALE.. => Ok(Duration::from_secs(seconds)),
        _ => Err(Failure::new(format!(
            "dns-max-stale: must be at least {MIN_MAX_STALE} seconds, or DNS would fail during every election"
        ))),
    }
}

/// An address that is known to be free for DNS.
pub(super) struct ReservedDns {
    address: SocketAddr,
    tcp: Reserved,
    domain: Domain,
    max_stale: Duration,
}

impl ReservedDns {
    /// Returns `None` if DNS is off.
    pub(super) fn new(args: &ProtocolArgs) -> Result<Option<Self>> {
        let Some(address) = args.listen_dns else { return Ok(None) };
        // While the node starts, a closed port makes resolvers try another node at once. A bound one would
        // make them wait.
        drop(UdpSocket::bind(address).context(cannot_listen(address))?);
        let tcp = Reserved::new("DNS", args.dns_url().as_slice())?;
        Ok(Some(Self { address, tcp, domain: domain(args)?, max_stale: max_stale(args)? }))
    }

    pub(super) fn listen(self) -> Result<Dns> {
        let Self { address, tcp, domain, max_stale } = self;
        let udp = bind(address).context(cannot_listen(address))?;
        Ok(Dns { udp, tcp: tcp.listen(None)?.0, domain, max_stale })
    }
}

fn bind(address: SocketAddr) -> io::Result<tokio::net::UdpSocket> {
    let socket = UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;
    socket.try_into()
}

fn cannot_listen(address: SocketAddr) -> String {
    format!("can't listen for DNS on UDP {address}")
}
