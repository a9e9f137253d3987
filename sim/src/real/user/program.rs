//! One release of a service, with the user's clients, tasks and checks.

use std::{fmt::Debug, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate::{
    Builder, Node, Replicate, Typed,
    simulation::{self, Observer},
};
use quorate_runtime_tokio::BoxFuture;
use tokio::sync::{Notify, mpsc};

use super::{
    clients::{End, supervise},
    fuzz::Replica,
    observer::StepObserver,
    storage::Storage,
};
use crate::{
    check::violation::Broken,
    real::{
        checks::journal::{Journal, ReplicaId, shown},
        env::{Process, Run, sleep},
        harness::{events::EventLog, panics, supervisor::Release},
        nodes::node::AnyNode,
    },
    report::timeline,
    rng::Purpose,
    workload::{Random, user::text::printable},
};

/// The pause before a task that has failed starts again, in µs.
const TASK_PAUSE: u64 = 200_000;

/// A service whose types can be printed.
pub(super) trait Printable: Typed<Command: Debug, Reply: Debug, Event: Debug, State: Debug> {}

impl<S: Typed<Command: Debug, Reply: Debug, Event: Debug, State: Debug>> Printable for S {}

pub(super) type Outcome = BoxFuture<quorate::Result<()>>;
pub(super) type Routine<S> = Arc<dyn Fn(Node<S>, Random) -> Outcome + Send + Sync>;
pub(super) type Condition<S> = (String, Arc<dyn Fn(&<S as Replicate>::State) -> bool + Send + Sync>);
pub(super) type Generator<S> = Arc<dyn Fn(&mut Random) -> <S as Replicate>::Command + Send + Sync>;
pub(crate) type NewModel<S> = Arc<dyn Fn() -> Box<dyn Observer<S>> + Send + Sync>;
type Start = Arc<dyn Fn(&AnyNode, Random) -> Outcome + Send + Sync>;

pub(super) struct Program<S: Typed> {
    pub(super) storage: Arc<dyn Storage<S>>,
    pub(super) invariants: Vec<Condition<S>>,
    /// What must come to hold before the jump in time, and after it.
    pub(super) outcomes: Vec<Condition<S>>,
    pub(super) final_outcomes: Vec<Condition<S>>,
    pub(super) clients: Vec<Client>,
    pub(super) tasks: Vec<Routine<S>>,
    pub(super) commands: Vec<Generator<S>>,
    /// Returns a further observer for each replica.
    pub(super) model: Option<NewModel<S>>,
}

/// A kind of client.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) start: Start,
    /// Whether it runs again, with the same random numbers, until it has succeeded.
    pub(super) retries: bool,
}

impl Client {
    pub(super) fn new<S: Typed>(routine: Routine<S>, retries: bool) -> Self {
        let start = move |node: &AnyNode, rng| -> Outcome {
            let node = node.typed().clone();
            let routine = routine.clone();

            // Within the future, so that a panic of the closure itself is the client's too.
            Box::pin(async move { routine(node, rng).await })
        };
        Self { start: Arc::new(start), retries }
    }
}

/// When a condition must come to hold.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    BeforeJump,
    AfterJump,
}

/// Where a node runs.
#[derive(Clone)]
pub(super) struct NodeContext {
    pub(super) run: Arc<Run>,
    pub(super) event_log: Arc<EventLog>,
    pub(super) journal: Arc<Journal>,
    /// Makes the tasks start again.
    pub(super) jumping: Arc<Notify>,
    pub(super) release: Release,
    pub(super) slot: usize,
    pub(super) process: Arc<Process>,
}

/// A [`Program`] of any type.
pub(super) trait AnyProgram: Send + Sync {
    fn version(&self) -> u32;
    fn is_on_disk(&self) -> bool;
    fn has_clients_or_tasks(&self) -> bool;
    fn has_commands(&self) -> bool;
    /// Starts a node, and its tasks.
    fn start(self: Arc<Self>, builder: Builder, context: NodeContext) -> BoxFuture<quorate::Result<AnyNode>>;
    fn clients(&self) -> &[Client];
    /// Describes the first condition of `stage` that the node's state does not meet. Fails if one panics.
    fn unmet(&self, node: &AnyNode, stage: Stage) -> BoxFuture<Result<Option<String>, Broken>>;
    fn is_ready(&self, node: &AnyNode) -> BoxFuture<bool>;
    fn until_all_timers_due(&self, node: &AnyNode) -> BoxFuture<Option<Duration>>;
    /// Returns a replica at `version` that belongs to no node.
    fn replica(self: Arc<Self>, version: u32, replica: ReplicaId, journal: Arc<Journal>) -> Box<dyn Replica>;
    /// Draws and encodes a command, unless it needs a later version.
    fn command(&self, version: u32, rng: &mut Random) -> Result<Option<Bytes>, Broken>;
}

impl<S: Typed> Program<S> {
    pub(super) fn new(storage: impl Storage<S> + 'static) -> Self {
        Self {
            storage: Arc::new(storage),
            invariants: Vec::new(),
            outcomes: Vec::new(),
            final_outcomes: Vec::new(),
            clients: Vec::new(),
            tasks: Vec::new(),
            commands: Vec::new(),
            model: None,
        }
    }
}

impl<S: Typed> Clone for Program<S> {
    fn clone(&self) -> Self {
        Self {
            storage: self.storage.clone(),
            invariants: self.invariants.clone(),
            outcomes: self.outcomes.clone(),
            final_outcomes: self.final_outcomes.clone(),
            clients: self.clients.clone(),
            tasks: self.tasks.clone(),
            commands: self.commands.clone(),
            model: self.model.clone(),
        }
    }
}

