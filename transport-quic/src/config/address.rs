//! Where a peer listens: an address, or a name that is looked up at each attempt to connect.

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use quorate_runtime_tokio::BoxFuture;
use tokio::{
    net::lookup_host,
    task::JoinHandle,
    time::{Instant, timeout_at},
};

/// Where a peer listens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerAddress {
    /// There.
    Socket(SocketAddr),
    /// Wherever the name says at the moment of dialling; all its addresses are tried, one after the other.
    Name {
        /// The host's name.
        host: String,
        /// The UDP port.
        port: u16,
    },
    /// At one of these: all that they mean is tried, in this order. For a peer that has several addresses, or of which it isn't
    /// known which one is the newest: whoever answers has to show that peer's certificate anyway.
    Any(Vec<PeerAddress>),
}

/// A text that is no address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not the address of a peer: IP:PORT, [IPv6]:PORT or NAME:PORT, with a port from 1 to 65535")]
pub struct PeerAddressError(pub String);

impl PeerAddress {
    /// Is there a name in it with this port?
    pub(crate) fn names_port(&self, port: u16) -> bool {
        self.parts().into_iter().any(|part| matches!(part, Self::Name { port: known, .. } if *known == port))
    }

    /// The single places and names in it, in order.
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
        // What isn't a name is left to nobody's guess; what is one, the resolver knows.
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

/// How names become addresses.
#[derive(Clone)]
pub struct Resolver(Arc<Lookup>);

type Lookup = dyn Fn(String, u16) -> BoxFuture<Found> + Send + Sync;

type Found = io::Result<Vec<SocketAddr>>;

impl Resolver {
    /// Asks `lookup`, with host and port, at each attempt to connect to a peer that is known by its name. Of each of a peer's
    /// names there is one question at a time; an answer that takes longer than
    /// [`Limits::dial_timeout`](crate::Limits::dial_timeout) is used when it comes, and what else is known of the peer is
    /// tried meanwhile.
    pub fn new<F, A>(lookup: F) -> Self
    where
        F: Fn(String, u16) -> A + Send + Sync + 'static,
        A: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        Self(Arc::new(move |host, port| Box::pin(lookup(host, port))))
    }
}

/// Asks the operating system.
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

/// The names of one peer that are being looked up. A system's resolver can't be interrupted: what takes its time goes on, and there is
/// never a second question about the same name.
#[derive(Debug, Default)]
pub(crate) struct Lookups(Vec<(PeerAddress, JoinHandle<Found>)>);

impl Lookups {
    /// All that a peer's address means now, in its order, as far as it is known after `patience`.
    ///
    /// # Errors
    /// If that is nothing, for a name can't be looked up.
    pub(crate) async fn resolve(
        &mut self,
        address: &PeerAddress,
        resolver: &Resolver,
        patience: Duration,
    ) -> Found {
        let (parts, until) = (address.parts(), Instant::now() + patience);
        self.0.retain(|(name, _)| parts.contains(&name));
        for part in &parts {
            if let PeerAddress::Name { host, port } = part
                && self.0.iter().all(|(name, _)| name != *part)
            {
                self.0.push(((*part).clone(), tokio::spawn((resolver.0)(host.clone(), *port))));
            }
        }
        let (mut places, mut failed) = (Vec::new(), None);
        for part in parts {
            let found = match part {
                PeerAddress::Socket(place) => Ok(vec![*place]),
                name @ (PeerAddress::Name { .. } | PeerAddress::Any(_)) => self.answer(name, until).await,
            };
            match found {
                Ok(found) => places.extend(found),
                Err(error) => failed = Some(error),
            }
        }
        // One that leads nowhere, or takes its time, doesn't keep the others from being tried.
        failed.filter(|_| places.is_empty()).map_or(Ok(places), Err)
    }

    async fn answer(&mut self, name: &PeerAddress, until: Instant) -> Found {
        // If it isn't there, the address has this name twice.
        let Some(at) = self.0.iter().position(|(asked, _)| asked == name) else { return Ok(Vec::new()) };
        let Ok(found) = timeout_at(until, &mut self.0[at].1).await else {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "its name takes too long to look up"));
        };
        self.0.swap_remove(at);
        found.map_err(io::Error::other)?
    }
}

/// The same place, however it is written: `::ffff:192.0.2.1` is `192.0.2.1`.
pub(crate) fn canonical(address: SocketAddr) -> (IpAddr, u16) {
    (address.ip().to_canonical(), address.port())
}

/// Those that a socket bound to `local` can reach; one on `[::]` reaches both families.
pub(crate) fn reachable(addresses: Vec<SocketAddr>, local: SocketAddr) -> Vec<SocketAddr> {
    let dual = local.is_ipv6() && local.ip().is_unspecified();
    let can = |address: &SocketAddr| dual || address.ip().to_canonical().is_ipv4() == local.is_ipv4();
    addresses.into_iter().filter(can).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_reads_back_what_it_writes() {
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
    async fn of_several_addresses_all_that_lead_somewhere_are_taken_in_order() {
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
        assert_eq!(resolve(&["slow:5"]).await.unwrap_err().to_string(), "its name takes too long to look up");
    }

    #[test]
    fn a_socket_reaches_its_own_family_and_an_open_one_both() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let all = vec![at("192.0.2.1:1"), at("[2001:db8::1]:1")];
        assert_eq!(reachable(all.clone(), at("127.0.0.1:9")), all[..1]);
        assert_eq!(reachable(all.clone(), at("[::1]:9")), all[1..]);
        assert_eq!(reachable(all.clone(), at("[::]:9")), all);
    }
}
