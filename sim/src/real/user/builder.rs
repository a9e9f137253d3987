//! [`AppBuilder`]: configures the simulation of a service.

use std::{
    fmt::{self, Debug},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use quorate::{
    Node, Typed,
    service::Service,
    simulation,
    tables::{TableService, Tables},
};

use super::{
    Application,
    fuzz::fuzz,
    program::{AnyProgram, Client, Condition, NewModel, Program, Routine, while_leader},
    shrink,
    storage::{InMemory, InTables},
};
use crate::{
    Counts, Failure, Options, Profile, Stack, Summary, Without,
    engine::runner::run_seeds_with,
    real::checks::journal::COMMANDS,
    workload::{Random, custom::Custom},
};

const DEFAULT_SEEDS: Range<u64> = 0..20;

/// A run's faults and clients are drawn in advance.
const MAX_DURATION: Duration = Duration::from_secs(86_400);

/// Simulates a service of the `quorate` crate, with your own async code on real [`Node`]s. Get it from
/// [`Builder::app`](crate::Builder::app), or from [`Builder::tables`](crate::Builder::tables), whose conditions see a
/// [`View`](quorate::tables::View).
///
/// ```
/// # use serde::{Deserialize, Serialize};
/// #[derive(Clone, Default, Debug, Serialize, Deserialize)]
/// struct Stock {
///     items: i64,
/// }
///
/// impl quorate::App for Stock {
///     type Command = i64;
///     type Reply = ();
///
///     fn apply(&mut self, change: i64) {
///         self.items += change;
///     }
/// }
///
/// let failure = quorate_sim::Simulation::builder()
///     .app(Stock::default)
///     .invariant("the stock is never negative", |stock| stock.items >= 0)
///     .client(|node, _rng| async move {
///         // The bug: another client can take the last item after this read.
///         let items = node.read(|stock| stock.items).await?;
///         node.propose(if items > 0 { -1 } else { 1 }).await
///     })
///     .run()
///     .unwrap_err();
/// assert!(failure.to_string().contains("the stock is never negative"), "{failure}");
/// ```
///
/// Each seed forms a cluster of the code that ships, on simulated disks and connections in virtual time. For 15 s it
/// injects partitions, crashes, slow and failing disks, lost data directories and a wrong wall clock. Tables are also
/// deleted, rolled back and damaged. Clients come in bursts and are cancelled, background jobs are slow, snapshots are
/// frequent and buffers tiny, including [that of events](quorate::Builder::event_buffer). Then the cluster must recover.
/// In the end, time [jumps ahead](AppBuilder::finally), so that distant timers fire.
///
/// A failure is shrunk to the faults and clients that it needs. Its message has them on a timeline, which
/// [`Failure::write`] also draws. [`outside`](crate::outside) holds what a test keeps outside the cluster.
///
/// | Failure | Cause |
/// | --- | --- |
/// | `invariant`, `eventually`, `finally` | One of your conditions does not hold |
/// | `client` | A client, a task or a [delivery](Node::deliver) panicked, or returned an error that no fault explains |
/// | `determinism` | One command leads to different states, timers, replies or events on two replicas |
/// | `version` | Two releases have different states or timers before the switch |
/// | `encoding` | The state or a scheduled command would not survive serialization |
/// | `panic` | `apply`, `migrate` or a condition panicked. A real node would [recover](quorate::App#panics) |
/// | `replica` | quorate has given two replicas different inputs for one step, which is no fault of your `apply` |
///
/// A seed repeats exactly if your code takes time from `tokio::time` and random numbers from its generator, does no
/// I/O, and uses `biased;` in every `select!`. Seeds run in parallel, so closures must not share mutable state. A panic
/// in a task that your code spawns is noticed only if it awaits the task. Virtual time passes only while all tasks wait,
/// so a loop that polls must sleep.
///
/// States are compared by their `state_hash`, or if that is `None`, by their contents in any order. Replies are compared by
/// their serialized contents. Events need not be serializable, so they are compared by their `Debug` output, in which
/// only the order between braces is ignored.
#[must_use = "nothing runs before `run` or `fuzz` is called"]
pub struct AppBuilder<S: Typed> {
    program: Program<S>,
    /// The release before [`AppBuilder::upgrade_to`].
    previous: Option<Arc<dyn AnyProgram>>,
    /// Its conditions, which apply unless this release has its own.
    inherited_invariants: Vec<Condition<S>>,
    inherited_outcomes: Vec<Condition<S>>,
    inherited_final_outcomes: Vec<Condition<S>>,
    settings: Settings,
}

/// What does not depend on the service's types.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) options: Options,
    pub(crate) seeds: Option<Range<u64>>,
    pub(crate) jobs: usize,
    pub(crate) mistake: Option<&'static str>,
}

