//! Encodes keys so that their bytes have the keys' order. This is a format.
//!
//! An integer is big-endian, with the sign bit flipped. In a string, a zero byte is followed by 0xff, and two zero bytes
//! end it. A tuple is its parts, one after another. A variant is its position in one byte, and its contents. A time is
//! its seconds and nanoseconds. A stored key starts with the table's name, as a string.

#[macro_use]
mod custom;
pub(super) mod parts;

use std::time::{Duration, SystemTime};

use encoding::{Decode, Encode};
use parts::{Kind, Part};

/// The type of a table's keys. Rows are sorted by their keys, as in a `BTreeMap`.
///
/// A key is an integer, `bool`, `String`, `Vec<u8>`, `[u8; N]`, `Duration`, `SystemTime`, a `Uuid` with the feature
/// `uuid`, an `Option` of a key, or a tuple of up to four keys. Define your own with [`key!`](crate::tables::key).
pub trait Key: Decode {}

/// A value that stands for a key of type `K`: the key, a reference to it, `&str` for a `String`, `&[u8]` for a
/// `Vec<u8>`, or a tuple or an `Option` of those. This trait is sealed.
pub trait AsKey<K>: Encode {}

/// The start of a key of type `K`: the first bytes of a `String` or `Vec<u8>`, or a tuple of the first parts of a tuple,
/// such as `("ada",)`. This trait is sealed.
pub trait Prefix<K>: Encode {}

pub(super) mod encoding {
    use super::Part;

    /// Writes a key.
    pub trait Encode {
        /// How many bytes at the end of the encoding a longer key does not share.
        const TERMINATOR: usize = 0;

        /// Appends the key to `out`.
        fn encode(&self, out: &mut Vec<u8>);

        /// Returns whether this is `None`, which a unique index allows many times.
        fn is_absent_key(&self) -> bool {
            false
        }
    }

    /// Reads a key.
    #[diagnostic::on_unimplemented(
        message = "`{Self}` cannot be a key",
        note = "define a key of your own inside `quorate::tables::key! {{ .. }}`"
    )]
    pub trait Decode: Encode + Sized {
        /// Takes a key from the front of `bytes`.
        fn decode(bytes: &mut &[u8]) -> Option<Self>;

        /// Appends the parts of this type to `out`.
        fn describe(out: &mut Vec<Part>);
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

/// Splits a stored key into its encoded table name and the rest.
pub(super) fn split(key: &[u8]) -> (&[u8], &[u8]) {
    // Within a name, 0xff follows every zero.
    let end = key.windows(2).position(|pair| pair == [0, 0]).map_or(key.len(), |at| at + 2);
    key.split_at(end)
}

/// Decodes a whole key.
pub(super) fn decode<K: Decode>(mut bytes: &[u8]) -> Option<K> {
    K::decode(&mut bytes).filter(|_| bytes.is_empty())
}

/// Returns whether the stored `key` is a table's name and a `K`.
pub(super) fn is_of_type<K: Decode>(key: &[u8]) -> bool {
    decode::<K>(split(key).1).is_some()
}

/// Returns the first key after all those that start with `prefix`, which includes a table's name.
pub(super) fn successor(prefix: &[u8]) -> Vec<u8> {
    let last = prefix.iter().rposition(|byte| *byte < 0xff).unwrap_or_default();
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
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

            fn describe(out: &mut Vec<Part>) {
                let kind = if Self::MIN == 0 { Kind::Unsigned } else { Kind::Signed };
                out.push(Part::new(stringify!($type), kind, size_of::<Self>()));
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

    fn describe(out: &mut Vec<Part>) {
        out.push(Part::new("bool", Kind::Unsigned, 1));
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

    fn describe(out: &mut Vec<Part>) {
        out.push(Part::new(&format!("[u8; {N}]"), Kind::Unsigned, N));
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
                    if byte == 0 {
                        out.push(0xff);
                    }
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
            if byte == 0 {
                // A second zero ends the string. Otherwise, this is the 0xff after a zero within it.
                let next = *bytes.split_off_first()?;
                if next == 0 {
                    return Some(string);
                }
            }
            string.push(byte);
        }
    }

    fn describe(out: &mut Vec<Part>) {
        out.push(Part::new("Vec<u8>", Kind::Text, 0));
    }
}

impl Decode for String {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(Vec::decode(bytes)?).ok()
    }

    fn describe(out: &mut Vec<Part>) {
        out.push(Part::new("String", Kind::Text, 0));
    }
}

impl<K, T: AsKey<K>> AsKey<Option<K>> for Option<T> {}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.is_some().into());
        if let Some(key) = self {
            key.encode(out);
        }
    }

    fn is_absent_key(&self) -> bool {
        self.is_none()
    }
}

impl<K: Decode> Decode for Option<K> {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let is_some = bool::decode(bytes)?;
        if is_some { K::decode(bytes).map(Some) } else { Some(None) }
    }

    fn describe(out: &mut Vec<Part>) {
        out.push(Part::of_enum(
            "Option",
            vec![Part::of_variant::<()>("None"), Part::of_variant::<K>("Some")],
        ));
    }
}

const NANOS_PER_SECOND: u32 = 1_000_000_000;

impl AsKey<Self> for Duration {}

impl Encode for Duration {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.as_secs(), self.subsec_nanos()).encode(out);
    }
}

impl Decode for Duration {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let (seconds, nanos) = Decode::decode(bytes)?;
        (nanos < NANOS_PER_SECOND).then(|| Self::new(seconds, nanos))
    }

    fn describe(out: &mut Vec<Part>) {
        <(u64, u32)>::describe(out);
    }
}

