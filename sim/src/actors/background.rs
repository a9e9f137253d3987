//! Background tasks that run beside each core and propose commands while their node leads.

use bytes::Bytes;

use crate::{
    check::violation::Verdict,
    cluster::op::{Op, What},
    engine::world::{Event, World},
    workload::{BackgroundTask, Extensions},
};

/// Maximum interval between polls, in µs.
const PAUSE: u64 = 150_000;

/// One task per node, if the service defines any.
pub(crate) struct BackgroundTasks {
    extensions: Option<Extensions>,
    all: Vec<One>,
}

struct One {
    /// The process in which the task runs.
    life: u64,
    task: Box<dyn BackgroundTask>,
    /// The state of its last proposal.
    asked: Asked,
}

#[derive(Clone, Copy, Debug)]
enum Asked {
    /// No proposal is pending.
    Over,
    /// A proposal is pending until `until` at the latest. The token is set once the core accepts it.
    Waits { until: u64, token: Option<u64> },
}

impl BackgroundTasks {
    pub(crate) const fn new(extensions: Option<Extensions>) -> Self {
        Self { extensions, all: Vec::new() }
    }

    /// Returns the task of a process, creating it if needed.
    fn of(&mut self, slot: usize, life: u64) -> Option<&mut One> {
        let extensions = self.extensions.as_ref()?;
        let new = || One { life, task: (extensions.task)(), asked: Asked::Over };
        if self.all.len() <= slot {
            self.all.resize_with(slot + 1, new);
        }
        let one = self.all.get_mut(slot)?;
        if one.life != life {
            *one = new();
        }
        Some(one)
    }

    /// Records that the request with token `of` has ended.
    pub(crate) fn resolved(&mut self, of: u64) {
        for one in &mut self.all {
            if matches!(one.asked, Asked::Waits { token: Some(token), .. } if token == of) {
                one.asked = Asked::Over;
            }
        }
    }
}

impl World {
    pub(crate) fn plan_tasks(&mut self) {
        if self.tasks.extensions.is_some() {
            self.push(PAUSE, Event::PollTasks);
        }
    }

    /// Polls the task of every node that leads.
    pub(crate) fn poll_tasks(&mut self) {
        let delay = self.driver_rng.between(PAUSE / 10, PAUSE);
        self.push(delay, Event::PollTasks);
        for slot in 0..self.hosts.len() {
            if self.hosts[slot].paused || !self.leads(slot) {
                continue;
            }
            let (life, now) = (self.life(slot), self.now);
            let (Some(raft), Some(machine)) =
                (self.cluster.nodes[slot].raft(), &self.cluster.nodes[slot].machine)
            else {
                continue;
            };
            let Some(one) = self.tasks.of(slot, life) else { return };
            if matches!(one.asked, Asked::Waits { until, .. } if now < until) {
                continue;
            }
            let shown = self.hosts[slot].clock.at(now);
            let Some(command) = one.task.next(raft.term(), &**machine, shown) else { continue };
            let until = now + self.driver_rng.between(1_000_000, 3_000_000);
            one.asked = Asked::Waits { until, token: None };
            // The task has its own thread, so the proposal arrives later, possibly after a process pause.
            let delay = self.driver_rng.exponential(500);
            self.push(delay, Event::TaskProposal { slot, life, command });
        }
    }

    /// Proposes a task's command.
    pub(crate) fn propose_for_task(&mut self, slot: usize, life: u64, command: Bytes) -> Verdict {
        if self.life(slot) != life || !self.is_running(slot) {
            return Ok(());
        }
        let now = self.hosts[slot].clock.at(self.now).0;
        let what = What::Propose { commands: vec![command], term: None, pad: 0 };
        self.cluster.perform(self.now, Op::Input { slot, now, what })?;
        let asked = self.cluster.outcome.asked.filter(|_| self.cluster.outcome.refused.is_none());
        if let Some(one) = self.tasks.of(slot, life) {
            one.asked = match (one.asked, asked) {
                (Asked::Waits { until, .. }, Some((token, _))) => Asked::Waits { until, token: Some(token) },
                (Asked::Over | Asked::Waits { .. }, _) => Asked::Over,
            };
        }
        self.follow_up(slot)
    }
}
