//! Tests of the core against statements in the Raft paper and Ongaro's dissertation ("diss.").
//!
//! Each test quotes its requirement and names a mutation of the core (`sim/mutants/core`) that makes it fail.
//! `sim/mutants/run --by paper` applies each mutation and checks that the test fails.

#[path = "../common/mod.rs"]
mod common;

mod clients;
mod disruption;
mod durability;
mod elections;
mod figure3;
mod followers;
mod joint;
mod leases;
mod lost_state;
mod membership;
mod reads;
mod replication;
mod safety;
mod snapshots;
mod state;
mod support;
mod terms;
mod transfer;
