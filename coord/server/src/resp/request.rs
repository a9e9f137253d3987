//! Splits a client's input into requests: flat arrays of strings, or inline commands.
//!
//! An incomplete request is only validated, so it takes no memory besides its bytes, and no byte is examined
//! again when more arrive.

use bytes::{Bytes, BytesMut};

const MAX_ARGUMENTS: usize = 1 << 16;
const MAX_INLINE_BYTES: usize = 64 << 10;

/// The longest line that announces an array or a string.
const MAX_HEADER_BYTES: usize = 24;

const BAD_COUNT: &str = "invalid multibulk length";
const BAD_LENGTH: &str = "invalid bulk length";
const UNBALANCED: &str = "unbalanced quotes in request";

/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Why the input is not valid. The connection cannot continue.
pub(super) type ProtocolError = &'static str;

pub(super) struct Request {
    /// The command's name comes first. An empty request is ignored.
    pub(super) arguments: Vec<Bytes>,
    /// Its size in the input.
    pub(super) bytes: usize,
}

pub(super) struct Parser {
    max_bytes: usize,
    /// How much of the next request has been validated, and how many strings that part holds.
    checked: usize,
    strings: usize,
}

impl Parser {
    pub(super) const fn new(max_bytes: usize) -> Self {
        Self { max_bytes, checked: 0, strings: 0 }
    }

    /// Removes the next request from `input`, if it is complete.
    pub(super) fn next(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        let request = match input.first() {
            None => None,
            Some(b'*') => self.array(input)?,
            Some(&TLS_HANDSHAKE) => return Err("this port does not use TLS"),
            Some(_) => self.inline(input)?,
        };
        if request.is_some() {
            (self.checked, self.strings) = (0, 0);
        }
        Ok(request)
    }

    fn array(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        let Some((count, mut at)) = header(input, 0, BAD_COUNT)? else { return Ok(None) };
        let count = usize::try_from(count).unwrap_or(0);
        if count > MAX_ARGUMENTS {
            return Err("invalid multibulk length: a command can have 65536 arguments");
        }
        self.checked = self.checked.max(at);
        while self.strings < count {
            let Some((_, end)) = self.string(input, self.checked)? else { return Ok(None) };
            (self.checked, self.strings) = (end + 2, self.strings + 1);
        }
        let (request, mut arguments) = (input.split_to(self.checked).freeze(), Vec::with_capacity(count));
        while let Some((start, end)) = self.string(&request, at)? {
            arguments.push(request.slice(start..end));
            at = end + 2;
        }
        Ok(Some(Request { arguments, bytes: request.len() }))
    }

    /// Returns the bounds of the string whose header starts at `at`, if it is complete.
    fn string(&self, input: &[u8], at: usize) -> Result<Option<(usize, usize)>, ProtocolError> {
        if input.get(at).is_some_and(|kind| *kind != b'$') {
            return Err("expected '$': a request is a flat array of bulk strings");
        }
        let Some((length, start)) = header(input, at, BAD_LENGTH)? else { return Ok(None) };
        let end = start.saturating_add(usize::try_from(length).map_err(|_| BAD_LENGTH)?);
        if end > self.max_bytes {
            return Err("invalid bulk length: the request is over the limit `request-bytes`");
        }
        match input.get(end..end + 2) {
            None => Ok(None),
            Some(b"\r\n") => Ok(Some((start, end))),
            Some(_) => Err("a bulk string is longer than announced"),
        }
    }

    fn inline(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        let searched = &input[self.checked..input.len().min(MAX_INLINE_BYTES)];
        let Some(end) = searched.iter().position(|byte| *byte == b'\n') else {
            self.checked += searched.len();
            return if self.checked < MAX_INLINE_BYTES { Ok(None) } else { Err("too big inline request") };
        };
        let line = input.split_to(self.checked + end + 1);
        if is_http(&line) {
            return Err("this port serves the Redis protocol, not HTTP");
        }
        Ok(Some(Request { arguments: words(&line)?, bytes: line.len() }))
    }
}

/// Parses the number that follows the type byte at `at`. Returns it and the position after its line.
fn header(input: &[u8], at: usize, invalid: ProtocolError) -> Result<Option<(i64, usize)>, ProtocolError> {
    let line = &input[at..input.len().min(at + MAX_HEADER_BYTES)];
    let Some(end) = line.iter().position(|byte| *byte == b'\n') else {
        return if line.len() < MAX_HEADER_BYTES { Ok(None) } else { Err(invalid) };
    };
    let [_, digits @ .., b'\r'] = &line[..end] else { return Err(invalid) };
    Ok(Some((integer(digits).ok_or(invalid)?, at + end + 1)))
}

/// Parses a decimal number without a plus sign or leading zeros.
pub(super) fn integer(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    str::from_utf8(text).ok().filter(|_| is_canonical)?.parse().ok()
}

/// Recognizes HTTP, so that a web page or a proxy cannot smuggle commands in a request's headers or body.
fn is_http(line: &[u8]) -> bool {
    let words: Vec<_> = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).take(4).collect();
    match words[..] {
        [_, _, version] if version.starts_with(b"HTTP/") => true,
        [b"GET" | b"HEAD" | b"PUT" | b"PATCH" | b"DELETE" | b"OPTIONS", [b'/', ..], ..] => true,
        [first, ..] => first.eq_ignore_ascii_case(b"POST") || first.eq_ignore_ascii_case(b"Host:"),
        [] => false,
    }
}

/// Splits an inline command at spaces, except in single or double quotes.
fn words(mut rest: &[u8]) -> Result<Vec<Bytes>, ProtocolError> {
    let mut words = Vec::new();
    loop {
        rest = rest.trim_ascii_start();
        if rest.is_empty() {
            return Ok(words);
        }
        let plain = rest.iter().take_while(|byte| !byte.is_ascii_whitespace() && !b"\"'".contains(byte));
        let mut word: Vec<u8> = plain.copied().collect();
        rest = &rest[word.len()..];
        if let [quote @ (b'"' | b'\''), quoted @ ..] = rest {
            rest = unquote(*quote, quoted, &mut word).ok_or(UNBALANCED)?;
        }
        words.push(word.into());
    }
}

/// Appends the text up to the closing quote to `word`, and returns what follows.
fn unquote<'a>(quote: u8, mut rest: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex = |digit: &u8| char::from(*digit).to_digit(16).map(|value| value as u8);
    loop {
        let (byte, length) = match (quote, rest) {
            (_, []) => return None,
            (b'"', [b'\\', b'x', high, low, ..]) if hex(high).and(hex(low)).is_some() => {
                (hex(high)? * 16 + hex(low)?, 4)
            }
            (b'"', [b'\\', b'n', ..]) => (b'\n', 2),
            (b'"', [b'\\', b'r', ..]) => (b'\r', 2),
            (b'"', [b'\\', b't', ..]) => (b'\t', 2),
            (b'"', [b'\\', b'b', ..]) => (0x08, 2),
            (b'"', [b'\\', b'a', ..]) => (0x07, 2),
            (b'"', [b'\\', byte, ..]) | (_, [b'\\', byte @ b'\'', ..]) => (*byte, 2),
            (_, [byte, after @ ..]) if *byte == quote => {
                return after.first().is_none_or(u8::is_ascii_whitespace).then_some(after);
            }
            (_, [byte, ..]) => (*byte, 1),
        };
        word.push(byte);
        rest = &rest[length..];
    }
}
