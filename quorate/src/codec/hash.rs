//! Hashes any serializable value, for comparing replicas. [`App::state_hash`](crate::App::state_hash) lists
//! the rules.
//!
//! Nodes of different releases compare these hashes, so the algorithm is a format and must not change. It
//! detects accidents and does not resist an attacker.

use std::cell::Cell;

use serde::{Serialize, Serializer, ser};

use super::{
    walk::{Error, MAX_DEPTH, is_ordered},
    zero,
};

/// Returns the hash of `value`, or `None` if it is too deep or its serialization fails.
pub(crate) fn of<T: Serialize>(value: &T) -> Option<u64> {
    without_variants(value, &[])
}

/// Like [`of`], but the order of lists does not count.
pub(crate) fn unordered<T: Serialize>(value: &T) -> Option<u64> {
    StateHash::of(|| of(value)).map(|hash| hash.contents)
}

/// Like [`of`], but a field that holds a variant counts as empty if `ignored` has its [`variant_in_field`].
pub(super) fn without_variants<T: Serialize>(value: &T, ignored: &[u64]) -> Option<u64> {
    let splits = LISTS.get().is_some();

    match value.serialize(Hasher { depth: 0, splits, place: 0, ignored }) {
        Ok(digest) => Some(digest.hash),
        Err(error) => {
            ERROR.set(Some(error.0));
            None
        }
    }
}

/// Returns what a field with this name and this unit variant adds to the hash of its struct.
pub(super) fn variant_in_field(field: &str, variant: &str) -> u64 {
    mix(Digest::text(field).hash, Digest::word(Kind::Nil, 0).in_variant(variant).hash)
}

/// The hash of a state, with the order of its lists apart from its contents.
///
/// serde presents lists and sets alike, so a release that replaces a `Vec` by another list type no longer knows that its
/// order counts. Its contents still have the same hash.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct StateHash {
    #[prost(fixed64, tag = "1")]
    pub(crate) contents: u64,
    /// The sum of the lists' hashes, in which the order counts.
    #[prost(fixed64, tag = "2")]
    order: u64,
    /// The number of lists with more than one element.
    #[prost(uint64, tag = "3")]
    lists: u64,
    /// If the state has a negative [zero], both parts as a [`legacy`](crate::legacy) hash has them.
    #[prost(fixed64, optional, tag = "4")]
    signed: Option<u64>,
}

thread_local! {
    /// Collects the lists during [`StateHash::of`]. An application's `state_hash` can return only one number.
    static LISTS: Cell<Option<StateHash>> = const { Cell::new(None) };
    /// Why the last hash has failed. An application's `state_hash` can only return `None`.
    static ERROR: Cell<Option<String>> = const { Cell::new(None) };
}

impl StateHash {
    /// Calls a `state_hash`. If that does not use the default hash, its result is the contents, and there are no lists.
    pub(crate) fn of(state_hash: impl Fn() -> Option<u64>) -> Option<Self> {
        zero::take_has_dropped_sign();
        let mut hash = Self::split(&state_hash)?;
        if zero::take_has_dropped_sign() {
            hash.signed = zero::with_signs(|| Self::split(&state_hash)).map(Self::joined);
        }
        Some(hash)
    }

    fn split(state_hash: &dyn Fn() -> Option<u64>) -> Option<Self> {
        struct Reset;

        impl Drop for Reset {
            fn drop(&mut self) {
                LISTS.set(None);
            }
        }

        // A guard, so that a panic in `state_hash` does not change later hashes.
        let _reset = Reset;
        LISTS.set(Some(Self::default()));

        let contents = state_hash()?;
        Some(Self { contents, ..LISTS.get()? })
    }

    /// Like [`StateHash::of`], but tells a default hash that has failed from one that is turned off.
    pub(crate) fn try_of(state_hash: impl Fn() -> Option<u64>) -> Result<Option<Self>, String> {
        ERROR.set(None);
        if let Some(hash) = Self::of(state_hash) {
            return Ok(Some(hash));
        }

        match ERROR.take() {
            Some(why) => Err(why),
            None => Ok(None),
        }
    }

    /// Wraps a hash in which the order already counts.
    pub(crate) const fn whole(contents: u64) -> Self {
        Self { contents, order: 0, lists: 0, signed: None }
    }

    /// Returns one number for both parts.
    pub(crate) const fn joined(self) -> u64 {
        mix(self.contents, self.order)
    }

