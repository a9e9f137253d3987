//! Decoding helpers for small little-endian formats that start with a version byte.

use bytes::Buf as _;

/// Reads consecutive fields from a byte slice.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    pub(super) fn u8(&mut self) -> Option<u8> {
        self.0.try_get_u8().ok()
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.0.try_get_u32_le().ok()
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64_le().ok()
    }

    /// Succeeds if all bytes have been read.
    pub(super) fn end(self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

/// Rejects a missing or unsupported version.
pub(super) fn check_version(what: &str, found: Option<u8>, known: u8) -> Result<(), String> {
    match found {
        Some(version) if version == known => Ok(()),
        Some(version) => Err(format!("{what} has unsupported version {version} (expected {known})")),
        None => Err(format!("{what} is empty")),
    }
}
