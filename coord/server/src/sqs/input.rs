//! Parses request bodies in bounded memory, and checks parameters.

use std::ops::RangeInclusive;

use serde::de::DeserializeOwned;

use super::error::{Code, Result};

/// A valid request nests 6 levels deep at most.
const MAX_DEPTH: usize = 16;

/// A full batch has fewer than 1,000 values. Each parsed value takes far more memory than its text.
pub(super) const MAX_VALUES: usize = 2048;

/// Parses a JSON object. As in SQS, unknown fields are ignored.
pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let body = if body.is_empty() { &b"{}"[..] } else { body };
    check_shape(body)?;
    serde_json::from_slice(body).map_err(|error| {
        let error = error.to_string();
        let is_missing = error.starts_with("missing field");
        let code = if is_missing { Code::MissingParameter } else { Code::SerializationException };
        code.with(format!("invalid request body: {error}"))
    })
}

/// Limits the depth and the number of values, without allocating. The parser finds all other errors.
fn check_shape(body: &[u8]) -> Result<()> {
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(Code::SerializationException.with("the request body must be a JSON object"));
    }
    let (mut bytes, mut depth, mut values) = (body.iter(), 0_usize, 0_usize);
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => {
                while bytes.find(|byte| matches!(byte, b'"' | b'\\')) == Some(&b'\\') {
                    bytes.next();
                }
            }
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            b',' => values += 1,
            _ => {}
        }
        if depth > MAX_DEPTH || values > MAX_VALUES {
            let why = format!("a request body can have {MAX_VALUES} values, nested {MAX_DEPTH} levels deep");
            return Err(Code::SerializationException.with(why));
        }
    }
    Ok(())
}

pub(super) fn required<T>(name: &str, value: Option<T>) -> Result<T> {
    value.ok_or_else(|| Code::MissingParameter.with(format!("the request must contain the parameter {name}")))
}

/// Checks the range of an optional number.
pub(super) fn within(name: &str, value: Option<i64>, range: RangeInclusive<u32>) -> Result<Option<u32>> {
    let Some(value) = value else { return Ok(None) };
    u32::try_from(value).ok().filter(|value| range.contains(value)).map(Some).ok_or_else(|| {
        let (min, max) = range.into_inner();
        Code::InvalidParameterValue.with(format!("{name} must be from {min} to {max}, not {value}"))
    })
}

pub(super) fn visibility_timeout(seconds: Option<i64>) -> Result<Option<u32>> {
    within("VisibilityTimeout", seconds, 0..=43_200)
}
