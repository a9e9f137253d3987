//! Prints an encoded value without its type.

use std::fmt::{self, Debug, Formatter};

use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, SeqAccess, Visitor},
};

use super::value;

/// What an encoding says about a value. It has the names of fields and variants, but not those of types.
pub(crate) enum Value {
    /// A value without parts, as Rust prints it.
    Scalar(String),
    /// A string, or the name of a field or a variant.
    Text(String),
    List(Vec<Self>),
    Map(Vec<(Self, Self)>),
}

impl Value {
    /// Falls back on the bytes if they are not an encoding.
    pub(crate) fn of(encoded: &[u8]) -> Self {
        value::decode(encoded).unwrap_or_else(|_| Self::bytes(encoded))
    }

    fn bytes(bytes: &[u8]) -> Self {
        Self::Scalar(format!("b\"{}\"", bytes.escape_ascii()))
    }

    /// Returns the text, if it could be the name of a field or a variant.
    fn as_name(&self) -> Option<&str> {
        let Self::Text(text) = self else { return None };

        let is_word_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let starts_with_letter = text.starts_with(|c: char| c.is_ascii_alphabetic());
        let is_name = starts_with_letter && text.chars().all(is_word_char);
        is_name.then_some(text)
    }
}

impl Debug for Value {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scalar(printed) => f.write_str(printed),
            Self::Text(text) => text.fmt(f),
            Self::List(items) => items.fmt(f),
            Self::Map(entries) => {
                let mut map = f.debug_map();
                for (key, value) in entries {
                    match key.as_name() {
                        Some(name) => map.entry(&format_args!("{name}"), value),
                        None => map.entry(key, value),
                    };
                }
                map.finish()
            }
        }
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(AnyValue)
    }
}

struct AnyValue;

macro_rules! scalars {
    ($($method:ident($type:ty)),+) => {$(
        fn $method<E>(self, value: $type) -> Result<Value, E> {
            Ok(Value::Scalar(format!("{value:?}")))
        }
    )+};
}

impl<'de> Visitor<'de> for AnyValue {
    type Value = Value;

    fn expecting(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    scalars!(visit_u64(u64), visit_u128(u128), visit_i64(i64), visit_i128(i128));
    scalars!(visit_f32(f32), visit_f64(f64), visit_bool(bool));

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Text(value.to_owned()))
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Value, E> {
        Ok(Value::bytes(value))
    }

    /// MessagePack writes `()` and `None` alike, and the second is more common.
    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Scalar("None".to_owned()))
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Scalar("None".to_owned()))
    }

    fn visit_some<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        Value::deserialize(input)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = input.next_element()? {
            items.push(item);
        }
        Ok(Value::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = input.next_entry()? {
            entries.push(entry);
        }
        Ok(Value::Map(entries))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Serialize;

    use super::*;

    #[derive(Serialize)]
    enum Plan {
        Free,
        Paid { seats: i8 },
    }

    #[derive(Serialize)]
    struct User {
        name: &'static str,
        plans: Vec<Plan>,
        scores: BTreeMap<&'static str, f32>,
        boss: Option<Option<u8>>,
    }

    #[test]
    fn both_encodings_print_with_their_names() {
        for boss in [None, Some(None)] {
            let plans = vec![Plan::Free, Plan::Paid { seats: -2 }];
            let user = User { name: "Zoë\x1b", plans, scores: [("a\nb", 0.1)].into(), boss };
            assert_eq!(
                format!("{:?}", Value::of(&value::encode(&user).unwrap())),
                r#"{name: "Zoë\u{1b}", plans: ["Free", {Paid: {seats: -2}}], scores: {"a\nb": 0.1}, boss: None}"#
            );
        }
        assert_eq!(format!("{:?}", Value::of(b"\xff\x1b")), r#"b"\xff\x1b""#);
    }
}