    /// Returns whether the states are equal, as far as both releases can tell.
    pub(crate) fn matches(self, other: Self) -> bool {
        if self.signed == Some(other.joined()) || other.signed == Some(self.joined()) {
            return true;
        }

        // If the releases count different numbers of lists, their sums cannot be compared.
        let is_order_comparable = self.lists == other.lists;
        let order_differs = is_order_comparable && self.order != other.order;
        self.contents == other.contents && !order_differs
    }

    fn add_list(hash: u64) {
        let Some(mut sum) = LISTS.get() else { return };
        sum.order = sum.order.wrapping_add(hash);
        sum.lists += 1;
        LISTS.set(Some(sum));
    }
}

/// Returns whether two hashes match, or both are missing.
pub(crate) fn is_same(a: Option<StateHash>, b: Option<StateHash>) -> bool {
    match a {
        Some(a) => b.is_some_and(|b| a.matches(b)),
        None => b.is_none(),
    }
}

/// Seeds the hash, so that values of different kinds differ.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Nil = 1,
    Bool = 2,
    Unsigned = 3,
    Negative = 4,
    Float = 5,
    Text = 6,
    Bytes = 7,
    Some = 8,
    Variant = 9,
    Tuple = 10,
    List = 11,
    Set = 12,
    Map = 13,
    Struct = 14,
}

/// The hash of one value.
#[derive(Clone, Copy)]
struct Digest {
    kind: Kind,
    hash: u64,
    /// The value is zero or empty, so a struct field that holds it is ignored.
    empty: bool,
}

/// Adds `word` to `state`, using the SplitMix64 finalizer.
pub(crate) const fn mix(state: u64, word: u64) -> u64 {
    scramble(state.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ word)
}

/// The output function of SplitMix64.
#[inline]
pub(crate) const fn scramble(x: u64) -> u64 {
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[inline]
pub(crate) fn mix_bytes(state: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<8>();
    let state = words.iter().fold(state, |state, word| mix(state, u64::from_le_bytes(*word)));

    // The remaining bytes make one more little-endian word, padded with zeros.
    let last = rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
    if rest.is_empty() { state } else { mix(state, last) }
}

impl Digest {
    const fn word(kind: Kind, word: u64) -> Self {
        Self { kind, hash: mix(kind as u64, word), empty: word == 0 }
    }

    /// Hashes an integer by value, so that widening its type changes nothing.
    const fn integer(kind: Kind, magnitude: u128) -> Self {
        let hash = mix(mix(kind as u64, (magnitude >> 64) as u64), magnitude as u64);
        Self { kind, hash, empty: magnitude == 0 }
    }

    fn bytes(kind: Kind, bytes: &[u8]) -> Self {
        let digest = Self::word(kind, bytes.len() as u64);
        Self { hash: mix_bytes(digest.hash, bytes), ..digest }
    }

    fn text(text: &str) -> Self {
        Self::bytes(Kind::Text, text.as_bytes())
    }

    fn in_variant(self, name: &str) -> Self {
        let hash = mix(mix(Kind::Variant as u64, Self::text(name).hash), self.hash);
        Self { kind: Kind::Variant, hash, empty: false }
    }
}

/// Accumulates the parts of a tuple, collection or struct.
struct Compound<'a> {
    digest: Digest,
    variant: Option<&'static str>,
    /// The hash of the map key whose value comes next.
    key: u64,
    /// Hashes the parts.
    hasher: Hasher<'a>,
}

impl Compound<'_> {
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let digest = value.serialize(self.hasher)?;
        self.add(digest);
        Ok(())
    }

    fn add(&mut self, value: Digest) {
        let Digest { kind, hash, empty } = &mut self.digest;
        *hash = match kind {
            // A sum does not depend on the order.
            Kind::Set => hash.wrapping_add(mix(0, value.hash)),
            _ => mix(*hash, value.hash),
        };

        // A tuple is empty if all its parts are. A collection is empty only without elements.
        *empty &= *kind == Kind::Tuple && value.empty;
    }

    fn entry<T: Serialize + ?Sized>(&mut self, key: u64, value: &T) -> Result<(), Error> {
        let place = mix(self.hasher.place, key);
        let value = value.serialize(Hasher { place, ..self.hasher })?;
        let entry_hash = mix(key, value.hash);

        // An empty field is left out, so that a release that adds one agrees with the release before it.
        if self.digest.kind == Kind::Struct {
            let counts_as_empty = value.empty || self.hasher.ignored.contains(&entry_hash);
            if counts_as_empty {
                return Ok(());
            }
        }

        self.digest.hash = self.digest.hash.wrapping_add(entry_hash);
        self.digest.empty = false;
        Ok(())
    }

    fn finish(self) -> Digest {
        self.variant.map_or(self.digest, |name| self.digest.in_variant(name))
    }
}

