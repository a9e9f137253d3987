//! Nodes end to end, over stores and networks in memory.

mod divergence;
mod inline;
mod cluster;
mod compaction;
mod admin;
mod failure;
mod feed;
mod cancelled_reads;
mod groups;
mod health;
mod overload;
mod metrics;
mod startup;
mod own_storage;
mod pause;
mod record;
mod sessions;
mod single;
mod quiescence;
mod freeze;
mod snapshots;
mod support;
mod deferred_cleanup;
