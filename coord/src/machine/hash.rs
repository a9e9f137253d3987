//! A hash that is the same on every platform and in every release: replicas are compared by it.

const PRIME: u64 = 0x0100_0000_01b3;

/// Of [`PRIME`].
const POWERS: [u64; 9] = {
    let (mut powers, mut n) = ([1; 9], 0);
    while n < powers.len() {
        powers[n] = PRIME.wrapping_pow(n as u32);
        n += 1;
    }
    powers
};

/// FNV-1a, of 64 bits. It finds replicas that differ by accident; it is no defence against one who makes them differ.
#[derive(Debug)]
pub(super) struct Hasher(u64);

impl Hasher {
    pub(super) const fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    /// Bytes with their length, so that what lies side by side is told apart.
    pub(super) fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as i64);
        self.raw(bytes);
    }

    /// Its eight bytes, little-endian. Most of them are zeros at the end, each of which only multiplies: that is done at once.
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

    /// Half as wide.
    pub(super) const fn finish_32(&self) -> u32 {
        (self.0 ^ (self.0 >> 32)) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::Hasher;

    #[test]
    fn it_is_fnv_1a() {
        let mut hasher = Hasher::new();
        hasher.raw(b"foobar");
        assert_eq!(hasher.finish(), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn a_number_is_its_eight_bytes() {
        for number in (0..64).flat_map(|bit| [1 << bit, i64::MAX >> bit, -1 << bit]) {
            let (mut short, mut long) = (Hasher::new(), Hasher::new());
            short.number(number);
            long.raw(&number.to_le_bytes());
            assert_eq!(short.finish(), long.finish(), "{number}");
        }
    }

    #[test]
    fn lengths_count() {
        let hash = |parts: &[&[u8]]| {
            let mut hasher = Hasher::new();
            parts.iter().for_each(|part| hasher.bytes(part));
            hasher.finish()
        };
        assert_ne!(hash(&[b"ab", b"c"]), hash(&[b"a", b"bc"]));
    }
}
