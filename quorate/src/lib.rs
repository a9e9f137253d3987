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
//! # Which trait
//!
//! Start with `App`. Its rules for determinism and upgrades hold for all five.
//!
//! | Trait | Use it if the state | Time, random numbers, timers and events | Start it with |
//! | --- | --- | --- | --- |
//! | [`App`] | Is a serde value that fits in memory | No | [`Builder::start`] |
//! | [`Service`](service::Service) | Is such a value, and needs a [`Context`](service::Context) | Yes | [`Builder::start`] |
//! | [`TableApp`](tables::TableApp) | Is too large to hold or clone in memory, or needs indexes or transactions | No | [`Builder::start_tables`] |
//! | [`TableService`](tables::TableService) | Is in such tables, and needs a `Context` | Yes | [`Builder::start_tables`] |
//! | [`Engine`](engine::Engine) | Lives in a database of your own, such as SQLite | Yes | [`Builder::start_engine`] |
//!
//! # Common tasks
//!
//! | To | See |
//! | --- | --- |
//! | Follow the events, from a consistent read | [`Node::subscribe_from`] |
//! | Let clients retry a request safely | [`Node::propose_once`] |
//! | Call a webhook or send mail, at least once | [`outbox`] |
//! | Wait for a condition of the state | [`Node::wait_for`] |
//! | Run a task on the leader alone | [`Node::while_leader`] |
//! | Read the settings from the environment, and stop on a signal | [`Builder::from_env`], [`Node::run_until_signal`] |
//! | Answer health checks | [`Builder::health`] |
//! | Inspect and repair a running cluster | `quorate cluster`, or the module `admin` (feature `clap`) in your own program |
//! | Back up, restore, or recover from a lost quorum | [`backup`] |
//! | Back up continuously, to a directory or to S3 | [`archive`] |
//! | Find the command that did it, go back to any moment, or test a release on real history | [`history`] |
//! | Test on three nodes, without ports | [`testing`] |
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
//! # Simulation
//!
//! `quorate-sim` runs your service, clients and tasks under crashes, partitions and disk faults, in virtual time and
//! from a seed. It checks your invariants after every command, and finds nondeterminism and forgotten versions. A failure
//! is shrunk to the few faults and commands that it needs.
//!
//! ```
//! # #[derive(Default, Clone, Debug, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # impl quorate::App for Counter {
//! #     type Command = u64;
//! #     type Reply = u64;
//! #     fn apply(&mut self, amount: u64) -> u64 { self.0 += amount; self.0 }
//! # }
//! quorate_sim::Simulation::builder()
//!     .app(Counter::default)
//!     .invariant("the total is even", |counter| counter.0 % 2 == 0)
//!     .client(|node, mut rng| async move {
//!         let total = node.propose(2 * rng.below(100)).await?;
//!         assert!(node.read(|counter| counter.0).await? >= total);
//!         Ok(())
//!     })
//! #   .seeds(0..1)
//!     .run()
//!     .unwrap();
//! ```
//!
//! # Limits
//!
//! The state of an `App` or a `Service` must fit in memory. The peer port is UDP. A cluster of two cannot replace a node,
//! because the other one is no quorum.
//!
//! # Advanced
//!
//! An application needs none of the items that are marked as advanced. [`members`], [`cluster`] and [`Replica`] are the
//! layers beneath [`Node`], for a server with a hand-written state machine. For several Raft groups in one process, or
//! your own transport or store, use [`runtime`].
#![cfg_attr(not(feature = "testing"), allow(rustdoc::broken_intra_doc_links))]

// Layers, from the top. A module imports only from modules in later groups; `.ci/layers` checks this.
#[cfg(feature = "clap")]
pub mod admin;
#[cfg(feature = "node")]
pub mod backup;
#[cfg(feature = "node")]
pub mod engine;
#[cfg(feature = "node")]
pub mod history;
#[cfg(feature = "node")]
pub mod outbox;
// `Service` is not exported at the root: after `use quorate::*`, its methods would be ambiguous with those of `App`.
#[cfg(feature = "node")]
pub mod service;
#[cfg(feature = "virtual-time")]
#[doc(hidden)]
pub mod simulation;
#[cfg(feature = "testing")]
pub mod testing;

#[cfg(feature = "node")]
mod builder;

#[cfg(feature = "node")]
mod node;

#[cfg(feature = "node")]
mod replica;
#[cfg(feature = "node")]
pub mod tables;

#[cfg(feature = "node")]
mod machine;

#[cfg(feature = "node")]
mod app;
#[cfg(feature = "node")]
mod upgrade;

#[cfg(feature = "node")]
mod apply;

#[cfg(feature = "node")]
mod feed;

#[cfg(feature = "node")]
mod timers;

#[cfg(feature = "node")]
mod once;

#[cfg(feature = "node")]
mod confirm;

#[cfg(feature = "node")]
mod task;

#[cfg(feature = "node")]
pub mod cluster;

#[cfg(feature = "node")]
pub mod archive;

#[cfg(feature = "node")]
mod formation;

#[cfg(feature = "node")]
mod env;

#[cfg(feature = "node")]
mod error;
#[cfg(feature = "node")]
mod legacy;

pub mod members;

#[cfg(feature = "node")]
mod problem;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod settings;

#[cfg(feature = "node")]
mod codec;

#[cfg(feature = "node")]
pub use {
    app::App,
    apply::{Replicate, Typed},
    builder::{Builder, builder, open},
    codec::{CodecError, decode, encode},
    env::{Health, Role, Status},
    error::{Error, Result, Stopped},
    machine::{Machine, Plain},
    node::{MemberInfo, Node},
    problem::{Problem, ProblemKind},
    quorate_core::{self as core, NodeId},
    quorate_runtime_tokio as runtime,
    quorate_transport_quic::{Credentials, Secret},
    replica::{Replica, ReplicaReply, UnsettledReply},
};
