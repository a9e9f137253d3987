//! A durable, secure Raft cluster for your own state machine.

#[cfg(feature = "node")]
mod app;

#[cfg(feature = "node")]
pub use app::{App, CodecError, Machine, decode, encode};
