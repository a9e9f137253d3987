//! [`RowHasher`]: hashes the value in a row of a table, so that replicas agree whatever their releases and hash maps.
//!
//! It is the [hash](super::hash) of a state, with three exceptions. All are part of the format.
//!
//! - A field that holds the unit variant which is its serde default counts as empty. A release that adds such a field
//!   then agrees with the one before it.
//! - In a value that has a list whose order changes with each decoding, the order of lists does not count.
//! - The sign of a [zero] counts.

use std::{any::type_name, collections::BTreeMap, mem};

use serde::{Serialize, de::DeserializeOwned};
use smallvec::SmallVec;

use super::{
    fingerprint::Fingerprint,
    hash::{self, StateHash, mix, mix_bytes},
    value,
    walk::{Error, Group, Token, Visitor, walk},
    zero,
};

/// To find out whether an order is arbitrary, a value is decoded repeatedly, for about this many bytes in total. Two
/// decodings are too few: two copies of a map with two entries have the same order half of the time.
const DECODED_BYTES: usize = 16 << 20;
const MIN_DECODINGS: usize = 4;
const MAX_DECODINGS: usize = 48;

/// A type with many optional lists has many shapes.
const MAX_SHAPES: usize = 4096;

#[derive(Default)]
pub(crate) struct RowHasher {
    /// Whether the order of some list is arbitrary, for each [shape](Survey::shape) that was tried.
    is_arbitrary: BTreeMap<u64, bool>,
}

impl RowHasher {
    /// Hashes `value`, whose encoding is `encoded`. `ignores_defaults` is off only in [`legacy`](crate::legacy) entries.
    pub(crate) fn hash<V: Serialize + DeserializeOwned>(
        &mut self,
        value: &V,
        encoded: &[u8],
        ignores_defaults: bool,
    ) -> u64 {
        let mut survey = Survey::default();
        let _checked_when_encoded = walk(value, &mut survey);

        let mut ignored = SmallVec::<[u64; 4]>::new();
        for VariantField { field, variant } in &survey.variants {
            if ignores_defaults && is_default(value, encoded, field, variant) {
                ignored.push(hash::variant_in_field(field, variant));
            }
        }

        let has_arbitrary_order = match survey.shape(type_name::<V>()) {
            Some(shape) => self.has_arbitrary_order::<V>(shape, encoded),
            None => false,
        };

        let hash = || zero::with_signs(|| hash::without_variants(value, &ignored));
        if has_arbitrary_order {
            // The contents of a state hash leave out the order of lists.
            StateHash::of(hash).unwrap_or_default().contents
        } else {
            hash().unwrap_or_default()
        }
    }

    fn has_arbitrary_order<V: Serialize + DeserializeOwned>(&mut self, shape: u64, encoded: &[u8]) -> bool {
        if self.is_arbitrary.len() >= MAX_SHAPES {
            self.is_arbitrary.clear();
        }

        *self.is_arbitrary.entry(shape).or_insert_with(|| {
            let decodings = (DECODED_BYTES / encoded.len().max(1)).clamp(MIN_DECODINGS, MAX_DECODINGS);
            let fingerprint = || Fingerprint::of(&value::decode::<V>(encoded).ok()?).ok();

            let first = fingerprint();
            (1..decodings).any(|_| fingerprint() != first)
        })
    }
}

/// Returns whether `value` decodes as itself without the fields that have this name and this variant.
fn is_default<V: Serialize + DeserializeOwned>(
    value: &V,
    encoded: &[u8],
    field: &str,
    variant: &str,
) -> bool {
    let encode = |name: &str| rmp_serde::to_vec(name).unwrap_or_default();
    let field = encode(field);
    let pair = [field.clone(), encode(variant)].concat();

    // Overwrite the last byte of the field's name, so that the decoder finds the field missing.
    let mut renamed = encoded.to_vec();
    for (at, window) in encoded.windows(pair.len()).enumerate() {
        if window == pair {
            renamed[at + field.len() - 1] = 0;
        }
    }
    if renamed == encoded {
        return false;
    }

    let Ok(copy) = value::decode::<V>(&renamed) else { return false };
    Fingerprint::ignoring_order(&copy).ok() == Fingerprint::ignoring_order(value).ok()
}

/// Finds the parts of a value that need a closer look.
#[derive(Default)]
struct Survey {
    variants: SmallVec<[VariantField; 4]>,
    /// The paths of the lists that have several elements.
    lists: SmallVec<[u64; 4]>,
    open: SmallVec<[Frame; 8]>,
    /// The name of the last field that has begun.
    field: SmallVec<[u8; 32]>,
    /// The next map is a struct with flattened fields.
    is_flattened: bool,
}

/// A field that holds a unit variant.
#[derive(PartialEq)]
struct VariantField {
    field: String,
    variant: &'static str,
}

struct Frame {
    group: Group,
    /// The hash of the fields, positions and variants that lead to the group. In a struct, its names so far are added,
    /// which tell the variants of an untagged enum apart.
    path: u64,
    /// The number of parts so far. The name of a field is a part too.
    parts: u64,
}

