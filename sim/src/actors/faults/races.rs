//! Faults that aim at races which independent random delays almost never produce. One run in five has them.

use std::collections::BTreeMap;

use quorate_core::{Body, Load};

use super::Fault;
use crate::{
    check::violation::Verdict,
    cluster::{
        Envelope,
        op::{Op, What},
    },
    engine::world::{Event, World},
    rng::Rng,
};

/// The races that a run provokes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RacePlan {
    /// Log reads and writes of the term or vote may outlast an election, and compaction overtakes log reads.
    pub(crate) slow_disks: bool,
    /// A candidate's previous vote request is delivered again along with its next.
    pub(crate) old_votes: bool,
    /// A leader's state machine hangs while it is deposed, so that a snapshot overtakes its proposals.
    pub(crate) hangs: bool,
}

/// The state of those faults.
#[derive(Debug)]
pub(crate) struct Races {
    rng: Rng,
    /// The latest vote request on each link.
    votes: BTreeMap<(usize, usize), Envelope>,
    /// The slot whose state machine hangs, and until when.
    hung: (usize, u64),
}

impl Races {
    pub(crate) const fn new(rng: Rng) -> Self {
        Self { rng, votes: BTreeMap::new(), hung: (0, 0) }
    }
}

impl World {
    /// Returns the extra time that a log read takes.
    pub(crate) fn load_lag(&mut self) -> u64 {
        let slow = self.faulty && self.plan.races.slow_disks && self.races.rng.chance(0.3);
        if slow { self.races.rng.below(self.plan.election()) } else { 0 }
    }

    /// Returns the extra time that the node's next commit takes.
    pub(crate) fn sync_lag(&mut self, slot: usize) -> u64 {
        if !self.faulty || !self.plan.races.slow_disks {
            return 0;
        }
        let next = self.cluster.nodes[slot].process.as_ref().and_then(|process| process.writes.front());
        let slow = next.is_some_and(|write| write.hard_state.is_some()) && self.races.rng.chance(0.5);
        if slow { self.races.rng.below(self.plan.election()) } else { 0 }
    }

    /// Returns the extra time that the node's state machine takes for its next work item.
    pub(crate) const fn apply_lag(&self, slot: usize) -> u64 {
        let (hung, until) = self.races.hung;
        if hung == slot && self.faulty { until.saturating_sub(self.now) } else { 0 }
    }

    /// Sometimes compacts the log through the first entry of a log read that is about to complete.
    pub(crate) fn overtake(&mut self, slot: usize, load: Load) -> Verdict {
        let applied = self.cluster.nodes[slot].process.as_ref().map_or(0, |process| process.machine.0);
        let enabled = self.faulty && self.plan.races.slow_disks && self.plan.snapshot_every > 0;
        if !enabled || applied < load.first.0 || !self.races.rng.chance(0.1) {
            return Ok(());
        }
        self.cluster.perform(self.now, Op::TakeSnapshot { slot })?;
        self.cluster.perform(self.now, Op::SnapshotDurable { slot })?;
        self.act(slot, What::Compact { snapshot: None, keep: applied - load.first.0 })
    }

    /// Returns the previous vote request on the link, if `envelope` is one too and both are to be sent.
    pub(crate) fn old_vote(&mut self, envelope: &Envelope) -> Option<Envelope> {
        let repeats = self.faulty && self.plan.races.old_votes;
        if !repeats || !matches!(envelope.message.body, Body::Vote { .. }) {
            return None;
        }
        self.races.votes.insert((envelope.from, envelope.to), envelope.clone())
    }

    /// Schedules the next hang of a leader's state machine.
    pub(super) fn plan_hang(&mut self) {
        if self.plan.races.hangs {
            let delay = self.races.rng.between(15, 40) * self.plan.election();
            self.push(delay, Event::Fault(Fault::Hang));
        }
    }

    /// Hangs the leader's state machine. The leader commits for a while, is cut off, and returns to a cluster
    /// that may have compacted its log.
    pub(super) fn hang_leader(&mut self) -> Verdict {
        self.plan_hang();
        let Some(slot) = self.leader() else { return Ok(()) };
        let election = self.plan.election();
        self.races.hung = (slot, self.now + 12 * election);
        self.push(2 * election, Event::Fault(Fault::CutOff { slot, length: 6 * election }));
        self.cluster.report_fault(&[slot], || format!("the state machine of n{} hangs", slot + 1))
    }
}
