//! Escapes text so that it can't add lines, control the terminal or hide characters.

use std::{fmt::Write as _, path::Path};

/// Escapes control, bidirectional and invisible characters as `\n`, `\x1b` or `\u{202e}`, and bytes that are
/// not UTF-8 as `\xff`.
///
/// Backslashes are kept, so `DOMAIN\user` prints as typed and escaping twice changes nothing.
#[must_use]
pub fn escape(text: impl AsRef<[u8]>) -> String {
    let mut out = String::new();
    for chunk in text.as_ref().utf8_chunks() {
        for c in chunk.valid().chars() {
            // Joiners belong to many scripts and to emoji, but after ASCII they only disguise a name.
            let is_stray = is_joiner(c) && out.chars().next_back().is_none_or(|before| before.is_ascii());

            match c {
                '\n' | '\r' | '\t' => out.extend(c.escape_default()),
                _ if c.is_ascii_control() => push_byte(&mut out, c as u8),
                _ if c.is_control() || is_invisible(c) || is_stray => out.extend(c.escape_unicode()),
                _ => out.push(c),
            }
        }

        for byte in chunk.invalid() {
            push_byte(&mut out, *byte);
        }
    }
    out
}

/// Escapes a path as [`escape`] does.
#[must_use]
pub fn escape_path(path: &Path) -> String {
    escape(path.as_os_str().as_encoded_bytes())
}

/// Writes the controls and invisible characters that JSON allows in a string as escapes, which keeps its value.
#[cfg(feature = "clap")]
pub(crate) fn escape_json(json: &str) -> String {
    let mut out = String::new();
    for c in json.chars() {
        if c.is_control() || is_invisible(c) {
            let _infallible = write!(out, "\\u{:04x}", u32::from(c));
        } else {
            out.push(c);
        }
    }
    out
}

fn push_byte(out: &mut String, byte: u8) {
    let _infallible = write!(out, "\\x{byte:02x}");
}

/// Bidirectional controls, line separators, fillers and zero-width characters.
const fn is_invisible(c: char) -> bool {
    matches!(c, '\u{ad}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{200b}' | '\u{200e}' | '\u{200f}'
        | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}' | '\u{feff}' | '\u{ffa0}'
        | '\u{fff9}'..='\u{fffb}')
}

/// Zero-width joiners, variation selectors and tags, which modify the preceding character.
const fn is_joiner(c: char) -> bool {
    matches!(c, '\u{34f}' | '\u{180b}'..='\u{180f}' | '\u{200c}' | '\u{200d}' | '\u{fe00}'..='\u{fe0f}'
        | '\u{e0000}'..='\u{e0fff}')
}

#[cfg(test)]
mod tests {
    use super::escape;

    #[test]
    fn ordinary_names_are_unchanged() {
        for name in
            ["", "root", "CORP\\ada", "o'neil \"x\"", "Zoe\u{308}", "管理者", "می\u{200c}روم", "👩\u{200d}💻"]
        {
            assert_eq!(escape(name), name);
        }
    }

    #[test]
    fn controls_and_invisible_characters_are_escaped() {
        for (raw, shown) in [
            ("a\x1b[31m\nroot", r"a\x1b[31m\nroot"),
            ("\r\t\0\x7f", r"\r\t\x00\x7f"),
            ("\u{85}\u{9b}", r"\u{85}\u{9b}"),
            ("\u{202e}é\u{2066}\u{61c}\u{2028}", r"\u{202e}é\u{2066}\u{61c}\u{2028}"),
            ("root\u{200b}", r"root\u{200b}"),
            ("root\u{200d}\u{fe0f}", r"root\u{200d}\u{fe0f}"),
        ] {
            assert_eq!(escape(raw), shown);
            assert_eq!(escape(shown), shown);
        }
        assert_eq!(escape(b"a\xff\x9b"), r"a\xff\x9b");
    }
}
