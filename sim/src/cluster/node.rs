//! A simulated node: a disk, and a process while one is running.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_core::{Apply, Instant, Load, Raft, Receipt, Snapshot, Write};

use crate::{
    check::{quiescence::SleepState, shadow::Shadow},
    cluster::{
        Query,
        disk::{Disk, StoredSnapshot},
        driven::Driven,
        lost_state::{DiskCopy, Lost},
    },
    workload::{Replica, State},
};

/// One simulated host.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) disk: Disk,
    /// The latest clock reading that the process has seen.
    pub(crate) seen: Instant,
    /// Changes on every start and crash. Events for an earlier value are ignored.
    pub(crate) life: u64,
    pub(crate) process: Option<Process>,
    /// Receipts from earlier incarnations in the same process, which may arrive at any time.
    pub(crate) stale: Vec<Receipt>,
    /// The state machine. It survives a crash only if `Setup::durable_machine` is set.
    pub(crate) machine: Option<Box<dyn Replica>>,
    /// The last copy of the disk.
    pub(super) copy: Option<DiskCopy>,
    /// Present once the node has lost state. It then takes the place of the disk and the process.
    pub(crate) lost: Option<Lost>,
}

impl Node {
    pub(crate) fn raft(&self) -> Option<&Raft> {
        self.process.as_ref().map(|process| &process.raft)
    }

    /// Returns when the process needs its next tick.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let Some(process) = &self.process else { return self.lost.as_ref()?.deadline() };
        match &process.driven {
            Some(driven) => driven.deadline(),
            None => process.raft.deadline().map(|(at, _)| at),
        }
    }

    /// Returns the number of writes that wait for the disk. The rest of a driver's job counts as one more.
    pub(crate) fn unsynced(&self) -> usize {
        let Some(process) = &self.process else {
            return self.lost.as_ref().is_some_and(Lost::has_job).into();
        };
        process.writes.len() + usize::from(process.driven.as_ref().is_some_and(|driven| driven.job.is_some()))
    }
}

/// A work item for the state machine.
#[derive(Debug)]
pub(crate) enum Work {
    Apply(Apply),
    /// A snapshot to restore, with its contents as of when the restore was requested.
    Restore(Box<Snapshot>, Option<StoredSnapshot>),
}

/// A running process.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) raft: Raft,
    pub(super) driven: Option<Driven>,
    /// Writes that are not yet durable.
    pub(crate) writes: VecDeque<Write>,
    pub(crate) work: VecDeque<Work>,
    /// Pending log reads.
    pub(crate) loads: Vec<Load>,
    /// The applied index and the log hash at that index.
    pub(crate) machine: (u64, u64),
    /// The snapshot being written.
    pub(crate) pending_snapshot: Option<(u64, u64, State)>,
    /// Queries whose reads the core has not yet confirmed. Confirmed ones wait in `queries`.
    pub(crate) reads: Vec<(u64, Bytes)>,
    pub(crate) queries: Vec<Query>,
    /// The core's state, reconstructed from its events.
    pub(crate) shadow: Shadow,
    /// Quiescence state, reconstructed from the core's inputs and actions.
    pub(crate) sleep_state: SleepState,
}

impl Process {
    pub(crate) fn new(raft: Raft, machine: (u64, u64), now: Instant) -> Self {
        Self {
            shadow: Shadow::new(&raft),
            sleep_state: SleepState::new(now),
            raft,
            driven: None,
            writes: VecDeque::new(),
            work: VecDeque::new(),
            loads: Vec::new(),
            machine,
            pending_snapshot: None,
            reads: Vec::new(),
            queries: Vec::new(),
        }
    }
}