#[derive(Clone, Copy)]
struct Hasher<'a> {
    depth: usize,
    /// Whether the order of lists goes into [`LISTS`] instead of the hash.
    splits: bool,
    /// The hash of the fields and keys that lead here, so that two lists cannot trade their orders unnoticed.
    place: u64,
    /// See [`without_variants`].
    ignored: &'a [u64],
}

impl<'a> Hasher<'a> {
    fn nested(self) -> Result<Self, Error> {
        if self.depth < MAX_DEPTH {
            Ok(Self { depth: self.depth + 1, ..self })
        } else {
            Err(Error::too_deep())
        }
    }

    fn compound(self, kind: Kind, variant: Option<&'static str>) -> Result<Compound<'a>, Error> {
        Ok(Compound { digest: Digest::word(kind, 0), variant, key: 0, hasher: self.nested()? })
    }
}

/// Implements `Serializer` methods by converting the value and calling a wider method.
macro_rules! widen {
    ($to:ident: $($method:ident($from:ty)),+) => {$(
        fn $method(self, value: $from) -> Result<Digest, Error> {
            self.$to(value.into())
        }
    )+};
}

impl<'a> Serializer for Hasher<'a> {
    type Ok = Digest;
    type Error = Error;
    type SerializeSeq = Compound<'a>;
    type SerializeTuple = Compound<'a>;
    type SerializeTupleStruct = Compound<'a>;
    type SerializeTupleVariant = Compound<'a>;
    type SerializeMap = Compound<'a>;
    type SerializeStruct = Compound<'a>;
    type SerializeStructVariant = Compound<'a>;

