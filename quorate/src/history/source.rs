//! [`Source`]: what a directory, a backup and an archive have in common.

use std::{
    iter,
    path::{Path, PathBuf},
    time::SystemTime,
};

use quorate_core::{Snapshot, SnapshotReader as _, Source as State};
use quorate_runtime_tokio::SnapshotSource;
use quorate_storage_redb::{ArchiveHeader, ArchiveReader, Identity};

use super::{Moment, stopped::StoppedNode};
use crate::{
    archive::{Reader, Segment},
    env::backup_file::is_application,
    error::{Error, Result},
    settings::escape::escape_path,
};

pub(super) enum Source {
    Node(Box<StoppedNode>),
    Backup(Backup),
    Archive(Reader),
}

/// The state from which a replay begins.
pub(super) enum Base {
    /// The log is complete.
    Empty(Snapshot),
    Stored {
        at: Snapshot,
        state: Box<dyn State>,
        /// When the cluster had it, if that is known.
        time: Option<SystemTime>,
    },
    /// The files of a state on disk, in this data directory.
    Files(PathBuf),
}

pub(super) type Log = Box<dyn Iterator<Item = Result<Segment>> + Send>;

impl Source {
    pub(super) fn name(&self) -> String {
        match self {
            Self::Node(node) => escape_path(&node.dir),
            Self::Backup(backup) => escape_path(&backup.path),
            Self::Archive(_) => "the archive".to_owned(),
        }
    }

    pub(super) fn cluster(&self) -> u128 {
        match self {
            Self::Node(node) => node.cluster(),
            Self::Backup(backup) => backup.header.identity.cluster,
            Self::Archive(reader) => reader.cluster().into(),
        }
    }

    pub(super) fn stopped_node(&mut self) -> Result<&mut StoppedNode> {
        match self {
            Self::Node(node) => Ok(node),
            Self::Backup(_) | Self::Archive(_) => {
                Err(Error::Backup("only the history of a node's directory can be joined to a backup".into()))
            }
        }
    }

    /// Returns the index of `moment`, or `None` for a time that only the service's own clock can tell.
    pub(super) fn index_of(&self, moment: Moment) -> Result<Option<u64>> {
        let last = match self {
            Self::Node(node) => node.last(),
            Self::Backup(backup) => backup.header.snapshot.last.index.0,
            Self::Archive(reader) => return reader.index_of(moment).map(Some),
        };

        match moment {
            Moment::Index(index) if index > last => Err(Error::Backup(format!(
                "{} ends at index {last}, and does not have index {index}",
                self.name()
            ))),
            Moment::Index(index) => Ok(Some(index)),
            Moment::End => Ok(Some(last)),
            Moment::Time(_) => Ok(None),
        }
    }

    /// Returns the last index that any part of the source has, even if it cannot be reached.
    pub(super) fn last_index(&self) -> Result<u64> {
        match self {
            Self::Archive(reader) => Ok(reader.last_index()),
            Self::Node(_) | Self::Backup(_) => self.index_of(Moment::End).map(Option::unwrap_or_default),
        }
    }

    /// Calls `load` with the newest state at or before `index` if there is one, and otherwise with the oldest. An archive
    /// calls it again with another state if that one is damaged.
    pub(super) fn load<T>(&self, index: Option<u64>, load: impl Fn(Base) -> Result<T>) -> Result<T> {
        match self {
            Self::Node(node) => load(node.base(index)?),
            Self::Backup(backup) => load(backup.base()?),
            Self::Archive(reader) => reader.load(index, |backup| {
                if !backup.is_application {
                    return Err(of_server("the archive"));
                }
                load(Base::Stored {
                    at: backup.snapshot.clone(),
                    time: Some(backup.time),
                    state: Box::new(backup),
                })
            }),
        }
    }

    /// Returns the identities that the files of a [`Base::Files`] may have.
    pub(super) fn identities(&self) -> Vec<Identity> {
        match self {
            Self::Node(node) => node.identities(),
            Self::Backup(_) | Self::Archive(_) => Vec::new(),
        }
    }

    /// Returns the entries after the state at `base`.
    pub(super) fn log_after(&self, base: &Snapshot) -> Result<Log> {
        Ok(match self {
            Self::Node(node) => node.log_after(base.last.index),
            Self::Backup(_) => Box::new(iter::empty()),
            Self::Archive(reader) => {
                Box::new(reader.segments_after(base.last.index.0, Some(base.last.term.0))?)
            }
        })
    }
}

pub(super) fn of_server(name: &str) -> Error {
    Error::Backup(format!(
        "{name} has the data of a quorate server, and not of an application. Use `quorate restore`"
    ))
}

/// A backup file.
pub(super) struct Backup {
    pub(super) path: PathBuf,
    pub(super) header: ArchiveHeader,
}

impl Backup {
    pub(super) fn open(path: &Path) -> Result<Self> {
        if path.to_string_lossy().contains("://") {
            return Err(Error::Backup("open the URL of an archive with `History::from_archive`".into()));
        }

        let mut reader = read(path)?;
        reader.verify().map_err(|error| unreadable(path, &error))?;
        if !is_application(&mut reader) {
            return Err(of_server(&escape_path(path)));
        }

        Ok(Self { path: path.to_owned(), header: reader.header().clone() })
    }

    pub(super) fn base(&self) -> Result<Base> {
        Ok(stored(read(&self.path)?))
    }
}

pub(super) fn stored(reader: ArchiveReader) -> Base {
    let at = reader.info().snapshot.clone();
    Base::Stored { at, state: Box::new(SnapshotSource::new(reader)), time: None }
}

fn read(path: &Path) -> Result<ArchiveReader> {
    ArchiveReader::open(path).map_err(|error| unreadable(path, &error))
}

fn unreadable(path: &Path, error: &quorate_storage_redb::Error) -> Error {
    Error::Backup(format!(
        "{} is neither a node's directory nor an intact backup: {error}",
        escape_path(path)
    ))
}
