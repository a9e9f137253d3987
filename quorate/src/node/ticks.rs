//! On the leader, appends a tick when no command advances the clock in time.

use std::future::pending;

use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

use super::shared::{NodeShared, POLL};

impl NodeShared {
    /// Appends ticks while this node leads. Never returns.
    pub(super) async fn drive_timers(&self) {
        loop {
            let leader_changed = self.raft.leader_changed();
            let is_leader = self.term_as_leader().is_some();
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
                () = self.monitor.stopwatch.earlier.notified(), if is_leader => {}
                () = until_due => {
                    // A command may have advanced the clock meanwhile.
                    if self.next_tick() != next_tick {
                        continue;
                    }

                    let failed = || self.monitor.standing().count.verdicts.failed;
                    let (began, failed_before) = (Instant::now(), failed());

                    let is_applied = self.tick().await;
                    if !is_applied {
                        sleep(self.policy.tick / 10).await;
                    } else if failed() > failed_before {
                        // The next timer may fail too, so the calls that have waited for this verdict go first.
                        sleep(began.elapsed().max(POLL)).await;
                    }
                }
            }
        }
    }

    /// On a leader with pending timers, records the time since the last stamp, which a restart could lose.
    pub(super) async fn tick_before_shutdown(&self) {
        if self.next_tick().is_some() {
            self.tick().await;
        }
    }

    /// Returns when this node must append a tick, if at all.
    fn next_tick(&self) -> Option<Instant> {
        self.monitor.stopwatch.next_tick(self.term_as_leader()?)
    }

    /// Returns whether the tick was applied.
    async fn tick(&self) -> bool {
        // Otherwise a backlog of timers that panic would keep the waiting replies and reads from ever leaving.
        if self.monitor.failures.are_undecided.get() {
            return false;
        }

        // No timer may follow the confirmation of a shutdown.
        if self.is_stopping.get() {
            return false;
        }

        let result = self.submitter.submit_tick(Instant::now() + self.policy.tick).await;
        if let Err(error) = &result {
            debug!(node = %self.raft.id(), %error, "a tick failed");
        }
        result.is_ok()
    }
}
