//! Reads the arguments of a command. The errors have the wording of Redis, which clients match on.

use bytes::Bytes;
use quorate_coord_api::pb::messaging::EntryId;

use super::{reply::Reply, request};

pub(super) const NOT_AN_INTEGER: &str = "value is not an integer or out of range";

const MIN_ID: EntryId = EntryId { ms: 0, sequence: 0 };
const MAX_ID: EntryId = EntryId { ms: u64::MAX, sequence: u64::MAX };

/// The error is the command's reply.
pub(super) type Parsed<T> = Result<T, Reply>;

/// The arguments that have not been read yet.
pub(super) struct Arguments<'a>(pub(super) &'a [Bytes]);

impl<'a> Arguments<'a> {
    pub(super) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn next(&mut self) -> Parsed<&'a Bytes> {
        self.0.split_off_first().ok_or_else(syntax_error)
    }

    pub(super) fn bytes(&mut self) -> Parsed<Bytes> {
        self.next().cloned()
    }

    /// Skips the next argument if it is `name` and at least `values` more follow it.
    pub(super) fn option(&mut self, name: &str, values: usize) -> bool {
        let is_next = self.len() > values && self.0[0].eq_ignore_ascii_case(name.as_bytes());
        self.0 = &self.0[usize::from(is_next)..];
        is_next
    }

    /// Fails if any argument is left.
    pub(super) fn end(&self) -> Parsed<()> {
        if self.is_empty() { Ok(()) } else { Err(syntax_error()) }
    }

    pub(super) fn integer(&mut self) -> Parsed<i64> {
        self.integer_or(NOT_AN_INTEGER)
    }

    pub(super) fn integer_or(&mut self, error: &str) -> Parsed<i64> {
        request::integer(self.next()?).ok_or_else(|| Reply::error(error))
    }

    /// Reads an integer, and raises a negative one to 0.
    pub(super) fn clamped(&mut self, error: &str) -> Parsed<u64> {
        Ok(self.integer_or(error)?.try_into().unwrap_or(0))
    }

    pub(super) fn unsigned(&mut self, if_negative: &str) -> Parsed<u64> {
        self.integer()?.try_into().map_err(|_| Reply::error(if_negative))
    }

    pub(super) fn id(&mut self) -> Parsed<EntryId> {
        id(self.next()?, 0)
    }

    /// Reads all remaining arguments as ids.
    pub(super) fn ids(&self) -> Parsed<Vec<EntryId>> {
        self.0.iter().map(|text| id(text, 0)).collect()
    }
}

pub(super) fn syntax_error() -> Reply {
    Reply::error("syntax error")
}

pub(super) fn wrong_arity(command: &str) -> Reply {
    Reply::error(format!("wrong number of arguments for '{command}' command"))
}

/// Fails with `message` unless `condition` holds.
pub(super) fn ensure(condition: bool, message: &str) -> Parsed<()> {
    if condition { Ok(()) } else { Err(Reply::error(message)) }
}

/// Parses one half of an id.
pub(super) fn id_part(text: &[u8]) -> Parsed<u64> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| Reply::error("Invalid stream ID specified as stream command argument"))
}

/// Parses `MS-SEQUENCE`, or `MS` with the given sequence.
pub(super) fn id(text: &[u8], sequence: u64) -> Parsed<EntryId> {
    Ok(match text.iter().position(|byte| *byte == b'-') {
        Some(dash) => EntryId { ms: id_part(&text[..dash])?, sequence: id_part(&text[dash + 1..])? },
        None => EntryId { ms: id_part(text)?, sequence },
    })
}

/// Like [`id`], and also accepts `-` and `+` for the lowest and highest ids.
pub(super) fn id_or_extreme(text: &[u8], sequence: u64) -> Parsed<EntryId> {
    match text {
        b"-" => Ok(MIN_ID),
        b"+" => Ok(MAX_ID),
        _ => id(text, sequence),
    }
}

/// Parses the start of an interval, which `(` makes exclusive, and returns the first id in it.
pub(super) fn first_id(text: &[u8]) -> Parsed<EntryId> {
    bound(text, 0, 1, "invalid start ID for the interval")
}

/// Like [`first_id`], for the end.
pub(super) fn last_id(text: &[u8]) -> Parsed<EntryId> {
    bound(text, u64::MAX, -1, "invalid end ID for the interval")
}

fn bound(text: &[u8], sequence: u64, inwards: i128, if_outside: &str) -> Parsed<EntryId> {
    let Some(excluded) = text.strip_prefix(b"(") else { return id_or_extreme(text, sequence) };
    let EntryId { ms, sequence } = id(excluded, sequence)?;
    let next = ((u128::from(ms) << 64) | u128::from(sequence)).checked_add_signed(inwards);
    let next = next.ok_or_else(|| Reply::error(if_outside))?;
    Ok(EntryId { ms: (next >> 64) as u64, sequence: next as u64 })
}
