//! The entry point for simulating a user's state machine.

use std::{fmt, ops::Range, path::Path, sync::Arc, time::Duration};

use quorate_core::Config;

use crate::{
    Faults, Options, Planned, Profile, Replayed, Schedule, Strike, Summary, Trace, Violation, Without,
    engine::runner::run_seeds_with,
    report::picture::{MOST_EVENTS, run_pictured_with},
    run_observed,
    workload::{Checker, Machines, Replicated, Service, Sessions, Workload, custom::Custom, machines},
};

/// Simulates clusters that run your state machine and your workload under faults.
///
/// You provide a [`StateMachine`](quorate_core::StateMachine) that implements [`Replicated`], a workload, and
/// optionally a checker for the replies. The simulator adds crashes, disk and network faults and snapshots.
/// It checks Raft's invariants, compares the replicas, and checks every reply against the log.
///
/// This test finds a bug in a state machine's snapshots:
///
/// ```
/// use bytes::Bytes;
/// use quorate_core::{Entry, StateMachine};
/// use quorate_sim::{Profile, Simulation, workload::{Op, Random, Replicated, State}};
///
/// /// Issues numbered tickets, and reuses those that are returned.
/// #[derive(Clone, Hash, Default)]
/// struct Tickets { next: u64, given_back: Vec<u64> }
///
/// impl StateMachine for Tickets {
///     type Command = Bytes;
///     type Reply = Bytes;
///     fn apply(&mut self, entry: &Entry) -> Bytes {
///         if entry.payload.starts_with(b"back") {
///             self.given_back.push(self.next / 2);
///             return Bytes::new();
///         }
///         let ticket = self.given_back.pop().unwrap_or_else(|| { self.next += 1; self.next });
///         Bytes::copy_from_slice(&ticket.to_le_bytes())
///     }
/// }
///
/// impl Replicated for Tickets {
///     fn snapshot(&self) -> State {
///         // The bug: those that were given back are not in it.
///         State::clone_of(&Tickets { next: self.next, given_back: Vec::new() })
///     }
///     fn restored(state: &State) -> Result<Self, String> { state.to_value() }
///     fn digest(&self) -> u64 { self.next ^ (self.given_back.len() as u64) << 32 }
/// }
///
/// let found = Simulation::builder()
///     .machine(Tickets::default)
///     .workload(|_client: usize, random: &mut Random| {
///         Op::Write(if random.chance(0.4) { "back".into() } else { "take".into() })
///     })
///     .profile(Profile::Disk)
///     .seeds(0..100)
///     .run();
/// let failure = found.unwrap_err();
/// assert_eq!(failure.violation().invariant, "P1"); // A snapshot's state is not the one at its index.
/// let shrunk = failure.schedule().unwrap().shrink(2000, &mut |_| {});
/// assert!(shrunk.len() < 150, "{} steps", shrunk.len());
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Simulation;

impl Simulation {
    /// Returns a builder that defaults to 100 seeds of [`Profile::Everything`] and a built-in workload.
    pub fn builder() -> Builder {
        Builder {
            options: Options::new(0),
            seeds: 0..100,
            jobs: std::thread::available_parallelism().map_or(1, usize::from),
            machines: None,
            workload: None,
            custom: Custom::default(),
        }
    }
}

/// Configures and runs a [`Simulation`].
#[derive(Clone)]
#[must_use = "nothing runs before `run` is called"]
pub struct Builder {
    options: Options,
    seeds: Range<u64>,
    jobs: usize,
    /// State machine factories without and with sessions.
    machines: Option<(Machines, Machines)>,
    workload: Option<Arc<dyn Workload>>,
    custom: Custom,
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("options", &self.options)
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}

impl Builder {
    /// Sets the state machine. `new` must return the initial state, with nothing applied.
    pub fn machine<M: Replicated>(mut self, new: impl Fn() -> M + Clone + Send + Sync + 'static) -> Self {
        let plain = machines(new.clone());
        self.machines = Some((plain, machines(move || Sessions::new(new(), Service::SESSIONS))));
        self
    }

    /// Sets the workload that generates client operations. A closure can serve as one.
    pub fn workload(mut self, workload: impl Workload + 'static) -> Self {
        self.workload = Some(Arc::new(workload));
        self
    }

