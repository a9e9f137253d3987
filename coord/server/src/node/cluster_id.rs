//! A cluster id is written as 16 hexadecimal digits, as etcd shows it.

use std::{fs::File, io::Read as _};

pub use quorate::settings::cluster_id as parse;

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
