//! [`Script`]: the faults and the clients' calls of a run, drawn in advance so that a failure can be shrunk.

use super::Application;
use crate::{
    Options,
    real::{
        env::{Fault, SlowJobs},
        nodes::{buffers::Buffers, faults::HostFault, plan::Plan},
    },
    rng::{Purpose, Rng},
};

/// How long the calls go on once the faults have stopped, and again once the cluster has recovered, in µs.
const RECOVERY: u64 = 1_500_000;
const AFTERMATH: u64 = 1_000_000;

/// The number of calls in the aftermath.
const LATE_CALLS: u64 = 12;

const LARGEST_BURST: u64 = 40;

#[derive(Clone, Debug)]
pub(super) struct Script {
    /// The length of the fault phase, in µs.
    pub(super) duration: u64,
    /// In the order of time.
    pub(super) actions: Vec<Action>,
    /// The run only has to show whether it fails as another has, so it may take shortcuts.
    pub(super) trial: Option<Trial>,
    /// The run's failure is the one that gets reported, so it records what is too costly for others.
    pub(super) is_final: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Trial {
    /// It ends with the fault phase.
    FaultsOnly,
    /// It waits only briefly for the final conditions.
    Impatient,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Action {
    /// The µs since the cluster has formed, or for a late call since it has recovered.
    pub(super) at: u64,
    /// The source of all its further choices, which therefore do not change if another action is removed.
    pub(super) seed: u64,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Setting(Setting),
    Fault(Fault),
    HostFault(HostFault),
    /// Hosts are upgraded and rolled back from here on.
    Rollout,
    Call(Call),
}

/// A condition of the whole run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Setting {
    WrongClock,
    SlowJobs,
    TinyBuffers,
    ShortQueues,
    FrequentSnapshots,
}

/// One run of one of the clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    /// If that host is down, the next one serves.
    pub(super) slot: usize,
    /// In µs.
    pub(super) cancel_after: Option<u64>,
    /// A client that retries does not hear of its first success.
    pub(super) loses_reply: bool,
    /// It follows the recovery.
    pub(super) is_late: bool,
}

impl Action {
    pub(super) const fn is_call(&self) -> bool {
        matches!(self.kind, Kind::Call(_))
    }

    pub(super) const fn is_late(&self) -> bool {
        matches!(self.kind, Kind::Call(Call { is_late: true, .. }))
    }

    pub(super) const fn is_fault(&self) -> bool {
        matches!(self.kind, Kind::Fault(_) | Kind::HostFault(_))
    }

    pub(super) const fn is_setting(&self) -> bool {
        matches!(self.kind, Kind::Setting(_))
    }
}

impl Script {
    pub(super) fn draw(options: &Options, plan: &Plan, application: &Application) -> Self {
        let mut rng = Rng::new(options.seed, Purpose::Script);

        // A client that is cancelled looks like one that has crashed with its node.
        let may_crash = Fault::allowed(options.profile, &options.without).contains(&Fault::Crash);
        let cancellations = if may_crash { rng.pick(&[0.0, 0.1, 0.3]) } else { 0.0 };

        // The built-in service has many kinds of calls, and checks how quickly a sound cluster serves them.
        let load = if application.built_in.is_some() { 3 } else { 1 };

        let mut builder = ScriptBuilder { plan, rng, cancellations, load, actions: Vec::new() };
        builder.add_settings(options, application.second.is_some());
        builder.add_faults();
        builder.add_calls();

        let mut actions = builder.actions;
        actions.sort_by_key(|action| (action.is_late(), action.at));
        Self { duration: plan.duration, actions, trial: None, is_final: false }
    }

    pub(super) fn has(&self, setting: Setting) -> bool {
        self.actions.iter().any(|action| matches!(action.kind, Kind::Setting(own) if own == setting))
    }
}

struct ScriptBuilder<'a> {
    plan: &'a Plan,
    rng: Rng,
    /// The probability that a call is cancelled.
    cancellations: f64,
    /// Multiplies the number of calls.
    load: u64,
    actions: Vec<Action>,
}

