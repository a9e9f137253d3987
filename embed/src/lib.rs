//! A durable, secure Raft cluster for your own state machine.
//!
//! Implement [`App`] for a serde type, and start it with [`open`] (one node) or [`builder()`] (a cluster).
//!
//! ```
//! #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl quorate::App for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64) -> u64 {
//!         self.0 = self.0.saturating_add(amount);
//!         self.0
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let node = quorate::open(dir.path(), Counter::default()).await?;
//! assert_eq!(node.propose(5).await?, 5);
//! assert_eq!(node.read(|counter| counter.0).await?, 5);
//! node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! # Clusters
//!
//! Give every node its own directory and address, the same list of [peers](Builder::peers) and the same
//! [secret](Builder::secret). The same call serves for every start:
//!
//! | The node has | It finds | It does |
//! | --- | --- | --- |
//! | its data | anything | restarts, also at a new address |
//! | no data | all listed peers empty | forms a cluster with them |
//! | no data | a cluster | joins as a learner, and becomes a voter once it has caught up |
//! | lost, damaged or outdated data | a quorum of the others | replaces its former self under a new id |
//! | no usable data | anything else | waits, and logs why |
//!
//! A node that replaces itself moves its former files to `before-node-ID` in its directory. It deletes nothing.
//!
//! # Upgrades
//!
//! Before you change `apply` or the state's type, read about [upgrades](App#upgrades). A node does not serve a state
//! that differs from what it computed before, or from a majority's.
//!
//! # Testing
//!
//! `quorate-sim` runs the same type under crashes, partitions and disk faults, and finds nondeterminism and
//! incomplete snapshots. Replace `run` with `fuzz(bytes)` in a fuzz target.
//!
//! ```
//! # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # impl quorate::App for Counter {
//! #     type Command = u64;
//! #     type Reply = u64;
//! #     fn apply(&mut self, amount: u64) -> u64 { self.0 += amount; self.0 }
//! # }
//! quorate_sim::Simulation::builder()
//!     .state_machine(|| quorate::Machine::new(Counter::default()))
//!     .commands(|rng| quorate::encode(&rng.below(100)).unwrap())
//! #   .seeds(0..2)
//!     .run()
//!     .unwrap();
//! ```
//!
//! # Limits
//!
//! The state is held in memory. The peer port is UDP. A cluster of two cannot replace a node, because the other
//! one is no quorum. For several Raft groups in one process, a state machine with its own storage, or your own
//! transport or store, use `quorate-runtime-tokio`.
#![cfg_attr(not(feature = "node"), allow(rustdoc::broken_intra_doc_links))]

#[cfg(feature = "node")]
mod app;
#[cfg(feature = "node")]
mod builder;
#[cfg(feature = "node")]
pub mod cluster;
#[cfg(feature = "node")]
mod error;
#[cfg(feature = "node")]
mod guard;
pub mod members;
#[cfg(feature = "node")]
mod node;
#[cfg(feature = "node")]
mod replica;
#[cfg(feature = "node")]
mod submit;

#[cfg(feature = "node")]
pub use {
    app::{App, CodecError, Machine, decode, encode},
    builder::{Builder, builder, open},
    error::{Error, Result, Stopped},
    node::{MemberInfo, Node, Plain, Replicate},
    quorate_core::{self as core, NodeId},
    quorate_runtime_tokio as runtime,
    quorate_transport_quic::{Credentials, Secret},
    replica::{Replica, ReplicaReply},
};
