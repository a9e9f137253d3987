//! `quorate serve`: one node's configuration, start-up, certificates, logs and traces.

mod certificates;
pub(super) mod config;
mod logs;
pub(super) mod node_args;
mod otel;
pub(super) mod recording;
pub(super) mod serve;
pub(super) mod supervise;
mod upkeep_args;
