//! Recordings of real nodes replay step by step in the simulator, and tampered recordings do not.

#![expect(clippy::disallowed_methods, reason = "these nodes run on threads, in real time")]

mod cluster;
mod damage;
mod driver;
mod notes;
mod tamper;