impl<S: Printable> AnyProgram for Program<S> {
    fn version(&self) -> u32 {
        simulation::version::<S>()
    }

    fn is_on_disk(&self) -> bool {
        self.storage.is_on_disk()
    }

    fn has_clients_or_tasks(&self) -> bool {
        !self.clients.is_empty() || !self.tasks.is_empty()
    }

    fn has_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    fn start(self: Arc<Self>, builder: Builder, context: NodeContext) -> BoxFuture<quorate::Result<AnyNode>> {
        Box::pin(async move {
            let replica = ReplicaId { slot: context.slot, release: context.release };
            let observer = StepObserver::new(
                self.clone(),
                replica,
                context.journal.clone(),
                Some(context.process.clone()),
            );
            let node = self.storage.start(builder, observer).await?;

            for task in &self.tasks {
                let process = context.process.clone();
                let task = run_task(task.clone(), node.clone(), context.clone());
                context.run.spawn(async move { process.ended.unless(task).await.unwrap_or_default() });
            }
            Ok(AnyNode::new(node))
        })
    }

    fn clients(&self) -> &[Client] {
        &self.clients
    }

    fn unmet(&self, node: &AnyNode, stage: Stage) -> BoxFuture<Result<Option<String>, Broken>> {
        let node = node.typed::<S>().clone();
        let outcomes =
            if stage == Stage::BeforeJump { self.outcomes.clone() } else { self.final_outcomes.clone() };

        let check = move |state: &S::State| {
            let with_state = |text| format!("{text}\n  state: {}", shown(state));
            match first_unmet::<S>(&outcomes, state) {
                Ok(name) => Ok(name.map(with_state)),
                Err(Broken(id, what)) => Err(Broken(id, with_state(what))),
            }
        };
        Box::pin(async move {
            node.read(check).await.unwrap_or_else(|error| Ok(Some(printable(&error.to_string()))))
        })
    }

    fn is_ready(&self, node: &AnyNode) -> BoxFuture<bool> {
        let node = node.typed::<S>().clone();
        Box::pin(async move { node.is_ready().await })
    }

    fn until_all_timers_due(&self, node: &AnyNode) -> BoxFuture<Option<Duration>> {
        let node = node.typed::<S>().clone();
        Box::pin(async move { node.raft().read(simulation::until_all_timers_due::<S>).await.ok()? })
    }

    fn replica(self: Arc<Self>, version: u32, replica: ReplicaId, journal: Arc<Journal>) -> Box<dyn Replica> {
        self.storage.replica(version, StepObserver::new(self.clone(), replica, journal, None))
    }

    fn command(&self, version: u32, rng: &mut Random) -> Result<Option<Bytes>, Broken> {
        let command = rng.pick(&self.commands).map(|next| next(rng));
        let Some(command) = command.filter(|command| simulation::required_version::<S>(command) <= version)
        else {
            return Ok(None);
        };
        let encoded = simulation::encode_command(&command);
        encoded.map(Some).map_err(|error| Broken("encoding", format!("{}: {error}", shown(&command))))
    }
}

/// Returns the name of the first condition that does not hold. Fails if one panics.
pub(super) fn first_unmet<S: Replicate>(
    conditions: &[Condition<S>],
    state: &S::State,
) -> Result<Option<String>, Broken> {
    for (name, holds) in conditions {
        match panics::catch(|| holds(state)) {
            Ok(true) => {}
            Ok(false) => return Ok(Some(printable(name))),
            Err(panic) => {
                return Err(Broken("panic", format!("the condition `{}` {panic}", printable(name))));
            }
        }
    }
    Ok(None)
}

/// Runs a task until it succeeds.
async fn run_task<S: Typed>(task: Routine<S>, node: Node<S>, context: NodeContext) {
    let label = format!("a task of node {}", context.slot + 1);
    let mut rng = context.run.rng(Purpose::Clients);
    loop {
        let task = task.clone();
        let node = node.clone();
        let random = Random::new(rng.next());
        let end = tokio::select! {
            biased;
            () = context.jumping.notified() => continue,
            end = supervise(&context.run, &label, Box::pin(async move { task(node, random).await })) => end,
        };
        let End::Error(error) = end else { return };

        // Every task fails while its node shuts down.
        if !context.process.terminate.is_set() {
            context.event_log.record(
                context.slot,
                timeline::Kind::Client,
                format!("a task will start again: {error}"),
            );
        }
        sleep(TASK_PAUSE).await;
    }
}

/// Runs `task` while `node` leads. Returns the first error that no fault explains, which the node would only log.
pub(super) async fn while_leader<S: Typed>(
    node: Node<S>,
    task: Routine<S>,
    mut rng: Random,
) -> quorate::Result<()> {
    let (report, mut failures) = mpsc::unbounded_channel();
    let leading = node.while_leader(move |leader| {
        let (outcome, report) = (task(leader, Random::new(rng.bits())), report.clone());
        async move {
            let result = outcome.await;
            if let Err(error) = &result
                && !error.is_transient()
            {
                let _run_has_ended = report.send(error.clone());
            }
            result
        }
    });
    tokio::select! {
        biased;
        Some(failure) = failures.recv() => Err(failure),
        stopped = leading => Err(stopped.into()),
    }
}
