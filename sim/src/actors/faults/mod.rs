//! Random fault injection: when each fault occurs and which node it hits.

mod planned;
mod races;

pub use planned::{Faults, Planned, Strike};
pub(crate) use races::{RacePlan, Races};

use crate::{
    check::{ghost::agree, violation::Verdict},
    cluster::op::{Op, What},
    engine::{
        plan::Profile,
        world::{Event, World},
    },
    report::stats::Count,
};

/// The start or end of a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    /// Crashes a process and schedules the next crash.
    Crash,
    /// Pauses a process.
    Pause,
    /// Cuts links.
    Cut,
    /// Heals all links.
    Mend,
    /// Makes a clock jump.
    Jump,
    /// Ticks a core before its deadline.
    EarlyTick,
    /// Delays the leader's traffic, and sometimes its timers, long enough to elect another leader.
    Hold,
    /// Cuts the leader off from some followers.
    Split,
    /// Delays the leader's traffic, and prompts a follower that still hears it to support an election.
    AssistElection { slot: usize },
    /// Crashes or isolates the leader, so that every run has leader changes.
    TakeLeader,
    /// Ends a process whose disk has failed.
    AfterDiskFailure { slot: usize, life: u64, full: bool },
    /// Crashes a process soon after each of its next `left` starts.
    CrashLoop { slot: usize, left: u64 },
    /// Restarts a group within its process.
    Reopen,
    /// Fills a disk temporarily.
    Full,
    /// Corrupts acknowledged data permanently.
    Rot,
    /// Toggles a link, `left` more times.
    Flap { left: u64 },
    /// Clogs the next of `left` links.
    Swizzle { left: u64 },
    /// Requests one of a burst of leadership transfers.
    Transfer,
    /// Crashes a leader whose disk is stalled, and restarts it at once.
    LoseTail { slot: usize },
    /// Aborts a leadership transfer and delays the leader's traffic.
    Withdraw,
    /// Starts an idle period.
    Idle,
    /// Isolates a node during an idle period.
    Isolate,
    /// Asks a leader to step down.
    StepDown,
    /// Hangs the leader's state machine.
    Hang,
    /// Isolates a node for `length` µs.
    CutOff { slot: usize, length: u64 },
    /// Injects the scripted fault with this index.
    Planned(usize),
}

impl World {
    pub(crate) fn plan_faults(&mut self) {
        let plan = &self.plan;
        let every = [
            (plan.crash_every, Fault::Crash),
            (plan.pause_every, Fault::Pause),
            (plan.cut_every, Fault::Cut),
        ];
        let rare = [
            (plan.jump_every, Fault::Jump),
            (plan.early_tick_every, Fault::EarlyTick),
            (plan.hold_every, Fault::Hold),
            (plan.reopen_every, Fault::Reopen),
            (plan.full_every, Fault::Full),
            (plan.rot_every, Fault::Rot),
            (plan.flap_every, Fault::Flap { left: 0 }),
        ];
        for (mean, fault) in every {
            if mean > 0 {
                let delay = self.fault_rng.exponential(mean);
                self.push(delay, Event::Fault(fault));
            }
        }
        for (mean, fault) in rare {
            if mean > 0 {
                let delay = self.rare_rng.exponential(mean);
                self.push(delay, Event::Fault(fault));
            }
        }
        self.plan_hang();
        for (at, planned) in self.plan.planned.iter().enumerate() {
            self.queue.push(planned.at, Event::Fault(Fault::Planned(at)));
        }
        if self.plan.profile != Profile::Calm {
            for n in 1..=6 {
                self.push(self.plan.duration / 7 * n, Event::Fault(Fault::TakeLeader));
            }
        }
    }

