//! Reads PEM files however they were saved.

use std::{fs, io, path::Path};

const BEGIN: &str = "-----BEGIN ";

/// Reads a PEM file and returns it as ASCII, with one line feed after each line.
///
/// The file may have byte order marks, be UTF-16, have comments in any encoding, use any line endings, be
/// indented, or be joined from files that lack a final newline. As in OpenSSL, an indented block among blocks
/// that are not indented counts as a comment.
///
/// # Errors
/// If the file can't be read. Its content is not validated.
pub fn read_pem(path: &Path) -> io::Result<String> {
    fs::read(path).map(|bytes| normalize(&bytes))
}

fn normalize(bytes: &[u8]) -> String {
    // PEM is ASCII, so dropping all other bytes decodes it from UTF-8 and UTF-16 alike.
    let text: String =
        bytes.iter().filter(|byte| (1..0x80).contains(*byte)).map(|b| char::from(*b)).collect();
    let lines = || text.split(['\r', '\n']).filter(|line| !line.trim().is_empty());
    let is_indented = !lines().any(|line| line.starts_with(BEGIN));
    let mut pem = String::new();
    for line in lines() {
        match line.trim() {
            begin if begin.starts_with(BEGIN) && !is_indented => pem.push_str(line.trim_end()),
            end if end.starts_with("-----END ") => pem.push_str(&end.replace(BEGIN, &format!("\n{BEGIN}"))),
            other => pem.push_str(other),
        }
        pem.push('\n');
    }
    pem
}

#[cfg(test)]
mod tests {
    use super::normalize;

    const ONE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\nBBBB\n-----END CERTIFICATE-----\n";

    #[test]
    fn variants_of_a_bundle_read_the_same() {
        let two = ONE.repeat(2);
        let marked = format!("\u{feff}{two}");
        for variant in [
            two.clone().into_bytes(),
            format!("\u{feff}{ONE}").repeat(2).into_bytes(),
            two.replace('\n', "\r\n").into_bytes(),
            two.replace('\n', "\r").into_bytes(),
            format!("  {}", two.replace('\n', " \t\n\n  ")).into_bytes(),
            ONE.trim_end().repeat(2).into_bytes(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(normalize(&variant), two, "{}", variant.escape_ascii());
        }
    }

    #[test]
    fn commented_out_blocks_are_ignored() {
        for prefix in ["# ", "  "] {
            let comment: String = ONE.lines().map(|line| format!("{prefix}{line}\n")).collect();
            let pem = normalize(format!("{comment}{ONE}").as_bytes());
            assert_eq!(pem.lines().filter(|line| line.starts_with("-----BEGIN")).count(), 1, "{pem}");
        }
    }
}