    widen!(serialize_u128: serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64));
    widen!(serialize_i128: serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64));
    widen!(serialize_u128: serialize_char(char));
    widen!(serialize_f64: serialize_f32(f32));

    fn serialize_bool(self, value: bool) -> Result<Digest, Error> {
        Ok(Digest::word(Kind::Bool, value.into()))
    }

    fn serialize_u128(self, value: u128) -> Result<Digest, Error> {
        Ok(Digest::integer(Kind::Unsigned, value))
    }

    fn serialize_i128(self, value: i128) -> Result<Digest, Error> {
        let kind = if value < 0 { Kind::Negative } else { Kind::Unsigned };
        Ok(Digest::integer(kind, value.unsigned_abs()))
    }

    fn serialize_f64(self, value: f64) -> Result<Digest, Error> {
        // The bits of a NaN, and the sign of a zero from `min` or `max`, depend on the platform.
        let bits = if value.is_nan() {
            u64::MAX
        } else if value == 0.0 {
            0
        } else {
            value.to_bits()
        };
        Ok(Digest::word(Kind::Float, bits))
    }

    fn serialize_str(self, value: &str) -> Result<Digest, Error> {
        Ok(Digest::text(zero::to_hash(value)))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<Digest, Error> {
        Ok(Digest::bytes(Kind::Bytes, value))
    }

    fn serialize_none(self) -> Result<Digest, Error> {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Digest, Error> {
        let value = value.serialize(self.nested()?)?;
        Ok(Digest { empty: false, ..Digest::word(Kind::Some, value.hash) })
    }

    fn serialize_unit(self) -> Result<Digest, Error> {
        Ok(Digest::word(Kind::Nil, 0))
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<Digest, Error> {
        Ok(Digest::word(Kind::Struct, 0))
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<Digest, Error> {
        Ok(self.serialize_unit()?.in_variant(variant))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<Digest, Error> {
        value.serialize(self.nested()?)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Digest, Error> {
        Ok(value.serialize(self.nested()?)?.in_variant(variant))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<Digest, Error> {
        let is_list = is_ordered::<I>();
        // A split hash takes the contents of a list as a set, and keeps their order apart.
        let kind = if is_list && !self.splits { Kind::List } else { Kind::Set };
        let mut compound = self.compound(kind, None)?;

        let mut order = self.place;
        let mut len = 0_u64;
        for item in items {
            let digest = item.serialize(compound.hasher)?;
            compound.add(digest);
            order = mix(order, digest.hash);
            len += 1;
        }

        if is_list && self.splits && len > 1 {
            StateHash::add_list(order);
        }
        Ok(compound.finish())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Compound<'a>, Error> {
        self.compound(Kind::Set, None)
    }

    fn serialize_tuple(self, _: usize) -> Result<Compound<'a>, Error> {
        self.compound(Kind::Tuple, None)
    }

    fn serialize_tuple_struct(self, _: &'static str, len: usize) -> Result<Compound<'a>, Error> {
        self.serialize_tuple(len)
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound<'a>, Error> {
        self.compound(Kind::Tuple, Some(variant))
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Compound<'a>, Error> {
        // serde presents a struct with a flattened field as a map of unknown length.
        let kind = if len.is_some() { Kind::Map } else { Kind::Struct };
        self.compound(kind, None)
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Compound<'a>, Error> {
        self.compound(Kind::Struct, None)
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Compound<'a>, Error> {
        self.compound(Kind::Struct, Some(variant))
    }
}

/// Implements serde's traits for compounds whose parts are elements, or named fields if `$key` is given.
macro_rules! compound {
    ($name:ident, $method:ident($($key:ident)?), $add:ident) => {
        impl ser::$name for Compound<'_> {
            type Ok = Digest;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($key: &'static str,)? value: &T) -> Result<(), Error> {
                self.$add($(Digest::text($key).hash,)? value)
            }

            fn end(self) -> Result<Digest, Error> {
                Ok(self.finish())
            }
        }
    };
}

compound!(SerializeSeq, serialize_element(), element);
compound!(SerializeTuple, serialize_element(), element);
compound!(SerializeTupleStruct, serialize_field(), element);
compound!(SerializeTupleVariant, serialize_field(), element);
compound!(SerializeStruct, serialize_field(name), entry);
compound!(SerializeStructVariant, serialize_field(name), entry);

impl ser::SerializeMap for Compound<'_> {
    type Ok = Digest;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = key.serialize(self.hasher)?.hash;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.entry(self.key, value)
    }

    fn end(self) -> Result<Digest, Error> {
        Ok(self.finish())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde::Serialize;

    use super::{StateHash, of};

    fn split(value: impl Serialize) -> StateHash {
        StateHash::of(|| of(&value)).unwrap()
    }

    #[test]
    fn the_split_hash_is_pinned() {
        let hash = split(BTreeMap::from([("a", vec![1, 2]), ("b", vec![3])]));
        assert_eq!(
            hash,
            StateHash {
                contents: 0xe874_66ad_b5a8_5fe2,
                order: 0x61b3_e378_07ab_b6ef,
                lists: 1,
                signed: None
            }
        );
    }

    #[test]
    fn order_counts_only_if_both_know_that_it_is_a_list() {
        assert!(split(vec![2, 1]).matches(split(BTreeSet::from([1, 2]))));
        assert!(!split(vec![2, 1]).matches(split(vec![1, 2])));
        assert!(!split(vec![2, 1]).matches(split(BTreeSet::from([1, 3]))));
    }

    #[test]
    fn a_negative_zero_matches_zero_and_the_hash_that_counts_its_sign() {
        let with_sign = super::zero::with_signs(|| split(vec!["-0.0", "1"]));
        assert!(split(vec!["-0.0", "1"]).matches(split(vec!["0.0", "1"])));
        assert!(split(vec!["-0.0", "1"]).matches(with_sign) && with_sign.matches(split(vec!["-0.0", "1"])));
        assert!(!split(vec!["0.0", "1"]).matches(with_sign) && !split(vec!["1", "-0.0"]).matches(with_sign));
    }

    #[test]
    fn two_lists_cannot_trade_their_orders() {
        let queues = |a: [u8; 2], b: [u8; 2]| split(BTreeMap::from([("a", a.to_vec()), ("b", b.to_vec())]));
        assert!(!queues([1, 2], [2, 1]).matches(queues([2, 1], [1, 2])));
    }

    #[test]
    fn a_panic_does_not_change_later_hashes() {
        let before = of(&vec![1, 2]);
        std::panic::catch_unwind(|| StateHash::of(|| panic!("no hash"))).unwrap_err();
        assert_eq!(of(&vec![1, 2]), before);
    }
}
