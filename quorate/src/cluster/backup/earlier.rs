//! [`Places`]: where a node that is empty looks for the data of an earlier cluster (decision 66).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use crate::{
    archive::Archive,
    env::{BoxedFuture, backup_file::blocking},
    formation::Backups,
};

/// The backup directory and the archive in a node's settings.
#[derive(Debug)]
pub(crate) struct Places {
    pub(crate) dir: Option<PathBuf>,
    pub(crate) archive: Option<Archive>,
    /// The operator has set `QUORATE_RESTORE`, and the program does not read it.
    pub(crate) is_restore_ignored: bool,
}

impl Backups for Places {
    fn find(&self) -> BoxedFuture<'_, Result<Option<String>, String>> {
        Box::pin(async move {
            if self.is_restore_ignored {
                let place =
                    "the backup in QUORATE_RESTORE, which this program does not pass to `Builder::restore`,";
                return Ok(Some(place.into()));
            }

            if let Some(dir) = self.dir.clone() {
                let shown = dir.display().to_string();
                let found =
                    blocking(move || Ok(has_backup(&dir))).await.map_err(|error| error.to_string())?;
                if found.map_err(|error| format!("can't list {shown}: {error}"))? {
                    return Ok(Some(format!("the backup directory {shown}")));
                }
            }

            match &self.archive {
                Some(archive) => Ok(archive.location_if_used().await?.map(|it| format!("the archive {it}"))),
                None => Ok(None),
            }
        })
    }
}

fn has_backup(dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        if entry?.path().extension().is_some_and(|extension| extension == "backup") {
            return Ok(true);
        }
    }
    Ok(false)
}
