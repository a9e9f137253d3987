//! DOC

mod clock;
mod queue;
mod stopwatch;
mod timing;

pub(crate) use clock::Clock;
pub(crate) use queue::Timer;
pub use queue::TimerId;
pub(crate) use stopwatch::Stopwatch;
pub(crate) use timing::{Counters, Timing};
