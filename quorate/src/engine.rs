//! Keeps the replicated state in a transactional database of your choice.
//!
//! [Tables](crate::tables) are such an [`Engine`], and suit most applications. Implement your own to use SQL or an
//! existing schema, and start it with [`Builder::start_engine`](crate::Builder::start_engine). It gets the same
//! guarantees: each command is applied exactly once across crashes, and a lost database is replaced from a peer.
//! `examples/sqlite` in the repository has one for SQLite.

pub use quorate_core::{PendingCheckpoint, StateError};

pub use crate::app::{Damaged, Engine, Export, OnDisk};
#[doc(hidden)]
pub use crate::machine::DiskMachine;
