//! The simulated driver: schedules each step's messages, writes and applies with random latencies, and
//! sometimes crashes between two actions.

use quorate_core::LoadId;

use crate::{
    actors::faults::Fault,
    check::violation::Verdict,
    cluster::{
        Envelope, Outcome,
        node::Work,
        op::{Op, What},
    },
    engine::world::{Event, World},
    report::{observer::Observation, stats::Count},
};

impl World {
    /// Gives a core an input and schedules its effects.
    pub(crate) fn act(&mut self, slot: usize, what: What) -> Verdict {
        self.act_on(slot, what, None)
    }

    /// Like `act`, with the message to deliver.
    pub(crate) fn act_on(&mut self, slot: usize, what: What, envelope: Option<Envelope>) -> Verdict {
        let now = self.hosts[slot].clock.at(self.now).0;
        self.cluster.perform_with(self.now, Op::Input { slot, now, what }, envelope)?;
        self.follow_up(slot)
    }

    /// Gives a core an input now, or queues it if the process is paused.
    pub(crate) fn ask(&mut self, slot: usize, what: What) -> Verdict {
        self.happen(Event::Ask { slot, life: self.life(slot), what })
    }

    /// Schedules the effects of a step. The process sometimes crashes partway through.
    pub(crate) fn follow_up(&mut self, slot: usize) -> Verdict {
        self.hear()?;
        for (to, nth) in std::mem::take(&mut self.cluster.outcome.greetings) {
            self.send_greeting(slot, to, nth);
        }
        let Outcome { sends, wrote, work, loads, transfers, .. } = &mut self.cluster.outcome;
        let (wrote, work) = (*wrote, *work);
        let (mut sends, loads, mut transfers) =
            (std::mem::take(sends), std::mem::take(loads), std::mem::take(transfers));
        let any = wrote || work || !(sends.is_empty() && loads.is_empty() && transfers.is_empty());
        let crash = any && self.faulty && self.driver_rng.chance(self.plan.crash_at_action);
        if crash {
            // Any subset of the messages was sent, and the write may have started.
            sends.retain(|_| self.driver_rng.chance(0.5));
            transfers.retain(|_| self.driver_rng.chance(0.5));
        }
        for envelope in sends.drain(..) {
            if let Some(old) = self.old_vote(&envelope) {
                self.send(old)?;
            }
            self.send(envelope)?;
        }
        for (to, nth) in transfers.drain(..) {
            self.send_snapshot(slot, to, nth);
        }
        if crash {
            self.cluster.counts.bump(Count::CrashesAtAction);
            let waiting = self.cluster.nodes[slot].unsynced();
            let issued = waiting - usize::from(wrote && waiting > 0 && self.driver_rng.chance(0.5));
            let kept = self.driver_rng.index(issued + 1);
            self.crash_keeping(slot, kept)?;
            self.plan_restart(slot);
            return Ok(());
        }
        for load in &loads {
            let delay = self.disk_rng.exponential(self.plan.disk_mean) + self.load_lag();
            let life = self.life(slot);
            self.push(delay, Event::Loaded { slot, life, load: *load });
        }
        if wrote {
            self.begin_sync(slot);
        }
        if work {
            self.begin_work(slot);
        }
        // Reuse the allocations in the next step.
        let outcome = &mut self.cluster.outcome;
        (outcome.sends, outcome.loads, outcome.transfers) = (sends, loads, transfers);
        self.plan_wake(slot);
        Ok(())
    }

    fn send(&mut self, envelope: Envelope) -> Verdict {
        let Self { network, queue, plan, cluster, now, faulty, last_straggler, .. } = self;
        let arrive = |at: u64, envelope| {
            if *faulty {
                *last_straggler = at.max(*last_straggler);
            }
            queue.push(at, Event::Deliver(envelope));
        };
        let id = envelope.id;
        let lost = network.send(*now, envelope, plan, &mut cluster.counts, arrive)?;
        match lost {
            Some(why) => self.cluster.observe(&Observation::Lost { id, why }),
            None => Ok(()),
        }
    }

    // ---- the disk ----

