//! Peer addresses and name resolution.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use quorate_runtime_tokio::BoxFuture;
use rustls::pki_types::ServerName;
use tokio::{
    net::lookup_host,
    task::JoinHandle,
    time::{Instant, timeout_at},
};

/// The address at which a peer listens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerAddress {
    /// A fixed socket address.
    Socket(SocketAddr),
    /// A host name, resolved at each connection attempt. Its addresses are tried in turn.
    Name {
        /// The host name.
        host: String,
        /// The UDP port.
        port: u16,
    },
    /// Alternatives, tried in order. Use this if a peer has several addresses or the current one is unknown.
    /// A wrong alternative is harmless, because the node that answers must identify itself as the peer.
    Any(Vec<PeerAddress>),
}

/// The error returned when a string is not a valid [`PeerAddress`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not the address of a peer: IP:PORT, [IPv6]:PORT or NAME:PORT, with a port from 1 to 65535")]
pub struct PeerAddressError(pub String);

impl PeerAddress {
    /// Returns whether the address includes a host name with this port.
    pub(crate) fn names_port(&self, port: u16) -> bool {
        self.parts().into_iter().any(|part| matches!(part, Self::Name { port: known, .. } if *known == port))
    }

    /// Returns the host names and IP addresses, for verifying a host certificate.
    pub(crate) fn hosts(&self) -> Vec<ServerName<'static>> {
        let host = |part: &Self| match part {
            Self::Socket(address) => Some(address.ip().to_canonical().into()),
            // Certificates list names without the trailing dot.
            Self::Name { host, .. } => host.trim_end_matches('.').to_owned().try_into().ok(),
            Self::Any(_) => None,
        };
        self.parts().into_iter().filter_map(host).collect()
    }

    /// Flattens the address into socket addresses and host names, in order.
    fn parts(&self) -> Vec<&Self> {
        match self {
            Self::Socket(_) | Self::Name { .. } => vec![self],
            Self::Any(all) => all.iter().flat_map(Self::parts).collect(),
        }
    }
}

impl From<SocketAddr> for PeerAddress {
    fn from(address: SocketAddr) -> Self {
        Self::Socket(address)
    }
}

impl FromStr for PeerAddress {
    type Err = PeerAddressError;

    fn from_str(text: &str) -> Result<Self, PeerAddressError> {
        let wrong = || PeerAddressError(text.into());
        if let Ok(address) = text.parse::<SocketAddr>() {
            return if address.port() == 0 { Err(wrong()) } else { Ok(Self::Socket(address)) };
        }
        let (host, port) = text.rsplit_once(':').ok_or_else(wrong)?;
        // Reject what cannot be a host name, and leave further validation to the resolver.
        let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        let port = port.parse().ok().filter(|&port| port > 0).ok_or_else(wrong)?;
        if host.is_empty() || host.len() > 253 || !host.chars().all(is_name) || host.parse::<IpAddr>().is_ok()
        {
            return Err(wrong());
        }
        Ok(Self::Name { host: host.into(), port })
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(address) => write!(f, "{address}"),
            Self::Name { host, port } => write!(f, "{host}:{port}"),
            Self::Any(all) => {
                let all: Vec<String> = all.iter().map(ToString::to_string).collect();
                f.write_str(&all.join(" or "))
            }
        }
    }
}

/// Resolves host names to socket addresses.
#[derive(Clone)]
pub struct Resolver(Arc<Lookup>);

type Lookup = dyn Fn(String, u16) -> BoxFuture<Found> + Send + Sync;

type Found = io::Result<Vec<SocketAddr>>;

impl Resolver {
    /// Creates a resolver that calls `lookup` with the host and port at each attempt to connect to a named
    /// peer.
    ///
    /// At most one lookup runs per name of a peer. If it takes longer than
    /// [`Limits::dial_timeout`](crate::Limits::dial_timeout), the peer's other addresses are tried and the
    /// result is used once it arrives.
    pub fn new<F, A>(lookup: F) -> Self
    where
        F: Fn(String, u16) -> A + Send + Sync + 'static,
        A: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        Self(Arc::new(move |host, port| Box::pin(lookup(host, port))))
    }
}

/// Uses the operating system's resolver.
impl Default for Resolver {
    fn default() -> Self {
        Self::new(|host, port| async move { Ok(lookup_host((host.as_str(), port)).await?.collect()) })
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver").finish_non_exhaustive()
    }
}

/// The running lookups for one peer. A system resolver cannot be cancelled, so a slow lookup keeps running
/// and is not started a second time.
#[derive(Debug, Default)]
pub(crate) struct Lookups(Vec<(PeerAddress, JoinHandle<Found>)>);

