//! The replicated clock, and the timers that run on it (decisions 43 and 48).
//!
//! Replicas must not read their own clocks, so the time travels in the log. The node that proposes a command puts it in an
//! [envelope](crate::codec::envelope) with the wall-clock time, which its peers have confirmed. The leader adds a *stamp*
//! from its monotonic clock. Each replica advances its [`Clock`] by these, and so all have the same time at each entry.
//!
//! A timer is a command that waits in the state. Before an entry's own commands, the replica fires the timers that are
//! due. If no command comes in time, the leader appends an empty entry, a *tick*. A timer that fails is tried again after
//! a growing pause.
//!
//! | Module | Job | Runs |
//! | --- | --- | --- |
//! | `timing`, `clock`, `queue` | The replicated state: the time and the pending timers | Pure |
//! | `control` | The log entry that resets the clock | |
//! | `stopwatch` | Relates that time to this process's, to stamp entries and to tell when a tick is due | |
//! | `envelope_writer` | Writes the envelopes | On the path of a command |
//! | `ticker`, `skew` | Append ticks; report and correct a clock that is ahead | As the node's task |

mod clock;
mod control;
mod envelope_writer;
mod queue;
mod skew;
mod stopwatch;
mod ticker;
mod timing;

pub(crate) use clock::Clock;
pub(crate) use control::Control;
pub(crate) use envelope_writer::{ConfirmedTime, EnvelopeWriter};
pub(crate) use queue::Timer;
pub use queue::TimerId;
pub(crate) use stopwatch::Stopwatch;
pub(crate) use ticker::Ticker;
pub(crate) use timing::{Counters, Timing};