    /// Starts a commit of one queued write, or of all of them.
    pub(crate) fn begin_sync(&mut self, slot: usize) {
        let group = self.disk_rng.chance(self.plan.group_commit);
        let stall = self.faulty && self.disk_rng.chance(self.plan.disk_stall);
        let mut delay = 20 + self.disk_rng.exponential(self.plan.disk_mean) + self.sync_lag(slot);
        let host = &mut self.hosts[slot];
        let unsynced = self.cluster.nodes[slot].unsynced();
        if host.syncing > 0 || unsynced == 0 {
            return;
        }
        host.syncing = if group { unsynced } else { 1 };
        host.syncs += 1;
        let number = host.syncs;
        if stall {
            self.cluster.counts.bump(Count::Stalls);
            // Stall for seconds, or practically forever.
            delay +=
                if self.disk_rng.chance(0.1) { 60_000_000 } else { self.disk_rng.exponential(3_000_000) };
        }
        let life = self.life(slot);
        self.push(delay, Event::Synced { slot, life, number });
    }

    /// Makes a stalled commit complete soon.
    pub(crate) fn end_stall(&mut self, slot: usize) {
        let (life, number) = (self.life(slot), self.hosts[slot].syncs);
        self.push(100, Event::Synced { slot, life, number });
    }

    pub(crate) fn synced(&mut self, slot: usize, life: u64, number: u64) -> Verdict {
        let host = &mut self.hosts[slot];
        if self.cluster.nodes[slot].life != life || host.syncs != number || host.syncing == 0 {
            return Ok(());
        }
        if host.stalled_until > self.now && self.faulty {
            let left = host.stalled_until - self.now;
            self.push(left, Event::Synced { slot, life, number });
            return Ok(());
        }
        let count = std::mem::take(&mut host.syncing);
        let full = host.full_until > self.now;
        if self.faulty && (full || self.disk_rng.chance(self.plan.disk_fails)) {
            return self.disk_fails(slot, count, full);
        }
        self.act(slot, What::Persist { count })?;
        self.begin_sync(slot);
        Ok(())
    }

    /// Reports a failed commit to the process, and schedules its crash and restart.
    fn disk_fails(&mut self, slot: usize, count: usize, full: bool) -> Verdict {
        self.act(slot, What::DiskFails { count })?;
        // Keep the process running for a while, to check that it stays silent.
        let delay = self.disk_rng.exponential(300_000);
        let life = self.life(slot);
        self.push(delay, Event::Fault(Fault::AfterDiskFailure { slot, life, full }));
        Ok(())
    }

    /// Completes a log read of the process `life`.
    pub(crate) fn loaded(&mut self, slot: usize, life: u64, id: LoadId) -> Verdict {
        let process = self.cluster.nodes[slot].process.as_ref().filter(|_| self.life(slot) == life);
        let loads = process.map_or(&[][..], |process| &process.loads);
        let Some(nth) = loads.iter().position(|load| load.id == id) else { return Ok(()) };
        self.overtake(slot, loads[nth])?;
        // If the process has crashed since, this does nothing.
        self.act(slot, What::Load { nth })
    }

    // ---- the state machine ----

    pub(crate) fn begin_work(&mut self, slot: usize) {
        if self.hosts[slot].applying {
            return;
        }
        let Some(work) = self.next_work(slot) else { return };
        let restores = matches!(work, Work::Restore(..));
        let mut delay = self.driver_rng.exponential(self.plan.apply_mean) + self.apply_lag(slot);
        if restores {
            delay += self.snapshot_rng.exponential(self.plan.snapshot_mean);
        }
        if self.faulty && self.rare_rng.chance(self.plan.apply_stall) {
            self.cluster.counts.bump(Count::SlowApplies);
            delay += self.rare_rng.below(2_000_000);
        }
        self.hosts[slot].applying = true;
        let life = self.life(slot);
        self.push(delay, Event::Applied { slot, life });
    }

    pub(crate) fn applied(&mut self, slot: usize, life: u64) -> Verdict {
        if self.life(slot) != life || !self.is_running(slot) {
            return Ok(());
        }
        self.hosts[slot].applying = false;
        self.act(slot, What::Apply)?;
        self.begin_work(slot);
        Ok(())
    }
}
