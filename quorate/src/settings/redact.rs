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

    // Without a complete last `END` line, all the rest is hidden.
    let end = block.rsplit_once("-----END").and_then(|(_, label)| label.split_once("-----"));
    let after = end.map_or("", |(_, after)| after);
    format!("{before}{HIDDEN}{after}")
}

/// Hides `USER:PASSWORD` before an `@`.
fn hide_credentials(message: &str) -> String {
    let hide = |word: &str| without_credentials(word).unwrap_or_else(|| word.to_owned());
    message.split_inclusive(' ').map(hide).collect()
}

/// Returns `word` with its credentials hidden, or `None` if it has none.
fn without_credentials(word: &str) -> Option<String> {
    let (before, host) = word.rsplit_once('@')?;
    let credentials = match before.split_once("://") {
        Some((_scheme, rest)) => rest,
        None => before.trim_start_matches(['"', '\'']),
    };

    let has_password = credentials.contains(':');
    if !has_password {
        return None;
    }

    let start = before.strip_suffix(credentials)?;
    Some(format!("{start}{HIDDEN}@{host}"))
}

fn hide_long_words(message: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();

    let mut shown = String::new();
    for piece in message.split_inclusive(is_separator) {
        let word_len = piece.find(is_separator).unwrap_or(piece.len());
        let (word, separator) = piece.split_at(word_len);

        // Container volumes have directories with such names.
        let is_directory = shown.ends_with('/') && separator == "/";
        let may_be_secret = word.len() >= SECRET_CHARS && !is_directory;

        shown += if may_be_secret { HIDDEN } else { word };
        shown += separator;
    }
    shown
}