    /// Sets a checker for client replies. `new` is called once per run and may return a closure.
    pub fn checker<C: Checker + 'static>(mut self, new: impl Fn() -> C + Send + Sync + 'static) -> Self {
        self.custom.checker = Some(Arc::new(move || Box::new(new())));
        self
    }

    /// Enables or disables client sessions (dissertation 6.3). With sessions, clients retry unanswered
    /// commands, and each command is applied once. Drawn from the seed by default.
    pub fn sessions(mut self, sessions: bool) -> Self {
        self.custom.sessions = Some(sessions);
        self
    }

    /// Sets the fault profile.
    pub fn profile(mut self, profile: Profile) -> Self {
        self.options.profile = profile;
        self
    }

    /// Disables the given kinds of faults.
    pub fn without(mut self, kinds: impl IntoIterator<Item = Without>) -> Self {
        self.options.without.extend(kinds);
        self
    }

    /// Overrides the fault rates drawn from the seed.
    pub fn faults(mut self, faults: Faults) -> Self {
        self.options.faults = faults;
        self
    }

    /// Injects a scripted fault into every run at the given virtual time.
    pub fn at(mut self, time: Duration, strike: Strike) -> Self {
        let at = time.as_micros() as u64;
        self.options.planned.push(Planned { at, strike });
        self
    }

    /// Overrides the node configuration drawn from the seed, except for `id`, `seed` and `priority`.
    pub fn config(mut self, config: Config) -> Self {
        self.options.config = Some(config);
        self
    }

    /// Sets the initial number of nodes, clamped to 1 to 9.
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.options.nodes = Some(nodes.clamp(1, 9));
        self
    }

    /// Sets the length of each run's fault phase, in virtual time.
    pub fn duration(mut self, duration: Duration) -> Self {
        self.options.duration = Some(duration.as_micros() as u64);
        self
    }

    /// Sets the range of seeds to run.
    pub fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.seeds = seeds;
        self
    }

    /// Sets the number of threads. The default is one per core.
    pub fn jobs(mut self, jobs: usize) -> Self {
        self.jobs = jobs.max(1);
        self
    }

    /// Runs the seeds until one violates an invariant.
    ///
    /// # Errors
    /// Returns the violation with everything needed to reproduce it.
    pub fn run(self) -> Result<Summary, Box<Failure>> {
        let (options, custom) = (self.options.clone(), self.custom());
        let summary = run_seeds_with(self.seeds.clone(), &options, &custom, self.jobs, || true, |_| {});
        match summary.violation.clone() {
            None => Ok(summary),
            Some(violation) => {
                let options = Options { seed: violation.seed, ..options };
                Err(Box::new(Failure { violation, options, custom }))
            }
        }
    }

    /// Replays a schedule with this builder's state machine.
    #[must_use]
    pub fn replay(&self, schedule: &Schedule) -> Replayed {
        schedule.clone().with_custom(&self.custom()).replay(Trace::Off)
    }

    fn custom(&self) -> Custom {
        let mut custom = self.custom.clone();
        if self.machines.is_some() || self.workload.is_some() {
            let counters = Service::default();
            let (plain, with_sessions) =
                self.machines.clone().unwrap_or((counters.plain, counters.with_sessions));
            let workload = self.workload.clone().unwrap_or(counters.workload);
            let own =
                Service { name: "user", workload, plain, with_sessions, search: None, extensions: None };
            custom.service = Some(own);
        }
        custom
    }
}

/// A seed that violated an invariant.
pub struct Failure {
    violation: Violation,
    options: Options,
    custom: Custom,
}

impl Failure {
    /// Returns the violation.
    #[must_use]
    pub const fn violation(&self) -> &Violation {
        &self.violation
    }

    /// Returns the failing seed.
    #[must_use]
    pub const fn seed(&self) -> u64 {
        self.violation.seed
    }

    /// Reruns the seed and returns its trace, one line per event.
    #[must_use]
    pub fn trace(&self) -> Vec<String> {
        match run_observed(&self.options, &self.custom, Trace::Lines(Vec::new()), Vec::new()).1 {
            Trace::Lines(lines) => lines,
            Trace::Off | Trace::Print => Vec::new(),
        }
    }

    /// Reruns the seed and returns a schedule that can be saved, replayed and shrunk.
    ///
    /// Returns `None` if the failure does not recur, which means that the state machine or the workload is
    /// not deterministic.
    #[must_use]
    pub fn schedule(&self) -> Option<Schedule> {
        Schedule::record_with(&self.options, &self.custom)
    }

    /// Reruns the seed and returns its space-time diagram as a self-contained HTML page.
    #[must_use]
    pub fn page(&self) -> String {
        run_pictured_with(&self.options, &self.custom, MOST_EVENTS).1
    }

    /// Writes the schedule (`seed-N.jsonl`), trace (`seed-N.trace`) and diagram (`seed-N.html`) to `folder`.
    ///
    /// # Errors
    /// Fails if the folder or a file cannot be written.
    pub fn write(&self, folder: &Path) -> std::io::Result<()> {
        std::fs::create_dir_all(folder)?;
        let path = |kind: &str| folder.join(format!("seed-{}.{kind}", self.seed()));
        if let Some(schedule) = self.schedule() {
            schedule.write(std::io::BufWriter::new(std::fs::File::create(path("jsonl"))?))?;
        }
        std::fs::write(path("html"), self.page())?;
        std::fs::write(path("trace"), self.trace().join("\n"))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.violation, f)
    }
}

/// Same as `Display`, so that `unwrap` in a test prints a readable message.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
