//! A test suite for implementations of [`Store`](quorate_core::Store).
//!
//! Implement [`Harness`] to create and open the store on a [`Disk`], an in-memory directory with fault
//! injection. Then call [`all`], which checks:
//!
//! * the contract without faults: round trips against a model, incarnations, invalid writes, truncation,
//!   compaction, snapshot installation, groups, sizes, concurrent readers, snapshots, metadata, commit hints,
//!   and Raft nodes on the store;
//! * crashes after every I/O operation of random workloads ([`crash_points`]);
//! * transient and permanent errors of every operation, and a full disk ([`io_errors`], [`full_disk`]);
//! * corrupted bytes ([`notices_damage`]).
//!
//! If the store cannot run on a [`Disk`], check the contract alone with [`Closures`] and [`without_faults`].
//! Each check is also a function. A failure panics with the seed, the crash point, and what was acknowledged
//! and found.
//!
//! # The disk model
//!
//! A file's bytes are durable once the file is synced, and its name once the directory is synced. Renames and
//! writes of a 512-byte sector are atomic. Unsynced writes may or may not survive a crash, in any order. A
//! failed sync persists only some of the data, and a later sync does not make up for it, although reads still
//! return everything. If only the process crashes, all its writes stay visible.
//!
//! # What is not checked
//!
//! Latency, including whether snapshot I/O delays a commit on another thread; read errors; disks that
//! acknowledge a sync without performing it; and two processes that open the same store.

mod contract;
mod crashes;
mod damage;
mod disk;
mod erased;
mod errors;
mod groups;
mod harness;
mod killed;
mod lost_state;
mod model;
mod plan;
mod readers;
mod rng;
mod run;
mod staging;
mod subject;
mod suite;
mod with_core;

pub use contract::{
    begins_later, incarnations_are_new, keeps_groups_apart, refuses_what_does_not_fit, round_trips, settles,
    takes_any_size, truncates,
};
pub use crashes::{Report, chosen_crash_points, crash_points, group_crash_points, snapshot_crash_points};
pub use damage::{Rot, notices_damage};
pub use disk::{Disk, DiskFile, Event, Failed, Fault, IoKind, Left, Replay, Trace};
pub use errors::{Faults, full_disk, group_io_errors, io_errors};
pub use groups::{
    creates_groups, leaves_nothing_of_removed_groups, lists_groups, recovers_many, refuses_one_group_alone,
    removes_groups, removes_what_is_staged,
};
pub use harness::{Closures, Harness, Setup, Started};
pub use killed::{check_killed, work};
pub use lost_state::{
    keeps_commit_hints, keeps_metadata, metadata_crash_points, repairs_nothing_that_is_sound,
};
pub use readers::{loads_what_is_asked_for, reads_beside_the_writer};
pub use rng::Rng;
pub use staging::{
    leaves_nothing_behind, names_what_the_log_rests_on, publishes_snapshots, reads_what_is_removed,
    refuses_other_bytes, resumes_transfers, stages_one_at_a_time,
};
pub use suite::{Check, Summary, all, checks, without_faults};
pub use with_core::{agrees_in_a_cluster, follows_a_leader};
