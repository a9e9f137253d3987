//! Reads passwords from the terminal or from stdin.

use std::{
    collections::VecDeque,
    io::{self, BufRead as _, IsTerminal as _, Read as _},
    sync::{Mutex, PoisonError},
};

use quorate_coord_server::text_file::decode;

use crate::{Failure, Result, escape::escape, failure::Context as _};

/// Prompts for a password, or reads one line from stdin if that is not a terminal.
pub(super) fn read(prompt: &str) -> Result<String> {
    if io::stdin().is_terminal() {
        return rpassword::prompt_password(format!("{}: ", escape(prompt)))
            .context("can't read the password");
    }
    let line = next_line().context("can't read the password from stdin")?;
    let password = line.trim_end_matches(['\r', '\n']);
    if without_file_marks(password).is_empty() {
        return Err(Failure::new("no password was given on the command line or on stdin"));
    }
    Ok(password.to_owned())
}

/// Removes what a file adds to a password: a byte order mark and a line ending. Spaces are kept.
pub(super) fn without_file_marks(password: &str) -> &str {
    password.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}

fn next_line() -> io::Result<String> {
    /// The unread lines of UTF-16 input, which is decoded as a whole. A command reads up to two passwords.
    static DECODED: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

    let mut decoded = DECODED.lock().unwrap_or_else(PoisonError::into_inner);
    let mut stdin = io::stdin().lock();
    let mut bytes = Vec::new();
    if matches!(stdin.fill_buf()?, [0xFE | 0xFF | 0, ..] | [_, 0, ..]) {
        stdin.take(MAX_UTF16_BYTES).read_to_end(&mut bytes)?;
        decoded.extend(decode(&bytes).map_err(io::Error::other)?.lines().map(str::to_owned));
    } else if decoded.is_empty() {
        stdin.read_until(b'\n', &mut bytes)?;
        return String::from_utf8(bytes).map_err(|_| io::Error::other("it is not UTF-8: save it as UTF-8"));
    }
    Ok(decoded.pop_front().unwrap_or_default())
}

const MAX_UTF16_BYTES: u64 = 1 << 20;