impl ScriptBuilder<'_> {
    fn add(&mut self, at: u64, kind: Kind) {
        self.actions.push(Action { at, seed: self.rng.next(), kind });
    }

    fn add_settings(&mut self, options: &Options, upgrades: bool) {
        let buffers = Buffers::draw(options, 0.6);
        for (setting, is_drawn) in [
            (Setting::WrongClock, self.plan.wrong_clock.is_some()),
            (Setting::SlowJobs, SlowJobs::are_allowed(options) && self.rng.chance(0.8)),
            (Setting::TinyBuffers, buffers.are_tiny),
            (Setting::ShortQueues, buffers.has_short_queues),
            (Setting::FrequentSnapshots, self.plan.snapshots.automatic),
        ] {
            if is_drawn {
                self.add(0, Kind::Setting(setting));
            }
        }

        // The first release has time to write a log for the second to replay.
        if upgrades {
            self.add(self.plan.duration / 3, Kind::Rollout);
        }
    }

    fn add_faults(&mut self) {
        let Plan { faults, fault_interval, host_faults, host_fault_interval, duration, .. } = self.plan;

        for at in self.moments(*fault_interval, if faults.is_empty() { 0 } else { *duration }) {
            let fault = self.rng.pick(faults);
            self.add(at, Kind::Fault(fault));

            // Most mistakes need a request that is under way when the fault strikes.
            if self.rng.chance(0.4) {
                let lead = self.rng.below(4 * self.plan.latency + 4_000);
                self.add_burst(at.saturating_sub(lead), 6);
            }
        }
        for at in self.moments(*host_fault_interval, if host_faults.is_empty() { 0 } else { *duration }) {
            let fault = self.rng.pick(host_faults);
            self.add(at, Kind::HostFault(fault));
        }

        // Amid other faults, a node seldom keeps running until it has fallen so far behind that it needs a snapshot.
        if self.plan.snapshots.automatic && faults.contains(&Fault::Partition) && self.rng.chance(0.6) {
            let at = duration - duration / 4;
            self.actions.retain(|action| !action.is_fault() || action.at < at - duration / 10);
            self.add(at, Kind::HostFault(HostFault::LongCut));
        }
    }

    fn add_calls(&mut self) {
        // An idle cluster takes other paths than a busy one.
        let pause = self.rng.pick(&[100_000, 200_000, 400_000, 2_000_000]);
        for at in self.moments(pause / self.load, self.plan.duration + RECOVERY) {
            let call = self.call();
            self.add(at, Kind::Call(call));
        }

        let burst_interval = self.rng.pick(&[2_000_000, 6_000_000]);
        for at in self.moments(burst_interval, self.plan.duration) {
            self.add_burst(at, LARGEST_BURST);
        }

        for _ in 0..LATE_CALLS * self.load {
            let at = self.rng.below(AFTERMATH * self.load);
            let call = Call { cancel_after: None, loses_reply: false, is_late: true, ..self.call() };
            self.add(at, Kind::Call(call));
        }
    }

    /// Adds calls that begin together, often on one node, so that their commands share log entries.
    fn add_burst(&mut self, at: u64, largest: u64) {
        let slot = self.rng.chance(0.6).then(|| self.rng.index(self.plan.founders));
        let spread = self.rng.pick(&[0, 0, 20_000]);

        for _ in 0..self.rng.magnitude(2, largest) {
            let call = self.call();
            let delay = self.rng.below(spread);
            self.add(at + delay, Kind::Call(Call { slot: slot.unwrap_or(call.slot), ..call }));
        }
    }

    fn call(&mut self) -> Call {
        let is_cancelled = self.rng.chance(self.cancellations);
        Call {
            slot: self.rng.index(self.plan.founders),
            cancel_after: is_cancelled.then(|| self.rng.magnitude(1_000, 500_000) - 1_000),
            loses_reply: self.rng.chance(self.cancellations),
            is_late: false,
        }
    }

    /// Returns random times before `end`, which are `interval` apart on average.
    fn moments(&mut self, interval: u64, end: u64) -> Vec<u64> {
        let mut moments = Vec::new();
        let mut at = self.rng.exponential(interval);
        while at < end {
            moments.push(at);
            at += self.rng.exponential(interval);
        }
        moments
    }
}
