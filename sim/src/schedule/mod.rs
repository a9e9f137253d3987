//! Schedules: a failing run saved as its setup and list of operations. A schedule does not depend on the
//! random number generator, so it replays as long as the cluster understands its operations.
//!
//! If no single operation shows the violation, as with most liveness failures, the schedule holds only the
//! run's options, and replaying it reruns the seed.

mod drawn;
mod file;
mod replies;
mod shrink;

use std::panic::{AssertUnwindSafe, catch_unwind};

use file::Header;
pub use file::ScheduleError;
use replies::Replies;
pub use shrink::Shrinking;

use crate::{
    Options, Trace, Violation,
    check::violation::{Broken, catching},
    cluster::{Cluster, Setup, op::Timed},
    engine::world::World,
    report::observer::Observer,
    workload::custom::Custom,
};

/// A saved run that can be replayed and shrunk.
#[derive(Clone, Debug)]
pub struct Schedule {
    pub(crate) options: Options,
    setup: Setup,
    /// The violation at the time of recording.
    violation: Option<Violation>,
    /// The digest of the run up to the violation.
    digest: u64,
    ops: Vec<Timed>,
    /// The user's state machine and checker.
    custom: Custom,
}

impl PartialEq for Schedule {
    fn eq(&self, other: &Self) -> bool {
        (&self.options, &self.setup, &self.violation, self.digest, &self.ops)
            == (&other.options, &other.setup, &other.violation, other.digest, &other.ops)
    }
}

/// The result of replaying a schedule.
#[derive(Clone, PartialEq, Debug)]
pub struct Replayed {
    /// The violation found by the replay, if any.
    pub violation: Option<Violation>,
    /// Whether the replay reproduced the recorded violation.
    pub same: bool,
    /// Whether every input and action was identical to the recorded run.
    pub to_the_bit: bool,
}

/// The result of performing a list of operations.
struct Ended {
    broken: Option<Broken>,
    at: u64,
    performed: usize,
    digest: u64,
    trace: Trace,
}

impl Schedule {
    /// Runs a seed, and returns its schedule if it violates an invariant.
    #[must_use]
    pub fn record(options: &Options) -> Option<Self> {
        Self::record_with(options, &Custom::default())
    }

    pub(crate) fn record_with(options: &Options, custom: &Custom) -> Option<Self> {
        let recorded = catch_unwind(AssertUnwindSafe(|| {
            let mut world = World::new(options, custom, Trace::Off, Vec::new());
            world.cluster.record();
            let broken = catching(|| world.go()).err()?;
            let ops = world.cluster.recorded.take().unwrap_or_default();
            Some((world.cluster.setup.clone(), ops, broken, world.now))
        }));
        let (setup, ops, Broken(invariant, what), at) = recorded.ok().flatten()?;
        let violation = Violation { invariant, seed: options.seed, at, what };
        let mut schedule = Self {
            options: options.clone(),
            setup,
            violation: Some(violation),
            digest: 0,
            ops,
            custom: custom.clone(),
        };
        let ended = schedule.perform(Trace::Off, Vec::new());
        if ended.broken.as_ref().map(|broken| broken.0) == Some(invariant) {
            schedule.ops.truncate(ended.performed);
            schedule.digest = ended.digest;
        } else {
            // The operations alone do not reproduce the violation, so a replay must rerun the seed.
            schedule.ops.clear();
            schedule.digest = digest_of(options, custom);
        }
        Some(schedule)
    }

    /// Returns the violation at the time of recording.
    #[must_use]
    pub const fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Returns the number of operations, or 0 if a replay reruns the seed instead.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.ops.len()
    }

    /// Returns whether the schedule has no operations, so that a replay reruns the seed.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    /// Returns the initial number of nodes.
    #[must_use]
    pub const fn nodes(&self) -> usize {
        self.setup.nodes
    }

    /// Replays the schedule.
    #[must_use]
    pub fn replay(&self, trace: Trace) -> Replayed {
        self.replay_observed(trace, Vec::new())
    }

    pub(crate) fn replay_observed(&self, trace: Trace, observers: Vec<Box<dyn Observer>>) -> Replayed {
        let before = self.violation.as_ref();
        if self.ops.is_empty() {
            let violation = crate::run_observed(&self.options, &self.custom, trace, observers).0.err();
            // The description is not compared, because another release may word it differently.
            let identity = |violation: &Violation| (violation.invariant, violation.seed, violation.at);
            let same = violation.as_ref().map(identity) == before.map(identity);
            return Replayed {
                violation,
                same,
                to_the_bit: digest_of(&self.options, &self.custom) == self.digest,
            };
        }
        let ended = self.perform(trace, observers);
        let seed = self.options.seed;
        let violation =
            ended.broken.map(|Broken(invariant, what)| Violation { invariant, seed, at: ended.at, what });
        let same = violation.as_ref().map(|violation| violation.invariant)
            == before.map(|violation| violation.invariant);
        Replayed { violation, same, to_the_bit: ended.digest == self.digest }
    }

    /// Performs the operations, and returns their trace.
    pub(crate) fn trace(&self) -> Trace {
        self.perform(Trace::Lines(Vec::new()), Vec::new()).trace
    }

    fn perform(&self, trace: Trace, observers: Vec<Box<dyn Observer>>) -> Ended {
        perform(&self.setup, &self.custom, &self.ops, trace, observers)
    }

    /// Attaches the user's state machine and checker, which a file cannot hold.
    #[must_use]
    pub(crate) fn with_custom(self, custom: &Custom) -> Self {
        Self {
            custom: Custom { basic: self.custom.basic, undriven: self.custom.undriven, ..custom.clone() },
            ..self
        }
    }

    fn header(&self) -> Header {
        Header {
            format: file::FORMAT.to_owned(),
            version: file::VERSION,
            options: self.options.clone(),
            violation: self.violation.as_ref().map(file::Broke::of),
            digest: format!("{:016x}", self.digest),
            setup: self.setup.clone(),
            operations: self.ops.len(),
        }
    }
}

fn perform(
    setup: &Setup,
    custom: &Custom,
    ops: &[Timed],
    trace: Trace,
    observers: Vec<Box<dyn Observer>>,
) -> Ended {
    let mut ended = Ended { broken: None, at: 0, performed: 0, digest: 0, trace: Trace::Off };
    let Some(service) = custom.service(&setup.service) else {
        ended.broken = Some(Broken("unknown", format!("unknown workload {:?}", setup.service)));
        return ended;
    };
    let mut cluster = Cluster::new(setup.clone(), service, trace, observers);
    cluster.keep_messages();
    let mut replies = Replies::new(setup, custom);
    for Timed(at, op) in ops {
        ended.at = *at;
        ended.performed += 1;
        ended.broken = catching(|| replies.perform(&mut cluster, *at, op.clone(), None)).err();
        if ended.broken.is_some() {
            break;
        }
    }
    ended.digest = cluster.digest.value();
    ended.trace = cluster.trace;
    ended
}

/// Returns the digest of a seed's run, up to its violation if it has one.
fn digest_of(options: &Options, custom: &Custom) -> u64 {
    let run = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::new(options, custom, Trace::Off, Vec::new());
        let _verdict = catching(|| world.go());
        world.cluster.digest.value()
    }));
    run.unwrap_or_default()
}
