//! The `service` workload: draws calls from the whole public API of the `quorate` crate, and checks them against a model.
//!
//! Even seeds run in memory and odd ones on tables. The workloads `timers` and `tables` choose one of the two.
//!
//! A [`command`] is a list of operations on [`rows`], timers, events and the outbox, and each seed [draws](draw) its own
//! mix of them. [`subject`] is the service that applies them. The [`model`], with its [`timers`], follows the steps in the
//! order of the log, and says what each must do.
//!
//! The clients in [`writes`] and [`reads`], and the [`tasks`] on each node, compare what their calls return with the model.
//! In some runs, an operator also resets the [`clocks`].

mod clocks;
mod command;
mod draw;
mod model;
mod reads;
mod rows;
mod subject;
mod tasks;
mod timers;
mod writes;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use quorate::{
    Builder, Node, NodeId,
    simulation::{Cause, Effect, Inputs, Observer},
};
use quorate_core::LogId;
use quorate_runtime_tokio::BoxFuture;

use command::Command;

use crate::{
    Options, Profile, Simulation, Trace,
    check::violation::Verdict,
    real::{
        checks::journal::Position,
        env::{Run, Traced, lock},
        nodes::{
            buffers::Buffers, faults::HostFault, host::STATES_LOST, plan::Plan, state_dir::STATES_DAMAGED,
            world::World,
        },
        user::{self, AppBuilder, Application, BuiltIn},
    },
    rng::{Purpose, Rng},
    workload::Random,
};
use draw::Menu;
use model::{Model, Moment};
use subject::{InMemory, OnTables, Subject};
use tasks::Tasks;

/// The size of the largest command, which is low so that a larger one is cheap to send.
const MAX_COMMAND_BYTES: usize = 64 << 10;

/// How long a sound cluster takes to get over the last fault, in µs.
const SETTLING_TIME: u64 = 500_000;

/// What a seed has chosen, as far as the checks depend on it.
#[derive(Clone, Copy, Debug)]
struct Rules {
    has_tables: bool,
    fills_disks: bool,
    /// Most wall clocks are wrong at some point of the run.
    has_wrong_time: bool,
    key_lifetime: Duration,
    propose_timeout: Duration,
    /// The time of a commit or two in a sound cluster, in µs.
    slack: u64,
    /// How long one timer that fails holds up the next, in µs.
    slack_per_failure: u64,
}

/// Holds the model, and everything else that the clients and tasks of a run share.
struct Oracle {
    plan: Plan,
    /// Whether the hosts move to the second release.
    upgrades: bool,
    run: Arc<Run>,
    rules: Rules,
    menu: Menu,
    model: Mutex<Model>,
    known: Mutex<Known>,
    tasks: Mutex<Tasks>,
}

/// What the clients know.
#[derive(Default)]
struct Known {
    buffers: Buffers,
    /// The highest counters that each node has acknowledged.
    acknowledged: BTreeMap<NodeId, command::Counters>,
    /// The commands that have been sent with a key.
    keyed: Vec<Command>,
}

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    if options.seed.is_multiple_of(2) { run_in_memory(options, trace) } else { run_on_tables(options, trace) }
}

pub(crate) fn run_in_memory(options: &Options, trace: Trace) -> Traced {
    user::run(options, trace, |run| application(run, options, false))
}

pub(crate) fn run_on_tables(options: &Options, trace: Trace) -> Traced {
    user::run(options, trace, |run| application(run, options, true))
}

fn application(run: &Arc<Run>, options: &Options, has_tables: bool) -> Application {
    let oracle = Arc::new(Oracle::draw(run, options, has_tables));
    run.declare(&[writes::COUNTERS, reads::COUNTERS, tasks::COUNTERS].concat());
    run.declare(&[clocks::RESETS, STATES_LOST, STATES_DAMAGED]);

    let builder = Simulation::builder();
    let application = match (oracle.rules.has_tables, oracle.upgrades) {
        (false, false) => oracle.equip(builder.app(InMemory::<1>::default)).application(),
        (true, false) => oracle.equip(builder.tables::<OnTables<1>>()).application(),
        (false, true) => {
            let first = oracle.equip(builder.app(InMemory::<1>::default));
            oracle.equip(first.upgrade_to(InMemory::<2>::default)).application()
        }
        (true, true) => {
            let first = oracle.equip(builder.tables::<OnTables<1>>());
            oracle.equip(first.upgrade_to_tables::<OnTables<2>>()).application()
        }
    };
    application.expect("the builder is used correctly").with_built_in(oracle)
}

