//! Who is in a process beside its core, and has commands of its own replicated while the node leads.

use bytes::Bytes;

use crate::{
    check::violation::Verdict,
    cluster::op::{Op, What},
    engine::world::{Event, World},
    workload::{Attendant, Company},
};

/// How long between two looks, in µs, at most.
const PAUSE: u64 = 150_000;

/// One for each node, if the service has such.
pub(crate) struct Attendants {
    company: Option<Company>,
    all: Vec<One>,
}

struct One {
    /// The process that it is in.
    life: u64,
    attendant: Box<dyn Attendant>,
    /// What it has asked for last.
    asked: Asked,
}

#[derive(Clone, Copy, Debug)]
enum Asked {
    /// Nothing, or it is known what became of it.
    Over,
    /// It doesn't wait for longer than until then. The token comes with the core's answer.
    Waits { until: u64, token: Option<u64> },
}

impl std::fmt::Debug for Attendants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.all.iter().map(|one| one.asked)).finish()
    }
}

impl Attendants {
    pub(crate) const fn new(company: Option<Company>) -> Self {
        Self { company, all: Vec::new() }
    }

    /// The one of a process.
    fn of(&mut self, slot: usize, life: u64) -> Option<&mut One> {
        let company = self.company.as_ref()?;
        let new = || One { life, attendant: (company.attendant)(), asked: Asked::Over };
        if self.all.len() <= slot {
            self.all.resize_with(slot + 1, new);
        }
        let one = self.all.get_mut(slot)?;
        if one.life != life {
            *one = new();
        }
        Some(one)
    }

    /// It is known what became of a request.
    pub(crate) fn resolved(&mut self, of: u64) {
        for one in &mut self.all {
            if matches!(one.asked, Asked::Waits { token: Some(token), .. } if token == of) {
                one.asked = Asked::Over;
            }
        }
    }
}

impl World {
    pub(crate) fn plan_attendance(&mut self) {
        if self.attendants.company.is_some() {
            self.push(PAUSE, Event::Attend);
        }
    }

    /// Each that is in a leader's process looks around.
    pub(crate) fn attend(&mut self) {
        let delay = self.driver_rng.between(PAUSE / 10, PAUSE);
        self.push(delay, Event::Attend);
        for slot in 0..self.hosts.len() {
            if self.hosts[slot].paused || !self.leads(slot) {
                continue;
            }
            let (life, now) = (self.life(slot), self.now);
            let (Some(raft), Some(machine)) = (self.lab.nodes[slot].raft(), &self.lab.nodes[slot].machine)
            else {
                continue;
            };
            let Some(one) = self.attendants.of(slot, life) else { return };
            if matches!(one.asked, Asked::Waits { until, .. } if now < until) {
                continue;
            }
            let shown = self.hosts[slot].clock.at(now);
            let Some(command) = one.attendant.next(raft.term(), &**machine, shown) else { continue };
            let until = now + self.driver_rng.between(1_000_000, 3_000_000);
            one.asked = Asked::Waits { until, token: None };
            // It has a thread of its own: the core hears of it a little later, and perhaps after a pause.
            let delay = self.driver_rng.exponential(500);
            self.push(delay, Event::Attended { slot, life, command });
        }
    }

    /// What one of them wants is proposed.
    pub(crate) fn attended(&mut self, slot: usize, life: u64, command: Bytes) -> Verdict {
        if self.life(slot) != life || !self.is_running(slot) {
            return Ok(());
        }
        let now = self.hosts[slot].clock.at(self.now).0;
        let what = What::Propose { commands: vec![command], term: None, pad: 0 };
        self.lab.perform(self.now, Op::Input { slot, now, what })?;
        let asked = self.lab.outcome.asked.filter(|_| self.lab.outcome.refused.is_none());
        if let Some(one) = self.attendants.of(slot, life) {
            one.asked = match (one.asked, asked) {
                (Asked::Waits { until, .. }, Some((token, _))) => Asked::Waits { until, token: Some(token) },
                (Asked::Over | Asked::Waits { .. }, _) => Asked::Over,
            };
        }
        self.follow_up(slot)
    }
}
