//! Peer addresses, as people type them.

use std::{cmp::Ordering, fmt};

use quorate_transport_quic::PeerAddress;

use crate::{members::Record, settings::is_blank};

/// Bounds the size of a status message and the number of concurrent probes.
pub(super) const MAX_PEERS: usize = 64;

/// A `host:port` in canonical form, with a scheme that is kept for the member list but never compared.
#[derive(Clone, Debug)]
pub(crate) struct Address {
    url: String,
    /// The offset of `host:port` in `url`.
    host_at: usize,
    parsed: PeerAddress,
}

impl Address {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim_matches(is_blank).trim_end_matches('/').to_ascii_lowercase();
        let (scheme, rest) = text.split_once("://").unwrap_or(("quic", &text));
        if !matches!(scheme, "quic" | "http" | "https") {
            return Err(format!("{text:?} has an unknown scheme: write HOST:PORT"));
        }

        let parsed = rest.parse::<PeerAddress>().map_err(|error| error.to_string())?;
        if matches!(parsed, PeerAddress::Socket(address) if address.ip().is_unspecified()) {
            return Err(format!("peers cannot connect to {parsed}: give this machine's name or IP address"));
        }

        let url = format!("{scheme}://{parsed}");
        let host_at = scheme.len() + "://".len();
        Ok(Self { url, host_at, parsed })
    }

    /// Parses items that may themselves be lists. The result is sorted and has no duplicates.
    pub(crate) fn parse_list(items: &[String]) -> Result<Vec<Self>, String> {
        let items = items.iter().flat_map(|item| item.split(|c| c == ',' || is_blank(c)));
        let mut all =
            items.filter(|item| !item.is_empty()).map(Self::parse).collect::<Result<Vec<_>, _>>()?;
        all.sort();
        all.dedup();

        if all.len() > MAX_PEERS {
            return Err(format!("{} addresses are listed, and the limit is {MAX_PEERS}", all.len()));
        }
        Ok(all)
    }

    /// Returns a member's valid addresses.
    pub(crate) fn all_of(record: &Record) -> impl Iterator<Item = Self> {
        record.peer_urls.iter().filter_map(|url| Self::parse(url).ok())
    }

    /// Returns whether `record` has this address.
    pub(crate) fn belongs_to(&self, record: &Record) -> bool {
        Self::all_of(record).any(|address| address == *self)
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn host_port(&self) -> &str {
        &self.url[self.host_at..]
    }

    pub(crate) const fn parsed(&self) -> &PeerAddress {
        &self.parsed
    }
}

impl PartialEq for Address {
    fn eq(&self, other: &Self) -> bool {
        self.host_port() == other.host_port()
    }
}

impl Eq for Address {}

impl PartialOrd for Address {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Address {
    fn cmp(&self, other: &Self) -> Ordering {
        self.host_port().cmp(other.host_port())
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.host_port())
    }
}

#[cfg(test)]
mod tests {
    use super::Address;

    #[test]
    fn spellings_of_one_list_are_equal() {
        let list = |text: &str| Address::parse_list(&[text.to_owned()]);
        let plain = list("[::1]:3,a:1,b:2").unwrap();
        assert_eq!(list("\u{feff}B:2 , HTTPS://a:1/,[0:0::1]:3,\r\na:1,").unwrap(), plain);
        for (wrong, why) in [("a", "NAME:PORT"), ("0.0.0.0:1", "cannot connect"), ("ftp://a:1", "scheme")] {
            assert!(list(wrong).unwrap_err().contains(why), "{wrong}");
        }
        let many: Vec<String> = (1..=65).map(|port| format!("a:{port}")).collect();
        assert!(Address::parse_list(&many).unwrap_err().contains("limit is 64"));
    }
}