impl AsKey<Self> for SystemTime {}

impl Encode for SystemTime {
    fn encode(&self, out: &mut Vec<u8>) {
        let nanos = match self.duration_since(Self::UNIX_EPOCH) {
            Ok(after) => after.as_nanos().cast_signed(),
            Err(before) => -before.duration().as_nanos().cast_signed(),
        };

        // The seconds are rounded down, so the nanoseconds count forward before the epoch too.
        let second = i128::from(NANOS_PER_SECOND);
        let seconds = nanos.div_euclid(second) as i64;
        let subsec_nanos = nanos.rem_euclid(second) as u32;
        (seconds, subsec_nanos).encode(out);
    }
}

impl Decode for SystemTime {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let (seconds, nanos) = <(i64, u32)>::decode(bytes)?;

        let distance = Duration::from_secs(seconds.unsigned_abs());
        let whole = if seconds < 0 {
            Self::UNIX_EPOCH.checked_sub(distance)
        } else {
            Self::UNIX_EPOCH.checked_add(distance)
        };
        whole?.checked_add(Duration::from_nanos(nanos.into()))
    }

    fn describe(out: &mut Vec<Part>) {
        <(i64, u32)>::describe(out);
    }
}

#[cfg(feature = "uuid")]
impl AsKey<Self> for uuid::Uuid {}

#[cfg(feature = "uuid")]
impl Encode for uuid::Uuid {
    fn encode(&self, out: &mut Vec<u8>) {
        self.as_bytes().encode(out);
    }
}

#[cfg(feature = "uuid")]
impl Decode for uuid::Uuid {
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        Decode::decode(bytes).map(Self::from_bytes)
    }

    fn describe(out: &mut Vec<Part>) {
        out.push(Part::new("Uuid", Kind::Unsigned, size_of::<uuid::Bytes>()));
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

            fn describe(_out: &mut Vec<Part>) {
                $($part::describe(_out);)*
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

    crate::tables::key! {
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
        enum Owner { Nobody, User(i16), Team((String, bool)) }
    }

    crate::tables::key! {
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
        struct Event { owner: Owner, at: Option<SystemTime>, took: Duration }
    }

    #[test]
    fn the_encoding_of_own_types_and_times_is_stable() {
        let at = Some(SystemTime::UNIX_EPOCH - Duration::from_nanos(999_999_999));
        let event = Event { owner: Owner::User(-3), at, took: Duration::new(2, 3) };
        let expected =
            b"\0\0\x01\x7f\xfd\x01\x7f\xff\xff\xff\xff\xff\xff\xff\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\x03";
        assert_eq!(encode("", &event), expected);

        let printed = parts::print(&parts::parts_of::<Event>(), &expected[2..]);
        assert_eq!(printed.unwrap(), "User(-3), Some(-1, 1), 2, 3");
    }

    #[test]
    fn a_key_type_fits_only_if_the_stored_keys_keep_their_meaning() {
        crate::tables::key! { enum Renamed { Anyone, User(i16), Team((Vec<u8>, bool)), Robot } }
        crate::tables::key! { enum Inserted { Robot, Nobody, User(i16) } }
        crate::tables::key! { enum Widened { Nobody, User(i32) } }
        crate::tables::key! { struct Id(u64); }
        crate::tables::key! { struct Point { x: u8, y: u8 } }
        crate::tables::key! { struct Swapped { y: u8, x: u8 } }

        fn fit<Stored: Key, Own: Key>() -> Result<(), String> {
            parts::check_fit(&parts::parts_of::<Stored>(), &parts::parts_of::<Own>())
        }

        assert_eq!([fit::<Owner, Renamed>(), fit::<Renamed, Owner>()], [Ok(()), Ok(())]);
        assert_eq!([fit::<u64, Id>(), fit::<(u8, u8), Point>()], [Ok(()), Ok(())]);
        assert_eq!(fit::<u32, i32>().unwrap_err(), "its keys are `u32`, not `i32`");
        assert_eq!(fit::<u64, (u32, u32)>().unwrap_err(), "its keys are `u64`, not `(u32, u32)`");
        assert!(fit::<Owner, Inserted>().unwrap_err().contains("variant `Nobody`"));
        assert!(fit::<Owner, Widened>().unwrap_err().contains("variant `User`"));
        assert!(fit::<Point, Swapped>().unwrap_err().contains("field `y`"));
    }

    #[cfg(feature = "uuid")]
    #[test]
    fn a_uuid_is_stored_like_its_number() {
        let uuid = uuid::Uuid::from_u128(0x0102 << 100);
        assert_eq!(encode("t", &uuid), encode("t", &uuid.as_u128()));
        assert_eq!(decode(split(&encode("t", &uuid)).1), Some(uuid));
    }

    fn event() -> impl Strategy<Value = Event> {
        let owner = prop_oneof![
            Just(Owner::Nobody),
            (-1..2_i16).prop_map(Owner::User),
            ("a{0,1}", any::<bool>()).prop_map(Owner::Team)
        ];
        let before_epoch = SystemTime::UNIX_EPOCH - Duration::from_secs(2);
        let at = proptest::option::of(
            (0..9_u32).prop_map(move |it| before_epoch + Duration::from_millis(400) * it),
        );
        (owner, at, any::<Duration>()).prop_map(|(owner, at, took)| Event { owner, at, took })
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

        #[test]
        fn own_keys_keep_their_order_and_decode(a in event(), b in event()) {
            prop_assert_eq!(encode("t", &a).cmp(&encode("t", &b)), a.cmp(&b));
            prop_assert_eq!(decode(split(&encode("t\0", &a)).1), Some(a));
        }
    }
}
