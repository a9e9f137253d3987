//! The settings of the continuous backup that `serve` uploads.

use std::path::Path;

use quorate::archive::{self, Archive};

use super::{Error, Extras, Result};

/// Checks the archive's settings, if there is one.
pub(super) fn open(extras: &Extras, data: &Path) -> Result<Option<Archive>> {
    let Some(location) = extras.archive.clone() else { return Ok(None) };
    let settings = archive::Settings {
        location,
        key_file: extras.archive_key_file.clone(),
        interval: extras.archive_interval,
        retention: extras.archive_retention,
    };
    let archive = settings.open().and_then(|archive| archive.check_apart_from(data).map(|()| archive));
    archive.map(Some).map_err(|error| Error { exit_code: 2, ..Error::new(error) })
}
