//! Replaces damaged snapshots. `snapshot::scrub` and `snapshot::monitor` find them.
//!
//! | module | job |
//! | --- | --- |
//! | `schedule` | schedules scrubs, and rewrites from the state machine of a running node |
//! | `startup` | finds an intact snapshot to start from |
//! | `fetch` | gets one from a peer before the core runs |

mod fetch;
mod schedule;
mod startup;

pub(super) use schedule::Repairs;