    pub(crate) fn strike(&mut self, fault: Fault) -> Verdict {
        match fault {
            Fault::AfterDiskFailure { slot, life, full } => {
                if self.life(slot) == life {
                    self.crash(slot)?;
                    if full {
                        let until = self.hosts[slot].full_until.saturating_sub(self.now);
                        self.push(until + 1000, Event::Restart { slot });
                    } else {
                        self.plan_restart(slot);
                    }
                }
                Ok(())
            }
            // Early ticks are legal, so they continue after the fault phase.
            Fault::EarlyTick => self.tick_early(),
            Fault::StepDown => self.request_step_down(),
            _ if !self.faulty => Ok(()),
            Fault::Crash => {
                let delay = self.fault_rng.exponential(self.plan.crash_every);
                self.push(delay, Event::Fault(Fault::Crash));
                // Occasionally crash every node, as in a power failure.
                let all = self.fault_rng.chance(0.05);
                let victim = self.victim();
                for slot in 0..self.hosts.len() {
                    if (all || slot == victim) && self.is_running(slot) {
                        self.crash(slot)?;
                        self.plan_restart(slot);
                    }
                }
                Ok(())
            }
            Fault::Pause => {
                let delay = self.fault_rng.exponential(self.plan.pause_every);
                self.push(delay, Event::Fault(Fault::Pause));
                let slot = self.victim();
                let length = self.fault_rng.exponential(self.plan.pause_mean);
                self.pause(slot, length)
            }
            Fault::Cut => {
                let length = self.fault_rng.exponential(self.plan.cut_mean);
                self.cut_some_links()?;
                self.push(length, Event::Fault(Fault::Mend));
                let delay = length + self.fault_rng.exponential(self.plan.cut_every);
                self.push(delay, Event::Fault(Fault::Cut));
                Ok(())
            }
            Fault::Mend => {
                self.cluster.report_fault(&[], || "all links are healed".into())?;
                self.network.heal();
                Ok(())
            }
            Fault::Jump => {
                let delay = self.rare_rng.exponential(self.plan.jump_every);
                self.push(delay, Event::Fault(Fault::Jump));
                self.jump()
            }
            Fault::Hold => {
                let delay = self.rare_rng.exponential(self.plan.hold_every);
                self.push(delay, Event::Fault(Fault::Hold));
                if self.plan.setup.config.lease_reads && self.rare_rng.chance(0.5) {
                    self.split_from_leader()
                } else {
                    self.hold_up_leader()
                }
            }
            Fault::Split => self.split(false),
            Fault::AssistElection { slot } => {
                // The nodes that lost the leader campaign at once, while its lease is still valid.
                if let Some(leader) = self.leader() {
                    for other in 0..self.hosts.len() {
                        if self.network.is_cut(leader, other) {
                            let delay = 1000 + self.rare_rng.below(self.plan.election() / 4);
                            let life = self.life(other);
                            self.push(delay, Event::Ask { slot: other, life, what: What::Campaign });
                        }
                    }
                }
                self.hold_up_leader()?;
                match self.rare_rng.below(3) {
                    0 => self.ask(slot, What::Campaign),
                    1 => self.ask(slot, What::ForgetLeader),
                    // A restart also makes the node forget its leader.
                    _ => {
                        self.crash(slot)?;
                        self.push(1000, Event::Restart { slot });
                        Ok(())
                    }
                }
            }
            Fault::TakeLeader => self.take_leader(),
            Fault::CrashLoop { slot, left } => self.crash_loop(slot, left),
            Fault::Reopen => self.reopen(),
            Fault::Full => self.fill(),
            Fault::Rot => self.rot(),
            Fault::Flap { left } => self.flap(left),
            Fault::Swizzle { left } => self.swizzle(left),
            Fault::Transfer => self.hand_over(),
            Fault::LoseTail { slot } => {
                self.hosts[slot].stalled_until = 0;
                self.push(1000, Event::Restart { slot });
                self.crash_keeping(slot, 0)
            }
            Fault::Withdraw => {
                if let Some(leader) = self.leader() {
                    self.ask(leader, What::AbortTransfer)?;
                }
                self.hold_up_leader()
            }
            Fault::Hang => self.hang_leader(),
            Fault::CutOff { slot, length } => self.cut_off(slot, length),
            Fault::Planned(at) => self.strike_planned(at),
            Fault::Idle => self.begin_idle_spell(),
            Fault::Isolate => self.isolate_somebody(),
        }
    }

