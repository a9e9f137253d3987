//! A coordination service built on quorate: a replicated, multi-version key-value store with etcd's v3 API.
//!
//! - [`pb`]: the protobuf messages, compiled from `proto/`.
//! - [`machine`]: the store as a pure state machine, without I/O, clock or randomness. Only these two modules
//!   are built without the features `client` and `server`.
//! - `client`: a client for quorate and etcd.
//! - `embedded`: a node and its client inside your process.
//! - `server`: the gRPC services on top of a running node.
//! - `upkeep`: background controllers for membership, alarms and automatic compaction.
//! - `metrics`: process metrics and the Prometheus endpoint.

// Lets `cli` refer to the library by its crate name, as external code does.
#[cfg(feature = "server")]
extern crate self as quorate_coord;

/// The `quorate` binary, whose only API is its command line. It is in the library because a separate binary
/// crate compiles the library code it uses a second time, which doubles the build time and adds several MiB.
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "server")]
mod doctor;
#[cfg(feature = "server")]
pub mod embedded;
#[cfg(feature = "client")]
mod executor;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
#[cfg(feature = "client")]
mod input;
pub mod machine;
#[cfg(feature = "server")]
pub mod metrics;
pub mod pb;

#[cfg(feature = "server")]
pub mod server;

#[cfg(feature = "client")]
mod tls_advice;
#[cfg(feature = "server")]
pub mod upkeep;

/// Compiles the code in the user docs as doctests. They are here because this crate depends on all the
/// others.
#[cfg(all(doctest, feature = "server"))]
mod pages {
    #[doc = include_str!("../docs/client.md")]
    struct Client;
    #[doc = include_str!("../docs/guide.md")]
    struct Guide;
    #[doc = include_str!("../docs/migration.md")]
    struct Migration;
    #[doc = include_str!("../docs/transactions.md")]
    struct Transactions;
}
