//! Applies one log entry to one state, whether that is in memory or on disk.
//!
//! The [`Executor`] opens the entry's envelope, and advances the clock. Then it runs the entry's *steps*: first the timers
//! that are due, and then each command of the batch, or the migrations of a switch. A step decodes its command, calls the
//! application with a [`Context`], and publishes its events. One that panics is undone, and reported to
//! [`confirm`](crate::confirm).
//!
//! This code reaches the application only through an [`Adapter`], which each kind of [`machine`](crate::machine) implements.
//!
//! | Module | Job |
//! | --- | --- |
//! | `replicate`, `adapter` | What all kinds of state have in common: for callers, and for this crate |
//! | `executor`, `run`, `once` | Apply an entry, each of its steps, and a step that has an idempotency key |
//! | `context` | The time, random numbers, timers and events that a step can use |
//! | `repeat`, `recode` | Compare a step with its second execution, and a command with another build's reading |
//! | `sinks`, `monitor`, `watcher` | What a state tells its node, the simulator and a replay. None of it is replicated |

mod adapter;
mod context;
mod executor;
mod monitor;
mod once;
mod recode;
mod repeat;
mod replicate;
mod run;
pub(crate) mod sinks;
mod watcher;

pub(crate) use adapter::{
    Adapter, Check, Failure, Parts, Reading, Settings, SinksRef, Switch, Target, Trial, Verdict,
};
pub use context::Context;
pub(crate) use context::StepContext;
pub(crate) use executor::Executor;
pub(crate) use monitor::Monitor;
pub(crate) use recode::Recoder;
pub(crate) use repeat::{MAKE_DETERMINISTIC, Repeater, differs_in, hash_unordered, name_difference};
pub(crate) use replicate::Sealed;
pub use replicate::{Replicate, Typed};
pub(crate) use sinks::Sinks;
pub(crate) use watcher::{Finished, Input, Watcher};
