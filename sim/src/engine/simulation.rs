//! The entry point for simulating a user's state machine.

use std::{fmt, marker::PhantomData, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::{Config, StateMachine};

use crate::{
    Counts, Failure, Faults, Options, Planned, Profile, Replayed, Schedule, Stack, Strike, Summary, Trace,
    Without,
    engine::runner::run_seeds_with,
    workload::{
        Checker, Machines, Op, Random, Replicated, Service, Sessions, Workload, custom::Custom, machines,
        user::UserMachine,
    },
};

const NO_WORKLOAD: &str = "the state machine has no workload: call `commands` or `workload` on the builder";

/// Simulates clusters that run your state machine and your commands under faults. For a service of the `quorate` crate,
/// start with `Builder::app`.
///
/// The simulator adds crashes, disk and network faults, and snapshots. It checks Raft's invariants, and
/// compares every replica with a reference that is never snapshotted. See [`Builder::state_machine`].
///
/// This test finds a bug in a state machine's snapshots:
///
/// ```
/// use bytes::Bytes;
/// use quorate_core::{Entry, Frozen, Sink, Source, StateError, StateMachine};
/// use quorate_sim::Simulation;
///
/// /// Issues numbered tickets, and reuses those that are returned.
/// #[derive(Clone, Default)]
/// struct Tickets { next: u64, returned: Vec<u64> }
///
/// impl StateMachine for Tickets {
///     type Command = Bytes;
///     type Reply = Bytes;
///     fn apply(&mut self, entry: &Entry) -> Bytes {
///         if entry.payload == "return" {
///             self.returned.push(self.next / 2);
///             return Bytes::new();
///         }
///         let ticket = self.returned.pop().unwrap_or_else(|| { self.next += 1; self.next });
///         ticket.to_string().into()
///     }
///     fn freeze(&self) -> Option<Box<dyn Frozen>> {
///         Some(Box::new(self.clone()))
///     }
///     fn restore(&mut self, state: &mut dyn Source) -> Result<(), StateError> {
///         let mut next = [0; 8];
///         state.read(&mut next)?;
///         *self = Tickets { next: u64::from_le_bytes(next), returned: Vec::new() };
///         Ok(())
///     }
/// }
///
/// impl Frozen for Tickets {
///     fn write(&self, out: &mut dyn Sink) -> Result<(), StateError> {
///         out.put(&self.next.to_le_bytes()) // The bug: `returned` is missing.
///     }
/// }
///
/// let failure = Simulation::builder()
///     .state_machine(Tickets::default)
///     .commands(|rng| if rng.chance(0.4) { "return" } else { "take" })
///     .run()
///     .unwrap_err();
/// assert!(failure.to_string().contains("freeze or restore loses part of the state"), "{failure}");
/// let shrunk = failure.schedule().unwrap().shrink(500, &mut |_| {});
/// assert!(shrunk.len() < 150, "{} steps", shrunk.len());
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Simulation;

impl Simulation {
    /// Returns a builder that defaults to 100 seeds of [`Profile::Everything`] and a built-in workload.
    pub fn builder() -> Builder {
        Builder {
            options: Options::new(0),
            seeds: None,
            jobs: std::thread::available_parallelism().map_or(1, usize::from),
            machines: None,
            user: None,
            workload: None,
            custom: Custom::default(),
            machine_type: PhantomData,
        }
    }
}

/// Configures and runs a [`Simulation`]. `M` is the type passed to [`Builder::state_machine`].
#[must_use = "nothing runs before `run` is called"]
pub struct Builder<M = ()> {
    options: Options,
    /// `None` for the default.
    seeds: Option<Range<u64>>,
    jobs: usize,
    /// Factories of a [`Replicated`] state machine, without and with sessions.
    machines: Option<(Machines, Machines)>,
    user: Option<UserMachine>,
    workload: Option<Arc<dyn Workload>>,
    custom: Custom,
    machine_type: PhantomData<fn() -> M>,
}

impl<M> Clone for Builder<M> {
    fn clone(&self) -> Self {
        self.retyped()
    }
}

impl<M> fmt::Debug for Builder<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("options", &self.options)
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}

