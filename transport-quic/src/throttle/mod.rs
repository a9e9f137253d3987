//! Limiters for incoming handshakes, requests in flight, and event rates.

pub(crate) mod admission;
pub(crate) mod concurrency;
pub(crate) mod rate;
