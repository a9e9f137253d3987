//! Which results are settled, and whether this replica has them (decision 67). Nothing here does I/O.
//!
//! | Module | Job | Replicated |
//! | --- | --- | --- |
//! | `count` | Counts the members' hashes | Yes |
//! | `verdicts` | Settles which steps have failed | Yes |
//! | `builds` | Tells which build may show a step at once | Yes |
//! | `standing` | Compares this replica's own hashes and failures with those, and says what it must report | No |
//! | `leader` | Says what only the leader may propose | No |
//! | `record` | Sums up what a sole voter has shown since the last confirmation | No |

mod builds;
mod count;
mod failures;
mod leader;
mod record;
mod repeat;
mod standing;
mod verdicts;

pub(crate) use builds::STOPPING;
pub(crate) use count::{Count, HashReport, Hold, Report};
pub(crate) use failures::Failures;
pub(crate) use leader::{Duty, Leader, Peers};
pub(crate) use record::{Outcomes, Record};
pub(crate) use repeat::Repeat;
pub(crate) use standing::{Cause, Departure, Standing};
pub(crate) use verdicts::{Failure, MAX_STEPS, Obstacle, Unsettled, Verdict, Vote};
