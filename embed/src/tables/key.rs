//! Encodes keys so that their bytes have the keys' order. This is a format.
//!
//! An integer is big-endian, with the sign bit flipped. In a string, a zero byte is followed by 0xff, and two zero bytes
//! end it. A tuple is its parts, one after another. A stored key starts with the table's name, as a string.

use sealed::{Decode, Encode};

/// The type of a table's keys: an integer, `bool`, `String`, `Vec<u8>`, `[u8; N]`, or a tuple of up to four keys.
/// Rows are sorted by their keys, as in a `BTreeMap`. This trait is sealed.
pub trait Key: Decode {}

/// A value that stands for a key of type `K`: the key, a reference to it, `&str` for a `String`, `&[u8]` for a
/// `Vec<u8>`, or a tuple of those. This trait is sealed.
pub trait AsKey<K>: Encode {}

/// The start of a key of type `K`: the first bytes of a `String` or `Vec<u8>`, or a tuple of the first parts of a tuple,
/// such as `("ada",)`. This trait is sealed.
pub trait Prefix<K>: Encode {}

pub(super) mod sealed {
    pub trait Encode {
        /// How many bytes at the end of the encoding a longer key does not share.
        const TERMINATOR: usize = 0;

        fn encode(&self, out: &mut Vec<u8>);
    }

    pub trait Decode: Sized {
        /// Takes a key from the front of `bytes`.
        fn decode(bytes: &mut &[u8]) -> Option<Self>;
    }
}

impl<T: Decode> Key for T {}

/// Returns the stored key of a row.
pub(super) fn encode(table: &str, key: &impl Encode) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    table.encode(&mut out);
    key.encode(&mut out);
    out
}

impl<T: Encode + ?Sized> Encode for &T {
    const TERMINATOR: usize = T::TERMINATOR;

    fn encode(&self, out: &mut Vec<u8>) {
        (**self).encode(out);
    }
}

impl<K, T: AsKey<K> + ?Sized> AsKey<K> for &T {}
impl<K, T: Prefix<K> + ?Sized> Prefix<K> for &T {}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl AsKey<$type> for $type {}

        impl Encode for $type {
            fn encode(&self, out: &mut Vec<u8>) {
                out.extend((self ^ Self::MIN).to_be_bytes());
            }
        }

        impl Decode for $type {
            fn decode(bytes: &mut &[u8]) -> Option<Self> {
                Decode::decode(bytes).map(|array| Self::from_be_bytes(array) ^ Self::MIN)
            }
        }
    )*};
}

integers!(u8, u16, u32, u64, u128, i8, i16, i32, i64, i128);

impl AsKey<Self> for bool {}

impl Encode for bool {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push((*self).into());
    }
}

impl Decode for bool {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        u8::decode(bytes).filter(|byte| *byte <= 1).map(|byte| byte == 1)
    }
}

impl<const N: usize> AsKey<Self> for [u8; N] {}

impl<const N: usize> Encode for [u8; N] {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self);
    }
}

impl<const N: usize> Decode for [u8; N] {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        bytes.split_off(..N)?.try_into().ok()
    }
}

macro_rules! strings {
    ($($type:ty => $key:ty),*) => {$(
        impl AsKey<$key> for $type {}
        impl Prefix<$key> for $type {}

        impl Encode for $type {
            const TERMINATOR: usize = 2;

            fn encode(&self, out: &mut Vec<u8>) {
                for &byte in AsRef::<[u8]>::as_ref(self) {
                    out.push(byte);
                    out.extend((byte == 0).then_some(0xff));
                }
                out.extend([0, 0]);
            }
        }
    )*};
}

strings!(str => String, String => String, [u8] => Vec<u8>, Vec<u8> => Vec<u8>);

impl Decode for Vec<u8> {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut string = Self::new();
        loop {
            let byte = *bytes.split_off_first()?;
            if byte == 0 && *bytes.split_off_first()? == 0 {
                return Some(string);
            }
            string.push(byte);
        }
    }
}

impl Decode for String {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(Vec::decode(bytes)?).ok()
    }
}

/// Takes each part's position, type and key type, and the further parts of the keys that the tuple is a prefix of.
macro_rules! tuple {
    ($parts:tt $(, $rest:tt)*) => {
        tuple!(@key $parts);
        $(tuple!(@prefix $parts $rest);)*
    };
    (@key [$($at:tt $part:ident $key:ident),*]) => {
        impl<$($key, $part: AsKey<$key>),*> AsKey<($($key,)*)> for ($($part,)*) {}

        impl<$($part: Encode),*> Encode for ($($part,)*) {
            fn encode(&self, _out: &mut Vec<u8>) {
                $(self.$at.encode(_out);)*
            }
        }

        impl<$($part: Decode),*> Decode for ($($part,)*) {
            fn decode(_bytes: &mut &[u8]) -> Option<Self> {
                Some(($($part::decode(_bytes)?,)*))
            }
        }
    };
    (@prefix [$($at:tt $part:ident $key:ident),*] [$($rest:ident),*]) => {
        impl<$($key, $part: AsKey<$key>,)* $($rest),*> Prefix<($($key,)* $($rest),*)> for ($($part,)*) {}
    };
}

tuple!([]);
tuple!([0 A K], [L], [L, M], [L, M, N]);
tuple!([0 A K, 1 B L], [M], [M, N]);
tuple!([0 A K, 1 B L, 2 C M], [N]);
tuple!([0 A K, 1 B L, 2 C M, 3 D N]);

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    #[test]
    fn the_encoding_is_stable() {
        let key = (-2_i16, "a\0", true, [7_u8; 2]);
        assert_eq!(encode("t", &key), b"t\0\0\x7f\xfea\0\xff\0\0\x01\x07\x07");
    }

    fn key() -> impl Strategy<Value = (Vec<u8>, i8, String, u64)> {
        (vec(select(vec![0, 1, 255]), 0..3), select(vec![-128, -1, 0, 127]), "[\0aé]{0,2}", any::<u64>())
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2000, rng_seed: RngSeed::Fixed(0), ..ProptestConfig::default() })]

        #[test]
        fn keys_keep_their_order_and_decode(a in key(), b in key()) {
            prop_assert_eq!(encode("t", &a).cmp(&encode("t", &b)), a.cmp(&b));
            prop_assert_eq!(Decode::decode(&mut &encode("t", &a)[..]), Some(("t".to_owned(), a)));
        }
    }
}
