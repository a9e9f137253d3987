//! Tests that run the `quorate` binary.

#[path = "../common/mod.rs"]
mod common;

mod access;
mod application;
mod archive;
mod backup;
mod certificates;
mod cli;
mod console;
mod dev;
mod discovery;
mod escaping;
mod etcd_data;
mod etcd_flags;
mod failover;
mod firewall;
mod identity;
mod input;
mod installers;
mod large_requests;
mod lost_state;
mod members;
mod messaging;
mod metrics;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
mod mounts;
mod one_command;
mod otel;
mod program;
mod protected_mode;
mod released_data;
mod resp;
mod scheduled_backups;
mod secrets;
mod server;
mod settings;
mod signals;
mod snapshots;
mod space;
mod sqs;
mod survives_kill;
mod tls;
mod tls_problems;
mod token_ttl;
