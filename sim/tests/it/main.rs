//! Integration tests of the simulator.

mod coord;
mod drawn;
mod picture;
mod schedule;
mod seeds;
mod sequences;
mod simulation;
mod spec;
mod state_machine;
