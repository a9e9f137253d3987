//! The header of a command with an idempotency key, and the replies that only such a command gets (decision 60).
//!
//! The header is [`KEYED`], the [`KeyId`], and the other fields in their order as little-endian bytes. The command
//! follows.

use bytes::{Buf as _, BufMut as _, Bytes};
use ring::digest::{SHA256, digest};

use crate::codec::markers::KEYED;

const BYTES: usize = 1 + size_of::<KeyId>() + 8 + 4 + 4;

/// The key was used with another command.
pub(crate) const REUSED: &[u8] = &[KEYED, 1];

/// The key is new, and there is no room for it.
pub(crate) const NO_ROOM: &[u8] = &[KEYED, 2];

/// The command has been applied, and its reply was too large to keep.
pub(crate) const REPLY_NOT_KEPT: &[u8] = &[KEYED, 3];

/// The start of a key's SHA-256. Clients choose their keys, so they must not be able to find two with the same id.
pub(crate) type KeyId = [u8; 16];

pub(crate) fn id_of(key: &[u8]) -> KeyId {
    *digest(&SHA256, key).as_ref().first_chunk().expect("a SHA-256 has 32 bytes")
}

/// The limits are in the entry, so that replicas with different settings agree.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    pub(crate) key: KeyId,
    /// The [hash](crate::codec::hash) of the command's value. Equal commands can have different encodings.
    pub(crate) command_hash: u64,
    pub(crate) lifetime_seconds: u32,
    /// A new key is refused while this many are remembered. With 0, the entry only asks for an earlier reply.
    pub(crate) max_keys: u32,
}

impl Header {
    /// Separates the header, if there is one, from its command.
    pub(crate) fn open(payload: &[u8]) -> Option<(Self, &[u8])> {
        let (key, mut rest) = payload.strip_prefix(&[KEYED])?.split_first_chunk()?;
        let header = Self {
            key: *key,
            command_hash: rest.try_get_u64_le().ok()?,
            lifetime_seconds: rest.try_get_u32_le().ok()?,
            max_keys: rest.try_get_u32_le().ok()?,
        };
        Some((header, rest))
    }

    /// Returns the header followed by `command`.
    pub(crate) fn seal(self, command: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(BYTES + command.len());
        out.put_u8(KEYED);
        out.put_slice(&self.key);
        out.put_u64_le(self.command_hash);
        out.put_u32_le(self.lifetime_seconds);
        out.put_u32_le(self.max_keys);
        out.put_slice(command);
        out.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable() {
        let header = Header { key: id_of(b"abc"), command_hash: 1, lifetime_seconds: 2, max_keys: 3 };
        let sealed = header.seal(b"\x01a");

        let expected = b"\xf2\xba\x78\x16\xbf\x8f\x01\xcf\xea\x41\x41\x40\xde\x5d\xae\x22\x23\
            \x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\x01a";
        assert_eq!(sealed, &expected[..]);
        assert_eq!(Header::open(&sealed), Some((header, &b"\x01a"[..])));
        assert_eq!(Header::open(&sealed[..BYTES - 1]), None);
    }
}
