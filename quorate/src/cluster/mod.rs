//! **Advanced.** One member of a cluster, with all that does not depend on the type of its state.
//!
//! Applications use [`Node`](crate::Node). [`Member`] is the layer below it, for a state machine that holds the
//! [member list](crate::members) itself, as the server's does. Both get the same formation, backups, rules for a full
//! disk, [health](crate::Health) and administration.

// | Module | Job |
// | --- | --- |
// | `member`, `operations` | The handle, and what its tasks and calls share |
// | `health` | Readiness, the list of problems, and which members may stop |
// | `space` | The ledger of the disk, and what happens as that fills |
// | `backup` | Scheduled and requested backups |
// | `resume` | The pause after a restore or a recovery |
// | `admin` | The requests of `quorate cluster` |
//
// They build on the crate's `formation`, `members`, `archive` and `settings`.
mod admin;
pub(crate) mod backup;
mod health;
mod member;
mod operations;
mod resume;
mod space;

pub use crate::formation::restarting;
pub use member::Member;
pub(crate) use operations::{Application, Operations, Options, Running};
pub(crate) use space::{DiskSpace, Meter, WithinLedger};
// The server and the simulator are built from these. Not a stable interface.
#[doc(hidden)]
pub use {
    crate::{
        env::{Reload, Reloader, environment},
        formation::{FirstStart, Manual, Survey, WallClock},
    },
    admin::PING_TIMEOUT,
    health::{BareNode, Quorum},
};
