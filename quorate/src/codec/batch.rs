//! Several encoded commands, or their replies, as one: [`BATCH`], and then each with its length as 4
//! little-endian bytes.

use bytes::{Buf as _, Bytes};

use super::markers::BATCH;

/// Returns `prefix` and a batch of `parts`, or `None` if a part has 4 GiB or more.
pub(crate) fn join<'a>(prefix: &[u8], parts: impl Iterator<Item = &'a Bytes> + Clone) -> Option<Bytes> {
    let mut batch = Builder::after(prefix, parts.clone().map(|part| 4 + part.len()).sum());
    for part in parts {
        batch.push(|out| out.extend_from_slice(part));
    }
    batch.finish()
}

/// Builds a batch from parts that are written in place.
pub(crate) struct Builder {
    bytes: Vec<u8>,
    overflowed: bool,
}

impl Builder {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self::after(&[], bytes)
    }

    fn after(prefix: &[u8], capacity: usize) -> Self {
        let mut bytes = Vec::with_capacity(prefix.len() + 1 + capacity);
        bytes.extend_from_slice(prefix);
        bytes.push(BATCH);
        Self { bytes, overflowed: false }
    }

    /// Adds the bytes that `write` appends as one part.
    pub(crate) fn push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.bytes.extend_from_slice(&[0; 4]);
        let start = self.bytes.len();
        write(&mut self.bytes);

        // The length is known only now.
        match u32::try_from(self.bytes.len() - start) {
            Ok(length) => self.bytes[start - 4..start].copy_from_slice(&length.to_le_bytes()),
            Err(_) => self.overflowed = true,
        }
    }

    /// Returns `None` if a part has 4 GiB or more.
    pub(crate) fn finish(self) -> Option<Bytes> {
        if self.overflowed { None } else { Some(self.bytes.into()) }
    }
}

/// Returns how many parts of `part_bytes` fit into a batch of `batch_bytes`.
pub(crate) const fn capacity(batch_bytes: usize, part_bytes: usize) -> usize {
    batch_bytes.saturating_sub(1) / (4 + part_bytes)
}

/// Splits a batch. Returns `None` if `bytes` is not a complete batch.
pub(crate) fn split(bytes: &[u8]) -> Option<Vec<&[u8]>> {
    let mut rest = bytes.strip_prefix(&[BATCH])?;

    let mut parts = Vec::new();
    while !rest.is_empty() {
        let length = rest.try_get_u32_le().ok()?;
        let part = rest.split_off(..length as usize)?;
        parts.push(part);
    }
    Some(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable_and_a_truncated_part_is_refused() {
        let batch = join(&[], [Bytes::from("ab"), Bytes::new()].iter()).unwrap();
        assert_eq!(batch, &b"\xfe\x02\0\0\0ab\0\0\0\0"[..]);
        assert_eq!(split(&batch), Some(vec![&b"ab"[..], b""]));
        assert_eq!((split(&batch[..6]), split(&batch[..9]), split(b"\x01ab")), (None, None, None));
    }
}
