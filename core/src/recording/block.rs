//! The recorded form of a block of entries, with or without its payloads.

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _, ser::SerializeSeq as _};

use crate::{
    EntryKind, EntryRefs,
    entry::{put_entry, put_header},
    wire::MAX_FRAME,
};

/// The serde name by which [`pack`](super::pack()) recognizes a block.
pub(super) const BLOCK: &str = "quorate-core:block";
/// The variant indexes of [`Form`].
pub(super) const PLAIN: u32 = 0;
pub(super) const LEFT_OUT: u32 = 1;

/// A block of entries. Every batch and run is recorded through this type.
#[derive(Clone)]
pub(crate) struct Block(pub(crate) Bytes);

/// A block in a binary recording.
#[derive(Deserialize)]
enum Form {
    Plain(Bytes),
    LeftOut(Vec<Left>),
}

/// An entry whose payload is omitted.
#[derive(Deserialize)]
enum Left {
    /// The payload's length.
    Noop(u32),
    /// The payload's length.
    Command(u32),
    /// Memberships are kept, because the core reads them.
    Membership(Bytes),
}

/// The borrowed form of [`Left`], for writing.
#[derive(Serialize)]
enum LeftRef<'a> {
    Noop(u32),
    Command(u32),
    Membership(&'a [u8]),
}

impl Serialize for Block {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            self.0.serialize(serializer)
        } else {
            serializer.serialize_newtype_variant(BLOCK, PLAIN, "Plain", &self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Block {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            return Bytes::deserialize(deserializer).map(Self);
        }

        let block = match Form::deserialize(deserializer)? {
            Form::Plain(block) => block,
            Form::LeftOut(entries) => {
                fill(&entries).ok_or_else(|| D::Error::custom("a block exceeds the maximum frame size"))?
            }
        };
        Ok(Self(block))
    }
}

/// Serializes a block without its payloads, as a list of [`Left`].
pub(super) struct LeftOut<'a>(pub(super) &'a [u8]);

impl Serialize for LeftOut<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let count = EntryRefs::of_block(self.0).count();
        let mut seq = serializer.serialize_seq(Some(count))?;

        for entry in EntryRefs::of_block(self.0) {
            let len = u32::try_from(entry.payload.len()).unwrap_or(u32::MAX);
            let element = match entry.kind {
                EntryKind::Noop => LeftRef::Noop(len),
                EntryKind::Command => LeftRef::Command(len),
                EntryKind::Membership => LeftRef::Membership(entry.payload),
            };
            seq.serialize_element(&element)?;
        }
        seq.end()
    }
}

/// Rebuilds a block of the same shape and length, with zeros for the omitted payloads. Returns `None` if
/// the recorded lengths exceed [`MAX_FRAME`].
fn fill(entries: &[Left]) -> Option<Bytes> {
    let mut block = Vec::new();
    for entry in entries {
        let (kind, len) = match entry {
            Left::Noop(len) => (EntryKind::Noop, *len as usize),
            Left::Command(len) => (EntryKind::Command, *len as usize),
            Left::Membership(payload) => (EntryKind::Membership, payload.len()),
        };
        if block.len().saturating_add(len) > MAX_FRAME {
            return None;
        }

        match entry {
            Left::Membership(payload) => put_entry(&mut block, kind, payload),
            Left::Noop(_) | Left::Command(_) => {
                put_header(&mut block, kind, len);
                block.resize(block.len().saturating_add(len), 0);
            }
        }
    }
    Some(block.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_recorded_lengths_above_the_frame_limit() {
        let most = MAX_FRAME as u32;
        let filled = |lens: &[u32]| fill(&lens.iter().copied().map(Left::Command).collect::<Vec<_>>());
        assert!(filled(&[most]).is_some());
        for lens in [&[most + 1][..], &[u32::MAX], &[most, 1]] {
            assert!(filled(lens).is_none(), "{lens:?}");
        }
    }
}
