//! A coordination engine on quorate: etcd's revisioned key-value store, replicated, and served with etcd's v3 API.
//!
//! - [`pb`]: the messages, compiled from `proto/`.
//! - [`machine`]: the replicated store, pure: no I/O, no clock, no randomness. It is all that is built without the
//!   features `client` and `server`.
//! - `client`: a client, of etcd as well.
//! - `server`: the gRPC services over a running node.
//! - `upkeep`: what a node does by itself, for its cluster.
//! - `metrics`: what a process tells about itself, and the endpoint where Prometheus asks for it.

// The program calls the library by its name, as others do.
#[cfg(feature = "server")]
extern crate self as quorate_coord;

/// The program, which has no API but its command line. It is in the library because what a program uses of one is compiled once more for it: that was
/// half of the time that it took to build, and several MiB of it.
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "client")]
pub mod client;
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

/// The pages for users, whose code is compiled with the tests: here, where all the crates are.
#[cfg(all(doctest, feature = "server"))]
mod pages {
    #[doc = include_str!("../docs/client.md")]
    struct Client;
    #[doc = include_str!("../docs/guide.md")]
    struct Guide;
    #[doc = include_str!("../docs/migration.md")]
    struct Migration;
}
