//! Tells whether a type drops part of an encoding, as one does whose field was renamed.
//!
//! The checks look at the *leaves*: the values without parts, and the empty collections. They ignore names and order,
//! so an alias is no loss.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{MapAccess, SeqAccess, Visitor},
};

use super::{hash::mix_bytes, value, zero};

/// Returns the path of a leaf of `stored` that `again`, the encoding of what it decodes as, lacks or has with another value.
pub(crate) fn lost_value(stored: &[u8], again: &[u8]) -> Option<String> {
    lost_leaves(stored, again).next().map(|leaf| leaf.path)
}

/// Like [`lost_value`], but a leaf that is zero or empty may go.
pub(crate) fn lost_content(stored: &[u8], again: &[u8]) -> Option<String> {
    lost_leaves(stored, again).find(|leaf| !leaf.is_empty).map(|leaf| leaf.path)
}

/// Like [`lost_value`], but only for a leaf whose place `again` still has.
pub(crate) fn altered_value(stored: &[u8], again: &[u8]) -> Option<String> {
    let places: BTreeSet<String> = leaves(again).into_iter().map(|leaf| leaf.path).collect();
    lost_leaves(stored, again).map(|leaf| leaf.path).find(|path| places.contains(path))
}

/// Returns the path of a value that is lost if `stored` is decoded as `value`.
pub(crate) fn lost_in<T: Serialize>(value: &T, stored: &[u8]) -> Option<String> {
    if value::encodes_as(value, stored) {
        return None;
    }
    lost_content(stored, &value::encode(value).ok()?)
}

fn lost_leaves(stored: &[u8], again: &[u8]) -> impl Iterator<Item = Leaf> + use<> {
    let Unmatched { leaves, mut spare } = match_in_place(stored, again);

    leaves.into_iter().filter(move |leaf| match spare.get_mut(&leaf.hash) {
        // The value has only moved.
        Some(count) if *count > 0 => {
            *count -= 1;
            false
        }
        _ => true,
    })
}

/// Like [`lost_value`], but a leaf that has moved to another field counts too.
pub(crate) fn moved_value(stored: &[u8], again: &[u8]) -> Option<String> {
    let unmatched = match_in_place(stored, again);
    unmatched.leaves.into_iter().next().map(|leaf| leaf.path)
}

/// What [`match_in_place`] could not pair.
struct Unmatched {
    /// The remaining leaves of `stored`.
    leaves: Vec<Leaf>,
    /// For each hash, the number of remaining leaves of `again`.
    spare: BTreeMap<u64, usize>,
}

/// Pairs the leaves that have stayed in their places, so that none of them stands in for an equal one that was lost.
fn match_in_place(stored: &[u8], again: &[u8]) -> Unmatched {
    let mut counts = BTreeMap::<_, usize>::new();
    for leaf in leaves(again) {
        *counts.entry((leaf.hash, leaf.path)).or_default() += 1;
    }

    let mut unmatched = Vec::new();
    for leaf in leaves(stored) {
        match counts.get_mut(&(leaf.hash, leaf.path.clone())) {
            Some(count) if *count > 0 => *count -= 1,
            _ => unmatched.push(leaf),
        }
    }

    let mut spare = BTreeMap::<_, usize>::new();
    for ((hash, _), count) in counts {
        *spare.entry(hash).or_default() += count;
    }
    Unmatched { leaves: unmatched, spare }
}

struct Leaf {
    path: String,
    hash: u64,
    is_empty: bool,
}

fn leaves(encoded: &[u8]) -> Vec<Leaf> {
    value::decode(encoded).map(|Leaves(leaves)| leaves).unwrap_or_default()
}

/// The leaves of a value. `None` and `()` have none.
struct Leaves(Vec<Leaf>);

impl Leaves {
    fn one(bytes: &[u8], is_empty: bool) -> Self {
        Self(vec![Leaf { path: String::new(), hash: mix_bytes(bytes.len() as u64, bytes), is_empty }])
    }

    fn empty_collection() -> Self {
        Self::one(&[], true)
    }

