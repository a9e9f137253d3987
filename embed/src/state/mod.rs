//! The application's state, and the code that applies log entries to it.
//!
//! | Module | Job |
//! | --- | --- |
//! | `app`, `service`, `engine` | The traits that applications implement |
//! | `replicate` | What those kinds of state have in common |
//! | `memory`, `disk` | The state machines that run them |
//! | `executor`, `run` | Apply one log entry: its timers, and then its commands or migrations |
//! | `context`, `timeline`, `clock`, `timers` | The time, random numbers and timers that a command sees |
//! | `sinks`, `events`, `monitor`, `stopwatch` | What a state tells its node. None of it is replicated |

mod app;
mod clock;
mod context;
pub(crate) mod disk;
mod engine;
pub(crate) mod events;
mod executor;
pub(crate) mod memory;
mod monitor;
pub(crate) mod replicate;
mod run;
mod service;
pub(crate) mod sinks;
mod stopwatch;
mod timeline;
mod timers;

pub use app::App;
#[cfg(test)]
pub(crate) use app::Nothing;
pub use context::Context;
pub use disk::DiskMachine;
pub use engine::{Damaged, Engine, Export, OnDisk};
pub use events::{Events, Gap};
pub use memory::Machine;
pub(crate) use monitor::Monitor;
pub use replicate::{Plain, Replicate};
pub use run::Typed;
pub use service::Service;
pub(crate) use timeline::Timeline;
pub use timers::TimerId;
