//! The machine against what etcd does, one option and one error at a time, and against a naive model of it.

mod alarms;
mod auth;
mod check;
mod compaction;
mod members;
mod model;
mod ranges;
mod snapshots;
mod support;
mod txns;
mod wire;
mod writes;
