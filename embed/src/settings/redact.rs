//! Keeps secrets out of messages about settings. A secret can be pasted into any setting, so it is found by its form.

const HIDDEN: &str = "<hidden>";

/// Longer than any id, and short enough for a cluster's secret (64 digits) that has lost a part.
const SECRET_CHARS: usize = 33;

/// Hides PEM blocks, the credentials in URLs, and words that may be a cluster's secret.
#[must_use]
pub fn redact(message: &str) -> String {
    hide_long_words(&hide_credentials(&hide_pem(message)))
}

fn hide_pem(message: &str) -> String {
    let Some((before, block)) = message.split_once("-----BEGIN") else { return message.to_owned() };
    let after = block.rsplit_once("-----END").and_then(|(_, label)| label.split_once("-----"));
    format!("{before}{HIDDEN}{}", after.map_or("", |(_, after)| after))
}

/// Hides `USER:PASSWORD` before an `@`.
fn hide_credentials(message: &str) -> String {
    let hide = |word: &str| {
        let (before, host) = word.rsplit_once('@')?;
        let credentials =
            before.split_once("://").map_or(before.trim_start_matches(['"', '\'']), |(_, rest)| rest);
        let start = before.strip_suffix(credentials)?;
        credentials.contains(':').then(|| format!("{start}{HIDDEN}@{host}"))
    };
    message.split_inclusive(' ').map(|word| hide(word).unwrap_or_else(|| word.to_owned())).collect()
}

fn hide_long_words(message: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let mut shown = String::new();
    for piece in message.split_inclusive(is_separator) {
        let (word, separator) = piece.split_at(piece.find(is_separator).unwrap_or(piece.len()));
        // Container volumes have directories with such names.
        let is_directory = shown.ends_with('/') && separator == "/";
        shown += if word.len() >= SECRET_CHARS && !is_directory { HIDDEN } else { word };
        shown += separator;
    }
    shown
}
