//! Administrative commands that work with files: backups, data directories and certificates.

mod archive;
pub(super) mod backup;
pub(super) mod ca;
pub(super) mod etcd;
pub(super) mod inspect;
mod messaging;
mod progress;
pub(super) mod recover;
pub(super) mod restore;
pub(super) mod schedule;
