//! [`Driver`]: a node for your own event loop, and the rules that it applies around [`Raft`](crate::Raft).
//!
//! Start with [`Driver`], and the repository's `docs/event-loop.md`. Nothing here does I/O by itself: the loop sends
//! [`Packet`]s, and runs jobs on its [`Store`](crate::Store) and its [`StateMachine`](crate::StateMachine).
//!
//! # The rules
//!
//! A `Driver` applies all of these. They are public for a program that drives `Raft` itself, for example to run many
//! groups on one store.
//!
//! | Type | Rule | Without it |
//! | --- | --- | --- |
//! | [`History`] | Compares two nodes' runs before they exchange messages | A wiped or rolled-back node votes again under its id |
//! | [`Screen`] | Checks each message for signs of lost state, and withholds a joining node's vote | A wiped node can elect a leader that lacks committed entries |
//! | [`SnapshotRules`] | Decides from a [`SnapshotSchedule`] when to take a snapshot, and how much of the log to keep | The log grows without bound |
//! | [`FirstVote`] | Starts the first election early | A new cluster waits for an election timeout |
//! | [`Failover`] | Replaces a leader whose process has ended | Writes pause for an election timeout |
//! | [`DiskHealth`] | Detects a leader whose store has stalled | It stays the leader, if writes run on another thread |
//!
//! # Files
//!
//! | Files | Job | Also used by |
//! | --- | --- | --- |
//! | `api`, `io`, `options`, `error` | The public types | |
//! | `node` | The order of everything below | the simulator |
//! | `links`, `packet` | Greetings, and what travels between nodes | |
//! | `store_job`, `applier`, `snapshot_job` | The three kinds of jobs | |
//! | `snapshotter` | Takes and transfers snapshots | |
//! | `watchdog` | Warns of jobs that do not end | |
//! | `group` | The order of the rules for one group | the tokio runtime |
//! | `succession`, `fitness` | Moves leadership to a member that is clearly better | the tokio runtime |
//! | `compaction` | Removes the log behind a snapshot | the tokio runtime |
//! | `machine` | The calls on a state machine | the tokio runtime |

mod api;
mod applier;
mod commit_hint;
mod compaction;
mod disk_health;
mod error;
mod failover;
mod first_vote;
mod fitness;
mod group;
mod history;
mod io;
mod links;
mod machine;
mod mismatch;
mod node;
mod options;
mod packet;
mod regression;
mod screen;
mod snapshot_job;
mod snapshots;
mod snapshotter;
mod store_job;
mod succession;
mod turns;
mod vote_gate;
mod watchdog;

use core::time::Duration;

pub use api::Driver;
pub use applier::{Applier, ApplyJob};
pub use disk_health::DiskHealth;
pub use error::{Error, Warning};
pub use failover::Failover;
pub use first_vote::FirstVote;
pub use history::{History, Position};
pub use io::{Action, Finished, Input};
pub use mismatch::StateMismatch;
pub use options::Options;
pub use packet::Packet;
pub use screen::Screen;
pub use snapshot_job::SnapshotJob;
pub use snapshots::{SnapshotRules, SnapshotSchedule};
pub use store_job::StoreJob;

/// The parts that the tokio runtime and the simulator share with [`Driver`]. Not a stable interface.
#[doc(hidden)]
pub mod internal {
    pub use super::{
        applier::MachineWork,
        compaction::Compaction,
        error::chain,
        fitness::{Report, Stall},
        group::{Core, GroupRules, HANDOVER_TOKEN, Notice},
        history::CHECKPOINT_DELAY,
        io::applied,
        links::begin_run,
        machine::{RestoreCheck, apply_entry, check_restore, resume_point, serialize},
        node::{NodeRules, Start},
        packet::is_greeting,
        snapshot_job::Reader,
        store_job::StoreWork,
        succession::Advantage,
    };
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
