//! Scheduled backups, and recovery from a lost quorum.

mod directory;
mod local;
mod recovery;
mod room;
mod schedule;

pub use recovery::{Recovery, verify_state};
pub(super) use room::LeavingRoom;
pub use schedule::{Progress, Schedule};
