//! The backups that a running node writes. Each leaves the room that the node [needs](super::space).
//!
//! | Module | Job |
//! | --- | --- |
//! | `schedule`, `directory` | Write one at an interval, and delete the oldest |
//! | `identity` | Notices a directory that is not the one with the backups |
//! | `local` | Writes one when an operator or the application asks |
//! | `earlier` | Finds those of an earlier cluster |

mod directory;
mod earlier;
mod identity;
mod local;
mod schedule;

pub(crate) use earlier::Places;
pub(crate) use local::{BEFORE_SWITCH, DIVERGED, Series};
pub(crate) use schedule::{Progress, Schedule};
