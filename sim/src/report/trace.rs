//! The optional text trace of a run.

use crate::engine::world::seconds;

/// The destination of a run's trace, which has one line per event.
#[derive(Debug)]
pub enum Trace {
    /// No trace is produced.
    Off,
    /// Lines are appended to the vector.
    Lines(Vec<String>),
    /// Lines are printed to standard output as they occur.
    Print,
}

impl Trace {
    /// Emits a line. `what` is called only if tracing is on.
    pub(crate) fn line(&mut self, now: u64, what: impl FnOnce() -> String) {
        match self {
            Self::Off => {}
            Self::Lines(lines) => lines.push(format!("{:>12.6} {}", seconds(now), what())),
            Self::Print => println!("{:>12.6} {}", seconds(now), what()),
        }
    }
}
