//! What several workloads share.
//!
//! Most of them run the [`bank`], whose clients make numbered deposits and check what they read. Any application that
//! implements [`accounts::Accounts`] can be the bank, and [`releases`] has the two usual ones.
//!
//! The operator restores and recovers hosts with [`backups`], and runs [`copies`] of them on further servers. Either can
//! lead to several clusters, of which [`splits`] requires that one remains.

pub(super) mod accounts;
pub(super) mod backups;
pub(super) mod bank;
pub(super) mod copies;
pub(super) mod releases;
pub(super) mod splits;
