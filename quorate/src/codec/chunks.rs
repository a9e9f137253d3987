//! [`Chunks`]: the encoding of a large value, in pieces that are freed as they are read.

use std::{
    collections::VecDeque,
    io::{self, BufReader, Read},
};

use bytes::{Buf as _, Bytes};
use quorate_core::{Sink, StateError};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    fingerprint::Fingerprint,
    stream::{BUFFER_BYTES, stream},
    value,
};

/// An encoding up to this size is kept while it is decoded, which saves encoding the value again.
const KEPT_BYTES: usize = 4 << 20;

/// An encoded value. A clone shares the pieces.
#[derive(Clone, Default)]
pub(crate) struct Chunks {
    pieces: VecDeque<Bytes>,
    /// The length and the checksum of all that was put in.
    len: usize,
    checksum: u32,
}

impl Chunks {
    /// Encodes `value`, and checks that it decodes as an identical copy that `accepts` accepts. Memory never holds both a
    /// large encoding and the whole copy.
    ///
    /// Returns `None` in every other case. [`value::round_trip`] then tells an error from a harmless difference.
    pub(crate) fn verified<T: Serialize + DeserializeOwned>(
        value: &T,
        accepts: impl FnOnce(&T) -> bool,
    ) -> Option<Self> {
        let (fingerprint, version) = value::inspect(value).ok()?;
        let mut first = Self::encode(version, value)?;

        // Decoding consumes the pieces of `first`, and leaves its length and checksum.
        let kept = if first.len <= KEPT_BYTES { Some(first.clone()) } else { None };
        let copy: T = value::read(&mut BufReader::new(&mut first as &mut dyn Read)).ok()?;

        let is_identical =
            value::is_same_variant(value, &copy) && Fingerprint::of(&copy).ok() == Some(fingerprint);
        if !is_identical || !accepts(&copy) {
            return None;
        }
        drop(copy);

        if kept.is_some() {
            return kept;
        }

        // A `Serialize` may give other bytes each time, and only the first ones were checked.
        let second = Self::encode(version, value)?;
        let has_same_bytes = second.len == first.len && second.checksum == first.checksum;
        has_same_bytes.then_some(second)
    }

    fn encode<T: Serialize>(version: u8, value: &T) -> Option<Self> {
        let mut chunks = Self::default();
        stream(&mut chunks, |out| Ok(value::write_as(version, value, out)?)).ok()?;
        Some(chunks)
    }

    pub(crate) fn write_to(self, out: &mut dyn Sink) -> Result<(), StateError> {
        for piece in self.pieces {
            out.put(&piece)?;
        }
        Ok(())
    }
}

impl From<Bytes> for Chunks {
    fn from(bytes: Bytes) -> Self {
        let pieces = bytes.chunks(BUFFER_BYTES).map(|piece| bytes.slice_ref(piece)).collect();
        Self { pieces, len: bytes.len(), checksum: crc32c::crc32c(&bytes) }
    }
}

impl Sink for Chunks {
    fn put(&mut self, bytes: &[u8]) -> Result<(), StateError> {
        self.pieces.extend(bytes.chunks(BUFFER_BYTES).map(Bytes::copy_from_slice));
        self.len += bytes.len();
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        Ok(())
    }
}

impl Read for Chunks {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let Some(piece) = self.pieces.front_mut() else { return Ok(0) };
        let len = piece.len().min(out.len());
        piece.copy_to_slice(&mut out[..len]);

        if piece.is_empty() {
            self.pieces.pop_front();
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, collections::BTreeMap};

    use serde::{Deserialize, Serializer};

    use super::*;

    fn text(bytes: usize) -> BTreeMap<usize, String> {
        (0..bytes / 1000).map(|key| (key, format!("{key:-<1000}"))).collect()
    }

    #[test]
    fn the_bytes_are_those_of_the_plain_encoding() {
        for value in [text(0), text(100_000), text(2 * KEPT_BYTES)] {
            let mut bytes = Vec::new();
            Chunks::verified(&value, |copy| *copy == value).unwrap().write_to(&mut bytes).unwrap();
            assert!(bytes == value::encode(&value).unwrap());
        }
    }

    #[test]
    fn a_copy_that_differs_or_is_refused_gives_nothing() {
        #[derive(Serialize, Deserialize)]
        struct Lossy {
            #[serde(skip_deserializing)]
            lost: u8,
        }

        assert!(Chunks::verified(&Lossy { lost: 1 }, |_| true).is_none());
        assert!(Chunks::verified(&Lossy { lost: 0 }, |_| false).is_none());
        assert!(Chunks::verified(&Lossy { lost: 0 }, |_| true).is_some());
    }

    #[test]
    fn a_second_encoding_must_equal_the_one_that_was_checked() {
        #[derive(Deserialize)]
        struct Changing(Cell<char>, BTreeMap<usize, String>);

        impl Serialize for Changing {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                (&self.0, &self.1).serialize(serializer)
            }
        }

        let value = Changing(Cell::new('a'), text(2 * KEPT_BYTES));
        assert!(Chunks::verified(&value, |_| true).is_some());
        assert!(Chunks::verified(&value, |_| value.0.replace('b') == 'a').is_none());
    }
}
