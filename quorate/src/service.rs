//! [`Service`]: a replicated state whose commands can read the time, set timers and emit events.

pub use crate::state::{Context, Events, Gap, Service, TimerId};