    /// Picks the leader half of the time, and any node otherwise.
    fn victim(&mut self) -> usize {
        let anyone = self.fault_rng.index(self.hosts.len());
        if self.fault_rng.chance(0.5) { self.leader().unwrap_or(anyone) } else { anyone }
    }

    /// Makes a clock jump. The offset is kept small, because a node sees a clock that was set back as
    /// standing still until it catches up.
    fn jump(&mut self) -> Verdict {
        let slot = self.rare_rng.index(self.hosts.len());
        let most = 2 * self.plan.election();
        self.cluster.counts.bump(Count::Jumps);
        if self.plan.setup.config.lease_reads {
            // Leases forbid forward jumps, so only set the clock back, to before the process's last reading.
            // Tick at once, because the process could not detect the jump otherwise.
            let host = &mut self.hosts[slot];
            if host.paused {
                return Ok(());
            }
            let seen = host.clock.at(self.now).since(self.cluster.nodes[slot].seen);
            host.clock.jump -= (seen + 1 + self.rare_rng.below(most)) as i64;
            self.cluster.report_fault(&[slot], || format!("the clock of n{} is set back", slot + 1))?;
            self.plan_wake(slot);
            return self.act(slot, What::Tick);
        }
        let jump = self.rare_rng.below(2 * most + 1) as i64 - most as i64;
        self.cluster.report_fault(&[slot], || format!("the clock of n{} is now {jump} µs off", slot + 1))?;
        self.hosts[slot].clock.jump = jump;
        self.plan_wake(slot);
        Ok(())
    }

    fn tick_early(&mut self) -> Verdict {
        let delay = 1 + self.rare_rng.exponential(self.plan.early_tick_every);
        self.push(delay, Event::Fault(Fault::EarlyTick));
        let slot = self.rare_rng.index(self.hosts.len());
        // A driver drains its inbox before it ticks.
        if self.hosts[slot].paused || !self.is_running(slot) {
            return Ok(());
        }
        self.cluster.counts.bump(Count::EarlyTicks);
        self.act(slot, What::Tick)
    }

    fn hold_up_leader(&mut self) -> Verdict {
        self.leader().map_or(Ok(()), |leader| self.hold_up(leader))
    }

    /// Cuts the leader off from some followers. If they are a minority, writes pause first, so that their
    /// logs stay current and one more vote could elect one of them.
    fn split_from_leader(&mut self) -> Verdict {
        let election = self.plan.election();
        self.cluster.counts.bump(Count::Splits);
        if self.rare_rng.chance(0.3) {
            return self.split(true);
        }
        self.no_writes_before = self.now + 3 * election;
        self.push(election, Event::Fault(Fault::Split));
        Ok(())
    }

    /// Cuts the leader off from half of its peers, or from all but one if `most` is set.
    fn split(&mut self, most: bool) -> Verdict {
        let Some(leader) = self.leader() else { return Ok(()) };
        let nodes = self.hosts.len();
        let mut others = self.rare_rng.sample(nodes, nodes);
        others.retain(|other| *other != leader);
        if others.len() < 2 {
            return Ok(());
        }
        let far = if most { others.len() - 1 } else { others.len() / 2 };
        let lost = &others[..far];
        let told = self
            .cluster
            .report_fault(&[leader], || format!("n{} loses contact with {}", leader + 1, names(lost)));
        for other in &others[..far] {
            self.network.set_cut(leader, *other, true);
            self.network.set_cut(*other, leader, true);
        }
        let election = self.plan.election();
        if !most {
            self.push(2 * election, Event::Fault(Fault::AssistElection { slot: others[far] }));
        }
        self.push(4 * election, Event::Fault(Fault::Mend));
        told
    }

