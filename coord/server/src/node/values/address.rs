//! Addresses, URLs and lists of them.

use quorate_coord_api::support::{endpoint::Parts, input};
use quorate_transport_quic::PeerAddress;

/// Parses a list of `ID=HOST:PORT`.
pub(in crate::node) fn peers(text: &str) -> Result<Vec<(u64, String)>, String> {
    by_id(text, peer)
}

/// Parses a list of `ID=URL`.
pub(in crate::node) fn client_urls(text: &str) -> Result<Vec<(u64, String)>, String> {
    by_id(text, |url| url.parse::<Parts>().map(|_| input::url(url)))
}

/// Parses a peer's address or URL, and returns its URL.
pub fn peer_url(text: &str) -> Result<String, String> {
    let address = peer(text)?;
    Ok(if text.contains("://") { input::url(text) } else { format!("quic://{address}") })
}

/// Parses a list of what [`peer_url`] accepts.
pub fn peer_urls(text: &str) -> Result<Vec<String>, String> {
    not_empty(input::items(text).map(peer_url).collect::<Result<_, _>>()?, "HOST:PORT")
}

/// Returns the `HOST:PORT` of a peer URL.
#[must_use]
pub fn without_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_scheme, address)| address)
}

/// Parses a list of client URLs to advertise.
pub fn advertised_urls(text: &str) -> Result<Vec<String>, String> {
    let advertised = |item: &str| {
        let url = input::url(item);
        match url.split_once("://") {
            Some(("unix" | "unixs", path)) if !path.is_empty() => Ok(url),
            Some(_) => item.parse::<Parts>().map(|_| url),
            None => Err(format!("{item:?} is not a URL such as http://HOST:PORT")),
        }
    };
    not_empty(input::items(text).map(advertised).collect::<Result<_, _>>()?, "URL")
}

/// Parses host names, of which one may be `*`.
pub fn hosts(text: &str) -> Result<Vec<String>, String> {
    let host = |item: &str| match without_scheme(item).trim_end_matches('/').parse::<http::uri::Authority>() {
        Ok(authority) if item == "*" || !(item.contains(['*', '@']) || item.starts_with('.')) => {
            Ok(authority.host().to_owned())
        }
        _ => Err(format!("{item:?} is not a host name; give each name in full, or * for any")),
    };
    input::items(text).map(host).collect()
}

fn by_id(text: &str, value: fn(&str) -> Result<String, String>) -> Result<Vec<(u64, String)>, String> {
    let pair = |item: &str| {
        let (id, rest) = item.split_once('=').ok_or_else(|| format!("{item:?} has no =: expected ID=…"))?;
        match id.parse() {
            Ok(0) | Err(_) => Err(format!("{id:?} is not a node id")),
            Ok(id) => Ok((id, value(rest)?)),
        }
    };
    let text = text.split('=').map(input::trim).collect::<Vec<_>>().join("=");
    not_empty(input::items(&text).map(pair).collect::<Result<_, _>>()?, "ID=…")
}

fn not_empty<T>(list: Vec<T>, form: &str) -> Result<Vec<T>, String> {
    if list.is_empty() { Err(format!("the list is empty: give at least one {form}")) } else { Ok(list) }
}

/// Parses a peer's `HOST:PORT`, or its URL as `quorate member` takes it, and returns `HOST:PORT`.
pub fn peer(text: &str) -> Result<String, String> {
    let url = input::url(text);
    let address = match url.split_once("://") {
        Some(("quic" | "http" | "https", address)) => address,
        _ => &url,
    };
    address.parse::<PeerAddress>().map_err(|error| error.to_string())?;
    Ok(address.to_owned())
}

/// Parses the address at which Redis clients reach a node.
pub(in crate::node) fn host_and_port(text: &str) -> Result<String, String> {
    peer(text)
        .map_err(|_| "expected IP:PORT, [IPv6]:PORT or NAME:PORT, with a port from 1 to 65535".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_by_id_may_have_spaces_and_urls() {
        let pairs = |a: &str, b: &str| Ok(vec![(2, a.to_owned()), (3, b.to_owned())]);
        assert_eq!(peers(" 2 = a:1 , 3=QUIC://[::1]:2/,"), pairs("a:1", "[::1]:2"));
        assert_eq!(client_urls("2=HTTP://a:1/ 3=b:2"), pairs("http://a:1", "b:2"));
        assert!(peers(",").unwrap_err().starts_with("the list is empty"));
        assert!(peers("2=ftp://a:1").unwrap_err().contains("is not the address of a peer"));
    }
}
