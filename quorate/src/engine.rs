//! Keeps the replicated state in a transactional database of your choice.
//!
//! [Tables](crate::tables) are such an [`Engine`], and suit most applications. Implement your own to use SQL or an
//! existing schema, and start it with [`Builder::start_engine`](crate::Builder::start_engine). It gets the same
//! guarantees: each command is applied exactly once across crashes, and a lost database is replaced from a peer.
//! `examples/sqlite` in the repository has one for SQLite.

pub use quorate_core::{PendingCheckpoint, StateError};

#[doc(hidden)]
pub use crate::state::DiskMachine;
pub use crate::state::{Damaged, Engine, Export, OnDisk};
