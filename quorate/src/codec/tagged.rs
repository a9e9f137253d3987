//! Format 2, for the values that MessagePack would change: it writes `Some(None)` and `Some(())` like `None`, as
//! the other self-describing formats do.
//!
//! Each value starts with a tag. Numbers and lengths are LEB128.
//!
//! | Tag | Followed by | Used for |
//! | --- | --- | --- |
//! | 0, 1 | | `()` and unit structs; `None` |
//! | 2 | a value | `Some` around a value with tag 0, 1 or 2. Any other `Some` is written as its content |
//! | 3, 4 | | `false`; `true` |
//! | 5, 6 | a number | the integer *n*; the integer −1 − *n* |
//! | 7, 8 | 4 or 8 little-endian bytes | `f32`; `f64` |
//! | 9, 10 | a length, and the bytes | strings, characters and unit variants; bytes |
//! | 11 | values, and tag 13 | sequences and tuples |
//! | 12 | keys and values, and tag 13 | maps, structs, and other variants as a map with one entry |

use std::{
    io::{self, Read, Write},
    mem,
};

use serde::{
    Deserializer, Serialize,
    de::{
        self, DeserializeSeed, Error as _, IntoDeserializer as _, MapAccess, SeqAccess,
        value::{Error, MapAccessDeserializer},
    },
    forward_to_deserialize_any,
};

use super::walk::{self, Group, MAX_DEPTH, Token, Visitor};

const UNIT: u8 = 0;
const NONE: u8 = 1;
const SOME: u8 = 2;
const FALSE: u8 = 3;
const TRUE: u8 = 4;
const UNSIGNED: u8 = 5;
const NEGATIVE: u8 = 6;
const F32: u8 = 7;
const F64: u8 = 8;
const STR: u8 = 9;
const BYTES: u8 = 10;
const LIST: u8 = 11;
const MAP: u8 = 12;
const END: u8 = 13;

pub(super) fn write<T: Serialize>(value: &T, out: &mut dyn Write) -> Result<(), walk::Error> {
    let mut writer = Writer { out, ends: Vec::new(), somes: 0 };
    walk::walk(value, &mut writer as &mut dyn Visitor)
}

struct Writer<'a> {
    out: &'a mut dyn Write,
    /// The bytes that end each open group.
    ends: Vec<&'static [u8]>,
    /// The number of `Some`s around the next value.
    somes: usize,
}

impl Visitor for Writer<'_> {
    fn visit(&mut self, token: Token<'_>) -> Result<(), walk::Error> {
        self.token(token).map_err(|error| walk::Error(error.to_string()))
    }
}

impl Writer<'_> {
    /// Counts the `Some`s around a value, and writes them only if it is `()`, a unit struct or `None`.
    fn pending_somes(&mut self, token: Token<'_>) -> io::Result<()> {
        match token {
            Token::Open(Group::Some) => self.somes += 1,
            Token::Open(Group::Newtype(_)) => {}
            Token::Unit | Token::UnitStruct(_) | Token::None => {
                let somes = mem::take(&mut self.somes);
                for _ in 0..somes {
                    self.tagged(SOME, &[])?;
                }
            }
            _ => self.somes = 0,
        }
        Ok(())
    }

    fn token(&mut self, token: Token<'_>) -> io::Result<()> {
        self.pending_somes(token)?;

        match token {
            Token::Unit | Token::UnitStruct(_) => self.tagged(UNIT, &[]),
            Token::None => self.tagged(NONE, &[]),
            Token::Bool(value) => self.tagged(if value { TRUE } else { FALSE }, &[]),

            Token::Unsigned { value, .. } => self.number(UNSIGNED, value),
            Token::Signed { value, .. } if value < 0 => self.number(NEGATIVE, (!value).cast_unsigned()),
            Token::Signed { value, .. } => self.number(UNSIGNED, value.cast_unsigned()),
            Token::F32(value) => self.tagged(F32, &value.to_le_bytes()),
            Token::F64(value) => self.tagged(F64, &value.to_le_bytes()),

            Token::Char(value) => self.bytes(STR, value.encode_utf8(&mut [0; 4]).as_bytes()),
            Token::Str(name) | Token::UnitVariant { name, .. } => self.bytes(STR, name.as_bytes()),
            Token::Bytes(value) => self.bytes(BYTES, value),

            Token::Open(Group::Some | Group::Newtype(_)) => self.open(&[], &[]),
            Token::Open(Group::List | Group::Set | Group::Tuple(_)) => self.open(&[LIST], &[END]),
            Token::Open(Group::Map | Group::Struct(_)) => self.open(&[MAP], &[END]),
            Token::Open(Group::Variant { name, .. }) => {
                self.open(&[MAP], &[END])?;
                self.bytes(STR, name.as_bytes())
            }
            Token::Close => {
                let end = self.ends.pop().unwrap_or_default();
                self.out.write_all(end)
            }
        }
    }

    fn open(&mut self, start: &[u8], end: &'static [u8]) -> io::Result<()> {
        self.ends.push(end);
        self.out.write_all(start)
    }

    fn tagged(&mut self, tag: u8, body: &[u8]) -> io::Result<()> {
        self.out.write_all(&[tag])?;
        self.out.write_all(body)
    }

    fn number(&mut self, tag: u8, mut number: u128) -> io::Result<()> {
        self.out.write_all(&[tag])?;

        // LEB128: seven bits per byte, lowest first. The high bit says that more follow.
        while number >= 0x80 {
            self.out.write_all(&[number as u8 | 0x80])?;
            number >>= 7;
        }
        self.out.write_all(&[number as u8])
    }

    fn bytes(&mut self, tag: u8, bytes: &[u8]) -> io::Result<()> {
        self.number(tag, bytes.len() as u128)?;
        self.out.write_all(bytes)
    }
}

