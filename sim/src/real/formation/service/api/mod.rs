//! The `service` workload: draws calls from the whole public API of the `quorate` crate, and checks them against a model.
//!
//! Even seeds run in memory and odd ones on tables. The workloads `timers` and `tables` choose one of the two.
//!
//! | module | job |
//! | --- | --- |
//! | `command`, `rows`, `draw` | the commands, and how a seed draws them |
//! | `subject` | the service, in memory and on tables |
//! | `model`, `timers` | what each step must do |
//! | `writes`, `reads` | the clients, and what their calls must return |
//! | `tasks` | a subscriber, a leader task and a courier on each node |
//! | `clocks` | an operator who resets the clock |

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

use super::{
    super::{
        STATES_DAMAGED, STATES_LOST,
        buffers::Buffers,
        hosts::World,
        plan::{Plan, Trouble},
    },
    AppBuilder, Application,
    journal::Position,
};
use crate::{
    Options, Profile, Simulation,
    check::violation::Verdict,
    real::env::{Run, lock},
    rng::{Purpose, Rng},
    workload::Random,
};
use command::Command;
use draw::Menu;
use model::{Model, Moment};
use subject::{InMemory, OnTables, Subject};
use tasks::Tasks;

/// The size of the largest command, which is low so that a larger one is cheap to send.
const MAX_COMMAND_BYTES: usize = 64 << 10;

/// How long a sound cluster takes to get over the last fault, in µs.
const CONVALESCENCE: u64 = 500_000;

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
pub(super) struct Referee {
    pub(super) plan: Plan,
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

pub(in crate::real) fn workload(run: &Arc<Run>, options: &Options) -> Application {
    let referee = Arc::new(Referee::draw(run, options));
    for name in
        [writes::COUNTERS, reads::COUNTERS, tasks::COUNTERS, &[clocks::RESETS, STATES_LOST, STATES_DAMAGED]]
            .concat()
    {
        run.add_named(name, 0);
    }

    let builder = Simulation::builder();
    let application = match (referee.rules.has_tables, referee.plan.upgrades) {
        (false, false) => referee.equip(builder.app(InMemory::<1>::default)).application(),
        (true, false) => referee.equip(builder.tables::<OnTables<1>>()).application(),
        (false, true) => {
            let first = referee.equip(builder.app(InMemory::<1>::default));
            referee.equip(first.upgrade_to(InMemory::<2>::default)).application()
        }
        (true, true) => {
            let first = referee.equip(builder.tables::<OnTables<1>>());
            referee.equip(first.upgrade_to_tables::<OnTables<2>>()).application()
        }
    };
    Application { referee: Some(referee), ..application.expect("the builder is used correctly") }
}

impl Referee {
    fn draw(run: &Arc<Run>, options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Service);
        let has_tables = match options.workload.as_deref() {
            Some("timers") => false,
            Some("tables") => true,
            _ => !options.seed.is_multiple_of(2),
        };

        // In turns, so that a short campaign has the same mix as a long one.
        let sizes = [3, 3, 3, 5, 3, 3, 1, 3];
        let nodes = options.nodes.or(Some(sizes[(options.seed / 2) as usize % sizes.len()]));
        let options = Options { nodes, ..options.clone() };

        let mut plan = Plan::for_service(&options, rng.chance(0.3)).with_clock_faults(&options);
        if has_tables {
            plan = plan.with_tables(&options);
        } else if options.profile == Profile::Everything && rng.chance(0.2) {
            plan.troubles.extend([Trouble::FillDisks; 2]);
        }

        // A panic that loses its verdict in an upgrade needs an operator, which the `rollback` workload has.
        let mut menu = Menu::draw(rng);
        if plan.upgrades {
            menu.panics = 0.0;
        }

        // Everything waits for the verdict on a panic, and for the state to be rebuilt.
        let verdict = if menu.panics > 0.0 { 2 * plan.election_timeout.as_micros() as u64 } else { 0 };

        // A key's lifetime can be checked only against a time that is right.
        let forgets_keys = rng.chance(0.5) && !plan.clocks_jump;
        let rules = Rules {
            has_tables,
            fills_disks: plan.troubles.contains(&Trouble::FillDisks),
            has_wrong_time: plan.clocks_jump,
            key_lifetime: Duration::from_secs(if forgets_keys { 3 } else { 86_400 }),
            propose_timeout: Duration::from_secs(rng.pick(&[2, 10, 10])),
            slack: 150_000 + 20 * plan.latency + verdict,
            slack_per_failure: 150_000 + 20 * plan.latency,
        };
        run.note(|| format!("{rules:?} {menu:?}"));

        let model = Mutex::new(Model::new(rules));
        Self { plan, run: run.clone(), rules, menu, model, known: Mutex::default(), tasks: Mutex::default() }
    }

    /// Adds the model, the clients, the tasks and the final conditions to one release.
    fn equip<S: Subject>(self: &Arc<Self>, builder: AppBuilder<S>) -> AppBuilder<S> {
        let referee = self.clone();
        let builder = builder.model(Arc::new(move || Box::new(Follower::new(referee.clone()))));

        let builder = builder
            .client(self.routine(writes::client))
            .client(self.routine(writes::client))
            .client(self.routine(reads::client))
            .task(self.routine(tasks::subscriber))
            .task(self.routine(tasks::courier))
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
        let referee = self.clone();
        move |node, mut random| routine(referee.clone(), node, Rng::new(random.bits(), Purpose::Clients))
    }

    fn condition<S: Subject>(
        self: &Arc<Self>,
        holds: fn(&Self, &S::State) -> bool,
    ) -> impl Fn(&S::State) -> bool + use<S> {
        let referee = self.clone();
        move |state| holds(&referee, state)
    }

    // ---- the stages of a run ----

    pub(super) fn configure(&self, builder: Builder, buffers: Buffers) -> Builder {
        self.known().buffers = buffers;
        builder
            .remember_keys(self.rules.key_lifetime, u32::MAX)
            .propose_timeout(self.rules.propose_timeout)
            .max_command_bytes(MAX_COMMAND_BYTES)
    }

    /// Does what an operator does during the faults.
    pub(super) async fn operate(self: Arc<Self>, world: Arc<World>) {
        if self.plan.clocks_jump {
            clocks::jump_and_reset(&self, &world).await;
        }
    }

    /// From here on, calls must succeed and timers must be punctual.
    pub(super) fn settle(&self) {
        // A slow job may outlast the other faults.
        let last_fault = self.run.now().max(self.run.end_of_job_delays());
        self.model().sound_since = Some(last_fault + CONVALESCENCE);
    }

    pub(super) fn begin_jumps(&self) {
        self.model().sound_since = None;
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

/// Shows the steps of one replica to the model.
struct Follower {
    referee: Arc<Referee>,
    now: Mutex<Duration>,
    current: Mutex<Option<(Position, Command)>>,
}

impl Follower {
    fn new(referee: Arc<Referee>) -> Self {
        Self { referee, now: Mutex::default(), current: Mutex::default() }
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
        let true_time = self.referee.run.now();
        let moment = Moment { index: entry.index.0, term: entry.term.0, now: *lock(&self.now), true_time };

        let verdict = self.referee.model().begin(position, moment, &command, is_timer);
        self.referee.check(verdict);
        *lock(&self.current) = Some((position, command));
    }

    fn after(&self, effect: Effect<'_, S>) {
        let Some((position, command)) = lock(&self.current).take() else { return };
        let verdict = self.referee.model().end(position, &command, effect.reply, effect.events);
        self.referee.check(verdict);
    }
}
