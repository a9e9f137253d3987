//! Metrics, tracing spans and the flight recorder.

pub mod metrics;
#[cfg(feature = "record")]
pub(crate) mod record;
pub mod trace;
