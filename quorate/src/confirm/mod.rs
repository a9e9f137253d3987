//! Confirms that the replicas have the same state, and settles which steps have failed (decision 67).
//!
//! Raft gives every replica the same log, but that gives them the same state only if `apply` is deterministic and the same
//! everywhere. The rule is that a node shows a result at once unless it has a reason for doubt, and in doubt shows nothing
//! until a second execution has confirmed it.
//!
//! # Confirming a state
//!
//! From time to time, the leader appends a *comparison*. Every replica hashes its state at that entry, and each voter
//! appends a *report* with its hash. The [`Count`] of those reports is replicated, so all members learn at the same entry
//! that a majority agrees. That state is *confirmed*, and only such a state becomes a snapshot or a backup. A replica with
//! another hash serves nothing until it has been repaired. If no majority agrees, the operator chooses a state.
//!
//! # Settling a step
//!
//! A command or a timer that panics may have succeeded on another build, whose reply a client has seen. So the replica
//! reports the failure, and shows nothing after it until a [`Verdict`] in the log says whether the step counts. While the
//! members run different builds, every result waits like that.
//!
//! A sole voter has no peer to compare with. It executes each step [twice](Repeat), and keeps a [`Record`] of what it has
//! shown, which its next start must reproduce.
//!
//! # Parts
//!
//! | Module | Job | Runs |
//! | --- | --- | --- |
//! | `control` | The log entries | |
//! | `count`, `verdicts`, `builds` | The replicated state: the hashes, the failed steps, and the build that the members share | Pure |
//! | `findings`, `leader` | What this member must report, and what only the leader may propose | Pure |
//! | `record`, `repeat` | A sole voter's checks | Pure |
//! | `checker`, `failures` | Apply those entries, and check this replica against them | On the apply thread |
//! | `shared` | Carries the checker's findings to the node | |
//! | `confirmer` | Reports, waits and repairs | As the node's tasks |

mod builds;
mod checker;
mod confirmer;
mod control;
mod count;
mod failures;
mod findings;
mod leader;
mod record;
mod repeat;
mod shared;
mod verdicts;

use count::HashReport;
use findings::{Cause, Divergence};
use leader::{Duty, Leader, Peers};
use record::Outcomes;
use verdicts::{MAX_STEPS, Obstacle};

pub(crate) use builds::STOPPING;
pub(crate) use checker::{Checker, Checks, History, Subject};
pub(crate) use confirmer::{Confirmer, Guard, TICKS_PER_COMPARISON, UNDECIDED, View, dispute, until_settled};
pub(crate) use control::{Announcement, Control, SetPause};
pub(crate) use count::{Count, Pause, Report};
pub(crate) use failures::Failures;
pub(crate) use findings::Findings;
pub(crate) use record::Record;
pub(crate) use repeat::Repeat;
pub(crate) use shared::Shared;
pub(crate) use verdicts::{Failure, Unsettled, Verdict, Vote};
