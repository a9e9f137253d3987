//! Takes a cluster from one version of the application to the next, while it runs (decision 67).
//!
//! A state has the version that its log has recorded, whichever releases the nodes run. So a node with a new release goes
//! on applying commands by the old rules, and can be rolled back. At its start, it does a *dry run* of its migration on a copy of
//! the state, and then *offers* its version in the log.
//!
//! Once all members offer a version, one of them *switches*. It takes a backup, and stops commands with a
//! [`Pause`](crate::confirm::Pause). It repeats the dry run, now on the very state that is going to change, and appends the entry
//! in which every replica migrates. If the dry run fails, it ends the pause instead, and the cluster stays as it was.
//!
//! A new cluster begins the same way: its leader replicates its initial state, which is then migrated to the founders'
//! version.
//!
//! | Module | Job | Runs |
//! | --- | --- | --- |
//! | `control` | The log entries | |
//! | `versions` | The replicated state: the version, and what each member offers | Pure |
//! | `dry_run` | Tries a migration on a copy of the state | On the apply thread |
//! | `current` | Carries the version to the node's callers | |
//! | `switcher` | Checks the release, offers its version, and switches | As the node's task |
//! | `other_builds` | Refuses a command that a member with another build would misread | On the path of a command |

mod control;
mod current;
pub(crate) mod dry_run;
mod other_builds;
mod switcher;
mod versions;

pub(crate) use control::{Control, InitialPiece, Migrate};
pub(crate) use current::CurrentVersion;
pub(crate) use other_builds::OtherBuilds;
pub(crate) use switcher::{OwnRelease, Switcher, View};
pub(crate) use versions::{Due, Recorded, Releases, Versions, position_of};
