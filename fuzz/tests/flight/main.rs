//! Recordings of real nodes replay step by step in the simulator, and tampered recordings do not.

mod cluster;
mod damage;
mod notes;
mod tamper;
