//! Moves an unusable store out of its directory without deleting anything.

use std::{fs, io, path::Path};

use crate::{
    Directory as _, Error,
    file::{directory::FsDirectory, medium::FILE},
    snapshots::Name,
};

pub(super) fn set_aside(dir: &Path, to: &Path) -> Result<bool, Error> {
    let io = |source| Error::Io { doing: "moving the former store aside", source };
    let (source, target) = (FsDirectory::new(dir), FsDirectory::new(to));
    let _lock = source.lock().map_err(io)?.ok_or(Error::InUse)?;
    let mut names = source.list().map_err(io)?;
    names.retain(|name| name == FILE || Name::parse(name).is_some());
    if names.is_empty() {
        return Ok(false);
    }
    target.make().map_err(io)?;
    for name in names {
        let moved = to.join(&name);
        if moved.try_exists().map_err(io)? {
            return Err(io(io::Error::new(
                io::ErrorKind::AlreadyExists,
                format!("{} exists", moved.display()),
            )));
        }
        fs::rename(dir.join(&name), moved).map_err(io)?;
    }
    target.sync().and_then(|()| source.sync()).map_err(io)?;
    Ok(true)
}
