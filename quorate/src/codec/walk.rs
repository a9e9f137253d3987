//! Presents any serializable value as a flat sequence of [`Token`]s, and enforces the depth limit.

use std::{
    any::type_name,
    collections::{LinkedList, VecDeque},
    fmt::Display,
};

use serde::{Serialize, Serializer, ser};

/// The deepest nesting of groups in a value. It bounds the recursion of encoding and decoding.
pub(super) const MAX_DEPTH: usize = 256;

/// One step through a value. Names of types and widths of integers are kept, although no format stores them.
#[derive(Clone, Copy, Debug)]
pub(super) enum Token<'a> {
    Unit,
    UnitStruct(&'static str),
    UnitVariant { of: &'static str, name: &'static str },
    None,
    Bool(bool),
    Unsigned { value: u128, bits: u32 },
    Signed { value: i128, bits: u32 },
    F32(f32),
    F64(f64),
    Char(char),
    Str(&'a str),
    Bytes(&'a [u8]),
    Open(Group),
    Close,
}

/// A value that contains others. In a `Map` and a `Struct`, keys and values alternate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Group {
    Some,
    Newtype(&'static str),
    Variant {
        of: &'static str,
        name: &'static str,
    },
    Tuple(&'static str),
    List,
    /// A sequence whose order is not part of its value.
    Set,
    Map,
    Struct(&'static str),
}

/// Receives the tokens of a value.
pub(super) trait Visitor {
    fn visit(&mut self, token: Token<'_>) -> Result<(), Error>;

    /// Precedes a map of unknown length, which is how serde presents a struct with flattened fields.
    fn announce_flattened(&mut self) {}
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Error(pub(super) String);

impl Error {
    pub(super) fn too_deep() -> Self {
        Self(format!("it is nested more than {MAX_DEPTH} levels deep"))
    }
}

impl ser::Error for Error {
    fn custom<T: Display>(message: T) -> Self {
        Self(message.to_string())
    }
}

/// Passes the tokens of `value` to `visitor`.
///
/// # Errors
/// If serialization or the visitor fails, or `value` is too deep.
pub(super) fn walk<T: Serialize, V: Visitor + ?Sized>(value: &T, visitor: &mut V) -> Result<(), Error> {
    value.serialize(&mut Walker { visitor, depth: 0 })
}

/// Returns whether `C` is a collection whose order is part of its value.
///
/// serde presents lists and sets alike, so only the type's name tells them apart. Names can change between
/// Rust releases, so they are compared with names from the same compiler.
pub(super) fn is_ordered<C>() -> bool {
    let path = type_path::<C>();
    path.starts_with('[')
        || path == type_path::<Vec<()>>()
        || path == type_path::<VecDeque<()>>()
        || path == type_path::<LinkedList<()>>()
}

/// Returns the name of `T` without its parameters.
pub(super) fn type_path<T>() -> &'static str {
    let name = type_name::<T>().trim_start_matches('&');
    name.split_once('<').map_or(name, |(path, _)| path)
}

struct Walker<'a, V: ?Sized> {
    visitor: &'a mut V,
    depth: usize,
}

impl<V: Visitor + ?Sized> Walker<'_, V> {
    fn open(&mut self, group: Group) -> Result<&mut Self, Error> {
        self.visitor.visit(Token::Open(group))?;
        self.depth += 1;
        if self.depth > MAX_DEPTH { Err(Error::too_deep()) } else { Ok(self) }
    }

    fn close(&mut self) -> Result<(), Error> {
        self.depth -= 1;
        self.visitor.visit(Token::Close)
    }

    fn wrap<T: Serialize + ?Sized>(&mut self, group: Group, value: &T) -> Result<(), Error> {
        self.open(group)?;
        value.serialize(&mut *self)?;
        self.close()
    }
}

/// Implements `Serializer` methods that produce one token.
macro_rules! leaves {
    ($($method:ident($($argument:tt: $type:ty),*) => $token:expr;)+) => {$(
        fn $method(self, $($argument: $type),*) -> Result<(), Error> {
            self.visitor.visit($token)
        }
    )+};
}

impl<V: Visitor + ?Sized> Serializer for &mut Walker<'_, V> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    leaves! {
        serialize_bool(value: bool) => Token::Bool(value);
        serialize_u8(value: u8) => Token::Unsigned { value: value.into(), bits: 8 };
        serialize_u16(value: u16) => Token::Unsigned { value: value.into(), bits: 16 };
        serialize_u32(value: u32) => Token::Unsigned { value: value.into(), bits: 32 };
        serialize_u64(value: u64) => Token::Unsigned { value: value.into(), bits: 64 };
        serialize_u128(value: u128) => Token::Unsigned { value, bits: 128 };
        serialize_i8(value: i8) => Token::Signed { value: value.into(), bits: 8 };
        serialize_i16(value: i16) => Token::Signed { value: value.into(), bits: 16 };
        serialize_i32(value: i32) => Token::Signed { value: value.into(), bits: 32 };
        serialize_i64(value: i64) => Token::Signed { value: value.into(), bits: 64 };
        serialize_i128(value: i128) => Token::Signed { value, bits: 128 };
        serialize_f32(value: f32) => Token::F32(value);
        serialize_f64(value: f64) => Token::F64(value);
        serialize_char(value: char) => Token::Char(value);
        serialize_str(value: &str) => Token::Str(value);
        serialize_bytes(value: &[u8]) => Token::Bytes(value);
        serialize_none() => Token::None;
        serialize_unit() => Token::Unit;
        serialize_unit_struct(name: &'static str) => Token::UnitStruct(name);
        serialize_unit_variant(of: &'static str, _: u32, name: &'static str) => Token::UnitVariant { of, name };
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        self.wrap(Group::Some, value)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.wrap(Group::Newtype(name), value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        of: &'static str,
        _: u32,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.wrap(Group::Variant { of, name }, value)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<(), Error> {
        let group = if is_ordered::<I>() { Group::List } else { Group::Set };
        self.open(group)?;

        for item in items {
            item.serialize(&mut *self)?;
        }
        self.close()
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        // Unlike `collect_seq`, this does not reveal the collection's type, so its order cannot count.
        self.open(Group::Set)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        self.open(Group::Tuple(""))
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Self, Error> {
        self.open(Group::Tuple(name))
    }

    fn serialize_tuple_variant(
        self,
        of: &'static str,
        _: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.open(Group::Variant { of, name })?;
        self.open(Group::Tuple(""))
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self, Error> {
        if len.is_none() {
            self.visitor.announce_flattened();
        }
        self.open(Group::Map)
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Self, Error> {
        self.open(Group::Struct(name))
    }

    fn serialize_struct_variant(
        self,
        of: &'static str,
        _: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Self, Error> {
        self.open(Group::Variant { of, name })?;
        self.open(Group::Struct(""))
    }
}

/// Implements one of serde's traits for compounds, whose end closes `$groups` groups.
macro_rules! compound {
    ($name:ident, $groups:literal, $($method:ident($($key:ident)?)),+) => {
        impl<V: Visitor + ?Sized> ser::$name for &mut Walker<'_, V> {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($key: &'static str,)? value: &T) -> Result<(), Error> {
                $(self.visitor.visit(Token::Str($key))?;)?
                value.serialize(&mut **self)
            })+

            fn end(self) -> Result<(), Error> {
                (0..$groups).try_for_each(|_| self.close())
            }
        }
    };
}

compound!(SerializeSeq, 1, serialize_element());
compound!(SerializeTuple, 1, serialize_element());
compound!(SerializeTupleStruct, 1, serialize_field());
compound!(SerializeTupleVariant, 2, serialize_field());
compound!(SerializeMap, 1, serialize_key(), serialize_value());
compound!(SerializeStruct, 1, serialize_field(name));
compound!(SerializeStructVariant, 2, serialize_field(name));
