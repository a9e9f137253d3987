//! The patterns of `SCAN MATCH`.

/// Matches `*`, `?`, `[a-z]`, `[^a-z]` and backslash escapes. Only the last `*` is ever retried, so the time
/// is at most the product of the lengths.
pub(super) fn matches(mut pattern: &[u8], mut name: &[u8]) -> bool {
    let mut retry: Option<(&[u8], &[u8])> = None;
    while let [byte, name_rest @ ..] = name {
        if let [b'*', rest @ ..] = pattern {
            (pattern, retry) = (rest, Some((rest, name)));
        } else if let Some(rest) = match_one(pattern, *byte) {
            (pattern, name) = (rest, name_rest);
        } else if let Some((after_star, [_, later @ ..])) = retry {
            (pattern, name, retry) = (after_star, later, Some((after_star, later)));
        } else {
            return false;
        }
    }
    pattern.iter().all(|byte| *byte == b'*')
}

/// Returns the rest of the pattern if its first element matches.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (negated, mut class) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (true, class),
        [b'[', class @ ..] => (false, class),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => return (*literal == byte).then_some(rest),
    };
    let mut found = false;
    loop {
        let (from, to, rest) = match class {
            [] | [b']', ..] => return (found != negated).then(|| class.get(1..).unwrap_or_default()),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        found |= (*from..=*to).contains(&byte);
        class = rest;
    }
}
