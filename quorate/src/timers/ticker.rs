//! [`Ticker`]: on the leader, appends a tick when no command advances the clock in time.

use std::{future::pending, sync::Arc};

use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use super::{EnvelopeWriter, Stopwatch};
use crate::{
    confirm,
    problem::{Problem, ProblemKind},
    task::{NodeContext, POLL},
};

pub(crate) struct Ticker {
    pub(super) node: Arc<NodeContext>,
    pub(super) envelopes: Arc<EnvelopeWriter>,
    pub(super) stopwatch: Arc<Stopwatch>,
    confirm: Arc<confirm::Shared>,
}

impl Ticker {
    pub(crate) fn new(
        node: Arc<NodeContext>,
        envelopes: Arc<EnvelopeWriter>,
        confirm: Arc<confirm::Shared>,
    ) -> Self {
        Self { node, stopwatch: envelopes.stopwatch.clone(), envelopes, confirm }
    }

    /// Appends ticks while this node leads. Never returns.
    pub(crate) async fn drive_timers(&self) {
        loop {
            let leader_changed = self.node.raft.leader_changed();
            let is_leader = self.node.term_as_leader().is_some();
            let next_tick = self.next_tick();
            let until_due = async {
                match next_tick {
                    Some(next) if next <= Instant::now() => {}
                    Some(next) => sleep_until(next).await,
                    None => pending().await,
                }
            };

            tokio::select! {
                biased;
                () = leader_changed => {}
                () = self.stopwatch.earlier.notified(), if is_leader => {}
                () = until_due => {
                    // A command may have advanced the clock meanwhile.
                    if self.next_tick() != next_tick {
                        continue;
                    }

                    let failed = || self.confirm.findings().count.verdicts.failed;
                    let (began, failed_before) = (Instant::now(), failed());

                    let is_applied = self.tick().await;
                    if !is_applied {
                        sleep(self.node.tick / 10).await;
                    } else if failed() > failed_before {
                        // The next timer may fail too, so the calls that have waited for this verdict go first.
                        sleep(began.elapsed().max(POLL)).await;
                    }
                }
            }
        }
    }

    /// On a leader with pending timers, records the time since the last stamp, which a restart could lose.
    pub(crate) async fn tick_before_shutdown(&self) {
        if self.next_tick().is_some() {
            self.tick().await;
        }
    }

    /// Returns when this node must append a tick, if at all.
    fn next_tick(&self) -> Option<Instant> {
        self.stopwatch.next_tick(self.node.term_as_leader()?)
    }

    /// Returns whether the tick was applied.
    async fn tick(&self) -> bool {
        // Otherwise a backlog of timers that panic would keep the waiting replies and reads from ever leaving.
        if self.confirm.failures.are_undecided.get() {
            return false;
        }

        // No timer may follow the confirmation of a shutdown.
        if self.node.is_stopping.get() {
            return false;
        }

        let result = self.node.submitter.submit_tick(Instant::now() + self.node.tick).await;
        if let Err(error) = &result {
            debug!(node = %self.node.raft.id(), %error, "a tick failed");
        }
        result.is_ok()
    }

    /// Describes the timers that have failed.
    pub(crate) fn timer_problem(&self) -> Option<Problem> {
        let count = self.stopwatch.failed_timers();
        let what = format!("timers have failed, and are tried again after growing pauses: {count} of them");
        let advice =
            "Remove the cause or correct the release, or cancel them with a command. The log names the cause";
        (count > 0).then(|| Problem::new(ProblemKind::Application, what, advice))
    }
}
