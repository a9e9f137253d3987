//! The environment's part in quiescence: idle periods, and transports that report reachability.
//!
//! A peer is reachable if it runs, is not paused, and is connected in both directions. A transport detects a
//! loss after an idle timeout, as with unanswered keep-alives, and misses a restart that is quicker than
//! that. It reports losses and recoveries to the core, and repeats the known losses to a core that starts.

use crate::{
    actors::faults::Fault,
    check::violation::Verdict,
    cluster::op::What,
    engine::world::{Event, World, id_of},
    report::stats::Count,
};

/// Each node's view of which peers are reachable.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    /// For each pair of slots, when contact was lost and whether the core has been told.
    lost: Vec<Vec<Option<(u64, bool)>>>,
    /// The process of each node that received those reports.
    lives: Vec<u64>,
    /// The end of the current idle period.
    pub(crate) idle_until: u64,
}

impl World {
    /// Returns whether quiescence is enabled.
    pub(crate) fn may_sleep(&self) -> bool {
        !self.plan.setup.config.quiesce_after.is_zero()
    }

    pub(crate) fn plan_sleep(&mut self) {
        if self.plan.idle_every > 0 {
            let delay = self.sleep_rng.exponential(self.plan.idle_every);
            self.push(delay, Event::Fault(Fault::Idle));
        }
        if self.plan.step_down_every > 0 {
            let delay = self.sleep_rng.exponential(self.plan.step_down_every);
            self.push(delay, Event::Fault(Fault::StepDown));
        }
        if self.may_sleep() {
            self.push(self.plan.idle_timeout, Event::Reachability);
        }
    }

    /// Starts an idle period that is long enough for the group to quiesce.
    pub(crate) fn begin_idle_spell(&mut self) -> Verdict {
        let quiesce = self.plan.setup.config.quiesce_after.as_micros() as u64;
        let mut length = quiesce + self.sleep_rng.between(2, 12) * self.plan.election();
        if self.sleep_rng.chance(0.3) {
            // Isolate a node for part of the period.
            self.push(length, Event::Fault(Fault::Isolate));
            length += self.isolation_time() + 2 * self.plan.election();
        }
        self.reachability.idle_until = self.now + length;
        self.cluster.counts.bump(Count::IdleSpells);
        let delay = length + self.sleep_rng.exponential(self.plan.idle_every);
        self.push(delay, Event::Fault(Fault::Idle));
        // End some periods with a leadership transfer or a read on a random node.
        if self.sleep_rng.chance(0.2) && self.plan.operations[1] > 0 {
            self.push(length - 1, Event::Fault(Fault::Transfer));
        }
        let slot = self.sleep_rng.index(self.hosts.len());
        if self.sleep_rng.chance(0.2) {
            let what = What::Read { kind: quorate_core::ReadKind::Linearizable, query: None };
            self.push(length - 2, Event::Ask { slot, life: self.life(slot), what });
        }
        self.cluster.report_fault(&[], || format!("clients are idle for {length} µs"))
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.now < self.reachability.idle_until
    }

    /// Returns an isolation time long enough for all nodes to detect it and quiesce again.
    fn isolation_time(&self) -> u64 {
        let quiesce = self.plan.setup.config.quiesce_after.as_micros() as u64;
        2 * self.plan.idle_timeout + quiesce + self.plan.election()
    }

    /// Temporarily isolates one node, often the leader.
    pub(crate) fn isolate_somebody(&mut self) -> Verdict {
        let anyone = self.sleep_rng.index(self.hosts.len());
        let one = if self.sleep_rng.chance(0.4) { self.leader().unwrap_or(anyone) } else { anyone };
        for other in (0..self.hosts.len()).filter(|other| *other != one) {
            self.network.set_cut(one, other, true);
            self.network.set_cut(other, one, true);
        }
        self.push(self.isolation_time(), Event::Fault(Fault::Mend));
        self.cluster.report_fault(&[one], || format!("n{} is cut off while clients are idle", one + 1))
    }

    /// Asks a node, usually the leader, to step down.
    pub(crate) fn request_step_down(&mut self) -> Verdict {
        let delay = 1 + self.sleep_rng.exponential(self.plan.step_down_every);
        self.push(delay, Event::Fault(Fault::StepDown));
        if self.liveness.is_quiet() || !self.faulty && self.plan.quorum_only {
            return Ok(());
        }
        let anyone = self.sleep_rng.index(self.hosts.len());
        let leader = if self.sleep_rng.chance(0.1) { Some(anyone) } else { self.leader() };
        leader.map_or(Ok(()), |slot| self.ask(slot, What::StepDown))
    }

    // ---- transports ----

    fn is_reachable(&self, one: usize, other: usize) -> bool {
        let well = |slot: usize| {
            let stopped = self.raft(slot).is_none_or(quorate_core::Raft::is_stopped);
            !stopped && !self.hosts[slot].paused
        };
        well(one) && well(other) && !self.network.is_cut(one, other) && !self.network.is_cut(other, one)
    }

    /// Arranges to repeat all known losses to a node that has restarted.
    fn note_life(&mut self, one: usize) {
        let life = self.life(one);
        if std::mem::replace(&mut self.reachability.lives[one], life) != life {
            for (_, told) in self.reachability.lost[one].iter_mut().flatten() {
                *told = false;
            }
        }
    }

    /// Records a possibly false report of a lost peer, so that its recovery is reported too.
    pub(crate) fn mark_unreachable(&mut self, one: usize, other: usize) {
        if one >= self.reachability.lives.len() {
            return;
        }
        self.note_life(one);
        if let Some(lost) = self.reachability.lost[one].get_mut(other) {
            let since = lost.map_or(self.now, |(since, _)| since);
            *lost = Some((since, true));
        }
    }

    /// Polls every connection and reports the changes to the cores.
    pub(crate) fn poll_reachability(&mut self) -> Verdict {
        self.push(self.plan.idle_timeout / 4 + 1, Event::Reachability);
        let count = self.hosts.len();
        self.reachability.lost.resize_with(count, Vec::new);
        self.reachability.lives.resize(count, 0);
        for one in 0..count {
            self.reachability.lost[one].resize(count, None);
            self.note_life(one);
            for other in (0..count).filter(|other| *other != one) {
                let reachable = self.is_reachable(one, other);
                let peer = id_of(other);
                match self.reachability.lost[one][other] {
                    None if !reachable => self.reachability.lost[one][other] = Some((self.now, false)),
                    Some((since, false)) if !reachable && self.now >= since + self.plan.idle_timeout => {
                        self.reachability.lost[one][other] = Some((since, true));
                        self.ask(one, What::Unreachable { peer })?;
                    }
                    Some((_, told)) if reachable => {
                        self.reachability.lost[one][other] = None;
                        if told {
                            self.ask(one, What::Reachable { peer })?;
                        }
                    }
                    None | Some(_) => {}
                }
            }
        }
        Ok(())
    }
}
