//! Which states a majority has confirmed, and whether this replica shares them (decision 51). Nothing here does I/O.
//!
//! | Module | Job |
//! | --- | --- |
//! | `count` | Counts the members' reports. It is replicated |
//! | `verdicts` | Counts the members' votes on failed steps (decision 53). It is replicated |
//! | `standing` | Compares this replica's own hashes and failures with the results. It is local |

mod count;
mod standing;
mod verdicts;

pub(crate) use count::{Count, Hold, Matched, Report};
pub(crate) use standing::{Cause, Departure, Standing};
pub(crate) use verdicts::{Failure, Obstacle, Replies, Step, Verdict, Vote};
