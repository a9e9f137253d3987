//! Command line syntax for key ranges and lease ids.

use std::{ffi::OsString, os::unix::ffi::OsStringExt as _};

use bytes::Bytes;
use quorate_coord_client::Get;

/// One key, or a range of keys.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(crate) struct Keys {
    /// Key, or start of the range
    #[arg(required_unless_present = "all")]
    key: Option<OsString>,
    /// End of the range (exclusive)
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    range_end: Option<OsString>,
    /// Select all keys with this prefix
    #[arg(long)]
    prefix: bool,
    /// Select all keys from this key onward
    #[arg(long, conflicts_with = "prefix")]
    from_key: bool,
    /// Select all keys
    #[arg(long, conflicts_with_all = ["key", "prefix", "from_key"])]
    all: bool,
}

impl Keys {
    /// Returns etcd's `key` and `range_end`. A range from an empty key starts at the first key.
    pub(crate) fn range(self) -> (Bytes, Bytes) {
        let Some(key) = self.key.map(OsString::into_vec) else {
            return (Get::all().key, Get::all().range_end);
        };
        let keys = match self.range_end {
            Some(end) => Get::range(key, end.into_vec()),
            None if self.prefix => Get::prefix(key),
            None if self.from_key => Get::from_key(key),
            None => Get::key(key),
        };
        (keys.key, keys.range_end)
    }

    /// Like [`Keys::range`], for a command that deletes the keys or opens them to others. An empty key is refused,
    /// because that is what a shell makes of an unset variable.
    pub(crate) fn explicit_range(self) -> Result<(Bytes, Bytes), &'static str> {
        if self.key.as_ref().is_some_and(|key| key.is_empty()) {
            return Err(
                "the key is empty, so nothing was changed: is a variable unset? To select all keys, use --all",
            );
        }
        Ok(self.range())
    }
}

/// Parses a hexadecimal lease id.
pub(crate) fn lease_id(text: &str) -> Result<i64, String> {
    match u64::from_str_radix(quorate_coord_api::support::input::trim(text).trim_start_matches("0x"), 16) {
        Ok(id) if id > 0 => Ok(id.cast_signed()),
        _ => Err(format!("{text:?} is not a lease id: expected up to 16 hexadecimal digits")),
    }
}

/// Formats a lease id.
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
