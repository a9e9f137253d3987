//! Runs real `quorate serve` processes in separate network namespaces on one machine, injects faults, and
//! checks the history that their clients observe.
//!
//! - `sandbox`: private namespaces that disappear when the program exits.
//! - `net`: the network between the hosts, with faults per link and direction.
//! - `cluster` and `faults`: the processes, and the faults injected into them and the network.
//! - `load`, `history` and `judge`: the clients, their history and its consistency checks.
//! - `scenario`: the scenarios and their pass criteria.
//!
//! `docs/faults.md` describes the method and the results.
#![cfg(feature = "tool")]

#[cfg(target_os = "linux")]
pub mod cluster;
#[cfg(target_os = "linux")]
pub mod faults;
pub mod history;
mod icmp;
pub mod judge;
#[cfg(target_os = "linux")]
pub mod load;
#[cfg(target_os = "linux")]
pub mod net;
pub mod sandbox;
#[cfg(target_os = "linux")]
pub mod scenario;
