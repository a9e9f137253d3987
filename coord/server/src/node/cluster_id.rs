//! A cluster id is written as 16 hexadecimal digits, as etcd shows it.

use std::{fs::File, io::Read as _};

use quorate_coord_api::support::input;

use super::{Context as _, Result};

/// Generates a random, nonzero id.
///
/// # Errors
/// If the system has no source of random numbers.
pub fn random() -> Result<u64> {
    let mut bytes = [0; 8];
    let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    read.context("can't generate a cluster id: /dev/urandom")?;
    Ok(u64::from_ne_bytes(bytes).max(1))
}

/// Parses an id.
///
/// # Errors
/// If it is malformed or zero.
pub fn parse(text: &str) -> Result<u64, String> {
    let text = input::trim(text);
    let digits = text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
    match u64::from_str_radix(text, 16) {
        Ok(id) if digits && id > 0 => Ok(id),
        _ => Err(format!("\"{text}\" is not a cluster id: 16 hexadecimal digits, not all zero")),
    }
}

/// Formats an id.
#[must_use]
pub fn show(id: u64) -> String {
    format!("{id:016x}")
}

/// Formats a store's 128-bit cluster id.
#[must_use]
pub fn show_wide(id: u128) -> String {
    u64::try_from(id).map_or_else(|_| format!("{id:032x}"), show)
}
