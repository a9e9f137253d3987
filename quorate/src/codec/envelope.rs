//! The header that carries the time, a seed and a fence through the log (decision 43).
//!
//! It is [`ENVELOPE`] and six numbers of 8 little-endian bytes each, in the order of the fields, or [`KEYED_ENVELOPE`],
//! those numbers and a key. A command, a batch or a control message follows.
//! With nothing after it, the entry is a *tick*, which only advances the clock.

use bytes::{BufMut as _, Bytes};
use quorate_core::Term;

use super::markers::{ENVELOPE, KEYED_ENVELOPE};

/// The size of an envelope with a key.
pub(crate) const BYTES: usize = BYTES_BEFORE_KEY + size_of::<RandomKey>();
const BYTES_BEFORE_KEY: usize = 1 + 6 * 8;

/// The secret behind the random numbers of one entry.
pub(crate) type RandomKey = [u8; 16];

/// The reply to a command whose fence does not match its entry. No other reply is this byte alone.
pub(crate) const DEPOSED: &[u8] = &[ENVELOPE];

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[allow(unreachable_pub, reason = "`Replicate` needs it, which Rust overlooks before 1.95")]
pub struct Envelope {
    /// The only term in which the command may be applied, or 0 for any.
    pub(crate) fence: u64,
    /// The proposer's confirmed wall-clock time in µs since the Unix epoch, or 0.
    pub(crate) wall: u64,
    /// Random, apart from the low byte: see [`Envelope::after_resets`].
    pub(crate) seed: u64,
    pub(crate) stamp: Stamp,
    /// `None` in a [`legacy`](crate::legacy) entry, and for an application without a context.
    pub(crate) key: Option<RandomKey>,
}

/// What the leader writes into an envelope just before it appends the entry.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Stamp {
    /// The leader's monotonic clock, in µs from any origin.
    pub(crate) reading: u64,
    /// The term of the last stamp that the leader has applied.
    pub(crate) seen_term: u64,
    /// The replicated clock's elapsed time at that stamp, plus the µs since the leader applied it.
    pub(crate) estimate: u64,
}

impl Envelope {
    /// Separates the envelope, if there is one, from its contents.
    pub(crate) fn open(payload: &[u8]) -> (Option<Self>, &[u8]) {
        let Some(([marker, numbers @ ..], rest)) = payload.split_first_chunk::<BYTES_BEFORE_KEY>() else {
            return (None, payload);
        };
        let (key, contents) = match (*marker, rest.split_first_chunk()) {
            (ENVELOPE, _) => (None, rest),
            (KEYED_ENVELOPE, Some((key, contents))) => (Some(*key), contents),
            _ => return (None, payload),
        };

        let (numbers, _) = numbers.as_chunks();
        let [fence, wall, seed, reading, seen_term, estimate] =
            std::array::from_fn(|position| u64::from_le_bytes(numbers[position]));

        let stamp = Stamp { reading, seen_term, estimate };
        (Some(Self { fence, wall, seed, stamp, key }), contents)
    }

    /// Returns the envelope followed by `contents`.
    pub(crate) fn seal(self, contents: &[u8]) -> Bytes {
        self.seal_after(&[], contents)
    }

    /// Returns `prefix`, the envelope and `contents`.
    pub(crate) fn seal_after(self, prefix: &[u8], contents: &[u8]) -> Bytes {
        let Self { fence, wall, seed, stamp: Stamp { reading, seen_term, estimate }, key } = self;

        let mut out = Vec::with_capacity(prefix.len() + BYTES + contents.len());
        out.put_slice(prefix);
        out.put_u8(if key.is_some() { KEYED_ENVELOPE } else { ENVELOPE });
        for number in [fence, wall, seed, reading, seen_term, estimate] {
            out.put_u64_le(number);
        }
        out.extend(key.iter().flatten());
        out.put_slice(contents);
        out.into()
    }

    /// Records how often the clock had been reset when `wall` was confirmed. The count replaces a byte of the seed.
    pub(crate) const fn after_resets(self, resets: u64) -> Self {
        Self { seed: (self.seed & !0xff) | (resets & 0xff), ..self }
    }

    /// Returns whether `wall` was confirmed after the last of `resets`.
    pub(crate) const fn is_after_resets(self, resets: u64) -> bool {
        resets == 0 || self.seed & 0xff == resets & 0xff
    }

    /// Returns whether the contents may be applied in an entry of `term`.
    pub(crate) fn admits(self, term: Term) -> bool {
        self.fence == 0 || self.fence == term.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable() {
        let envelope = Envelope {
            fence: 1,
            wall: 2,
            seed: 3,
            stamp: Stamp { reading: 4, seen_term: 5, estimate: 6 },
            key: None,
        };
        let numbers = [1_u64, 2, 3, 4, 5, 6].map(u64::to_le_bytes);
        let sealed = envelope.seal(b"\x01a");
        assert_eq!(sealed, [b"\xfa", numbers.as_flattened(), b"\x01a"].concat());
        assert_eq!(Envelope::open(&sealed), (Some(envelope), &b"\x01a"[..]));
        assert_eq!(Envelope::open(&sealed[1..]), (None, &sealed[1..]));
        assert_eq!(Envelope::open(&sealed[..BYTES_BEFORE_KEY - 1]).0, None);

        let envelope = Envelope { key: Some([7; 16]), ..envelope };
        let sealed = envelope.seal(b"\x01a");
        assert_eq!(sealed, [b"\xf1", numbers.as_flattened(), &[7; 16], b"\x01a"].concat());
        assert_eq!(Envelope::open(&sealed), (Some(envelope), &b"\x01a"[..]));
        assert_eq!(Envelope::open(&sealed[..BYTES - 1]).0, None);
    }
}
