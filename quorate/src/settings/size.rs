//! Sizes in bytes.

use bytesize::ByteSize;

use super::{trim, unquote};

/// Parses a number of bytes, or a size with a binary or decimal unit, such as `8GiB` or `500MB`.
pub fn size<T: TryFrom<i128>>(text: &str) -> Result<T, String> {
    let text = trim(unquote(text));
    let out_of_range = || "the size is out of range".to_owned();

    // A plain number may be negative, which turns a quota off.
    if let Ok(bytes) = text.parse::<i128>() {
        return T::try_from(bytes).map_err(|_| out_of_range());
    }

    match text.parse() {
        // `ByteSize` saturates on overflow.
        Ok(ByteSize(u64::MAX)) => Err(out_of_range()),
        Ok(ByteSize(bytes)) => T::try_from(i128::from(bytes)).map_err(|_| out_of_range()),
        Err(_) => Err("expected a whole number of bytes, or a size such as 512KiB or 8GiB".to_owned()),
    }
}
