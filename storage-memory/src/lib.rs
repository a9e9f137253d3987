//! An in-memory [`Store`](quorate_core::Store) and a test suite for any other store. Neither needs an async
//! runtime.
//!
//! [`MemoryStore`] suits tests, examples and replicated caches that may lose their data. Its clones share their
//! contents, so recovering from a clone simulates a restart.
//!
//! ```
//! use quorate_core::{Config, GroupId, Instant, Membership, NodeId, Raft, Store};
//! use quorate_storage_memory::MemoryStore;
//!
//! let mut store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
//! let raft = Raft::new(Config::new(NodeId(1)), store.recover(GroupId(0))?, Instant(0))?;
//! assert!(raft.membership().is_voter(NodeId(1)));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The feature `conformance` adds the module of that name. It checks a store against the `Store` contract,
//! including crashes and I/O errors.

#[cfg(feature = "conformance")]
pub mod conformance;
mod snapshots;
mod store;

pub use snapshots::{MemorySnapshotReader, MemorySnapshotWriter, MemorySnapshots};
pub use store::{MemoryStore, MemoryStoreError, MemoryStoreReader};
