//! The rules that a driver applies around [`Raft`](crate::Raft). Like it, they do no I/O.
//!
//! | Type | Rule | Without it |
//! | --- | --- | --- |
//! | [`Screen`] | Checks each message for signs of lost state, and withholds a joining node's vote | A wiped node can elect a leader that lacks committed entries |
//! | [`History`] | Compares two nodes' runs when they connect | A wiped or rolled-back node votes again under its id |
//! | [`SnapshotRules`] | Decides from a [`SnapshotSchedule`] when to take a snapshot, and how much of the log to keep | |
//! | [`FirstVote`] | Starts the first election early | A new cluster waits for an election timeout |
//! | [`Failover`] | Replaces a leader whose process has ended | Writes pause for an election timeout |
//! | [`DiskHealth`] | Detects a leader whose store has stalled | It stays the leader, if writes run on another thread |
//!
//! They are not part of `Raft`, because they need what only a driver knows: its connections, its store's metadata and
//! the size of its state. See the repository's `docs/event-loop.md`.

mod commit_hint;
mod disk_health;
mod failover;
mod first_vote;
mod history;
mod mismatch;
mod regression;
mod screen;
mod snapshots;
mod turns;
mod vote_gate;

use core::time::Duration;

pub use disk_health::DiskHealth;
pub use failover::Failover;
pub use first_vote::FirstVote;
pub use history::{History, Position};
pub use mismatch::StateMismatch;
pub use screen::Screen;
pub use snapshots::{SnapshotRules, SnapshotSchedule};

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
