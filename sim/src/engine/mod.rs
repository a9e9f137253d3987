//! Runs a seed: the plan drawn from it, the event queue, and the loop that advances virtual time.
//!
//! [`runner`] spreads seeds over threads, and [`simulation`] is the entry point for a user's state machine.

pub(crate) mod failure;
pub(crate) mod plan;
pub(crate) mod queue;
pub(crate) mod runner;
pub(crate) mod simulation;
pub(crate) mod stack;
pub(crate) mod world;
