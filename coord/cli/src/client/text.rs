//! Word splitting with quotes, for `quorate txn`.

/// Splits a line into words. `"…"` supports `\"`, `\\`, `\n`, `\t` and `\xNN`; `'…'` is literal.
///
/// # Errors
/// If a quote is not closed or an escape is unknown.
pub(crate) fn words(line: &str) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut word: Option<Vec<u8>> = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            c if c.is_whitespace() => words.extend(word.take()),
            '"' | '\'' => quoted(c, &mut chars, word.get_or_insert_default())?,
            c => push(word.get_or_insert_default(), c),
        }
    }
    words.extend(word);
    Ok(words)
}

/// Reads a quoted string, starting after the opening quote. Escapes apply only within double quotes.
fn quoted(quote: char, chars: &mut std::str::Chars<'_>, word: &mut Vec<u8>) -> Result<(), String> {
    loop {
        match chars.next() {
            None => return Err(format!("a {quote} is not closed")),
            Some(c) if c == quote => return Ok(()),
            Some('\\') if quote == '"' => match chars.next() {
                Some('n') => word.push(b'\n'),
                Some('t') => word.push(b'\t'),
                Some(c @ ('"' | '\\')) => push(word, c),
                Some('x') => {
                    let mut digit =
                        || chars.next().and_then(|c| c.to_digit(16)).and_then(|d| u8::try_from(d).ok());
                    let (Some(high), Some(low)) = (digit(), digit()) else {
                        return Err("\\x must be followed by two hexadecimal digits".to_owned());
                    };
                    word.push(high << 4 | low);
                }
                Some(c) => {
                    return Err(format!(
                        "unknown escape \\{}; expected one of \\\" \\\\ \\n \\t \\xNN",
                        c.escape_debug()
                    ));
                }
                None => return Err(format!("a {quote} is not closed")),
            },
            Some(c) => push(word, c),
        }
    }
}

fn push(word: &mut Vec<u8>, c: char) {
    word.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_quotes() {
        let of = |line| {
            words(line).map(|w| w.into_iter().map(|w| String::from_utf8(w).unwrap()).collect::<Vec<_>>())
        };
        assert_eq!(of("put a  b").unwrap(), ["put", "a", "b"]);
        assert_eq!(of(r#"put "a b" 'c "d"'"#).unwrap(), ["put", "a b", "c \"d\""]);
        assert_eq!(of(r#"a"b\n\t\"\\\x41"c "" "#).unwrap(), ["ab\n\t\"\\Ac", ""]);
        assert_eq!(of("").unwrap(), [""; 0]);
        assert_eq!(words(r#""\xff""#).unwrap(), [[0xFF]]);
        for bad in ["\"a", "'a", r#""\q""#, r#""\x4""#, "\"\\"] {
            assert!(words(bad).is_err(), "{bad}");
        }
    }
}
