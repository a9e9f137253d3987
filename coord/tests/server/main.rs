//! Tests of the services, through a real client over TCP.
#![cfg(feature = "server")]

mod auth;
mod cluster;
mod gateway;
mod http;
mod leases;
mod limits;
mod locks;
mod maintenance;
mod members;
mod messaging;
mod own_writes;
mod pages;
mod policy;
mod single;
mod snapshot;
mod snapshot_repair;
mod stalled;
mod stuck_commits;
mod support;
mod tls;
mod watches;