    /// Delays all of the leader's traffic, so that it learns late that it was replaced.
    pub(crate) fn hold_up(&mut self, leader: usize) -> Verdict {
        let election = self.plan.election();
        let until = self.now + self.rare_rng.between(election, 5 * election);
        self.cluster.counts.bump(Count::Holds);
        let told = self.cluster.report_fault(&[leader], || {
            format!("the traffic of n{} is delayed for {} µs", leader + 1, until - self.now)
        });
        for other in (0..self.hosts.len()).filter(|other| *other != leader) {
            self.network.clog(leader, other, until);
            self.network.clog(other, leader, until);
        }
        if self.rare_rng.chance(0.5) {
            self.hosts[leader].ticks_from = until;
        }
        told
    }

    fn take_leader(&mut self) -> Verdict {
        if self.plan.profile == Profile::Calm {
            return Ok(());
        }
        let long = 3 * self.plan.election();
        let Some(slot) = self.leader() else {
            self.push(self.plan.election(), Event::Fault(Fault::TakeLeader));
            return Ok(());
        };
        let profile = self.plan.profile;
        if profile != Profile::Network && self.fault_rng.chance(0.4) {
            return self.lose_the_tail(slot);
        }
        if self.hosts.len() == 1 || self.fault_rng.chance(0.5) {
            self.crash(slot)?;
            self.push(long, Event::Restart { slot });
            return Ok(());
        }
        self.cut_off(slot, long)
    }

    fn cut_off(&mut self, slot: usize, length: u64) -> Verdict {
        for other in 0..self.hosts.len() {
            self.network.set_cut(slot, other, true);
            self.network.set_cut(other, slot, true);
        }
        self.push(length, Event::Fault(Fault::Mend));
        self.cluster.report_fault(&[slot], || format!("n{} is cut off", slot + 1))
    }

    /// Makes the leader lose its unsynced writes and restart at once, possibly to lead again, while some
    /// followers are still persisting the entries that it sent.
    fn lose_the_tail(&mut self, slot: usize) -> Verdict {
        let election = self.plan.election();
        self.cluster.counts.bump(Count::LostTails);
        for other in (0..self.hosts.len()).filter(|other| *other != slot) {
            if self.fault_rng.chance(0.5) {
                let length = self.fault_rng.between(election / 4, 3 * election);
                self.hosts[other].stalled_until = self.now + length;
            }
        }
        // Its messages go out, but its own writes do not complete.
        self.hosts[slot].stalled_until = self.now + election / 4;
        let delay = self.fault_rng.below(election / 4);
        self.push(delay, Event::Fault(Fault::LoseTail { slot }));
        Ok(())
    }

    pub(crate) fn plan_restart(&mut self, slot: usize) {
        // Sometimes restart at once, which may start a crash loop.
        let at_once = self.fault_rng.chance(0.2);
        if self.faulty && self.plan.crash_every > 0 && self.fault_rng.chance(0.03) {
            self.cluster.counts.bump(Count::CrashLoops);
            let left = self.fault_rng.between(2, 8);
            self.push(1000, Event::Restart { slot });
            self.push(2000, Event::Fault(Fault::CrashLoop { slot, left }));
            return;
        }
        let delay = if at_once { 1000 } else { 1000 + self.fault_rng.exponential(self.plan.down_mean) };
        self.push(delay, Event::Restart { slot });
    }

    fn pause(&mut self, slot: usize, length: u64) -> Verdict {
        if !self.is_running(slot) || self.hosts[slot].paused {
            return Ok(());
        }
        self.hosts[slot].paused = true;
        let life = self.life(slot);
        self.cluster.counts.bump(Count::Pauses);
        self.push(length, Event::Resume { slot, life });
        self.cluster.report_fault(&[slot], || format!("n{} is paused for {length} µs", slot + 1))
    }

