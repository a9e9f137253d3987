//! The application's state, and the code that applies log entries to it.
//!
//! | Module | Job |
//! | --- | --- |
//! | `app`, `service`, `engine` | The traits that applications implement |
//! | `replicate`, `adapter` | What all kinds of state have in common: for callers, and for this crate |
//! | `memory`, `disk`, `plain` | The state machine and the adapter of each kind |
//! | `executor`, `run` | Apply one log entry: its timers, and then its commands or migrations |
//! | `once`, `keys` | Apply a command with an idempotency key, and remember the keys |
//! | `outbox` | Holds the items that await their delivery |
//! | `failures` | Keeps track of the steps that fail |
//! | `repeat` | Compares a step with its second execution |
//! | `recode` | Tells whether another build reads a command alike |
//! | `rehearsal` | Tries a migration on a copy of the state |
//! | `context`, `timing`, `clock`, `timers` | The time, random numbers and timers that a command sees |
//! | `watcher` | Shows each step to a replay |
//! | `sinks`, `events`, `monitor`, `stopwatch` | What a state tells its node. None of it is replicated |

mod adapter;
mod app;
mod clock;
mod context;
pub(crate) mod disk;
mod engine;
pub(crate) mod events;
mod executor;
mod failures;
mod floor;
pub(crate) mod keys;
mod memory;
mod monitor;
mod once;
mod outbox;
mod plain;
pub(crate) mod recode;
mod rehearsal;
pub(crate) mod repeat;
mod replicate;
mod run;
mod service;
pub(crate) mod sinks;
mod stopwatch;
mod timers;
mod timing;
pub(crate) mod watcher;

pub(crate) use adapter::{Adapter, Kind, Parts, Reading, Switch, Trial, Verdict};
pub use app::App;
#[cfg(test)]
pub(crate) use app::Nothing;
pub use context::Context;
pub(crate) use context::StepContext;
pub use disk::DiskMachine;
pub use engine::{Damaged, Engine, Export, OnDisk};
pub use events::{Events, Gap};
pub(crate) use floor::{Floor, next_id};
pub use memory::Machine;
pub(crate) use monitor::{Flag, Monitor};
pub(crate) use once::MAX_REPLY_BYTES;
pub(crate) use outbox::Extent;
pub use outbox::{Outbox, Pending};
pub use plain::Plain;
pub(crate) use repeat::Repeat;
pub use replicate::{Replicate, Typed};
pub use service::Service;
pub use timers::TimerId;
pub(crate) use timing::Timing;
