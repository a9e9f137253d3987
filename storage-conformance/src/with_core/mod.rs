//! Runs the Raft core on the store: the store must accept its writes and recover its state.

mod cluster;
mod follower;

pub use cluster::agrees_in_a_cluster;
pub use follower::follows_a_leader;
