//! Finds out what the outermost value of a type is, by watching what its `Deserialize` asks for.

use serde::{
    Deserialize, Deserializer,
    de::{Error as _, Visitor, value::Error},
    forward_to_deserialize_any,
};

/// What the outermost value of a type is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Outline {
    /// Such as "a struct". It is empty if the type may be several of those. Tables store these words.
    pub(crate) kind: &'static str,
    /// Its fields or variants.
    pub(crate) names: &'static [&'static str],
}

const STRUCT: &str = "a struct";

/// Returns the fields of `T` if it is a struct.
pub(super) fn fields_of<T: for<'de> Deserialize<'de>>() -> &'static [&'static str] {
    let outline = outline_of::<T>();
    if outline.kind == STRUCT { outline.names } else { &[] }
}

/// Compiles no code for the types within `T`.
pub(crate) fn outline_of<T: for<'de> Deserialize<'de>>() -> Outline {
    struct Probe<'a>(&'a mut Outline);

    impl Probe<'_> {
        fn found<T>(self, kind: &'static str, names: &'static [&'static str]) -> Result<T, Error> {
            *self.0 = Outline { kind, names };
            Err(Error::custom("the outline is known"))
        }
    }

    macro_rules! kinds {
        ($($kind:literal: $($method:ident)+;)+) => {$($(
            fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
                self.found($kind, &[])
            }
        )+)+};
    }

    impl<'de> Deserializer<'de> for Probe<'_> {
        type Error = Error;

        kinds! {
            "": deserialize_any;
            "a boolean": deserialize_bool;
            "a number": deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_f32 deserialize_f64;
            "a number": deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64;
            "a string": deserialize_char deserialize_str deserialize_string;
            "a list": deserialize_seq;
        }

        fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
            self.deserialize_seq(visitor)
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            _: V,
        ) -> Result<V::Value, Error> {
            self.found(STRUCT, fields)
        }

        fn deserialize_enum<V: Visitor<'de>>(
            self,
            _: &'static str,
            variants: &'static [&'static str],
            _: V,
        ) -> Result<V::Value, Error> {
            self.found("an enum", variants)
        }

        forward_to_deserialize_any! {
            i128 u128 bytes byte_buf option unit unit_struct newtype_struct tuple_struct map identifier ignored_any
        }
    }

    let mut outline = Outline { kind: "", names: &[] };
    let _incomplete = T::deserialize(Probe(&mut outline));
    outline
}
