//! Tests the state machine against etcd's behavior, option by option and error by error, and against a naive
//! model.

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
