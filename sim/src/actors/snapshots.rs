//! Schedules snapshots and their transfers, including delays, failures and duplicates.

use crate::{
    check::violation::Verdict,
    cluster::op::{Kind, Op, What},
    engine::world::{Event, World},
    report::{observer::Observation, stats::Count},
};

impl World {
    /// Starts a snapshot on a random node and schedules the next one.
    pub(crate) fn take_snapshot(&mut self) -> Verdict {
        let delay = 1 + self.snapshot_rng.exponential(self.plan.snapshot_every);
        self.push(delay, Event::TakeSnapshot);
        if self.liveness.is_quiet() {
            return Ok(());
        }
        let slot = self.snapshot_rng.index(self.hosts.len());
        let length = self.snapshot_rng.exponential(self.plan.snapshot_mean);
        let Some(process) = &self.cluster.nodes[slot].process else { return Ok(()) };
        if self.hosts[slot].paused || process.pending_snapshot.is_some() {
            return Ok(());
        }
        let applied = process.machine.0;
        if self.snapshot_rng.chance(0.05) {
            // Request compaction beyond the applied index, which the core must reject.
            let snapshot = Some(applied + 1 + self.snapshot_rng.below(5));
            return self.act(slot, What::Compact { snapshot, keep: 0 });
        }
        self.cluster.perform(self.now, Op::TakeSnapshot { slot })?;
        let life = self.life(slot);
        self.push(length, Event::SnapshotTaken { slot, life });
        Ok(())
    }

    /// Makes a snapshot durable and compacts the log.
    pub(crate) fn snapshot_taken(&mut self, slot: usize, life: u64) -> Verdict {
        if self.life(slot) != life {
            return Ok(());
        }
        self.cluster.perform(self.now, Op::SnapshotDurable { slot })?;
        if self.cluster.outcome.snapshot.is_none() {
            return Ok(());
        }
        if self.faulty && self.plan.crash_every > 0 && self.snapshot_rng.chance(0.03) {
            self.crash(slot)?;
            self.plan_restart(slot);
            return Ok(());
        }
        let keep = self.snapshot_rng.pick(&[0, 0, 1, 5, 50, 1000]);
        self.act(slot, What::Compact { snapshot: None, keep })
    }

    /// Streams a snapshot to a peer.
    pub(crate) fn send_snapshot(&mut self, from: usize, to: usize, nth: u32) {
        let mut delay = 1 + self.snapshot_rng.exponential(self.plan.snapshot_mean);
        if self.faulty && self.snapshot_rng.chance(self.plan.snapshot_fails) {
            // The sender sees a failure, although the snapshot may still arrive.
            self.cluster.counts.bump(Count::SnapshotsFailed);
            if self.snapshot_rng.chance(0.3) {
                let late = delay + self.snapshot_rng.exponential(2_000_000);
                self.plan_arrival(late, Event::SnapshotArrives { from, to, nth, tell: false });
            }
            self.push(delay, Event::TransferEnded { slot: from, to, nth, arrived: false });
            return;
        }
        if self.faulty && self.snapshot_rng.chance(self.plan.snapshot_fails) {
            // Deliver a duplicate.
            let late = delay + self.snapshot_rng.exponential(2_000_000);
            self.plan_arrival(late, Event::SnapshotArrives { from, to, nth, tell: false });
        }
        if self.faulty && self.snapshot_rng.chance(0.2) {
            delay += self.snapshot_rng.exponential(10 * self.plan.snapshot_mean);
        }
        self.plan_arrival(delay, Event::SnapshotArrives { from, to, nth, tell: true });
    }

    fn plan_arrival(&mut self, delay: u64, event: Event) {
        if self.faulty {
            self.last_straggler = self.last_straggler.max(self.now + delay);
        }
        self.push(delay, event);
    }

    /// Completes a transfer, and notifies the sender if `tell` is set.
    pub(crate) fn finish_transfer(&mut self, from: usize, to: usize, nth: u32, tell: bool) -> Verdict {
        let arrives = to < self.hosts.len()
            && self.is_running(to)
            && !self.network.is_cut(from, to)
            && (self.sends_still(from, to, nth) || !tell || self.snapshot_rng.chance(0.3));
        if arrives {
            let ago = self.cluster.ago(from, to, Kind::InstallSnapshot, nth);
            self.act(to, What::Ship { from, ago })?;
        } else if let Some(transfer) = self.cluster.snapshot_transfer(from, to, nth) {
            let id = transfer.number;
            self.cluster.observe(&Observation::Lost { id, why: "the snapshot transfer failed" })?;
        }
        if !tell {
            return Ok(());
        }
        // A paused sender is notified when it resumes.
        self.happen(Event::TransferEnded { slot: from, to, nth, arrived: arrives })
    }
}
