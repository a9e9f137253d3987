//! Administrative commands that work with files: backups, data directories and certificates.

mod archive;
pub(super) mod backup;
pub(super) mod ca;
pub(super) mod inspect;
pub(super) mod recover;
pub(super) mod restore;
