//! Invariant checks. The crate's README lists the invariants by id.
//!
//! [`ghost`] holds the global history for the safety checks, and [`liveness`] checks progress after faults
//! stop. The cluster calls the others after each step of a node.

pub(crate) mod bounds;
pub(crate) mod ghost;
pub(crate) mod liveness;
pub(crate) mod quiescence;
pub(crate) mod shadow;
pub(crate) mod violation;
pub(crate) mod wake;
