//! Execution primitives: serial executors, threads and the clock. Nothing here knows about Raft.

mod background;
pub(crate) mod clock;
#[cfg(all(test, feature = "shuttle"))]
pub(crate) mod races;
pub(crate) mod serial;
pub(crate) mod sync;
pub(crate) mod thread;
