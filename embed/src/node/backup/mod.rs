//! Scheduled backups, and recovery from a lost quorum.

mod directory;
mod recovery;
mod schedule;

pub use recovery::Recovery;
pub use schedule::{Progress, Schedule};
