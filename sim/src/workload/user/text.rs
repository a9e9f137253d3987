//! Formats users' commands, replies, states and errors for failure messages. Control characters are escaped.

use std::{collections::BTreeMap, error::Error, fmt::Write as _};

use quorate_core::{Entry, EntryKind};

/// The number of bytes shown of a command or reply.
const MAX_BYTES: usize = 160;
/// The number of lines shown of each side of a diff.
const MAX_LINES: usize = 12;

/// The start of the message for different replies to one command.
pub(crate) const NONDETERMINISTIC: &str =
    "apply is not deterministic: the same state and command gave different replies";

/// Escapes the characters that a terminal would interpret.
pub(crate) fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if matches!(c, '"' | '\'' | '\\') {
            out.push(c);
        } else {
            out.extend(c.escape_debug());
        }
    }
    out
}

/// Formats an error with its sources.
pub(crate) fn error(error: &(dyn Error + 'static)) -> String {
    let chain = std::iter::successors(Some(error), |error| (*error).source());
    printable(&chain.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

/// Formats a payload as a string literal if it is UTF-8, and otherwise as a byte string literal.
pub(crate) fn payload(bytes: &[u8]) -> String {
    excerpt(bytes, 0)
}

fn excerpt(bytes: &[u8], from: usize) -> String {
    let to = bytes.len().min(from + MAX_BYTES);
    let shown = &bytes[from..to];
    let literal = match std::str::from_utf8(shown) {
        Ok(text) if !text.contains('\0') => format!("{text:?}"),
        Ok(_) | Err(_) => format!("b\"{}\"", shown.escape_ascii()),
    };
    if shown.len() == bytes.len() {
        return literal;
    }
    format!("{literal} (bytes {from}..{to} of {})", bytes.len())
}

/// Names an entry. `command` is its payload without any session header.
pub(crate) fn entry(entry: &Entry, command: &[u8]) -> String {
    let index = entry.id.index.0;
    match entry.kind {
        EntryKind::Command => format!("entry {index}, command {}", payload(command)),
        EntryKind::Membership => format!("entry {index}, a membership change"),
        EntryKind::Noop => format!("entry {index}, a new leader's empty entry"),
    }
}

/// Formats two replies, one per line. Long ones are cut around their first difference.
pub(crate) fn replies(expected: &[u8], found: &[u8]) -> String {
    let same = expected.iter().zip(found).take_while(|(a, b)| a == b).count();
    let from = if same < MAX_BYTES { 0 } else { same - MAX_BYTES / 4 };
    format!("\n  - reference: {}\n  + replica:   {}", excerpt(expected, from), excerpt(found, from))
}

/// Formats the lines in which two `Debug` outputs differ.
pub(crate) fn diff(expected: &str, found: &str) -> String {
    labelled_diff(("reference", expected), ("replica", found))
}

/// Like [`diff`], with a label for each side.
pub(crate) fn labelled_diff((first, expected): (&str, &str), (second, found): (&str, &str)) -> String {
    let (old, new): (Vec<&str>, Vec<&str>) = (expected.lines().collect(), found.lines().collect());
    if old == new {
        return "\n  the states are not equal, but their Debug output is".to_owned();
    }
    let head = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
    let context = context(&old[..head]);
    let (old, new) = (&old[head..], &new[head..]);
    let tail = old.iter().rev().zip(new.iter().rev()).take_while(|(a, b)| a == b).count();
    let (old, new) = (&old[..old.len() - tail], &new[..new.len() - tail]);
    // Hide lines that only moved, as those of a `HashMap` do, unless the order is the only difference.
    let mut sides = [('-', missing_from(new, old)), ('+', missing_from(old, new))];
    if sides.iter().all(|(_, lines)| lines.is_empty()) {
        sides = [('-', old.to_vec()), ('+', new.to_vec())];
    }
    let mut out = format!("\n  state (- {first}, + {second}):");
    for line in context {
        let _infallible = write!(out, "\n    {}", printable(line));
    }
    for (sign, lines) in sides {
        for line in lines.iter().take(MAX_LINES) {
            let _infallible = write!(out, "\n  {sign} {}", printable(line));
        }
        if lines.len() > MAX_LINES {
            let _infallible = write!(out, "\n  {sign} ({} more lines)", lines.len() - MAX_LINES);
        }
    }
    out
}

/// Returns the last of `lines`, preceded by those that open the structures around it.
fn context<'a>(lines: &[&'a str]) -> Vec<&'a str> {
    let indentation = |line: &str| line.len() - line.trim_start().len();
    let mut context: Vec<&str> = Vec::new();
    for line in lines.iter().rev() {
        if context.last().is_none_or(|inner| indentation(line) < indentation(inner)) {
            context.push(line);
        }
    }
    context.reverse();
    context
}

/// Returns the `lines` that have no counterpart in `other`.
fn missing_from<'a>(other: &[&str], lines: &[&'a str]) -> Vec<&'a str> {
    let mut spare = BTreeMap::<&str, usize>::new();
    for line in other {
        *spare.entry(line).or_default() += 1;
    }
    let mut missing = Vec::new();
    for line in lines {
        match spare.get_mut(*line) {
            Some(count) if *count > 0 => *count -= 1,
            Some(_) | None => missing.push(*line),
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(payload("pay Zoë\n\x1b[2J".as_bytes()), r#""pay Zoë\n\u{1b}[2J""#);
        assert_eq!(payload(b"\x81\xa3pay\x1b"), r#"b"\x81\xa3pay\x1b""#);
        assert_eq!(payload(&[7, 0]), r#"b"\x07\x00""#);
        assert_eq!(printable("\"a\"\r\x1b\u{202e}"), r#""a"\r\u{1b}\u{202e}"#);
        assert!(diff("a", "\x1b").ends_with(r"+ \u{1b}"));
    }

    #[test]
    fn long_replies_are_cut_around_their_difference() {
        let long = |end: &str| format!("{}{end}", ".".repeat(1000));
        let shown = replies(long("one").as_bytes(), long("two").as_bytes());
        assert!(shown.contains(".one\" (bytes 960..1003 of 1003)") && shown.contains(".two\""), "{shown}");
    }

    #[test]
    fn a_diff_shows_changed_lines_and_hides_moved_ones() {
        let lines = |old, new| diff(old, new).lines().skip(2).map(str::trim).collect::<Vec<_>>().join("|");
        assert_eq!(lines("{\na\nb\nc\n}", "{\nb\na\nd\n}"), "{|- c|+ d");
        assert_eq!(lines("a\nb", "b\na"), "- a|- b|+ b|+ a");
        assert_eq!(lines("a", "a\na"), "a|+ a");
        assert!(diff("", &"a\n".repeat(20)).ends_with("+ (8 more lines)"));
        assert_eq!(lines("A\n b\n c\n  1\n  2", "A\n b\n c\n  1\n  3"), "A|c|1|-   2|+   3");
        assert!(diff("a", "a").contains("their Debug output is"));
    }
}