impl<S: Service<Command: Debug, Reply: Debug, Event: Debug> + Debug> AppBuilder<S> {
    pub(crate) fn in_memory(new: impl Fn() -> S + Send + Sync + 'static, settings: Settings) -> Self {
        Self::new(Program::new(InMemory(new)), settings)
    }

    /// Adds a second release. After a third of the faults, nodes are upgraded to it and rolled back at random, and in
    /// the end all run it. Until the cluster switches, both releases must compute the same states.
    ///
    /// The clients and tasks that were added so far run only on nodes of the first release, so add those of the second
    /// after this call. The earlier conditions also apply to each of its states that can be decoded as the first
    /// release's type, unless you add new conditions of the same kind.
    pub fn upgrade_to<T>(self, new: impl Fn() -> T + Send + Sync + 'static) -> AppBuilder<T>
    where
        T: Service<Command: Debug, Reply: Debug, Event: Debug> + Debug,
    {
        self.followed_by(Program::new(InMemory(new)), inherit::<S, T>)
    }
}

impl<S: TableService<Command: Debug, Reply: Debug, Error: Debug, Event: Debug>> AppBuilder<Tables<S>> {
    pub(crate) fn in_tables(settings: Settings) -> Self {
        Self::new(Program::new(InTables), settings)
    }

    /// Like [`AppBuilder::upgrade_to`], for tables.
    pub fn upgrade_to_tables<T>(self) -> AppBuilder<Tables<T>>
    where
        T: TableService<Command: Debug, Reply: Debug, Error: Debug, Event: Debug>,
    {
        self.followed_by(Program::new(InTables), Clone::clone)
    }
}

impl<S: Typed<Command: Debug, Reply: Debug, Event: Debug, State: Debug>> AppBuilder<S> {
    const fn new(program: Program<S>, settings: Settings) -> Self {
        Self {
            program,
            previous: None,
            inherited_invariants: Vec::new(),
            inherited_outcomes: Vec::new(),
            inherited_final_outcomes: Vec::new(),
            settings,
        }
    }

    fn followed_by<T: Typed>(
        self,
        next: Program<T>,
        inherit: fn(&Condition<S>) -> Condition<T>,
    ) -> AppBuilder<T> {
        let Self { program, previous, mut settings, .. } = self;
        let is_downgrade = simulation::version::<T>() < simulation::version::<S>();
        settings.mistake = settings
            .mistake
            .or(previous.map(|_| "`upgrade_to` was called twice: simulate each upgrade on its own"))
            .or(is_downgrade.then_some("the release of `upgrade_to` has a lower `VERSION` than the first"));
        AppBuilder {
            program: next,
            inherited_invariants: program.invariants.iter().map(inherit).collect(),
            inherited_outcomes: program.outcomes.iter().map(inherit).collect(),
            inherited_final_outcomes: program.final_outcomes.iter().map(inherit).collect(),
            previous: Some(Arc::new(program)),
            settings,
        }
    }

    /// Adds a condition that must hold on every replica after every command, timer and migration. A follower may be behind
    /// what clients have been told, so compare the state with [`outside`](crate::outside) in `eventually` or `finally`.
    pub fn invariant(
        mut self,
        name: impl Into<String>,
        holds: impl Fn(&S::State) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.program.invariants.push((name.into(), Arc::new(holds)));
        self
    }

    /// Adds a condition that must come to hold within two minutes after the faults and the clients have stopped. For
    /// one that waits for a later timer, use [`finally`](AppBuilder::finally).
    pub fn eventually(
        mut self,
        name: impl Into<String>,
        holds: impl Fn(&S::State) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.program.outcomes.push((name.into(), Arc::new(holds)));
        self
    }

