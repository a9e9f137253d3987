//! An in-memory [`Store`](quorate_core::Store). It needs no async runtime.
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

mod snapshots;
mod store;

pub use snapshots::{MemorySnapshotReader, MemorySnapshotWriter, MemorySnapshots};
pub use store::{MemoryStore, MemoryStoreError, MemoryStoreReader};
