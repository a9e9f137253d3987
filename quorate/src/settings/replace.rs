//! Replaces a small file atomically.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

/// Writes `bytes` to `path` durably, so that a crash leaves either the old file or the new one.
///
/// The temporary file is `path` with `.new` appended. A random name would leave one more file after each crash.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let mut new = path.clone().into_os_string();
    new.push(".new");

    let mut file = File::create(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;

    fs::rename(new, &path)?;
    File::open(path.parent().unwrap_or(&path))?.sync_all()
}