impl Survey {
    /// Returns a number for the type and the places of its lists, if it has any with an order.
    fn shape(&self, type_name: &str) -> Option<u64> {
        let places = self.lists.iter().copied().reduce(u64::wrapping_add)?;
        Some(mix_bytes(places, type_name.as_bytes()))
    }

    fn add_name(&mut self, name: &str) {
        if let Some(frame) = self.open.last_mut() {
            frame.path = mix_bytes(frame.path, name.as_bytes());
        }
    }

    /// Returns the path of the next part.
    fn path(&self) -> u64 {
        match self.open.last() {
            Some(Frame { group: Group::Variant { name, .. }, path, .. }) => mix_bytes(*path, name.as_bytes()),
            Some(Frame { group: Group::Tuple(_), path, parts }) => mix(*path, *parts),
            Some(Frame { path, .. }) => mix(*path, u64::MAX),
            None => 0,
        }
    }
}

impl Visitor for Survey {
    fn announce_flattened(&mut self) {
        self.is_flattened = true;
    }

    #[inline]
    fn visit(&mut self, token: Token<'_>) -> Result<(), Error> {
        let parts_of_struct = match self.open.last() {
            Some(Frame { group: Group::Struct(_), parts, .. }) => Some(*parts),
            _ => None,
        };

        match token {
            Token::Open(group) => {
                let is_flattened = mem::take(&mut self.is_flattened);
                let group = if is_flattened { Group::Struct("") } else { group };
                self.open.push(Frame { group, path: self.path(), parts: 0 });
                return Ok(());
            }
            Token::Close => {
                let closed = self.open.pop();
                if let Some(Frame { group: Group::List, path, parts: 2.. }) = closed
                    && !self.lists.contains(&path)
                {
                    self.lists.push(path);
                }
            }
            // In a struct, names and values alternate, so this is the name of a field.
            Token::Str(name) if parts_of_struct.is_some_and(|parts| parts.is_multiple_of(2)) => {
                self.field = name.as_bytes().into();
                self.add_name(name);
            }
            Token::UnitVariant { name, .. } if parts_of_struct.is_some() => {
                self.add_name(name);

                let field = String::from_utf8_lossy(&self.field).into_owned();
                let found = VariantField { field, variant: name };
                if !self.variants.contains(&found) {
                    self.variants.push(found);
                }
            }
            _ => {}
        }

        if let Some(frame) = self.open.last_mut() {
            frame.parts += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use serde::Deserialize;

    use super::*;

    fn hash<V: Serialize + DeserializeOwned>(value: &V) -> u64 {
        RowHasher::default().hash(value, &value::encode(value).unwrap(), true)
    }

    #[derive(Clone, Copy, Default, Serialize, Deserialize)]
    enum Speed {
        Fast,
        #[default]
        Normal,
    }

    #[derive(Serialize, Deserialize)]
    struct Old {
        pickup: Speed,
    }

    #[derive(Serialize, Deserialize)]
    struct New {
        pickup: Speed,
        #[serde(default)]
        shipping: Speed,
    }

    #[test]
    fn only_a_variant_that_is_the_default_of_its_field_is_ignored() {
        let old = |pickup| hash(&vec![Old { pickup }]);
        let new = |pickup, shipping| hash(&vec![New { pickup, shipping }]);

        assert_eq!(old(Speed::Normal), hash::of(&vec![Old { pickup: Speed::Normal }]).unwrap());
        assert_eq!(old(Speed::Normal), new(Speed::Normal, Speed::Normal));
        assert_ne!(old(Speed::Normal), new(Speed::Normal, Speed::Fast));
        assert_ne!(old(Speed::Normal), new(Speed::Fast, Speed::Normal));
    }

    #[test]
    fn only_an_arbitrary_order_is_ignored() {
        #[derive(Clone, Serialize, Deserialize)]
        #[serde(from = "Vec<u8>", into = "Vec<u8>")]
        struct Tags(HashSet<u8>);

        impl From<Vec<u8>> for Tags {
            fn from(tags: Vec<u8>) -> Self {
                Self(tags.into_iter().collect())
            }
        }

        impl From<Tags> for Vec<u8> {
            fn from(tags: Tags) -> Self {
                tags.0.into_iter().collect()
            }
        }

        let hashes: HashSet<u64> = (0..50).map(|_| hash(&Tags::from(vec![1, 2]))).collect();
        assert_eq!(hashes.len(), 1);
        assert_ne!(hash(&Tags::from(vec![1, 2])), hash(&Tags::from(vec![1, 3])));
        assert_ne!(hash(&vec![1, 2]), hash(&vec![2, 1]));

        #[derive(Serialize, Deserialize)]
        struct Lists {
            queue: Vec<u8>,
            tags: Tags,
        }

        #[derive(Serialize, Deserialize)]
        struct Flat {
            #[serde(flatten)]
            lists: Lists,
        }

        // What a hasher has learned about one field must not decide for another.
        let flat = |queue, tags: Vec<u8>| Flat { lists: Lists { queue, tags: Tags::from(tags) } };
        let mut hasher = RowHasher::default();
        for value in [flat(vec![1, 2], vec![]), flat(vec![], vec![1, 2])] {
            assert_eq!(hasher.hash(&value, &value::encode(&value).unwrap(), true), hash(&value));
        }
    }
}