#[cfg(feature = "embed")]
impl Builder {
    /// Simulates a [`Service`](quorate::service::Service) or [`App`](quorate::App) of the `quorate` crate, in its own
    /// types. `new` returns the initial state. See [`AppBuilder`](crate::AppBuilder).
    pub fn app<S>(self, new: impl Fn() -> S + Send + Sync + 'static) -> crate::AppBuilder<S>
    where
        S: quorate::service::Service<Command: fmt::Debug, Reply: fmt::Debug, Event: fmt::Debug> + fmt::Debug,
    {
        crate::AppBuilder::in_memory(new, self.app_settings())
    }

    /// Like [`Builder::app`], for a [`TableService`](quorate::tables::TableService) or
    /// [`TableApp`](quorate::tables::TableApp). Its tables are on the simulated disks.
    pub fn tables<S>(self) -> crate::AppBuilder<quorate::tables::Tables<S>>
    where
        S: quorate::tables::TableService<
                Command: fmt::Debug,
                Reply: fmt::Debug,
                Error: fmt::Debug,
                Event: fmt::Debug,
            >,
    {
        crate::AppBuilder::in_tables(self.app_settings())
    }

    fn app_settings(self) -> crate::real::AppSettings {
        let is_mixed = self.has_machine()
            || self.workload.is_some()
            || self.custom.checker.is_some()
            || self.options.config.is_some();
        let mistake = is_mixed
            .then_some("`app` cannot follow `machine`, `commands`, `workload`, `checker` or `config`");
        crate::real::AppSettings { options: self.options, seeds: self.seeds, jobs: self.jobs, mistake }
    }
}

impl<M: StateMachine> Builder<M> {
    /// Also compares replicas with `==`, and shows a diff of their `Debug` output.
    ///
    /// This finds a divergence before any reply shows it, and a `state_hash` that omits part of the state.
    /// Both sides are flushed and tidy when compared. `==` must ignore whatever may differ between correct
    /// replicas, such as caches and file names.
    pub fn compare_states(mut self) -> Self
    where
        M: PartialEq + fmt::Debug,
    {
        self.user = self.user.map(UserMachine::compared::<M>);
        self
    }

    /// Sets how a state machine with its own storage restarts after a crash.
    ///
    /// `reopen` must discard what is not durable, and open the same storage again. The log then resumes after
    /// [`StateMachine::applied`]. By default, and with sessions, a node restarts with a new state machine and
    /// rebuilds it from a snapshot and the log.
    pub fn reopen(mut self, reopen: impl Fn(M) -> M + Send + Sync + 'static) -> Self {
        self.user = self.user.map(|user| user.reopened(reopen));
        self
    }
}

impl<M> Builder<M> {
    /// Sets the state machine. Each call of `new` must return an independent instance with nothing applied.
    ///
    /// The simulator calls every method as a driver may: `apply_unheard` where no proposer waits, `flush` and
    /// `tidy` at varying points, `freeze` with more commands before the write, and `restore` on both new and
    /// lagging instances. It compares replies and `state_hash` with a reference that is never snapshotted. A
    /// failure names the faulty method. Without a hash or [`compare_states`](Builder::compare_states), the
    /// replies must reveal the state.
    ///
    /// [`commands`](Builder::commands) or [`workload`](Builder::workload) is required. Reads return no bytes.
    pub fn state_machine<S: StateMachine>(self, new: impl Fn() -> S + Send + Sync + 'static) -> Builder<S> {
        Builder { machines: None, user: Some(UserMachine::new(new)), ..self.retyped() }
    }

    /// Sets a state machine that answers queries through [`Replicated`]. `new` must return the initial state.
    ///
    /// Its snapshots go through [`Replicated`] too, so `freeze`, `restore` and `apply_unheard` are not tested.
    /// Use [`state_machine`](Builder::state_machine) for those.
    pub fn machine<R: Replicated>(mut self, new: impl Fn() -> R + Clone + Send + Sync + 'static) -> Self {
        let plain = machines(new.clone());
        self.machines = Some((plain, machines(move || Sessions::new(new(), Service::SESSIONS))));
        self.user = None;
        self
    }

