//! Parsers for the values of flags, environment variables and settings.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::builder::{PathBufValueParser, TypedValueParser};
use quorate_coord_api::support::input;
use quorate_coord_client::Endpoint;
use quorate_transport_quic::PeerAddress;

/// The items in one occurrence of a flag. The alias keeps clap from reading `Vec<Vec<T>>` as grouped values.
pub(crate) type List<T> = Vec<T>;

/// Parses a list of endpoints.
pub(crate) fn endpoints(text: &str) -> Result<List<Endpoint>, String> {
    let all: Result<Vec<Endpoint>, _> = input::items(text).map(str::parse).collect();
    not_empty(all.map_err(|error| error.to_string())?, "HOST:PORT")
}

/// Parses a list of `ID=HOST:PORT`.
pub(crate) fn peers(text: &str) -> Result<List<(u64, String)>, String> {
    by_id(text, peer)
}

/// Parses a list of `ID=URL`.
pub(crate) fn client_urls(text: &str) -> Result<List<(u64, String)>, String> {
    by_id(text, |url| url.parse::<Endpoint>().map(|_| input::url(url)).map_err(|error| error.to_string()))
}

/// Parses a peer's address or URL, and returns its URL.
pub(crate) fn peer_url(text: &str) -> Result<String, String> {
    let address = peer(text)?;
    Ok(if text.contains("://") { input::url(text) } else { format!("quic://{address}") })
}

/// Parses a list of what [`peer_url`] accepts.
pub(crate) fn peer_urls(text: &str) -> Result<List<String>, String> {
    not_empty(input::items(text).map(peer_url).collect::<Result<_, _>>()?, "HOST:PORT")
}

/// Returns the `HOST:PORT` of a peer URL.
pub(crate) fn without_scheme(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_scheme, address)| address)
}

/// Parses a list of client URLs to advertise.
pub(crate) fn advertised_urls(text: &str) -> Result<List<String>, String> {
    let advertised = |item: &str| {
        let url = input::url(item);
        match url.split_once("://") {
            Some(("unix" | "unixs", path)) if !path.is_empty() => Ok(url),
            Some(_) => item.parse::<Endpoint>().map(|_| url).map_err(|error| error.to_string()),
            None => Err(format!("{item:?} is not a URL such as http://HOST:PORT")),
        }
    };
    not_empty(input::items(text).map(advertised).collect::<Result<_, _>>()?, "URL")
}

/// Parses host names, of which one may be `*`.
pub(crate) fn hosts(text: &str) -> Result<List<String>, String> {
    let host = |item: &str| match without_scheme(item).trim_end_matches('/').parse::<http::uri::Authority>() {
        Ok(authority) if item == "*" || !item.contains(['*', '@']) => Ok(authority.host().to_owned()),
        _ => Err(format!("{item:?} is not a host name; give each name in full, or * for any")),
    };
    quorate_coord_api::support::input::items(text).map(host).collect()
}

/// Parses a duration with units, such as `1m30s`, of up to 100 years.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(input::trim(text)) {
        Ok(time) if time.as_secs() <= 100 * 365 * 86_400 => Ok(time),
        Ok(_) => Err("the duration is too long".to_owned()),
        Err(why) => Err(format!("expected a duration such as 500ms, 5s or 1m30s: {why}")),
    }
}

/// Parses a duration in which a bare number means milliseconds, as in etcd's timer flags.
pub(crate) fn milliseconds(text: &str) -> Result<Duration, String> {
    input::trim(text).parse().map(Duration::from_millis).or_else(|_| duration(text))
}

fn by_id(text: &str, value: fn(&str) -> Result<String, String>) -> Result<List<(u64, String)>, String> {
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

fn not_empty<T>(list: List<T>, form: &str) -> Result<List<T>, String> {
    if list.is_empty() { Err(format!("the list is empty: give at least one {form}")) } else { Ok(list) }
}

/// Parses a peer's `HOST:PORT`, or its URL as `quorate member` takes it, and returns `HOST:PORT`.
pub(crate) fn peer(text: &str) -> Result<String, String> {
    let url = input::url(text);
    let address = match url.split_once("://") {
        Some(("quic" | "http" | "https", address)) => address,
        _ => &url,
    };
    address.parse::<PeerAddress>().map_err(|error| error.to_string())?;
    Ok(address.to_owned())
}

/// Parses an address to listen on. A scheme is refused because it would not decide whether TLS is used.
pub(crate) fn listen_address(text: &str) -> Result<SocketAddr, String> {
    input::trim(text).parse().map_err(|_| {
        let cause = if text.contains("://") { "without a scheme" } else { "with a numeric IP address" };
        format!("invalid socket address: expected IP:PORT or [IPv6]:PORT, {cause}")
    })
}

/// Parses the path of a file to read. If no such file exists, whitespace around the path is dropped, such as
/// the carriage return that an environment file with CRLF line endings leaves.
pub(crate) fn existing_file() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| match path.to_str().map(input::trim).map(Path::new) {
        Some(trimmed) if !path.exists() && trimmed.exists() => trimmed.to_owned(),
        _ => path,
    })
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
