//! Durable storage for the logs, hard state and snapshots of quorate's Raft groups, built on
//! [redb](https://docs.rs/redb).
//!
//! [`RedbStore`] implements [`quorate_core::Store`]. A node has one store for all its groups, which can be
//! created and removed while it is open. Thousands of groups are cheap, because those that are created,
//! recovered or written together share one transaction (`docs/decisions/0013-group-lifecycle.md`).
//! [`RedbStore::create`] bootstraps a directory once; [`RedbStore::open`] opens it from then on.
//!
//! Small appends go to a write-ahead log, called the *journal*, and are later flushed in bulk into
//! redb's copy-on-write B-tree. A *watermark* outside the database records the newest acknowledged commit.
//!
//! # Guarantees
//!
//! - **Each [`Write`](quorate_core::Write) is atomic.** All writes passed to one `commit`, for any number of
//!   groups, form one transaction and cost about one `fdatasync` unless [`Options::two_phase`] is on.
//! - **Loss or corruption of acknowledged data is detected** before the data is used, and reported as
//!   [`Error::Lost`] or [`Error::Damaged`]. A node that has lost log entries or votes must not continue under
//!   its id. Records (key and value), redb pages and snapshot blocks all have checksums, and the watermark
//!   reveals a database that is older than what was acknowledged.
//!   `docs/decisions/0001-commit-durability.md` lists what remains undetected.
//! - **Nothing is written after a failed commit or sync.** Every later call returns [`Error::Stopped`]. There
//!   are two exceptions: a snapshot that runs out of disk space fails alone, and a write that is inconsistent
//!   or belongs to an unknown group rolls back its commit and affects only
//!   [that group](quorate_core::Store::refused).
//! - **A removed group cannot be created again.** A permanent tombstone of 33 bytes, including its key,
//!   prevents it.
//! - **Recovery keeps no payloads in memory.** It verifies the log one value at a time, and keeps only terms
//!   and memberships.
//! - **A directory belongs to one node of one cluster**, and only one process can have it open.
//!
//! The store is tested by the conformance suite (`quorate_storage_conformance`), which any store can
//! run, and by `storage-redb/tests`. `sim/mutants/run --by store` injects bugs and checks that the tests
//! catch each one.
//!
//! # Snapshots
//!
//! Compaction and snapshot installation ([`Rebase`](quorate_core::Rebase)) delete the entries before the new
//! base in the same transaction, and their pages are reused. A rebase without a covering snapshot is
//! rejected.
//!
//! Each snapshot is a file beside the database (`docs/decisions/0011-snapshot-files.md`). It is written
//! concurrently with log commits, and renamed into place once it is complete and durable. An interrupted
//! transfer resumes where it stopped. [`Options::keep_snapshots`] sets how many are retained; the one that
//! the log depends on always is. Another store can use these files through [`SnapshotFiles`].
//!
//! # Maintenance
//!
//! - [`Inspection::of`] verifies a stopped node's directory without modifying it.
//! - [`ArchiveReader`] and [`ArchiveWriter`] read and write a standalone snapshot file, such as a backup.
//! - [`RedbStore::restore`] bootstraps a node of a new cluster from a backup.
//! - [`RedbStore::force_single`] recovers from the permanent loss of a quorum.
//! - [`RedbStore::reclaim`] releases unused space to the file system.
//!
//! # Assumptions
//!
//! - `fdatasync` returns only once the data is on the medium, or else fails.
//! - A 512-byte sector is written atomically.
//! - Renaming a file is atomic.
//! - No other program writes to the directory.
//!
//! After a failed `fdatasync`, Linux may serve cached pages that are not on the disk. Restart the machine, or
//! preferably replace the node, before trusting the store again.
//!
//! # Files
//!
//! | File | Contents |
//! | --- | --- |
//! | `quorate.store` | a 16 KiB header, the journal and the database; one sync covers all three |
//! | `quorate.lock` | empty; locked while the store is open |
//! | `GROUP-INDEX-TERM.snapshot` | a snapshot; the numbers are hexadecimal |
//! | `….taking`, `….receiving` | an incomplete snapshot |
//!
//! The header holds the store's identity (cluster, node and format version) and two slots for the watermark.
//!
//! Every format is versioned. An unknown version is rejected with an error that lists the known ones. An older
//! store is upgraded when it is opened.

mod archive;
mod database;
mod error;
mod file;
mod inspect;
mod journal;
mod legacy;
mod offline;
mod options;
mod poison;
mod remains;
mod snapshots;
mod store;

pub use archive::{ArchiveHeader, ArchiveReader, ArchiveWriter};
pub use database::reader::RedbReader;
pub use error::{Damage, Error, Fact, Lost, Misfit};
pub use file::directory::{Directory, DirectoryLock};
// Tables are inspected in the same way. Not a stable interface.
#[doc(hidden)]
pub use file::overlay::Overlay;
pub use inspect::{GroupInspection, Inspection, Inspector, SnapshotInspection};
pub use offline::Forced;
pub use options::{Identity, Options};
pub use quorate_core::Reclaimed;
#[doc(hidden)]
pub use remains::{Beginning, Remains};
pub use snapshots::{RedbSnapshotReader, RedbSnapshotWriter, RedbSnapshots, SnapshotFiles};
pub use store::RedbStore;

/// Compiles the code in the guide to event loops.
#[cfg(doctest)]
#[doc = include_str!("../../docs/event-loop.md")]
struct EventLoopGuide;
