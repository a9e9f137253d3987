//! Decodes text files as editors write them.

use std::{fs, io, path::Path};

/// Reads a file and [`decode`]s it.
pub fn read(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    decode(&bytes).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, and drops the mark. If the text has no line feed, its
/// carriage returns become line feeds. Nothing else changes.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0xFF, 0xFE, 0, 0, ..] | [0, ..] | [_, 0, ..] => {
            return Err(
                "the text is binary, UTF-32, or UTF-16 without a byte order mark: save it as UTF-8".into()
            );
        }
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        [0xEF, 0xBB, 0xBF, rest @ ..] | rest => utf8(rest)?,
    };

    Ok(if text.contains('\n') { text } else { text.replace('\r', "\n") })
}

fn utf8(bytes: &[u8]) -> Result<String, String> {
    match str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(error) => {
            let line = line_at(bytes, error.valid_up_to());
            Err(format!("line {line} is not UTF-8: save the text as UTF-8"))
        }
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, odd) = bytes.as_chunks();
    let decoded: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();

    match decoded {
        Ok(text) if odd.is_empty() => Ok(text),
        _ => Err("the text begins as UTF-16 but is not valid UTF-16: save it as UTF-8".to_owned()),
    }
}

/// Returns the number of the line that contains the byte at `offset`, counting from 1.
#[must_use]
pub fn line_at(text: &[u8], offset: usize) -> usize {
    text[..offset].split(|byte| *byte == b'\n').count()
}
