//! Administrative commands that work with files: backups, archives, data directories and certificates.

pub(super) mod archive;
pub(super) mod backup;
mod backup_file;
pub(super) mod ca;
pub(super) mod etcd;
pub(super) mod inspect;
mod messaging;
mod progress;
pub(super) mod recover;
pub(super) mod restore;

use std::path::Path;

use quorate::settings::{escape::escape_path, replace_file};

use crate::{Result, failure::Context as _};

/// Returns `path` as an argument of a command that the user is to run.
fn shell_word(path: &Path) -> String {
    let text = escape_path(path);
    shlex::try_quote(&text).map_or_else(|_| text.clone(), Into::into)
}

/// Writes a text file atomically and durably.
pub(crate) fn write_file(path: &Path, text: &str) -> Result {
    replace_file(path, text.as_bytes()).context(format_args!("can't write {}", path.display()))
}
