//! The environment around the cluster: clients, network, drivers, an operator and fault injection.
//!
//! Each module extends the engine's `World` with the handlers of its events. It decides what happens and
//! when, and applies that to the cluster as operations.

pub(crate) mod background;
pub(crate) mod clients;
mod connections;
pub(crate) mod driver;
pub(crate) mod faults;
pub(crate) mod network;
pub(crate) mod operator;
pub(crate) mod reachability;
pub(crate) mod snapshots;
