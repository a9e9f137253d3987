//! Finds out which enums, structs and tuples a type consists of, by watching what its `Deserialize` asks for.
//!
//! Each attempt follows a *route* of choices into the type, notes the next [`Fork`], and then fails on purpose. So no
//! value of the type is ever completed. Types that ask for "anything", such as untagged enums, reveal nothing.

use std::cell::Cell;

use serde::{
    Deserialize, Deserializer,
    de::{
        DeserializeSeed, EnumAccess, Error as _, IntoDeserializer as _, MapAccess, SeqAccess, VariantAccess,
        Visitor, value::Error,
    },
    forward_to_deserialize_any,
};

/// Ends the recursion of types that contain themselves.
const MAX_DEPTH: usize = 64;

/// A place at which a type offers a choice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fork {
    Enum {
        name: &'static str,
        variants: &'static [&'static str],
    },
    Struct {
        name: &'static str,
        fields: &'static [&'static str],
    },
    /// A tuple of this length, or the key and the value of a map.
    Tuple(usize),
}

/// Returns the fork of some type at the end of a route.
pub(super) type FindFork = fn(&[usize]) -> Option<Fork>;

/// The [`FindFork`] of `T`.
pub(super) fn find_fork<T: for<'de> Deserialize<'de>>(route: &[usize]) -> Option<Fork> {
    let found = Cell::new(None);
    let _incomplete = T::deserialize(Tracer { route: Some(route), found: &found, depth: 0 });
    found.get()
}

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

/// Unlike [`find_fork`], this compiles no code for the types within `T`.
pub(crate) fn outline_of<T: for<'de> Deserialize<'de>>() -> Outline {
    struct Probe<'a>(&'a mut Outline);

    impl Probe<'_> {
        fn found<T>(self, kind: &'static str, names: &'static [&'static str]) -> Result<T, Error> {
            *self.0 = Outline { kind, names };
            Err(stop())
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

fn stop() -> Error {
    Error::custom("the trace has ended")
}

#[derive(Clone, Copy)]
struct Tracer<'a> {
    /// `None` for a filler: an element of a tuple that precedes the wanted one, and gets its simplest value.
    route: Option<&'a [usize]>,
    found: &'a Cell<Option<Fork>>,
    depth: usize,
}

impl Tracer<'_> {
    fn nested(self) -> Result<Self, Error> {
        if self.depth < MAX_DEPTH { Ok(Self { depth: self.depth + 1, ..self }) } else { Err(stop()) }
    }

    /// Returns the route's choice at `fork`, and the tracer for the chosen part. A filler has no choice.
    fn choose(self, fork: Fork) -> Result<(Option<usize>, Self), Error> {
        match self.route {
            None => Ok((None, self.nested()?)),
            Some([choice, rest @ ..]) => Ok((Some(*choice), Self { route: Some(rest), ..self.nested()? })),
            Some([]) => {
                self.found.set(Some(fork));
                Err(stop())
            }
        }
    }

    /// Gives a filler a value without parts. On a route, such a value ends the attempt, because no fork can follow.
    fn fill<T>(self, value: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
        if self.route.is_none() { value() } else { Err(stop()) }
    }
}

/// Implements `Deserializer` methods for values without parts.
macro_rules! leaves {
    ($($($method:ident)+ => $visit:ident($($value:expr)?);)+) => {$(
        leaves!(@each $visit ($($value)?) $($method)+);
    )+};
    (@each $visit:ident $arguments:tt $($method:ident)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.fill(|| visitor.$visit $arguments)
        }
    )+};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    leaves! {
        deserialize_bool => visit_bool(false);
        // Not 0, which some integer types refuse.
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 => visit_u64(1);
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 => visit_i64(1);
        deserialize_f32 deserialize_f64 => visit_f64(1.0);
        deserialize_char deserialize_str deserialize_string deserialize_identifier => visit_str("1");
        deserialize_bytes deserialize_byte_buf => visit_bytes(&[]);
        deserialize_unit deserialize_any deserialize_ignored_any => visit_unit();
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.route.is_none() { visitor.visit_none() } else { visitor.visit_some(self.nested()?) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self.nested()?)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // A route leads through one element. A filler is empty.
        let left = usize::from(self.route.is_some());
        visitor.visit_seq(Parts { left, key: None, last: self.nested()? })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        let (choice, last) = self.choose(Fork::Tuple(len))?;

        // A route ends the tuple at the chosen element. A filler needs all of them.
        let left = choice.map_or(len, |at| at + 1);
        visitor.visit_seq(Parts { left, key: None, last })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (choice, last) = self.choose(Fork::Tuple(2))?;

        // A route leads into the key or the value of one entry. A filler is empty.
        let left = choice.map_or(0, |at| at + 1);
        visitor.visit_map(Parts { left, key: None, last })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let (choice, last) = self.choose(Fork::Struct { name, fields })?;

        match choice {
            // A filler needs all of its fields.
            None => visitor.visit_seq(Parts { left: fields.len(), key: None, last }),
            Some(at) => visitor.visit_map(Parts { left: 1, key: fields.get(at).copied(), last }),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let (choice, last) = self.choose(Fork::Enum { name, variants })?;

        // A filler takes the first variant.
        let key = variants.get(choice.unwrap_or(0)).copied();
        visitor.visit_enum(Parts { left: 1, key, last })
    }
}

/// The parts of a compound value: fillers, and then the wanted one.
struct Parts<'a> {
    left: usize,
    /// The name of the field or variant that comes first.
    key: Option<&'static str>,
    last: Tracer<'a>,
}

impl Parts<'_> {
    fn next<'de, T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if let Some(key) = self.key.take() {
            return seed.deserialize(key.into_deserializer()).map(Some);
        }

        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;

        let is_last = left == 0;
        let route = if is_last { self.last.route } else { None };
        seed.deserialize(Tracer { route, ..self.last }).map(Some)
    }
}

impl<'de> SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        self.next(seed)
    }
}

impl<'de> MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        self.next(seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Error> {
        self.next(seed)?.ok_or_else(stop)
    }
}

impl<'de, 'a> EnumAccess<'de> for Parts<'a> {
    type Error = Error;
    type Variant = Tracer<'a>;

    fn variant_seed<T: DeserializeSeed<'de>>(mut self, seed: T) -> Result<(T::Value, Tracer<'a>), Error> {
        let variant = self.next(seed)?.ok_or_else(stop)?;
        Ok((variant, self.last))
    }
}

impl<'de> VariantAccess<'de> for Tracer<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.fill(|| Ok(()))
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
