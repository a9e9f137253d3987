//! Integration tests of the simulator.

mod coord;
mod drawn;
#[cfg(feature = "real")]
mod flight;
mod picture;
#[cfg(feature = "real")]
mod real;
mod schedule;
mod seeds;
mod sequences;
mod simulation;
mod spec;
mod state_machine;
