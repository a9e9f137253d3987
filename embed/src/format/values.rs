//! Tells whether a type drops part of an encoding, as one does whose field was renamed.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, MapAccess, SeqAccess, Visitor},
};

use super::codec;

/// Returns whether `again`, the encoding of what `stored` decodes as, has lost a value.
///
/// It counts the values, and ignores their names. So an alias is no loss, and neither is a field that was empty.
pub(crate) fn has_lost_values(stored: &[u8], again: &[u8]) -> bool {
    let count = |bytes| codec::decode(bytes).map_or(0, |Count(values)| values);
    count(again) < count(stored)
}

/// The number of values without parts in an encoding, apart from keys and those that are zero or empty.
struct Count(u64);

impl<'de> Deserialize<'de> for Count {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Self(0))
    }
}

/// Implements `Visitor` methods for values without parts.
macro_rules! leaves {
    ($($method:ident($type:ty)),+) => {$(
        fn $method<E>(self, value: $type) -> Result<Self, E> {
            Ok(Self((value != <$type>::default()).into()))
        }
    )+};
}

#[expect(clippy::float_cmp, reason = "only zero is compared")]
impl<'de> Visitor<'de> for Count {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    leaves!(visit_bool(bool), visit_f64(f64), visit_str(&str), visit_bytes(&[u8]));
    leaves!(visit_u64(u64), visit_u128(u128), visit_i64(i64), visit_i128(i128));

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
        while let Some(Self(values)) = elements.next_element()? {
            self.0 += values;
        }
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        while let Some((IgnoredAny, Self(values))) = entries.next_entry()? {
            self.0 += values;
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn only_a_value_that_is_not_empty_can_be_lost() {
        let encode =
            |fields: &[(&str, Option<u64>)]| codec::encode(&BTreeMap::from_iter(fields.to_vec())).unwrap();
        let stored = encode(&[("amount", Some(5)), ("tip", Some(1)), ("note", None)]);

        assert!(has_lost_values(&stored, &encode(&[("amount", Some(5)), ("gratuity", None)])));
        assert!(!has_lost_values(&stored, &encode(&[("amount", Some(5)), ("gratuity", Some(1))])));
    }
}
