//! Which states a majority has confirmed, and whether this replica shares them (decision 51). Nothing here does I/O.
//!
//! | Module | Job |
//! | --- | --- |
//! | `count` | Counts the members' reports. It is replicated |
//! | `standing` | Compares this replica's own hashes with the result. It is local |

mod count;
mod standing;

pub(crate) use count::{Count, Hold, Matched, Report};
pub(crate) use standing::{Departure, Standing};