    fn cut_some_links(&mut self) -> Verdict {
        let nodes = self.hosts.len();
        if nodes < 2 {
            return Ok(());
        }
        self.cluster.counts.bump(Count::Cuts);
        let kind = self.fault_rng.below(if self.plan.clogs { 5 } else { 4 });
        let mut cuts = Vec::new();
        match kind {
            // Two partitions.
            0 => {
                let size = self.fault_rng.between(1, nodes as u64 - 1) as usize;
                let part = self.fault_rng.sample(nodes, size);
                let inside = |slot: usize| part.contains(&slot);
                cuts.extend(links(nodes).filter(|(from, to)| inside(*from) != inside(*to)));
            }
            // One isolated node.
            1 => {
                let one = self.victim();
                cuts.extend(links(nodes).filter(|(from, to)| *from == one || *to == one));
            }
            // One node that cannot receive, or cannot send.
            2 => {
                self.cluster.counts.bump(Count::OneWay);
                let one = self.victim();
                let deaf = self.fault_rng.chance(0.5);
                cuts.extend(links(nodes).filter(|(from, to)| if deaf { *to == one } else { *from == one }));
            }
            // Random links.
            3 => {
                for link in links(nodes) {
                    if self.fault_rng.chance(0.3) {
                        cuts.push(link);
                    }
                }
            }
            // Swizzle: some links clog one by one, over seconds, and clear in another order.
            _ => {
                let left = self.fault_rng.between(1, (nodes * (nodes - 1)) as u64);
                self.push(0, Event::Fault(Fault::Swizzle { left }));
            }
        }
        let list = || cuts.iter().map(|(from, to)| format!("n{}>n{}", from + 1, to + 1)).collect::<Vec<_>>();
        self.cluster.report_fault(&[], || format!("cut: {}", list().join(" ")))?;
        for (from, to) in cuts {
            self.network.set_cut(from, to, true);
        }
        Ok(())
    }

    /// Clogs one more link, for a random duration.
    fn swizzle(&mut self, left: u64) -> Verdict {
        let nodes = self.hosts.len();
        let all: Vec<(usize, usize)> = links(nodes).collect();
        let (from, to) = self.fault_rng.pick(&all);
        let length = self.fault_rng.exponential(self.plan.cut_mean.max(1000));
        self.cluster.counts.bump(Count::Clogs);
        self.network.clog(from, to, self.now + length);
        if left > 1 {
            let delay = self.fault_rng.exponential(length / 2 + 1);
            self.push(delay, Event::Fault(Fault::Swizzle { left: left - 1 }));
        }
        self.cluster.report_fault(&[from, to], || {
            format!("the link n{}>n{} is clogged for {length} µs", from + 1, to + 1)
        })
    }

    /// Toggles links quickly: long enough to lose messages, too briefly to be detected.
    fn flap(&mut self, left: u64) -> Verdict {
        let nodes = self.hosts.len();
        if nodes < 2 {
            return Ok(());
        }
        let left = if left > 0 {
            left - 1
        } else {
            let next = self.rare_rng.exponential(self.plan.flap_every);
            self.push(next, Event::Fault(Fault::Flap { left: 0 }));
            self.cluster.counts.bump(Count::Flaps);
            self.cluster.report_fault(&[], || "links flap".into())?;
            self.rare_rng.between(10, 60)
        };
        let all: Vec<(usize, usize)> = links(nodes).collect();
        let (from, to) = self.rare_rng.pick(&all);
        let cut = self.rare_rng.chance(0.6);
        self.network.set_cut(from, to, cut);
        if left > 0 {
            let delay = 1 + self.rare_rng.exponential(self.plan.election() / 10);
            self.push(delay, Event::Fault(Fault::Flap { left }));
        } else {
            self.push(1, Event::Fault(Fault::Mend));
        }
        Ok(())
    }

    /// Crashes and restarts a node repeatedly, sometimes before it has done anything.
    fn crash_loop(&mut self, slot: usize, left: u64) -> Verdict {
        self.crash(slot)?;
        let up = 1000 + self.fault_rng.exponential(self.plan.election() / 4);
        self.push(1000, Event::Restart { slot });
        if left > 0 {
            self.push(up, Event::Fault(Fault::CrashLoop { slot, left: left - 1 }));
        }
        Ok(())
    }

