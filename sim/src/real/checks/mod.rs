//! The checks that keep a record of a whole run. Each records events, and fails the run if one contradicts an earlier one.
//! None of them calls a node, so they can be read, and most of them tested, without a cluster.
//!
//! For the bare runtime, [`linearizability`] compares replicas and clients with one sequence of commands, and
//! [`recordings`] replays what each core has done, which checks the invariants of Raft.
//!
//! For nodes of the `quorate` crate, `disks` follows the clusters and ids in every data directory, and `journal` compares
//! the replicas of a service step by step. `deposits`, `migrations` and `credits` check what the bank of our own workloads
//! has told its clients.
//!
//! A check that only one workload makes, or that has to ask the nodes, is in that workload.

pub(crate) mod linearizability;
pub(crate) mod recordings;

#[cfg(feature = "embed")]
pub(crate) mod disks;
#[cfg(feature = "embed")]
pub(crate) mod journal;

#[cfg(feature = "workloads")]
pub(crate) mod credits;
#[cfg(feature = "workloads")]
pub(crate) mod deposits;
#[cfg(feature = "workloads")]
pub(crate) mod migrations;
