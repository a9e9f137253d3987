//! Parsers for the values of flags, environment variables and settings.
#![allow(clippy::missing_errors_doc, reason = "each error says what was expected")]

mod address;
mod path;
mod size;
mod time;

use std::{num::ParseIntError, str::FromStr};

use quorate_coord_api::support::input;

use super::settings::{LogFormat, MAX_THREADS};

pub use address::{advertised_urls, hosts, peer, peer_url, peer_urls, without_scheme};
pub(super) use address::{client_urls, host_and_port, listen_address, peers};
pub use path::{existing_file, has_shell_syntax, is_in_use, path};
pub(super) use path::{is_pem, path_in};
pub use size::{record_bytes, size};
pub(crate) use time::with_units;
pub use time::{backup_interval, duration, milliseconds, seconds, whole_seconds};

/// Removes a pair of quotes around a whole value. `docker run --env-file` and Kubernetes pass them on.
#[must_use]
pub fn unquote(text: &str) -> &str {
    let inside = |quote: char| {
        let inner = input::trim(text).strip_prefix(quote)?.strip_suffix(quote)?;
        (!inner.contains(quote)).then_some(inner)
    };
    inside('"').or_else(|| inside('\'')).unwrap_or(text)
}

/// Fails if a value ends in a comment. In an environment file, systemd and Docker make it part of the value.
pub fn refuse_comment(text: &str) -> Result<(), String> {
    if text.split_whitespace().skip(1).any(|word| word == "#") {
        return Err("it ends in a comment: move that to a line of its own".to_owned());
    }
    Ok(())
}

pub(super) fn text(text: &str) -> Result<String, String> {
    Some(input::trim(text).to_owned()).filter(|text| !text.is_empty()).ok_or_else(|| "it is empty".to_owned())
}

#[expect(clippy::unnecessary_wraps, reason = "every parser has this signature")]
pub(super) fn exact(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}

/// Parses `true` or `false`, and their synonyms in Go and YAML.
pub fn boolean(text: &str) -> Result<bool, String> {
    match input::trim(text).to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err("expected true or false".to_owned()),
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

pub(super) fn voters(text: &str) -> Result<usize, String> {
    if input::trim(unquote(text)).eq_ignore_ascii_case("all") {
        return Ok(usize::MAX);
    }
    match number(text)? {
        voters @ 0..3 => Err(format!("{voters} voters cannot survive a failure: use 3 or more")),
        voters => Ok(voters),
    }
}

pub(super) fn silence(text: &str) -> Result<std::time::Duration, String> {
    if input::trim(unquote(text)).eq_ignore_ascii_case("never") {
        return Ok(std::time::Duration::MAX);
    }
    let silence = Some(seconds(text)?).filter(|silence| !silence.is_zero());
    silence.ok_or_else(|| "it must be above 0: to keep silent standbys, use `never`".to_owned())
}

/// Parses the format of log lines. `console` is etcd's name for text.
pub fn log_format(text: &str) -> Result<LogFormat, String> {
    match input::trim(text).to_ascii_lowercase().as_str() {
        "text" | "console" => Ok(LogFormat::Text),
        "json" => Ok(LogFormat::Json),
        _ => Err("expected text or json".to_owned()),
    }
}
