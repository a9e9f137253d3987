//! The settings of an archive that the server and [`Builder::from_env`](crate::Builder::from_env) share.

use std::{env, path::PathBuf, time::Duration};

use super::Archive;
use crate::{
    error::{Error, Result},
    settings::{escape::escape_path, redact::redact, text_file, trim, unquote},
};

/// Holds the keys, in place of a file.
pub const KEY_VARIABLE: &str = "QUORATE_ARCHIVE_KEY";

/// What an operator has written. Not a stable interface.
#[derive(Clone, Default, Debug)]
pub struct Settings {
    /// A directory or a URL.
    pub location: String,
    /// Without it, the keys are in [`KEY_VARIABLE`].
    pub key_file: Option<PathBuf>,
    /// See [`Archive::interval`].
    pub interval: Option<Duration>,
    /// See [`Archive::retention`].
    pub retention: Option<Duration>,
}

impl Settings {
    /// Reads the keys, and checks all settings.
    ///
    /// # Errors
    /// Also if the feature `archive` is off.
    pub fn open(&self) -> Result<Archive> {
        let mut archive = self.open_location()?;
        archive.interval = self.interval.unwrap_or(archive.interval);
        archive.retention = self.retention.unwrap_or(archive.retention);

        archive.validate()?;
        Ok(archive)
    }

    #[cfg(feature = "archive")]
    fn open_location(&self) -> Result<Archive> {
        Archive::open(&self.location, &self.keys()?)
    }

    #[cfg(not(feature = "archive"))]
    fn open_location(&self) -> Result<Archive> {
        self.keys()?;
        Err(Error::Config("an archive needs the feature `archive` of the crate `quorate`".into()))
    }

    fn keys(&self) -> Result<String> {
        match (&self.key_file, env::var_os(KEY_VARIABLE)) {
            (Some(file), None) => text_file::read(file).map_err(|error| {
                Error::Config(redact(&format!(
                    "can't read the archive's keys from {}: {error}",
                    escape_path(file)
                )))
            }),
            (None, Some(keys)) => Ok(keys.to_string_lossy().into_owned()),
            (Some(_), Some(_)) => {
                Err(Error::Config(format!("set only one of {KEY_VARIABLE} and the archive's key file")))
            }
            (None, None) => Err(Error::Config(format!(
                "an archive is always encrypted: give its key in {KEY_VARIABLE}, or the path of a file with it in \
                 {KEY_VARIABLE}_FILE or --archive-key-file. For a new archive, `quorate archive key` prints one"
            ))),
        }
    }
}

/// Returns whether `location` is meant as a URL. A mistyped one must not become a directory on this machine.
#[must_use]
pub fn is_url(location: &str) -> bool {
    let location = trim(unquote(trim(location))).to_ascii_lowercase();
    let has_scheme = location.split_once(':').is_some_and(|(scheme, _)| !scheme.contains('/'));
    let lacks_colon = location.starts_with("s3//");
    has_scheme || lacks_colon
}

/// Returns whether a key was given in place of a location. It must not become a directory's name, or be shown as one.
#[must_use]
pub fn is_key(location: &str) -> bool {
    location.to_ascii_uppercase().contains("AGE-SECRET-KEY-")
}
