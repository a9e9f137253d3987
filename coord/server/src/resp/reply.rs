//! Replies and their encoding.

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_coord_api::pb::messaging::{EntryId, StreamEntry};

/// How much of a client's argument an error repeats.
const MAX_QUOTED_BYTES: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

#[derive(Clone, Debug)]
pub(super) enum Reply {
    Status(&'static str),
    /// Starts with the error code.
    Error(String),
    Integer(u64),
    Signed(i64),
    Bulk(Bytes),
    /// Text for people to read.
    Verbatim(String),
    Id(EntryId),
    Entry(StreamEntry),
    Nil,
    NilArray,
    Array(Vec<Reply>),
    /// In RESP2, a flat array.
    Map(Vec<(&'static str, Reply)>),
    /// A map by stream. In RESP2, an array of pairs.
    Streams(Vec<(Bytes, Reply)>),
    /// The start of an array of this many items.
    ArrayOf(usize),
}

impl Reply {
    pub(super) const OK: Self = Self::Status("OK");

    /// An error with the general code `ERR`.
    pub(super) fn error(message: impl AsRef<str>) -> Self {
        Self::Error(format!("ERR {}", message.as_ref()))
    }

    pub(super) fn text(text: impl Into<Bytes>) -> Self {
        Self::Bulk(text.into())
    }

    pub(super) fn array(items: impl IntoIterator<Item = Self>) -> Self {
        Self::Array(items.into_iter().collect())
    }

    pub(super) fn encode(&self, protocol: Protocol, out: &mut BytesMut) {
        let resp3 = protocol == Protocol::Resp3;
        match self {
            Self::Status(text) => line(b'+', text.as_bytes(), out),
            // A line break would let an argument forge the next reply.
            Self::Error(text) => line(b'-', text.replace(char::is_control, " ").as_bytes(), out),
            Self::Integer(number) => header(b':', (*number).min(i64::MAX as u64), out),
            Self::Signed(number) => line(b':', number.to_string().as_bytes(), out),
            Self::Bulk(bytes) => string(b'$', &[bytes], out),
            Self::Verbatim(text) if resp3 => string(b'=', &[b"txt:", text.as_bytes()], out),
            Self::Verbatim(text) => string(b'$', &[text.as_bytes()], out),
            Self::Id(id) => {
                string(b'$', &[decimal(id.ms, &mut [0; 20]), b"-", decimal(id.sequence, &mut [0; 20])], out);
            }
            Self::Entry(StreamEntry { id, fields }) => {
                header(b'*', 2, out);
                Self::Id(id.unwrap_or_default()).encode(protocol, out);
                if fields.is_empty() {
                    return Self::NilArray.encode(protocol, out);
                }
                header(b'*', 2 * fields.len() as u64, out);
                for field in fields {
                    string(b'$', &[&field.name], out);
                    string(b'$', &[&field.value], out);
                }
            }
            Self::Nil | Self::NilArray if resp3 => out.put_slice(b"_\r\n"),
            Self::Nil => out.put_slice(b"$-1\r\n"),
            Self::NilArray => out.put_slice(b"*-1\r\n"),
            Self::Array(items) => {
                header(b'*', items.len() as u64, out);
                items.iter().for_each(|item| item.encode(protocol, out));
            }
            Self::Map(pairs) => {
                let (kind, count) = if resp3 { (b'%', pairs.len()) } else { (b'*', 2 * pairs.len()) };
                header(kind, count as u64, out);
                for (key, value) in pairs {
                    string(b'$', &[key.as_bytes()], out);
                    value.encode(protocol, out);
                }
            }
            Self::Streams(pairs) => {
                header(if resp3 { b'%' } else { b'*' }, pairs.len() as u64, out);
                for (name, value) in pairs {
                    if !resp3 {
                        header(b'*', 2, out);
                    }
                    string(b'$', &[name], out);
                    value.encode(protocol, out);
                }
            }
            Self::ArrayOf(count) => header(b'*', *count as u64, out),
        }
    }
}

/// Quotes a client's argument for an error message.
pub(super) fn quoted(argument: &[u8]) -> String {
    format!("'{}'", String::from_utf8_lossy(&argument[..argument.len().min(MAX_QUOTED_BYTES)]))
}

fn line(kind: u8, text: &[u8], out: &mut BytesMut) {
    out.put_u8(kind);
    out.put_slice(text);
    out.put_slice(b"\r\n");
}

fn header(kind: u8, number: u64, out: &mut BytesMut) {
    line(kind, decimal(number, &mut [0; 20]), out);
}

fn string(kind: u8, parts: &[&[u8]], out: &mut BytesMut) {
    header(kind, parts.iter().map(|part| part.len() as u64).sum(), out);
    parts.iter().for_each(|part| out.put_slice(part));
    out.put_slice(b"\r\n");
}

fn decimal(mut number: u64, digits: &mut [u8; 20]) -> &[u8] {
    let mut start = digits.len();
    while number > 0 || start == digits.len() {
        start -= 1;
        digits[start] = b'0' + (number % 10) as u8;
        number /= 10;
    }
    &digits[start..]
}
