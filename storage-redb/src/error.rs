//! The store's errors. Each fatal one tells the operator a safe next step.

use std::{fmt, io, path::PathBuf};

use quorate_core::{GroupId, HardState, Incarnation, Index, LogId, NodeId, Term, WriteSeq};

use crate::Identity;

/// An error from the store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The directory contains no store.
    #[error(
        "{} holds no store. Check the path and that the volume is mounted. Create a store only for a node \
         id that has never run; if this node's data is gone, remove it from the cluster and let a \
         replacement join under a new id",
        dir.display()
    )]
    Missing {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory already contains a store. Bootstrapping it again would discard its log and votes.
    #[error(
        "{} already holds a store{}. Start the node with the existing store",
        dir.display(),
        Of(*.identity)
    )]
    AlreadyBootstrapped {
        /// The directory.
        dir: PathBuf,
        /// The existing store's identity, if it can be read.
        identity: Option<Identity>,
    },
    /// The directory contains snapshots, but the store's file was deleted. A new store would forget the
    /// node's votes.
    #[error("{} holds snapshots, but no store: its file was removed. {REPLACE}", dir.display())]
    SnapshotsAlone {
        /// The directory.
        dir: PathBuf,
    },
    /// The store belongs to another cluster.
    #[error(
        "this store belongs to cluster {found:016x}, not cluster {expected:016x}. Check the data directory \
         and the configured cluster id"
    )]
    WrongCluster {
        /// The expected cluster id.
        expected: u128,
        /// The store's cluster id.
        found: u128,
    },
    /// The store belongs to another node.
    #[error(
        "this store belongs to node {found}, not node {expected}. Check the data directory and the \
         configured node id"
    )]
    WrongNode {
        /// The expected node id.
        expected: NodeId,
        /// The store's node id.
        found: NodeId,
    },
    /// The data has a format version that this release does not support.
    #[error(
        "unknown version {found} of {what} ({file}); this release knows {known}. Run the release that \
         wrote it, or a newer one"
    )]
    UnknownVersion {
        /// The file.
        file: String,
        /// The kind of data.
        what: &'static str,
        /// The version found.
        found: u32,
        /// The supported versions.
        known: &'static str,
    },
    /// The id for a new cluster has been used before.
    #[error(
        "cluster id {0:016x} has already been used, and its nodes may still hold a different history. \
         Choose an id that was never used"
    )]
    SameCluster(u128),
    /// The store is already open, in this process or another.
    #[error("the store is in use by this process or another. Stop that node first")]
    InUse,
    /// The group does not exist in this store.
    #[error("group {0} is not in this store")]
    UnknownGroup(GroupId),
    /// The group already exists in this store.
    #[error("group {0} already exists in this store")]
    GroupExists(GroupId),
    /// The group was removed. Its votes and acknowledgements are gone, so it cannot be created again.
    #[error(
        "group {0} was removed from this store along with its votes and log, and cannot be created again. \
         Place it on another node, or on this one under a new id"
    )]
    GroupRemoved(GroupId),
    /// Stored data is missing or corrupt.
    #[error(transparent)]
    Damaged(#[from] Box<Damage>),
    /// The database has lost an acknowledged commit.
    #[error(transparent)]
    Lost(#[from] Box<Lost>),
    /// A write is inconsistent with the stored state. This is a bug in the caller.
    #[error(
        "write {seq} of group {group} was refused: {why}. The store is unchanged: restart the node and \
         report this as a bug"
    )]
    BadWrite {
        /// The write's group.
        group: GroupId,
        /// The write's sequence number.
        seq: WriteSeq,
        /// The inconsistency.
        why: Misfit,
    },
    /// An I/O error.
    #[error("{doing}: {source}. {RESTART}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The underlying error.
        source: io::Error,
    },
    /// A database error other than corruption or I/O.
    #[error("{doing}: {source}. {RESTART}")]
    Database {
        /// The operation that failed.
        doing: &'static str,
        /// The underlying error.
        source: Box<redb::Error>,
    },
    /// A snapshot file is corrupt or otherwise unusable.
    #[error("{file} can't be used: {what}{}", At(*.offset))]
    BadSnapshot {
        /// The file.
        file: String,
        /// The approximate offset within the snapshot's data, if known.
        offset: Option<u64>,
        /// The problem.
        what: &'static str,
    },
    /// An I/O error on a snapshot file. A full disk fails only the snapshot, not the store.
    #[error("{doing} {file}: {source}")]
    SnapshotIo {
        /// The operation that failed.
        doing: &'static str,
        /// The file.
        file: String,
        /// The underlying error.
        source: io::Error,
    },
    /// Another snapshot of the group is being taken or received.
    #[error("another snapshot of group {0} is being staged: wait until it is done")]
    SnapshotBusy(GroupId),
    /// The snapshot is obsolete, because one that is at least as new exists.
    #[error("a snapshot of group {group} at index {found} is obsolete: one exists at index {newest}")]
    SnapshotNotNewer {
        /// The group.
        group: GroupId,
        /// The index of the newest existing snapshot.
        newest: Index,
        /// The index of the snapshot to be staged.
        found: Index,
    },
    /// The received data does not have the announced size or checksum.
    #[error(
        "the snapshot of group {group} at {last} does not have the announced size or checksum: received \
         {found} bytes, expected {expected}. The staged data was removed"
    )]
    SnapshotMismatch {
        /// The group.
        group: GroupId,
        /// The snapshot's last entry.
        last: LogId,
        /// The announced size in bytes.
        expected: u64,
        /// The number of bytes received.
        found: u64,
    },
    /// A snapshot writer was used after it had failed.
    #[error("staging a snapshot of group {0} has already failed: start again")]
    SnapshotAbandoned(GroupId),
    /// An earlier commit or sync failed. The disk's contents are unknown, so the store accepts no more
    /// writes.
    #[error("the store was stopped by an earlier error: {first}")]
    Stopped {
        /// The message of the first error.
        first: String,
    },
    /// The store that this handle belongs to is closed.
    #[error("the store is closed")]
    Closed,
}

