//! `Driver`, through its public interface, on `MemoryStore` and in virtual time.

mod applier;
mod cluster;
mod lost_state;
mod mistakes;
mod operation;
mod packets;
mod random;
mod snapshots;
