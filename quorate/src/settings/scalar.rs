//! Quotes, switches, numbers and addresses.

use std::{net::SocketAddr, num::ParseIntError, str::FromStr};

/// Removes surrounding whitespace and byte order marks.
pub(crate) fn trim(text: &str) -> &str {
    text.trim_matches(is_blank)
}

pub(crate) fn is_blank(c: char) -> bool {
    c.is_whitespace() || c == '\u{feff}'
}

/// Removes a pair of quotes around a whole value. `docker run --env-file` and Kubernetes pass them on.
#[must_use]
pub fn unquote(text: &str) -> &str {
    let inside = |quote: char| {
        let inner = trim(text).strip_prefix(quote)?.strip_suffix(quote)?;
        (!inner.contains(quote)).then_some(inner)
    };
    inside('"').or_else(|| inside('\'')).unwrap_or(text)
}

/// Fails if a value ends in a comment. In an environment file, systemd and Docker make it part of the value.
pub fn refuse_comment(text: &str) -> Result<(), String> {
    let has_comment = text.split_whitespace().skip(1).any(|word| word == "#");
    if has_comment {
        return Err("it ends in a comment: move that to a line of its own".to_owned());
    }
    Ok(())
}

/// Parses `true` or `false`, and their synonyms in Go and YAML.
pub fn boolean(text: &str) -> Result<bool, String> {
    match trim(text).to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Parses a cluster's id.
pub fn cluster_id(text: &str) -> Result<u64, String> {
    let text = trim(text);
    let has_digits = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    match u64::from_str_radix(text, 16) {
        Ok(id) if has_digits && id > 0 => Ok(id),
        _ => Err(format!("\"{text}\" is not a cluster id: 16 hexadecimal digits, not all zero")),
    }
}

/// Parses a whole number.
pub fn number<T: FromStr<Err = ParseIntError>>(text: &str) -> Result<T, String> {
    trim(text).parse().map_err(|error| format!("expected a whole number, without a unit: {error}"))
}

/// Parses a number from 1.
pub fn positive(text: &str) -> Result<usize, String> {
    match number(text)? {
        0 => Err("it must be at least 1".to_owned()),
        count => Ok(count),
    }
}

/// Parses a number of voters, or `all`.
pub fn voters(text: &str) -> Result<usize, String> {
    if trim(unquote(text)).eq_ignore_ascii_case("all") {
        return Ok(usize::MAX);
    }

    match number(text)? {
        voters @ 0..3 => Err(format!("{voters} voters cannot survive a failure: use 3 or more")),
        voters => Ok(voters),
    }
}

/// Parses an address to listen on. A scheme is refused because it would not decide whether TLS is used.
pub fn listen_address(text: &str) -> Result<SocketAddr, String> {
    let text = trim(text);
    let numeric = match text.rsplit_once(':') {
        // As in Go, no host means all interfaces.
        Some(("", port)) => format!("0.0.0.0:{port}"),
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
        _ => text.to_owned(),
    };

    numeric.parse().map_err(|_| {
        let cause =
            if text.contains("://") { "without a scheme" } else { "with a numeric IP address or localhost" };
        format!("invalid socket address: expected IP:PORT or [IPv6]:PORT, {cause}")
    })
}
