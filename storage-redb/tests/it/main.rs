//! Integration tests of the store.

#[path = "../common/mod.rs"]
mod common;

mod conformance;
mod damage;
mod disk_full;
mod event_loop;
mod groups;
mod interrupted;
mod journal;
mod kill;
mod lost_state;
mod offline;
mod races;
mod refusals;
mod upgrade;
