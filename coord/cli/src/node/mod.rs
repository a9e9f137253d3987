//! Runs one node.
//!
//! `quorate serve` and `quorate etcd` turn their settings into a [`plan`], which `run` carries out. The node
//! itself is started by `automatic`, or by `manual` if the operator assigns its identity.

mod automatic;
mod certificates;
pub(super) mod config;
#[cfg(feature = "dns")]
mod dns;
pub(super) mod listen;
pub(super) mod logs;
mod manual;
pub(super) mod node_args;
mod otel;
mod peer_args;
pub(super) mod plan;
pub(super) mod protocols;
pub(super) mod recording;
mod run;
pub(super) mod secret;
pub(super) mod serve;
mod stop;
pub(super) mod store;
pub(super) mod supervise;
mod systemd;
mod upkeep_args;
mod warnings;

pub(super) use run::run;
