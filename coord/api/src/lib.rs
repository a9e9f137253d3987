//! The messages of quorate's coordination service and of etcd's v3 API, with methods that build and read them.
//!
//! Programs get these from `quorate-coord-client` or `quorate-coord`, which re-export them.

mod kv;
mod members;
mod messaging;
pub mod pb;
#[cfg(feature = "support")]
#[doc(hidden)]
pub mod support;
mod txn;
mod watch;

#[doc(hidden)]
pub use kv::bytes;
pub use kv::{Compact, Delete, Get, Put, SortBy, end_of_prefix};
pub use txn::{Compare, Field, Operand, Txn};
pub use watch::{Event, Watch};
