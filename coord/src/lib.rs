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
//!
//! Each part is a crate of its own. A program that needs only the client builds faster with `quorate-coord-client`.

#[cfg(feature = "server")]
pub mod embedded;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
#[cfg(feature = "server")]
pub mod server;

#[doc(inline)]
pub use quorate_coord_api::pb;
#[cfg(feature = "server")]
#[doc(hidden)]
pub use quorate_coord_cli as cli;
#[cfg(feature = "client")]
#[doc(inline)]
pub use quorate_coord_client as client;
#[doc(inline)]
pub use quorate_coord_machine as machine;
#[cfg(feature = "server")]
#[doc(inline)]
pub use quorate_coord_server::{metrics, upkeep};

/// Compiles the code in the user docs as doctests. They are here because this crate depends on all the
/// others.
#[cfg(all(doctest, feature = "server"))]
mod pages {
    #[doc = include_str!("../docs/client.md")]
    struct Client;
    #[doc = include_str!("../docs/guide.md")]
    struct Guide;
    #[doc = include_str!("../docs/transactions.md")]
    struct Transactions;
}