    /// Like [`eventually`](AppBuilder::eventually), but checked after the jump in time that ends each run. That lasts
    /// until the last timer is due, and at least ten minutes. If timers set further ones, there are three jumps, or up to
    /// 30 while a condition is not met. Together they are at most 600 days long.
    pub fn finally(
        mut self,
        name: impl Into<String>,
        holds: impl Fn(&S::State) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.program.final_outcomes.push((name.into(), Arc::new(holds)));
        self
    }

    /// Adds a kind of client, which makes one request or a few, and returns. Check replies with `assert!`, and pass
    /// errors on with `?`.
    ///
    /// Clients start on random nodes, some of them dozens at once. One may be dropped at any `await`: when its node
    /// crashes, or as if its caller had hung up. Those that still run 2 s after the last has started are dropped too, so
    /// require progress with [`eventually`](AppBuilder::eventually).
    ///
    /// Each call adds a kind, which a timeline numbers from 1. [`Random`] is in the module `quorate_sim::workload`.
    pub fn client<F>(mut self, client: impl Fn(Node<S>, Random) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = quorate::Result<()>> + Send + 'static,
    {
        self.program.clients.push(Client::new(routine(client), false));
        self
    }

    /// Like [`client`](AppBuilder::client), for a caller that repeats its request until it has an answer, as one behind
    /// a load balancer does.
    ///
    /// If the client is dropped or gets a transient error, it runs again on a random node **with the same random
    /// numbers**. Now and then it also does after a success, as if the answer was lost. So it must draw an
    /// [idempotency key](Node::propose_once) and its whole request from those numbers.
    pub fn retrying_client<F>(mut self, client: impl Fn(Node<S>, Random) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = quorate::Result<()>> + Send + 'static,
    {
        self.program.clients.push(Client::new(routine(client), true));
        self
    }

    /// Adds a task that runs on every node from each of its starts, such as a subscriber. It starts again if it returns
    /// an error that a fault explains, and after a jump in time.
    pub fn task<F>(mut self, task: impl Fn(Node<S>, Random) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = quorate::Result<()>> + Send + 'static,
    {
        self.program.tasks.push(routine(task));
        self
    }

    /// Adds a task that every node runs [while it leads](Node::while_leader), with a fenced handle.
    pub fn leader_task<F>(self, task: impl Fn(Node<S>, Random) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = quorate::Result<()>> + Send + 'static,
    {
        let task = routine(task);
        self.task(move |node, rng| while_leader(node, task.clone(), rng))
    }

    /// Adds a client that proposes one command from `next`. [`fuzz`](AppBuilder::fuzz) takes its commands from here.
    pub fn commands(mut self, next: impl Fn(&mut Random) -> S::Command + Send + Sync + 'static) -> Self
    where
        S::Command: Send,
        S::Reply: Send,
    {
        let next = Arc::new(next);
        self.program.commands.push(next.clone());
        self.client(move |node, mut rng| {
            let command = next(&mut rng);
            async move { node.propose(command).await.map(drop) }
        })
    }

    /// Sets the range of seeds to run. The default, `0..20`, suits an unoptimized build. With `--release`, run
    /// hundreds.
    pub fn seeds(mut self, seeds: Range<u64>) -> Self {
        self.settings.seeds = Some(seeds);
        self
    }

    /// Sets the length of each run's fault phase, in virtual time, clamped to a day. The default is 15 s.
    pub fn duration(mut self, duration: Duration) -> Self {
        self.settings.options.duration = Some(duration.min(MAX_DURATION).as_micros() as u64);
        self
    }

    /// Sets the number of nodes, clamped to 1 to 9. The default is 3.
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.settings.options.nodes = Some(nodes.clamp(1, 9));
        self
    }

    /// Sets the fault profile.
    pub fn profile(mut self, profile: Profile) -> Self {
        self.settings.options.profile = profile;
        self
    }

    /// Disables the given kinds of faults.
    pub fn without(mut self, kinds: impl IntoIterator<Item = Without>) -> Self {
        self.settings.options.without.extend(kinds);
        self
    }

    /// Sets the number of threads. The default is one per core.
    pub fn jobs(mut self, jobs: usize) -> Self {
        self.settings.jobs = jobs.max(1);
        self
    }

    /// Runs the seeds until one fails.
    ///
    /// # Errors
    /// Returns the shrunk failure, whose [trace](Failure::trace) also has the nodes' log messages, or `setup` if there is
    /// nothing to run.
    pub fn run(self) -> Result<Summary, Box<Failure>> {
        let application = self.application()?;
        if !application.first.has_clients_or_tasks() {
            return Err(Failure::refused(
                "the service has no workload: call `client` or `commands` after `app`",
            ));
        }
        let seeds = self.settings.seeds.clone().unwrap_or(DEFAULT_SEEDS);
        if seeds.is_empty() {
            return Err(Failure::refused("the range of seeds is empty"));
        }
        Stack::Real.check(&self.settings.options).map_err(|why| Failure::refused(&why.to_string()))?;
        let custom =
            Custom { stack: Stack::Real, application: Some(application.clone()), ..Custom::default() };
        let summary =
            run_seeds_with(seeds, &self.settings.options, &custom, self.settings.jobs, || true, |_| {});
        match summary.violation.clone() {
            None if !summary.counts.iter().any(|(name, count)| name == COMMANDS && count > 0) => {
                Err(Failure::refused(
                    "no command was applied in any run: check that a client proposes one, and the errors that it gets",
                ))
            }
            None => Ok(summary),
            Some(violation) => Err(shrink::explain(violation, &self.settings.options, &application)),
        }
    }

    /// Applies [commands](AppBuilder::commands) that arbitrary `bytes` choose to two replicas, and checks the
    /// invariants after each. Each draw of a command takes bytes of its own. The bytes also let time pass, restart a
    /// replica from a snapshot, and upgrade. There is no cluster, so clients, tasks, `eventually` and `finally` do not
    /// run. Call it from a fuzz target or a property test.
    ///
    /// # Errors
    /// Returns the failure, whose [trace](Failure::trace) has every step, or `setup` if there are no commands.
    pub fn fuzz(&self, bytes: &[u8]) -> Result<Counts, Box<Failure>> {
        let application = self.application()?;
        if !application.first.has_commands() {
            return Err(Failure::refused("clients cannot be fuzzed: call `commands` after `app`"));
        }
        fuzz(&application, bytes)
    }

    /// Adds an observer to each replica.
    pub(in crate::real) fn model(mut self, new: NewModel<S>) -> Self {
        self.program.model = Some(new);
        self
    }

    pub(in crate::real) fn application(&self) -> Result<Application, Box<Failure>> {
        if let Some(mistake) = self.settings.mistake {
            return Err(Failure::refused(mistake));
        }
        let mut last = self.program.clone();
        if last.invariants.is_empty() {
            last.invariants.clone_from(&self.inherited_invariants);
        }
        if last.outcomes.is_empty() {
            last.outcomes.clone_from(&self.inherited_outcomes);
        }
        if last.final_outcomes.is_empty() {
            last.final_outcomes.clone_from(&self.inherited_final_outcomes);
        }

        let last: Arc<dyn AnyProgram> = Arc::new(last);
        let (first, second) = match self.previous.clone() {
            Some(first) => (first, Some(last)),
            None => (last, None),
        };
        Ok(Application { first, second, script: None, built_in: None })
    }
}

/// Turns a condition on the first release's state into one on the second's.
fn inherit<S: Service, T: Service>((name, holds): &Condition<S>) -> Condition<T> {
    let holds = holds.clone();
    let as_first = |state: &T| quorate::decode::<S>(&quorate::encode(state).ok()?).ok();
    (name.clone(), Arc::new(move |state| as_first(state).is_none_or(|state| holds(&state))))
}

fn routine<S: Typed, F>(routine: impl Fn(Node<S>, Random) -> F + Send + Sync + 'static) -> Routine<S>
where
    F: Future<Output = quorate::Result<()>> + Send + 'static,
{
    Arc::new(move |node, rng| Box::pin(routine(node, rng)))
}

impl<S: Typed> Clone for AppBuilder<S> {
    fn clone(&self) -> Self {
        Self {
            program: self.program.clone(),
            previous: self.previous.clone(),
            inherited_invariants: self.inherited_invariants.clone(),
            inherited_outcomes: self.inherited_outcomes.clone(),
            inherited_final_outcomes: self.inherited_final_outcomes.clone(),
            settings: self.settings.clone(),
        }
    }
}

impl<S: Typed> Debug for AppBuilder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("AppBuilder").field(&self.settings).finish()
    }
}