impl Lookups {
    /// Returns, in order, the socket addresses that `address` resolves to within `max_wait`.
    ///
    /// # Errors
    /// If a lookup fails and no other address is found.
    pub(crate) async fn resolve(
        &mut self,
        address: &PeerAddress,
        resolver: &Resolver,
        max_wait: Duration,
    ) -> Found {
        let (parts, until) = (address.parts(), Instant::now() + max_wait);
        self.0.retain(|(name, _)| parts.contains(&name));
        for part in &parts {
            if let PeerAddress::Name { host, port } = part
                && self.0.iter().all(|(name, _)| name != *part)
            {
                self.0.push(((*part).clone(), tokio::spawn((resolver.0)(host.clone(), *port))));
            }
        }
        let (mut addresses, mut failed) = (Vec::new(), None);
        for part in parts {
            let found = match part {
                PeerAddress::Socket(address) => Ok(vec![*address]),
                name @ (PeerAddress::Name { .. } | PeerAddress::Any(_)) => self.answer(name, until).await,
            };
            match found {
                Ok(found) => addresses.extend(found),
                Err(error) => failed = Some(error),
            }
        }
        // A failed or slow lookup does not prevent trying the other addresses.
        failed.filter(|_| addresses.is_empty()).map_or(Ok(addresses), Err)
    }

    async fn answer(&mut self, name: &PeerAddress, until: Instant) -> Found {
        // The lookup is missing only if the name occurs twice in the address.
        let Some(at) = self.0.iter().position(|(asked, _)| asked == name) else { return Ok(Vec::new()) };
        let Ok(found) = timeout_at(until, &mut self.0[at].1).await else {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "host name lookup timed out"));
        };
        self.0.swap_remove(at);
        found.map_err(io::Error::other)?
    }
}

/// Normalizes an address for comparison: `::ffff:192.0.2.1` becomes `192.0.2.1`.
pub(crate) fn canonical(address: SocketAddr) -> (IpAddr, u16) {
    (address.ip().to_canonical(), address.port())
}

/// Keeps the addresses that a socket bound to `local` can reach. `[::]` reaches both families.
pub(crate) fn reachable(addresses: Vec<SocketAddr>, local: SocketAddr) -> Vec<SocketAddr> {
    let dual = local.is_ipv6() && local.ip().is_unspecified();
    let can = |address: &SocketAddr| dual || address.ip().to_canonical().is_ipv4() == local.is_ipv4();
    addresses.into_iter().filter(can).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip() {
        for text in ["192.0.2.1:4000", "[2001:db8::1]:4000", "node-3.example.org:1", "localhost:65535"] {
            let address: PeerAddress = text.parse().unwrap();
            assert_eq!(address.to_string(), text);
            assert_eq!(matches!(address, PeerAddress::Name { .. }), text.starts_with(['n', 'l']));
        }
        for text in [
            "",
            "host",
            ":1",
            "host:",
            "host:0",
            "host:65536",
            "1.2.3.4:0",
            "::1:5",
            "a b:1",
            "http://h:1",
            "1.2.3.4",
        ] {
            assert_eq!(text.parse::<PeerAddress>(), Err(PeerAddressError(text.into())), "{text}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn resolvable_addresses_are_returned_in_order() {
        let resolver = Resolver::new(|host, port| async move {
            if host == "slow" {
                std::future::pending::<()>().await;
            }
            let last = host.strip_prefix('n').and_then(|n| n.parse().ok());
            let last: u8 = last.ok_or_else(|| io::Error::other("no such name"))?;
            Ok(vec![SocketAddr::from(([192, 0, 2, last], port))])
        });
        let any = |texts: &[&str]| PeerAddress::Any(texts.iter().map(|text| text.parse().unwrap()).collect());
        let resolve = async |texts: &[&str]| {
            Lookups::default().resolve(&any(texts), &resolver, Duration::from_secs(2)).await
        };
        let found = resolve(&["slow:5", "n2:5", "gone:5", "192.0.2.1:4"]).await.unwrap();
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(found, ["192.0.2.2:5", "192.0.2.1:4"]);
        assert_eq!(any(&["n2:5", "192.0.2.1:4"]).to_string(), "n2:5 or 192.0.2.1:4");
        assert_eq!(resolve(&["gone:5"]).await.unwrap_err().to_string(), "no such name");
        assert_eq!(resolve(&["slow:5"]).await.unwrap_err().to_string(), "host name lookup timed out");
    }

    #[test]
    fn only_a_dual_stack_socket_reaches_both_families() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let all = vec![at("192.0.2.1:1"), at("[2001:db8::1]:1")];
        assert_eq!(reachable(all.clone(), at("127.0.0.1:9")), all[..1]);
        assert_eq!(reachable(all.clone(), at("[::1]:9")), all[1..]);
        assert_eq!(reachable(all.clone(), at("[::]:9")), all);
    }
}
