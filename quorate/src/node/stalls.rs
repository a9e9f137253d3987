//! Notices that the state machine is stuck in the application's code. The runtime moves leadership to another node.

use std::{pin::pin, sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info};

use super::shared::NodeShared;
use crate::{
    env::{Flag, skip_file},
    problem::{Problem, ProblemKind},
};

/// The state machine has stalled once it has finished nothing for this many ticks.
const STALL_TICKS: u32 = 3;

/// A node that has stalled for this long is no longer live. A migration stalls all nodes at once, and a restart would
/// begin it again.
const STUCK_AFTER: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Stalls {
    /// The state machine has finished nothing for a while.
    is_stalled: Flag,
    /// That has lasted so long that a restart is the better choice.
    is_stuck: Flag,
}

impl Stalls {
    pub(super) fn is_stuck(&self) -> bool {
        self.is_stuck.get()
    }
}

impl NodeShared {
    /// Reports each stall. Never returns.
    pub(super) async fn watch_stalls(&self) {
        loop {
            sleep(self.context.tick).await;

            let mut probe = pin!(self.probe());
            let restored = self.monitor.restored_bytes.load(Relaxed);
            let has_stalled = self.stalls_before(&mut probe).await;
            if !has_stalled {
                continue;
            }

            // A large snapshot takes minutes, and a restart would only begin it again.
            if self.monitor.restored_bytes.load(Relaxed) != restored {
                continue;
            }

            let began = Instant::now() - self.context.tick * STALL_TICKS;
            error!(node = %self.context.raft.id(), "{}", self.stall_problem(began));
            self.stalls.is_stalled.set(true);
            tokio::select! {
                biased;
                () = probe => {}
                () = self.report_stall(began) => {}
            }

            self.stalls.is_stalled.set(false);
            self.stalls.is_stuck.set(false);
            self.monitor.problems.clear("stall", ProblemKind::Stalled);

            // The step has been applied after all, so no later start may skip it.
            if let Some(dir) = &self.context.dir {
                skip_file::remove(dir);
            }
            info!(node = %self.context.raft.id(), "the state machine has resumed after {:.1?}", began.elapsed());
        }
    }

    /// Keeps the status of a stall current. Never returns.
    async fn report_stall(&self, began: Instant) {
        loop {
            // The operator may skip only a step that the node has named itself (decision 67).
            if let Some(place) = self.monitor.confirm.failures.running() {
                self.monitor.confirm.failures.suspect(place);
            }

            self.monitor.problems.set("stall", self.stall_problem(began));
            self.stalls.is_stuck.set(began.elapsed() >= STUCK_AFTER);
            sleep(self.context.tick).await;
        }
    }

    /// Runs `work`, which needs the state machine, unless that stalls.
    pub(super) async fn unless_stalled(&self, work: impl Future<Output = ()>) {
        let until_stalled = async {
            while !self.stalls.is_stalled.get() && !self.stalls_before(&mut pin!(self.probe())).await {
                sleep(self.context.tick).await;
            }
        };

        tokio::select! {
            biased;
            () = until_stalled => {}
            () = work => {}
        }
    }

    /// Returns once the state machine has done everything that was waiting for it.
    async fn probe(&self) {
        while self.replica.read_regardless(|_| ()).await.is_none() {
            sleep(self.context.tick).await;
        }
    }

    /// Returns whether the state machine stalls before `probe` returns. Working through a backlog is not a stall.
    async fn stalls_before(&self, probe: &mut (impl Future<Output = ()> + Unpin)) -> bool {
        let position =
            || (self.context.raft.progress().borrow().applied, self.monitor.confirm.failures.running());
        loop {
            let before = position();
            if timeout(self.context.tick * STALL_TICKS, &mut *probe).await.is_ok() {
                return false;
            }

            if position() == before {
                return true;
            }
        }
    }

    fn stall_problem(&self, began: Instant) -> Problem {
        let seconds = began.elapsed().as_secs();
        match self.monitor.confirm.failures.running() {
            Some(place) => Problem::new(
                ProblemKind::Stalled,
                format!("the step at index {place} has been running for {seconds} s"),
                "If it hangs on this node alone, restart it. If it hangs on all nodes,",
            )
            .skippable(place),
            None => Problem::new(
                ProblemKind::Stalled,
                format!("the state machine has been busy with a read, a hash or a snapshot for {seconds} s"),
                "A read must copy what it needs and return. If one is blocked, restart this node",
            ),
        }
    }
}
