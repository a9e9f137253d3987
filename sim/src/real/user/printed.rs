//! Hashes a value by the structure of its `Debug` output, for events, which need not be serializable.

use std::{iter::Peekable, str::Chars};

use crate::rng::mix;

/// Bounds the recursion. Deeper brackets count as text.
const MAX_DEPTH: usize = 256;

/// The order counts everywhere but among the items between braces, because a `HashMap` or a `HashSet` has none.
pub(super) fn hash(printed: &str) -> u64 {
    group(&mut printed.chars().peekable(), None, 0)
}

/// Hashes the items up to the bracket `close`.
fn group(input: &mut Peekable<Chars<'_>>, close: Option<char>, depth: usize) -> u64 {
    let mut items = Vec::new();
    let mut item = 0;
    let mut previous = ' ';

    while let Some(next) = input.next().filter(|next| Some(*next) != close) {
        let closing = match next {
            '(' => Some(')'),
            '[' => Some(']'),
            '{' => Some('}'),
            _ => None,
        };

        // The closing quote of a longer escape, such as that of a control character, begins no literal.
        let is_at_start = previous != '}';
        previous = closing.unwrap_or(next);

        match next {
            ',' => items.push(std::mem::take(&mut item)),
            // Only items after the first have one before them.
            ' ' => {}
            '"' => item = add(item, string(input)),
            '\'' if is_at_start => item = add(item, character(input)),
            _ if closing.is_some() && depth < MAX_DEPTH => {
                item = add(add(item, next.into()), group(input, closing, depth + 1));
            }
            _ => item = add(item, next.into()),
        }
    }

    items.push(item);
    if close == Some('}') {
        items.sort_unstable();
    }
    items.into_iter().fold(0, add)
}

/// Hashes the rest of a string literal.
fn string(input: &mut Peekable<Chars<'_>>) -> u64 {
    let mut hash = 0;
    while let Some(next) = input.next().filter(|next| *next != '"') {
        hash = add(hash, next.into());
        if next == '\\' {
            hash = add(hash, input.next().unwrap_or_default().into());
        }
    }
    hash
}

/// Hashes the rest of a character literal, which may hold a bracket or a quote. A lone apostrophe takes nothing.
fn character(input: &mut Peekable<Chars<'_>>) -> u64 {
    let mut ahead = input.clone();
    let is_escaped = ahead.next_if_eq(&'\\').is_some();
    let literal = ahead.next().unwrap_or_default();
    if ahead.next() != Some('\'') {
        return 0;
    }

    *input = ahead;
    add(is_escaped.into(), literal.into())
}

const fn add(hash: u64, word: u64) -> u64 {
    mix(hash.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(1) ^ word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_order_of_maps_and_sets_is_ignored() {
        for (one, other) in [
            ("{1, 2}", "{2, 1}"),
            (r#"A { m: {"x, }": [1, 2], "y": [3]} }"#, r#"A { m: {"y": [3], "x, }": [1, 2]} }"#),
            (r#"{'"', '}', '\'', ','}"#, r#"{',', '\'', '}', '"'}"#),
        ] {
            assert_eq!(hash(one), hash(other), "{one} and {other}");
        }

        for (one, other) in [
            ("[1, 2]", "[2, 1]"),
            ("12", "21"),
            ("(1, 2)", "(2, 1)"),
            ("A { x: 1, y: 2 }", "A { x: 2, y: 1 }"),
            ("{1: 2}", "{2: 1}"),
            ("{[1, 2]}", "{[2, 1]}"),
            ("[[1], []]", "[[], [1]]"),
            ("{1, 1}", "{2, 2}"),
            (r#""{a, b}""#, r#""{b, a}""#),
            (r#""a b""#, r#""ab""#),
            ("' '", "'x'"),
        ] {
            assert_ne!(hash(one), hash(other), "{one} and {other}");
        }
    }

    #[test]
    fn unbalanced_output_is_hashed_too() {
        assert_ne!(hash(&"[".repeat(100_000)), hash("it's }) \"open"));
    }
}
