//! The settings and sockets of the DNS listener.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    ops::RangeInclusive,
    time::Duration,
};

use super::{Context as _, Error, Result, Settings, listen::Reserved, protocols};
use crate::discovery::{Dns, Domain};

/// The minimum of `dns-max-stale`, in seconds.
const MIN_MAX_STALE: u64 = 2;

/// From the size that every client accepts to the largest datagram.
const UDP_BYTES: RangeInclusive<u16> = 512..=65_507;

pub(super) fn validate(settings: &Settings) -> Result {
    if settings.listen_dns.is_some_and(|address| address.port() == 0) {
        return Err(Error::new("listen-dns: give a port other than 0, because UDP and TCP share it"));
    }
    if !UDP_BYTES.contains(&settings.dns_max_udp_bytes) {
        return Err(Error::new(format!(
            "dns-max-udp-bytes: must be from {} to {}",
            UDP_BYTES.start(),
            UDP_BYTES.end()
        )));
    }
    domain(settings)?;
    max_stale(settings).map(drop)
}

fn domain(settings: &Settings) -> Result<Domain> {
    Domain::parse(&settings.dns_domain).context("dns-domain")
}

fn max_stale(settings: &Settings) -> Result<Duration> {
    match settings.dns_max_stale {
        seconds @ MIN_MAX_STALE.. => Ok(Duration::from_secs(seconds)),
        _ => Err(Error::new(format!(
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
    max_udp_bytes: u16,
}

impl ReservedDns {
    /// Returns `None` if DNS is off.
    pub(super) fn new(settings: &Settings) -> Result<Option<Self>> {
        let Some(address) = settings.listen_dns else { return Ok(None) };
        // While the node starts, a closed port makes resolvers try another node at once. A bound one would
        // make them wait.
        drop(UdpSocket::bind(address).context(cannot_listen(address))?);
        let tcp = Reserved::new("DNS", protocols::dns_url(settings).as_slice())?;
        Ok(Some(Self {
            address,
            tcp,
            domain: domain(settings)?,
            max_stale: max_stale(settings)?,
            max_udp_bytes: settings.dns_max_udp_bytes,
        }))
    }

    pub(super) fn listen(self) -> Result<Dns> {
        let Self { address, tcp, domain, max_stale, max_udp_bytes } = self;
        let udp = bind(address).context(cannot_listen(address))?;
        Ok(Dns { udp, tcp: tcp.listen(None)?.0, domain, max_stale, max_udp_bytes })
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
