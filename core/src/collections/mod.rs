//! Containers with no protocol logic, tuned to avoid allocations on hot paths and to keep idle groups small.

pub(crate) mod few;
pub(crate) mod fifo;
pub(crate) mod queue;
pub(crate) mod ring;
