//! The hash used to compare replicas. It must be the same on every platform and in every release.

const PRIME: u64 = 0x0100_0000_01b3;

/// Powers of [`PRIME`].
const POWERS: [u64; 9] = {
    let (mut powers, mut n) = ([1; 9], 0);
    while n < powers.len() {
        powers[n] = PRIME.wrapping_pow(n as u32);
        n += 1;
    }
    powers
};

/// 64-bit FNV-1a. It detects accidental divergence and offers no protection against an attacker.
#[derive(Debug)]
pub(super) struct Hasher(u64);

impl Hasher {
    pub(super) const fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    /// Hashes `bytes` with a length prefix, so that field boundaries affect the result.
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as i64);
        self.raw(bytes);
    }

    /// Hashes the eight little-endian bytes of `number`. Trailing zero bytes are common and only multiply the
    /// state, so they are handled with a single multiplication.
    pub(super) fn number(&mut self, number: i64) {
        let zeros = number.leading_zeros() as usize / 8;
        self.raw(&number.to_le_bytes()[..8 - zeros]);
        self.0 = self.0.wrapping_mul(POWERS[zeros]);
    }

    fn raw(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(PRIME);
        }
    }

    pub(super) const fn finish(&self) -> u64 {
        self.0
    }

    /// Folds the hash to 32 bits.
    pub(super) const fn finish_32(&self) -> u32 {
        (self.0 ^ (self.0 >> 32)) as u32
    }
}

/// A hash of a set, which can be kept up to date as items come and go.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(super) struct Sum(pub(super) u64);

impl Sum {
    /// Hashes one item. Its `contents` may be large, so they are reduced to their CRC-32C.
    pub(super) fn of(numbers: impl IntoIterator<Item = u64>, contents: &[u8]) -> Self {
        let mut hasher = Hasher::new();
        hasher.number(crc32c::crc32c(contents).into());
        numbers.into_iter().for_each(|number| hasher.number(number.cast_signed()));
        Self(hasher.finish())
    }

    pub(super) const fn add(&mut self, item: Self) {
        self.0 = self.0.wrapping_add(item.0);
    }

    pub(super) const fn subtract(&mut self, item: Self) {
        self.0 = self.0.wrapping_sub(item.0);
    }
}

#[cfg(test)]
mod tests {
    use super::Hasher;

    #[test]
    fn matches_the_fnv_1a_test_vector() {
        let mut hasher = Hasher::new();
        hasher.raw(b"foobar");
        assert_eq!(hasher.finish(), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn hashes_a_number_as_eight_little_endian_bytes() {
        for number in (0..64).flat_map(|bit| [1 << bit, i64::MAX >> bit, -1 << bit]) {
            let (mut short, mut long) = (Hasher::new(), Hasher::new());
            short.number(number);
            long.raw(&number.to_le_bytes());
            assert_eq!(short.finish(), long.finish(), "{number}");
        }
    }

    #[test]
    fn field_boundaries_affect_the_hash() {
        let hash = |parts: &[&[u8]]| {
            let mut hasher = Hasher::new();
            parts.iter().for_each(|part| hasher.bytes(part));
            hasher.finish()
        };
        assert_ne!(hash(&[b"ab", b"c"]), hash(&[b"a", b"bc"]));
    }
}
