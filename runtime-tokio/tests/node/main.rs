//! Nodes end to end, over stores and networks in memory.

mod astray;
mod brief;
mod cluster;
mod compaction;
mod control;
mod failure;
mod feed;
mod given_up;
mod groups;
mod health;
mod load;
mod metrics;
mod opening;
mod own_storage;
mod pause;
mod record;
mod sessions;
mod single;
mod sleep;
mod snapshot;
mod snapshots;
mod support;
mod tidy;
