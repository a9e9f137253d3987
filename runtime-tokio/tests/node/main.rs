//! Nodes end to end, over stores and networks in memory.

mod admin;
mod cancelled_reads;
mod cluster;
mod compaction;
mod deferred_cleanup;
mod divergence;
mod failure;
mod feed;
mod freeze;
mod groups;
mod health;
mod inline;
mod metrics;
mod overload;
mod own_storage;
mod pause;
mod quiescence;
mod record;
mod reexports;
mod safeguards;
mod sessions;
mod single;
mod snapshots;
mod startup;
mod support;
