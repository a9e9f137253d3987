//! Normalizes lists and URLs as people type them.
//!
//! Keys, values and names never pass through here: they are byte-exact.

/// Removes surrounding whitespace and byte order marks.
pub fn trim(text: &str) -> &str {
    text.trim_matches(is_blank)
}

/// Splits a list at commas and whitespace, and skips empty items.
pub fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(|c| c == ',' || is_blank(c)).filter(|item| !item.is_empty())
}

/// Trims a URL, lowercases its scheme and removes trailing slashes. The result is not validated.
pub fn url(text: &str) -> String {
    let text = trim(text);
    match text.split_once("://") {
        Some((scheme, rest)) => format!("{}://{}", scheme.to_ascii_lowercase(), rest.trim_end_matches('/')),
        None => text.trim_end_matches('/').to_owned(),
    }
}

fn is_blank(c: char) -> bool {
    c.is_whitespace() || c == '\u{feff}'
}
