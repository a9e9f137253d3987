//! How keys and leases are named on the command line.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _};

use bytes::Bytes;
use quorate_coord::client::Get;

/// One key, or a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(crate) struct Keys {
    /// The key, or the first of a range
    key: OsString,
    /// The end of the range, itself left out
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    range_end: Option<OsString>,
    /// Every key that begins so ("" for all)
    #[arg(long)]
    prefix: bool,
    /// Every key from this one on
    #[arg(long, conflicts_with = "prefix")]
    from_key: bool,
}

impl Keys {
    /// The first key, and the end of the range, as etcd says them.
    pub(crate) fn range(self) -> (Bytes, Bytes) {
        let key = self.key.into_vec();
        let keys = match self.range_end {
            Some(end) => Get::range(key, end.into_vec()),
            None if self.prefix => Get::prefix(key),
            None if self.from_key => Get::from_key(key),
            None => Get::key(key),
        };
        (keys.key, keys.range_end)
    }
}

/// Parses a lease's id: hexadecimal digits, as it is shown everywhere.
pub(crate) fn lease_id(text: &str) -> Result<i64, String> {
    match u64::from_str_radix(crate::input::trim(text).trim_start_matches("0x"), 16) {
        Ok(id) if id > 0 => Ok(id.cast_signed()),
        _ => Err(format!("{text:?} is not a lease's id: up to 16 hexadecimal digits")),
    }
}

/// Shows a lease's id.
pub(crate) fn show_lease(id: i64) -> String {
    format!("{id:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_ids_are_hexadecimal() {
        for id in [1, i64::MAX, -2] {
            assert_eq!(lease_id(&show_lease(id)), Ok(id));
        }
        assert_eq!(lease_id("ff"), Ok(255));
        assert!(lease_id("0").is_err() && lease_id("xyz").is_err() && lease_id("").is_err());
    }
}