impl Oracle {
    fn draw(run: &Arc<Run>, options: &Options, has_tables: bool) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Service);

        // In turns, so that a short campaign has the same mix as a long one.
        let sizes = [3, 3, 3, 5, 3, 3, 1, 3];
        let nodes = options.nodes.or(Some(sizes[(options.seed / 2) as usize % sizes.len()]));
        let options = Options { nodes, ..options.clone() };

        let upgrades = rng.chance(0.3);
        let mut plan = Plan::for_service(&options);
        let clocks_jump = clocks::draw_faults(&mut plan, &options);
        if has_tables {
            plan = plan.with_tables(&options);
        } else if options.profile == Profile::Everything && rng.chance(0.2) {
            plan.host_faults.extend([HostFault::FillDisks; 2]);
        }

        // A panic that loses its verdict in an upgrade needs an operator, which the `rollback` workload has.
        let mut menu = Menu::draw(rng);
        if upgrades {
            menu.panics = 0.0;
        }

        // Everything waits for the verdict on a panic, and for the state to be rebuilt.
        let verdict = if menu.panics > 0.0 { 2 * plan.election_timeout.as_micros() as u64 } else { 0 };

        // A key's lifetime can be checked only against a time that is right.
        let forgets_keys = rng.chance(0.5) && !clocks_jump;
        let rules = Rules {
            has_tables,
            fills_disks: plan.host_faults.contains(&HostFault::FillDisks),
            has_wrong_time: clocks_jump,
            key_lifetime: Duration::from_secs(if forgets_keys { 3 } else { 86_400 }),
            propose_timeout: Duration::from_secs(rng.pick(&[2, 10, 10])),
            slack: 150_000 + 20 * plan.latency + verdict,
            slack_per_failure: 150_000 + 20 * plan.latency,
        };
        run.note(|| format!("{rules:?} {menu:?}"));

        let model = Mutex::new(Model::new(rules));
        Self {
            plan,
            upgrades,
            run: run.clone(),
            rules,
            menu,
            model,
            known: Mutex::default(),
            tasks: Mutex::default(),
        }
    }

    /// Adds the model, the clients, the tasks and the final conditions to one release.
    fn equip<S: Subject>(self: &Arc<Self>, builder: AppBuilder<S>) -> AppBuilder<S> {
        let oracle = self.clone();
        let builder = builder.model(Arc::new(move || Box::new(Follower::new(oracle.clone()))));

        let builder = builder
            .client(self.routine(writes::client))
            .client(self.routine(writes::client))
            .client(self.routine(reads::client))
            .task(self.routine(tasks::subscriber))
            .task(self.routine(tasks::deliverer))
            .leader_task(self.routine(tasks::leader));

        builder
            .eventually(
                "every timer that is due fires",
                self.condition::<S>(|it, _| it.model().timers().are_all_distant()),
            )
            .eventually("the tasks keep up", self.condition::<S>(|it, _| it.have_tasks_caught_up()))
            .finally("every timer fires", self.condition::<S>(|it, _| it.model().timers().is_empty()))
            .finally("the tasks keep up", self.condition::<S>(|it, _| it.have_tasks_caught_up()))
            .finally("the state is that of the model", self.condition::<S>(reads::is_final_state::<S>))
    }

    fn routine<S: Subject, F>(
        self: &Arc<Self>,
        routine: fn(Arc<Self>, Node<S>, Rng) -> F,
    ) -> impl Fn(Node<S>, Random) -> F + use<S, F> {
        let oracle = self.clone();
        move |node, mut random| routine(oracle.clone(), node, Rng::new(random.bits(), Purpose::Clients))
    }

    fn condition<S: Subject>(
        self: &Arc<Self>,
        holds: fn(&Self, &S::State) -> bool,
    ) -> impl Fn(&S::State) -> bool + use<S> {
        let oracle = self.clone();
        move |state| holds(&oracle, state)
    }

    // ---- for the clients and the tasks ----

    fn model(&self) -> MutexGuard<'_, Model> {
        lock(&self.model)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        lock(&self.known)
    }

    /// Returns whether there has been no fault since `time`.
    fn is_sound_since(&self, time: u64) -> bool {
        self.model().sound_since.is_some_and(|since| since <= time)
    }

    fn check(&self, verdict: Verdict) {
        self.run.check(verdict);
    }

    fn require(&self, invariant: &'static str, holds: bool, what: impl FnOnce() -> String) {
        if !holds {
            self.run.fail(invariant, what());
        }
    }
}

impl BuiltIn for Oracle {
    fn plan(&self) -> Plan {
        self.plan.clone()
    }

    fn configure(&self, builder: Builder, buffers: Buffers) -> Builder {
        self.known().buffers = buffers;
        builder
            .remember_keys(self.rules.key_lifetime, u32::MAX)
            .propose_timeout(self.rules.propose_timeout)
            .max_command_bytes(MAX_COMMAND_BYTES)
    }

    fn operate(self: Arc<Self>, world: Arc<World>) -> BoxFuture<()> {
        Box::pin(async move {
            if self.rules.has_wrong_time {
                clocks::jump_and_reset(&self, &world).await;
            }
        })
    }

    /// From here on, calls must succeed and timers must be punctual.
    fn settle(&self) {
        // A slow job may outlast the other faults.
        let last_fault = self.run.now().max(self.run.end_of_job_delays());
        self.model().sound_since = Some(last_fault + SETTLING_TIME);
    }

    fn begin_jumps(&self) {
        self.model().sound_since = None;
    }
}

/// Shows the steps of one replica to the model.
struct Follower {
    oracle: Arc<Oracle>,
    now: Mutex<Duration>,
    current: Mutex<Option<(Position, Command)>>,
}

impl Follower {
    fn new(oracle: Arc<Oracle>) -> Self {
        Self { oracle, now: Mutex::default(), current: Mutex::default() }
    }
}

impl<S: Subject> Observer<S> for Follower {
    fn inputs(&self, inputs: Inputs<'_, S>) {
        *lock(&self.now) = inputs.now;
    }

    fn before(&self, entry: LogId, number: usize, cause: Cause<'_, S>) {
        let is_timer = matches!(cause, Cause::Timer(_));
        let command = match cause {
            Cause::Command(command) | Cause::Timer(command) => command.clone(),
            Cause::Migration(_) => Command::migration(),
        };
        let position = (entry.index.0, number);
        let true_time = self.oracle.run.now();
        let moment = Moment { index: entry.index.0, term: entry.term.0, now: *lock(&self.now), true_time };

        let verdict = self.oracle.model().begin(position, moment, &command, is_timer);
        self.oracle.check(verdict);
        *lock(&self.current) = Some((position, command));
    }

    fn after(&self, effect: Effect<'_, S>) {
        let Some((position, command)) = lock(&self.current).take() else { return };
        let verdict = self.oracle.model().end(position, &command, effect.reply, effect.events);
        self.oracle.check(verdict);
    }
}
