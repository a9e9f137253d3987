//! Tests the state machine against etcd's behavior, option by option and error by error, and against a naive
//! model.

mod alarms;
mod auth;
mod check;
mod compaction;
mod members;
mod model;
mod queue_fairness;
mod queue_timing;
mod queues;
mod ranges;
#[path = "../common/requests.rs"]
mod requests;
mod snapshots;
mod streams;
mod support;
mod timelines;
mod transactions;
mod txns;
mod wire;
mod writes;
