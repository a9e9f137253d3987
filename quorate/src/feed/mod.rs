//! DOC

mod events;
mod outbox;

pub use events::{Events, Gap};
pub(crate) use events::{Publisher, Topic};
pub(crate) use outbox::Extent;
pub use outbox::{Outbox, Pending};
