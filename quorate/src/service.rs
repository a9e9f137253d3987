//! [`Service`]: a replicated state whose commands can read the time, set timers and emit events.

pub use crate::{
    app::Service,
    apply::Context,
    feed::{Events, Gap},
    timers::TimerId,
};