/// A serde deserializer for this format.
pub(super) struct Reader<'a> {
    input: &'a mut dyn Read,
    /// A tag that has been read and not consumed.
    peeked: Option<u8>,
    depth: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(input: &'a mut dyn Read) -> Self {
        Self { input, peeked: None, depth: 0 }
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map_err(|_| truncated())?;
        Ok(bytes)
    }

    fn tag(&mut self) -> Result<u8, Error> {
        if let Some(tag) = self.peeked.take() {
            return Ok(tag);
        }

        let [tag] = self.array()?;
        Ok(tag)
    }

    fn peek(&mut self) -> Result<u8, Error> {
        let tag = self.tag()?;
        self.peeked = Some(tag);
        Ok(tag)
    }

    fn number(&mut self) -> Result<u128, Error> {
        let mut number = 0;
        for shift in (0..u128::BITS).step_by(7) {
            let [byte] = self.array()?;
            number |= u128::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }
        Err(Error::custom("a number is too long"))
    }

    /// Allocates as the bytes arrive, so that a damaged length cannot exhaust memory.
    fn bytes(&mut self) -> Result<Vec<u8>, Error> {
        let length = u64::try_from(self.number()?).map_err(|_| truncated())?;

        let mut bytes = Vec::with_capacity(length.min(1 << 16) as usize);
        self.input.take(length).read_to_end(&mut bytes).map_err(|_| truncated())?;
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(truncated()) }
    }

    fn string(&mut self) -> Result<String, Error> {
        String::from_utf8(self.bytes()?).map_err(Error::custom)
    }

    fn nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(Error::custom(walk::Error::too_deep()));
        }

        let value = read(self)?;
        self.depth -= 1;
        Ok(value)
    }

    /// Reads the contents of a list or map, and its end.
    fn delimited<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Error>) -> Result<T, Error> {
        let value = self.nested(read)?;
        let tag = self.tag()?;
        if tag == END { Ok(value) } else { Err(Error::custom("it has too many elements")) }
    }

    /// Reads the value that follows `tag` and contains no other. Kept apart, so that recursion uses little stack.
    fn leaf<'de, V: de::Visitor<'de>>(&mut self, tag: u8, visitor: V) -> Result<V::Value, Error> {
        match tag {
            UNIT => visitor.visit_unit(),
            NONE => visitor.visit_none(),
            FALSE | TRUE => visitor.visit_bool(tag == TRUE),
            UNSIGNED => {
                let number = self.number()?;
                match u64::try_from(number) {
                    Ok(narrow) => visitor.visit_u64(narrow),
                    Err(_) => visitor.visit_u128(number),
                }
            }
            NEGATIVE => {
                let number = !i128::try_from(self.number()?).map_err(Error::custom)?;
                match i64::try_from(number) {
                    Ok(narrow) => visitor.visit_i64(narrow),
                    Err(_) => visitor.visit_i128(number),
                }
            }
            F32 => visitor.visit_f32(f32::from_le_bytes(self.array()?)),
            F64 => visitor.visit_f64(f64::from_le_bytes(self.array()?)),
            STR => visitor.visit_string(self.string()?),
            BYTES => visitor.visit_byte_buf(self.bytes()?),
            _ => Err(Error::custom(format!("unexpected tag {tag}"))),
        }
    }
}

fn truncated() -> Error {
    Error::custom("it is truncated")
}

impl<'de> Deserializer<'de> for &mut Reader<'_> {
    type Error = Error;

    fn deserialize_any<V: de::Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.tag()? {
            SOME => self.nested(|reader| visitor.visit_some(reader)),
            LIST => self.delimited(|reader| visitor.visit_seq(reader)),
            MAP => self.delimited(|reader| visitor.visit_map(reader)),
            tag => self.leaf(tag, visitor),
        }
    }

    fn deserialize_option<V: de::Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.peek()? {
            NONE | SOME => self.deserialize_any(visitor),
            // Any other `Some` is written as its content.
            _ => self.nested(|reader| visitor.visit_some(reader)),
        }
    }

    fn deserialize_newtype_struct<V: de::Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        self.nested(|reader| visitor.visit_newtype_struct(reader))
    }

    fn deserialize_enum<V: de::Visitor<'de>>(
        self,
        _: &str,
        _: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.tag()? {
            STR => visitor.visit_enum(self.string()?.into_deserializer()),
            MAP => self.delimited(|reader| visitor.visit_enum(MapAccessDeserializer::new(reader))),
            tag => self.leaf(tag, visitor),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq
        tuple tuple_struct map struct identifier ignored_any
    }
}

impl<'de> SeqAccess<'de> for Reader<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.peek()? == END { Ok(None) } else { seed.deserialize(self).map(Some) }
    }
}

impl<'de> MapAccess<'de> for Reader<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(self)
    }
}
