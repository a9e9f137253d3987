//! Our own workloads, which test the `quorate` crate and the server. Each module says what it does and what it checks.
//!
//! A workload is a function that runs one seed, and reads as the story of a run. It draws a plan, creates the world, and
//! deploys its application there. It then starts the faults and its clients, and waits for the fault phase to end. Last
//! come the steps of the recovery, each within the harness's limit. [`upgrade`] is the shortest example.
//!
//! To add a workload, write its module, and add a row to the [table](super::table). It keeps its state in a type of its own,
//! which implements `Deployment` if it must hear of what happens to the hosts. What several workloads need, such as a bank
//! with clients and checks, is in [`common`]. No workload imports another.

mod common;

pub(super) mod archive;
pub(super) mod divergence;
pub(super) mod formation;
pub(super) mod lasting;
pub(super) mod learner;
pub(super) mod restore;
pub(super) mod rollback;
#[cfg(feature = "server")]
pub(super) mod server;
pub(super) mod service;
pub(super) mod timelines;
pub(super) mod upgrade;
