//! Snapshot mechanics that need no running node: writing, transferring and verifying snapshots.
//!
//! | module | job |
//! | --- | --- |
//! | `take` | writes a point-in-time view of the state to the store |
//! | `transfer` | sends and receives snapshots over streams |
//! | `scheduler`, `throttle`, `progress` | concurrency limits, rate limits and progress, shared by a host's groups |
//! | `scrub`, `monitor` | find damaged snapshots, by background reads and from failed reads |
//! | `guard` | lets the layer above veto a snapshot |
//! | `erased`, `source` | adapters over the store's snapshot traits |
//!
//! `driver::snapshot_manager` decides when these run, and `driver::repair` replaces damaged snapshots.

pub(crate) mod erased;
pub(crate) mod error;
mod event;
mod guard;
pub(crate) mod monitor;
mod pacer;
mod progress;
pub(crate) mod scheduler;
pub(crate) mod scrub;
mod source;
pub(crate) mod take;
#[cfg(test)]
mod tests;
mod throttle;
pub(crate) mod transfer;

pub(crate) use erased::{AnyReader, AnySnapshots, AnySource};
pub(crate) use event::{FreezeResponder, FrozenAt, Rewind, RewindResponder, SnapshotEvent, Taken};
pub use guard::SnapshotGuard;
pub use progress::{SnapshotActivity, SnapshotCounts, SnapshotProgress};
pub(crate) use scheduler::SnapshotScheduler;
pub use source::SnapshotSource;
pub(crate) use transfer::{
    outgoing::Connector,
    receive::Recipient,
    serve::{ServeContext, serve},
};