/// The reason why a write is inconsistent with the stored state.
#[doc(alias = "InvalidWrite")]
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Misfit {
    /// The write belongs to another incarnation of the group.
    #[error("it belongs to incarnation {found}, but the group's incarnation is {current}")]
    Incarnation {
        /// The group's incarnation.
        current: Incarnation,
        /// The write's incarnation.
        found: Incarnation,
    },
    /// The group has not been recovered since the store was opened.
    #[error("the group was not recovered since the store was opened")]
    NotRecovered,
    /// A write was skipped or repeated.
    #[error("write {expected} is next")]
    Order {
        /// The expected sequence number.
        expected: WriteSeq,
    },
    /// The entries do not follow the last entry of the log.
    #[error("its entries start at {found}, but the log ends at {last}")]
    Gap {
        /// The last entry of the log.
        last: LogId,
        /// The first entry of the run.
        found: LogId,
    },
    /// The write truncates entries that are already compacted.
    #[error("it truncates at {at}, but the log begins after {base}")]
    BelowBase {
        /// The truncation index.
        at: Index,
        /// The log's base.
        base: LogId,
    },
    /// The write does not move the base forward, or compacts to an entry that is not in the log.
    #[error(
        "it moves the log's base to {found}, which must be after the current base {base} and, unless a \
         snapshot is installed, in the log"
    )]
    Base {
        /// The log's base.
        base: LogId,
        /// The requested base.
        found: LogId,
    },
    /// No published snapshot covers the entries that the write discards.
    #[error("it moves the log's base to {0}, but no published snapshot covers that entry")]
    NoSnapshot(LogId),
    /// The write lowers the term or changes a vote that was already cast.
    #[error("it lowers the term or changes the vote of term {term}", term = .current.term)]
    HardState {
        /// The stored term and vote.
        current: HardState,
    },
}

/// Describes stored data that is missing or corrupt.
///
/// A damaged record is never skipped, because its contents may have been acknowledged.
#[doc(alias = "Corruption")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    /// The damaged file.
    pub file: String,
    /// The affected group, if known.
    pub group: Option<GroupId>,
    /// The affected log index, if known.
    pub index: Option<Index>,
    /// The problem.
    pub what: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is damaged", self.file)?;
        if let Some(group) = self.group {
            write!(f, " in group {group}")?;
        }
        if let Some(index) = self.index {
            write!(f, " at index {index}")?;
        }
        if self.file.ends_with(".snapshot") || self.what.ends_with(crate::database::recovery::NO_SNAPSHOT) {
            let advice =
                "Keep this directory and start the node: it replaces the snapshot from its log or a peer";
            return write!(f, ": {}. {advice}", self.what);
        }
        write!(f, ": {}. {REPLACE}", self.what)
    }
}

impl std::error::Error for Damage {}

/// Describes a database that is older than the newest acknowledged commit. This happens, for example, when
/// redb finds its newest commit damaged after an unclean shutdown and falls back to the previous one.
#[doc(alias = "LostCommit")]
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lost {
    /// The store's file.
    pub file: String,
    /// The number of the newest acknowledged commit.
    pub acknowledged: u64,
    /// The number of the newest commit in the database.
    pub found: u64,
    /// The state of each group that the acknowledged commit changed.
    pub facts: Vec<Fact>,
}

/// A summary of a group's durable state, as recorded in the watermark.
#[doc(alias = "GroupSummary")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fact {
    /// The group.
    pub group: GroupId,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Its term and vote.
    pub hard_state: HardState,
    /// The last entry of its log.
    pub last: LogId,
    /// Whether the group was removed. If so, the incarnation, hard state and last entry are zero.
    pub removed: bool,
}

