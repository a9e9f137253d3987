//! How a state reaches the outside: by events, which may be missed, and by outboxes, which are not (decision 61).
//!
//! A command *emits* events, and every node passes them to its own subscribers. They are not stored. A subscriber that has
//! missed some gets a [`Gap`], and reads the state again. The [`Gate`] holds a step's events back while that step is in
//! doubt, and drops those of a replay.
//!
//! An [`Outbox`] is part of the state, so its items survive any crash. The leader sends each of them, and then proposes the
//! application's command that removes it. A new leader begins with every item that is still there, so each is delivered
//! at least once.
//!
//! | Module | Job |
//! | --- | --- |
//! | `gate`, `events` | Publish events, and subscribe to them |
//! | `outbox` | Holds the items of a state in memory. Tables have [their own](crate::tables::outbox) |
//! | `delivery`, `dispatcher` | The options of a delivery, and the leader's task |

mod delivery;
mod dispatcher;
mod events;
mod gate;
mod outbox;

pub use delivery::Delivery;
pub(crate) use dispatcher::{Attempt, Source, dispatch};
pub use events::{Events, Gap};
pub(crate) use events::{Publisher, Topic};
pub(crate) use gate::Gate;
pub(crate) use outbox::Extent;
pub use outbox::{Outbox, Pending};
