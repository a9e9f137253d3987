//! DOC

mod adapter;
mod context;
mod executor;
mod monitor;
mod once;
mod recode;
mod repeat;
mod replicate;
mod run;
mod sinks;
mod watcher;

pub(crate) use adapter::{
    Adapter, Check, Failure, Parts, Reading, Settings, SinksRef, Switch, Target, Trial, Verdict,
};
pub use context::Context;
pub(crate) use context::StepContext;
pub(crate) use executor::Executor;
pub(crate) use monitor::Monitor;
pub(crate) use once::MAX_REPLY_BYTES;
pub(crate) use recode::Recoder;
pub(crate) use repeat::{MAKE_DETERMINISTIC, Repeater, differs_in, hash_unordered, name_difference};
pub(crate) use replicate::Sealed;
pub use replicate::{Replicate, Typed};
pub(crate) use sinks::Sinks;
pub use sinks::{Cause, Effect, Inputs, Observer};
pub(crate) use watcher::{Finished, Input, Watcher};
