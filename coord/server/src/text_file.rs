//! Decodes text files and parses TOML.
#![allow(clippy::missing_errors_doc, reason = "each error is a message for the user")]

use quorate::settings::text_file::line_at;
pub use quorate::settings::text_file::{decode, read};
use serde::de::DeserializeOwned;

/// Parses TOML. The error has the form "line 2: cause (at `setting`)".
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text)
        .map_err(|error| describe(text, error.span().map_or(0, |span| span.start), error.message()))
}

/// Describes a problem at the byte `start` of a TOML text. The line is not quoted, because it may hold a secret.
pub(crate) fn describe(text: &str, start: usize, message: &str) -> String {
    let (line, found) = line_of(text, start);
    let message = message.replace('\n', " ");
    // An error about a missing or unknown setting points at the start of a line, not at a value.
    let before = text.get(..start).and_then(|before| before.rsplit('\n').next());
    let is_about_value = before.is_some_and(|before| before.contains('='));
    if start == 0 && message.starts_with("missing field") && !found.starts_with('[') {
        return format!("top level: {message}");
    }
    match empty_setting(found).filter(|_| is_about_value) {
        Some(name) => format!("line {line}: `{name}` is empty: give it a value"),
        None => {
            let place = setting_name(found).map(|name| format!(" (at `{name}`)")).unwrap_or_default();
            format!("line {line}: {message}{place}{}", lookalike_hint(found))
        }
    }
}

/// Returns the number and the trimmed text of the line that contains the byte at `offset`.
pub(crate) fn line_of(text: &str, offset: usize) -> (usize, &str) {
    let number = line_at(text.as_bytes(), offset.min(text.len()));
    (number, text.lines().nth(number - 1).unwrap_or_default().trim_ascii())
}

/// Returns the name that a line of TOML sets, if it looks like a setting. A line of base64 can also have an `=`.
fn setting_name(line: &str) -> Option<&str> {
    let name = line.split_once('=')?.0.trim();
    let is_plain = name.chars().all(|c| c.is_ascii_lowercase() || "-_.".contains(c));
    (is_plain && !name.is_empty()).then_some(name)
}

/// Returns the name that a line of TOML sets, if the value is missing or a blank string.
fn empty_setting(line: &str) -> Option<&str> {
    let name = setting_name(line)?;
    let (_, value) = line.split_once('=')?;
    let value: String = value.split('#').next()?.split_whitespace().collect();
    matches!(value.as_str(), "" | "\"\"" | "''").then_some(name)
}

/// Points out a character from pasted text that looks like a plain space or quote.
#[must_use]
pub fn lookalike_hint(line: &str) -> String {
    let found = line.chars().find(|c| !c.is_ascii() && (c.is_whitespace() || "‘’“”".contains(*c)));
    found.map_or_else(String::new, |c| format!("; U+{:04X} is not a plain space or quote", u32::from(c)))
}