impl Fact {
    /// Returns the summary of a removed group.
    pub(crate) const fn removed(group: GroupId) -> Self {
        let hard_state = HardState { term: Term(0), vote: None };
        Self { group, incarnation: Incarnation(0), hard_state, last: LogId::ZERO, removed: true }
    }
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, acknowledged, found, facts } = self;
        write!(f, "{file} has lost acknowledged data: commit {acknowledged} is missing or changed, ")?;
        write!(f, "and the newest commit found is {found}")?;
        for fact in facts {
            if fact.removed {
                write!(f, "; group {} was removed", fact.group)?;
                continue;
            }
            write!(
                f,
                "; group {} had its log up to {} in term {}",
                fact.group, fact.last, fact.hard_state.term
            )?;
            if let Some(vote) = fact.hard_state.vote {
                write!(f, " with a vote for node {vote}")?;
            }
        }
        write!(f, ". {REPLACE}")
    }
}

impl std::error::Error for Lost {}

/// The next step when acknowledged state is gone.
const REPLACE: &str = "Keep this directory, remove the node from the cluster, and let a replacement join \
    under a new id; if the other nodes have no quorum, follow \"A quorum lost for good\" in \
    docs/operations.md";

/// The next step after an I/O error. After a failed sync, the page cache may hold data that is not on the
/// disk.
pub(crate) const RESTART: &str = "Keep this directory, fix the cause and start the node again; if the disk \
    failed a write or sync, restart the machine first";

struct Of(Option<Identity>);

impl fmt::Display for Of {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |identity| write!(f, " ({identity})"))
    }
}

struct At(Option<u64>);

impl fmt::Display for At {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |offset| write!(f, " (at byte {offset} of its data)"))
    }
}

/// Converts an I/O error on a snapshot file.
pub(crate) fn io_damage(file: &str, doing: &'static str, source: io::Error) -> Error {
    // The file was truncated while it was being read.
    if source.kind() == io::ErrorKind::UnexpectedEof {
        return Error::BadSnapshot { file: file.to_owned(), offset: None, what: "it is truncated" };
    }
    Error::SnapshotIo { doing, file: file.to_owned(), source }
}

/// Returns whether the disk failed to read part of a snapshot file (`EIO`), which is treated like corruption.
/// Other errors, such as too many open files, may be transient.
pub(crate) fn is_unreadable(error: &Error) -> bool {
    let unreadable = Some(rustix::io::Errno::IO.raw_os_error());
    matches!(error, Error::SnapshotIo { source, .. } if source.raw_os_error() == unreadable)
}

/// Converts a redb error. redb reports damage as `Corrupted`, or as an I/O error of kind `InvalidData` if the
/// file is not a redb database at all.
pub(crate) fn from_redb(file: &str, doing: &'static str, error: impl Into<redb::Error>) -> Error {
    let damage = |what: String| {
        Error::from(Box::new(Damage {
            file: file.to_owned(),
            group: None,
            index: None,
            what: format!("{doing}: {what}"),
        }))
    };
    match error.into() {
        redb::Error::DatabaseAlreadyOpen => Error::InUse,
        redb::Error::Corrupted(what) => damage(what),
        // No store was ever written in an older redb format, so this is corruption.
        redb::Error::UpgradeRequired(version) => damage(format!("it claims to be in redb format {version}")),
        // `UnexpectedEof` means that a page number points beyond the end of the file.
        redb::Error::Io(source)
            if matches!(source.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof) =>
        {
            damage(source.to_string())
        }
        redb::Error::Io(source) => Error::Io { doing, source },
        missing @ (redb::Error::TableDoesNotExist(_) | redb::Error::TableTypeMismatch { .. }) => {
            damage(missing.to_string())
        }
        source => Error::Database { doing, source: Box::new(source) },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::poison::Poison;

    #[test]
    fn fatal_errors_name_one_next_step_that_keeps_the_data() {
        let (file, doing, source) = (|| "file".to_owned(), "syncing", || io::Error::other("failed"));
        for error in [
            Error::SnapshotsAlone { dir: "dir".into() },
            Box::new(Damage { file: file(), group: None, index: None, what: "a bit".into() }).into(),
            Box::new(Lost { file: file(), acknowledged: 2, found: 1, facts: Vec::new() }).into(),
            Error::Io { doing, source: source() },
            Error::SnapshotIo { doing, file: file(), source: source() },
            Error::Database { doing, source: Box::new(redb::Error::PreviousIo) },
        ] {
            let poison = Poison::default();
            poison.set(&error);
            let text = poison.check().unwrap_err().to_string().to_lowercase();
            assert!(
                text.matches("keep this directory").count() == 1 && !text.contains("bootstrap"),
                "{text}"
            );
        }
    }
}