    fn reopen(&mut self) -> Verdict {
        let delay = self.rare_rng.exponential(self.plan.reopen_every);
        self.push(delay, Event::Fault(Fault::Reopen));
        let slot = self.victim();
        let Some(process) = &self.cluster.nodes[slot].process else { return Ok(()) };
        if self.hosts[slot].paused || self.hosts[slot].full_until > self.now || process.raft.status().stopped
        {
            return Ok(());
        }
        let kept = self.rare_rng.index(process.writes.len() + 1);
        let now = self.hosts[slot].clock.at(self.now).0;
        self.hosts[slot].began();
        self.cluster.perform(self.now, Op::Reopen { slot, kept, now })?;
        if !self.is_running(slot) {
            self.hosts[slot].stage = crate::engine::world::Stage::Gone;
            return Ok(());
        }
        self.follow_up(slot)
    }

    fn fill(&mut self) -> Verdict {
        let delay = self.rare_rng.exponential(self.plan.full_every);
        self.push(delay, Event::Fault(Fault::Full));
        let slot = self.victim();
        self.cluster.counts.bump(Count::Full);
        let length = self.rare_rng.exponential(2_000_000);
        self.hosts[slot].full_until = self.now + length;
        self.cluster.report_fault(&[slot], || format!("the disk of n{} is full for {length} µs", slot + 1))
    }

    /// Corrupts a disk, but only if every possible membership keeps a quorum.
    fn rot(&mut self) -> Verdict {
        let delay = self.rare_rng.exponential(self.plan.rot_every);
        self.push(delay, Event::Fault(Fault::Rot));
        let slot = self.victim();
        let well = |other: usize| {
            let there = self.hosts.get(other).is_some_and(crate::engine::world::Host::exists);
            other != slot && there && !self.cluster.nodes[other].disk.is_rotten()
        };
        let memberships = self.cluster.ghost.possible_memberships();
        // Later memberships may have one voter fewer.
        let enough = memberships.iter().all(|set| agree(set, well) && set.voters().len() > 2);
        // Spare non-members, which could become the only voter, and joining learners, which are promoted
        // without a health check.
        let id = crate::engine::world::id_of(slot);
        let member = self.cluster.ghost.membership().contains(id)
            && memberships.iter().all(|set| !set.joining().contains(&id));
        if !enough || !member || !self.hosts[slot].exists() || self.cluster.nodes[slot].disk.is_rotten() {
            return Ok(());
        }
        for other in 0..self.hosts.len() {
            self.forget_changes(other);
        }
        self.cluster.counts.bump(Count::Rotten);
        self.cluster.report_fault(&[slot], || format!("the disk of n{} is corrupted", slot + 1))?;
        self.cluster.perform(self.now, Op::Rot { slot })?;
        // The process eventually reads the corrupt data and fails.
        let delay = self.rare_rng.exponential(1_000_000);
        let life = self.life(slot);
        self.push(delay, Event::Fault(Fault::AfterDiskFailure { slot, life, full: false }));
        Ok(())
    }

    /// Drops the membership changes queued for a paused node.
    pub(crate) fn forget_changes(&mut self, slot: usize) {
        let change = |event: &Event| matches!(event, Event::Ask { what: What::Change { .. }, .. });
        self.hosts[slot].inbox.retain(|event| !change(event));
    }

    /// Loses acknowledged writes after a crash, like a disk that lies about syncs or is restored from an old
    /// image.
    pub(crate) fn lose_what_was_durable(&mut self, slot: usize) -> Verdict {
        if !self.faulty || !self.rare_rng.chance(self.plan.forgets) {
            return Ok(());
        }
        let writes = self.rare_rng.between(1, self.plan.forgets_most.max(1)) as usize;
        self.cluster.perform(self.now, Op::Forget { slot, writes })
    }
}

fn names(slots: &[usize]) -> String {
    slots.iter().map(|slot| format!("n{}", slot + 1)).collect::<Vec<_>>().join(", ")
}

fn links(nodes: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..nodes).flat_map(move |from| (0..nodes).map(move |to| (from, to))).filter(|(from, to)| from != to)
}