    /// Sets a workload of commands only. `next` must depend only on its argument.
    pub fn commands<C: Into<Bytes>>(self, next: impl Fn(&mut Random) -> C + Send + Sync + 'static) -> Self {
        self.workload(move |_client: usize, rng: &mut Random| Op::Write(next(rng).into()))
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
    /// commands, and each command is applied once. The default is off with
    /// [`state_machine`](Builder::state_machine), and otherwise drawn from the seed.
    pub fn sessions(mut self, sessions: bool) -> Self {
        self.custom.sessions = Some(sessions);
        self
    }

    /// Chooses between models of the driver and the store, which is the default, and the code that ships.
    ///
    /// [`Stack::Real`] supports neither [`faults`](Builder::faults), [`at`](Builder::at) nor
    /// [`fuzz`](Builder::fuzz). Its failures have a seed and a trace, but no schedule or diagram.
    pub fn stack(mut self, stack: Stack) -> Self {
        self.custom.stack = stack;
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
        self.seeds = Some(seeds);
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
    /// Returns the violation with everything needed to reproduce it, or `setup` if
    /// [`state_machine`](Builder::state_machine) was given no workload. With [`machine`](Builder::machine),
    /// that prints a warning instead.
    pub fn run(self) -> Result<Summary, Box<Failure>> {
        if self.lacks_workload() {
            if self.user.is_some() {
                return Err(Failure::refused(NO_WORKLOAD));
            }
            eprintln!("warning: {NO_WORKLOAD}; it gets the commands of the built-in `counter` workload");
        }
        self.custom.stack.check(&self.options).map_err(|why| Failure::refused(&why.to_string()))?;
        let (options, custom) = (self.options.clone(), self.custom());
        let summary =
            run_seeds_with(self.seeds.unwrap_or(0..100), &options, &custom, self.jobs, || true, |_| {});
        match summary.violation.clone() {
            None => Ok(summary),
            Some(violation) => Err(Failure::seeded(violation, options, custom)),
        }
    }

    /// Runs the state machine and workload on one schedule drawn from arbitrary `bytes`, and checks every
    /// invariant after every step. Call it from a fuzz target or a property test.
    ///
    /// The bytes choose the cluster, the commands and the faults, so the builder's other settings have no
    /// effect, and there are no sessions. The run ends when the bytes do, without a liveness check or
    /// [`Checker::after`]. With a checker, all operations belong to client 0.
    ///
    /// # Errors
    /// Returns the violation, whose [schedule](Failure::schedule) can be shrunk and replayed, or `setup` if a
    /// state machine was given no workload.
    pub fn fuzz(&self, bytes: &[u8]) -> Result<Counts, Box<Failure>> {
        if self.lacks_workload() {
            return Err(Failure::refused(NO_WORKLOAD));
        }
        if self.custom.stack != Stack::Model {
            return Err(Failure::refused("only the model stack can be fuzzed: remove the call of `stack`"));
        }
        Schedule::draw_with(bytes, self.custom()).map_err(Failure::drawn)
    }

    /// Replays a schedule with this builder's state machine.
    #[must_use]
    pub fn replay(&self, schedule: &Schedule) -> Replayed {
        schedule.clone().with_custom(&self.custom()).replay(Trace::Off)
    }

    const fn has_machine(&self) -> bool {
        self.machines.is_some() || self.user.is_some()
    }

    const fn lacks_workload(&self) -> bool {
        self.has_machine() && self.workload.is_none()
    }

    fn custom(&self) -> Custom {
        let mut custom = self.custom.clone();
        if self.has_machine() || self.workload.is_some() {
            let counters = Service::default();
            let (plain, with_sessions) =
                self.machines.clone().unwrap_or((counters.plain, counters.with_sessions));
            custom.service = Some(Service {
                name: Service::USER,
                workload: self.workload.clone().unwrap_or(counters.workload),
                plain,
                with_sessions,
                search: None,
                extensions: None,
                user: self.user.clone(),
            });
        }
        custom
    }

    /// Returns a copy for another type of state machine.
    fn retyped<S>(&self) -> Builder<S> {
        Builder {
            options: self.options.clone(),
            seeds: self.seeds.clone(),
            jobs: self.jobs,
            machines: self.machines.clone(),
            user: self.user.clone(),
            workload: self.workload.clone(),
            custom: self.custom.clone(),
            machine_type: PhantomData,
        }
    }
}
