//! The output of a run: counters, digest, text trace, observer hooks and the HTML space-time diagram.

pub(crate) mod digest;
pub(crate) mod observer;
pub(crate) mod picture;
pub(crate) mod stats;
pub(crate) mod trace;
