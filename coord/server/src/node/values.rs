//! Parsers for the values of flags, environment variables and settings.
#![allow(clippy::missing_errors_doc, reason = "each error says what was expected")]

use std::{
    net::SocketAddr,
    num::ParseIntError,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use quorate_coord_api::support::{endpoint::Parts, input};
use quorate_transport_quic::PeerAddress;

use super::settings::{LogFormat, MAX_THREADS};

pub(super) fn text(text: &str) -> Result<String, String> {
    Some(input::trim(text).to_owned()).filter(|text| !text.is_empty()).ok_or_else(|| "it is empty".to_owned())
}

#[expect(clippy::unnecessary_wraps, reason = "every parser has this signature")]
pub(super) fn exact(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

/// Drops whitespace around a path if only the rest exists, as after an environment file with CRLF line endings.
#[must_use]
pub fn existing_file(path: PathBuf) -> PathBuf {
    match path.to_str().map(input::trim).map(Path::new) {
        Some(trimmed) if !path.exists() && trimmed.exists() => trimmed.to_owned(),
        _ => path,
    }
}

pub(super) fn number<T: FromStr<Err = ParseIntError>>(text: &str) -> Result<T, String> {
    input::trim(text).parse().map_err(|error| format!("expected a whole number, without a unit: {error}"))
}

/// Parses a number from 1.
pub fn positive(text: &str) -> Result<usize, String> {
    Some(number(text)?).filter(|count| *count > 0).ok_or_else(|| "it must be at least 1".to_owned())
}

pub(super) fn node_id(text: &str) -> Result<u64, String> {
    Some(number(text)?).filter(|id| *id > 0).ok_or_else(|| "node ids start at 1".to_owned())
}

pub(super) fn threads(text: &str) -> Result<u16, String> {
    match number::<u64>(text)? {
        threads if (1..=MAX_THREADS.into()).contains(&threads) => Ok(threads as u16),
        threads => Err(format!("threads must be from 1 to {MAX_THREADS}, not {threads}")),
    }
}

/// Parses the size of a recording.
pub fn record_bytes(text: &str) -> Result<u64, String> {
    Some(number(text)?)
        .filter(|bytes| *bytes >= 64 << 10)
        .ok_or_else(|| "it must be at least 65536".to_owned())
}

pub(super) fn log_format(text: &str) -> Result<LogFormat, String> {
    match input::trim(text) {
        "text" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("expected text or json".to_owned()),
    }
}

/// Parses the time between backups, whose file names have a resolution of one second.
pub fn backup_interval(text: &str) -> Result<Duration, String> {
    let interval = humantime::parse_duration(input::trim(text)).ok();
    let interval = interval.filter(|time| (1..=366 * 86_400).contains(&time.as_secs()));
    interval.ok_or_else(|| "expected a time from 1s to 366d with a unit, such as 30m or 6h".to_owned())
}

/// Parses a list of `ID=HOST:PORT`.
pub(super) fn peers(text: &str) -> Result<Vec<(u64, String)>, String> {
    by_id(text, peer)
}

/// Parses a list of `ID=URL`.
pub(super) fn client_urls(text: &str) -> Result<Vec<(u64, String)>, String> {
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
        Ok(authority) if item == "*" || !item.contains(['*', '@']) => Ok(authority.host().to_owned()),
        _ => Err(format!("{item:?} is not a host name; give each name in full, or * for any")),
    };
    input::items(text).map(host).collect()
}

/// Parses a duration with units, such as `1m30s`, of up to 100 years.
pub fn duration(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(input::trim(text)) {
        Ok(time) if time.as_secs() <= 100 * 365 * 86_400 => Ok(time),
        Ok(_) => Err("the duration is too long".to_owned()),
        Err(why) => Err(format!("expected a duration such as 500ms, 5s or 1m30s: {why}")),
    }
}

/// Parses a duration in which a bare number means milliseconds, as in etcd's timer flags.
pub fn milliseconds(text: &str) -> Result<Duration, String> {
    input::trim(text).parse().map(Duration::from_millis).or_else(|_| duration(text))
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
pub(super) fn host_and_port(text: &str) -> Result<String, String> {
    peer(text)
        .map_err(|_| "expected IP:PORT, [IPv6]:PORT or NAME:PORT, with a port from 1 to 65535".to_owned())
}

/// Parses an address to listen on. A scheme is refused because it would not decide whether TLS is used.
pub(super) fn listen_address(text: &str) -> Result<SocketAddr, String> {
    input::trim(text).parse().map_err(|_| {
        let cause = if text.contains("://") { "without a scheme" } else { "with a numeric IP address" };
        format!("invalid socket address: expected IP:PORT or [IPv6]:PORT, {cause}")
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