    /// Hashes a number as text, so that it stays the same leaf if its type changes.
    fn number(value: impl fmt::Display) -> Self {
        let text = value.to_string();
        Self::one(text.as_bytes(), text == "0" || text == "-0")
    }

    /// Adds the leaves of a part, with `step` in front of their paths.
    fn add(&mut self, step: &str, Self(part): Self) {
        let under_step = |leaf: Leaf| {
            let dot = if leaf.path.is_empty() || leaf.path.starts_with('[') { "" } else { "." };
            Leaf { path: format!("{step}{dot}{}", leaf.path), ..leaf }
        };
        self.0.extend(part.into_iter().map(under_step));
    }
}

impl<'de> Deserialize<'de> for Leaves {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Self(Vec::new()))
    }
}

/// Implements `Visitor` methods for numbers.
macro_rules! numbers {
    ($($method:ident($type:ty)),+) => {$(
        fn $method<E>(self, value: $type) -> Result<Self, E> {
            Ok(Self::number(value))
        }
    )+};
}

impl<'de> Visitor<'de> for Leaves {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    numbers!(visit_u64(u64), visit_u128(u128), visit_i64(i64), visit_i128(i128), visit_f64(f64));

    fn visit_bool<E>(self, value: bool) -> Result<Self, E> {
        Ok(Self::one(&[value.into()], !value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Self, E> {
        Ok(Self::one(zero::unsigned(value).as_bytes(), value.is_empty()))
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Self, E> {
        Ok(Self::one(value, value.is_empty()))
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_none<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_some<D: Deserializer<'de>>(self, input: D) -> Result<Self, D::Error> {
        Self::deserialize(input)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<Self, A::Error> {
        let mut position = 0;
        while let Some(element) = elements.next_element()? {
            self.add(&format!("[{position}]"), element);
            position += 1;
        }

        Ok(if position == 0 { Self::empty_collection() } else { self })
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        let mut is_empty = true;
        while let Some((Name(name), value)) = entries.next_entry()? {
            self.add(&name, value);
            is_empty = false;
        }

        Ok(if is_empty { Self::empty_collection() } else { self })
    }
}

/// The name of a field, or the key of a map as far as it can be printed.
struct Name(String);

impl<'de> Deserialize<'de> for Name {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Key {
            Text(String),
            Number(i64),
            Other(serde::de::IgnoredAny),
        }

        Ok(Self(match Key::deserialize(input)? {
            Key::Text(text) => text,
            Key::Number(number) => number.to_string(),
            Key::Other(_) => "?".to_owned(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(fields: &[(&str, Option<u64>)]) -> bytes::Bytes {
        value::encode(&BTreeMap::from_iter(fields.to_vec())).unwrap()
    }

    #[test]
    fn only_a_value_that_is_not_empty_can_be_lost() {
        let stored = encode(&[("amount", Some(5)), ("tip", Some(1)), ("note", None)]);

        let lost = |again| lost_content(&stored, &encode(again));

        assert_eq!(lost(&[("amount", Some(5)), ("gratuity", None), ("new", Some(9))]).unwrap(), "tip");
        assert_eq!(lost(&[("amount", Some(5)), ("gratuity", Some(1))]), None);
    }

    #[test]
    fn a_lost_or_altered_value_is_named() {
        let stored = encode(&[("a", Some(0)), ("b", Some(0)), ("c", None)]);
        let lost = |again| lost_value(&stored, &encode(again));

        assert_eq!(lost(&[("b", Some(0)), ("z", Some(0))]), None);
        assert_eq!(lost(&[("b", Some(0)), ("z", None)]).unwrap(), "a");
        assert_eq!(lost(&[("a", Some(0)), ("b", Some(1))]).unwrap(), "b");

        let narrowed =
            lost_value(&value::encode(&[(1, 0.1_f64)]).unwrap(), &value::encode(&[(1.0, 0.1_f32)]).unwrap());
        assert_eq!(narrowed.unwrap(), "[0][1]");
    }
}
