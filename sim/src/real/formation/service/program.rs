//! One release of a service, with the user's clients, tasks and checks.

use std::{
    fmt::Debug,
    future::poll_fn,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
    task::Poll,
};

use bytes::Bytes;
use quorate::{
    Builder, Node, Replicate, Typed,
    simulation::{self, Cause, Effect, Observer},
};
use quorate_core::LogId;
use quorate_runtime_tokio::BoxFuture;
use tokio::sync::mpsc;

use super::{
    super::{node::AnyNode, releases::Release},
    fuzz::Replica,
    journal::{Hashes, Journal, Step, Witness, hash_printed, shown},
    kind::Kind,
};
use crate::{
    check::violation::Broken,
    panic_message,
    real::env::{Process, Run, lock, sleep},
    rng::Purpose,
    workload::{Random, user::text::printable},
};

/// The pause before a task that has failed starts again, in µs.
const TASK_PAUSE: u64 = 200_000;

/// One new step in this many checks that the state would survive a snapshot.
const SNAPSHOT_CHECK_EVERY: usize = 8;

/// A service whose types can be printed.
pub(super) trait Printable: Typed<Command: Debug, Reply: Debug, Event: Debug, State: Debug> {}

impl<S: Typed<Command: Debug, Reply: Debug, Event: Debug, State: Debug>> Printable for S {}

pub(super) type Outcome = BoxFuture<quorate::Result<()>>;
pub(super) type Routine<S> = Arc<dyn Fn(Node<S>, Random) -> Outcome + Send + Sync>;
pub(super) type Condition<S> = (String, Arc<dyn Fn(&<S as Replicate>::State) -> bool + Send + Sync>);
pub(super) type Generator<S> = Arc<dyn Fn(&mut Random) -> <S as Replicate>::Command + Send + Sync>;

pub(super) struct Program<S: Typed> {
    kind: Arc<dyn Kind<S>>,
    pub(super) invariants: Vec<Condition<S>>,
    pub(super) outcomes: Vec<Condition<S>>,
    pub(super) clients: Vec<Routine<S>>,
    pub(super) tasks: Vec<Routine<S>>,
    pub(super) commands: Vec<Generator<S>>,
}

/// Where a node runs.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) run: Arc<Run>,
    pub(super) journal: Arc<Journal>,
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
    fn start(self: Arc<Self>, builder: Builder, site: Site) -> BoxFuture<quorate::Result<AnyNode>>;
    /// Starts one of the clients, if there are any.
    fn client(&self, node: &AnyNode, rng: Random) -> Outcome;
    /// Describes the first final condition that the node's state does not meet.
    fn unmet(&self, node: &AnyNode) -> BoxFuture<Option<String>>;
    /// Returns a replica at `version` that belongs to no node.
    fn replica(self: Arc<Self>, version: u32, witness: Witness, journal: Arc<Journal>) -> Box<dyn Replica>;
    /// Draws and encodes a command, unless it needs a later version.
    fn command(&self, version: u32, rng: &mut Random) -> Result<Option<Bytes>, Broken>;
}

impl<S: Typed> Program<S> {
    pub(super) fn new(kind: impl Kind<S> + 'static) -> Self {
        Self {
            kind: Arc::new(kind),
            invariants: Vec::new(),
            outcomes: Vec::new(),
            clients: Vec::new(),
            tasks: Vec::new(),
            commands: Vec::new(),
        }
    }
}

impl<S: Typed> Clone for Program<S> {
    fn clone(&self) -> Self {
        Self {
            kind: self.kind.clone(),
            invariants: self.invariants.clone(),
            outcomes: self.outcomes.clone(),
            clients: self.clients.clone(),
            tasks: self.tasks.clone(),
            commands: self.commands.clone(),
        }
    }
}

impl<S: Printable> AnyProgram for Program<S> {
    fn version(&self) -> u32 {
        simulation::version::<S>()
    }

    fn is_on_disk(&self) -> bool {
        self.kind.is_on_disk()
    }

    fn has_clients_or_tasks(&self) -> bool {
        !self.clients.is_empty() || !self.tasks.is_empty()
    }

    fn has_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    fn start(self: Arc<Self>, builder: Builder, site: Site) -> BoxFuture<quorate::Result<AnyNode>> {
        Box::pin(async move {
            let witness = Witness { node: site.slot + 1, release: site.release };
            let watcher =
                Watcher::new(self.clone(), witness, site.journal.clone(), Some(site.process.clone()));
            let node = self.kind.start(builder, watcher).await?;
            for task in &self.tasks {
                let (process, task) =
                    (site.process.clone(), run_task(task.clone(), node.clone(), site.clone()));
                site.run.spawn(async move { process.ended.unless(task).await.unwrap_or_default() });
            }
            Ok(AnyNode::new(node))
        })
    }

    fn client(&self, node: &AnyNode, mut rng: Random) -> Outcome {
        let Some(client) = rng.pick(&self.clients).cloned() else { return Box::pin(async { Ok(()) }) };
        let node = node.typed().clone();
        Box::pin(async move { client(node, rng).await })
    }

    fn unmet(&self, node: &AnyNode) -> BoxFuture<Option<String>> {
        let (node, outcomes) = (node.typed::<S>().clone(), self.outcomes.clone());
        let first_unmet = move |state: &S::State| {
            let (name, _) = outcomes.iter().find(|(_, holds)| !holds(state))?;
            Some(format!("{}\n  state: {}", printable(name), shown(state)))
        };
        Box::pin(async move { node.read(first_unmet).await.unwrap_or_else(|error| Some(error.to_string())) })
    }

    fn replica(self: Arc<Self>, version: u32, witness: Witness, journal: Arc<Journal>) -> Box<dyn Replica> {
        self.kind.replica(version, Watcher::new(self.clone(), witness, journal, None))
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

/// Runs a task until it succeeds.
async fn run_task<S: Typed>(task: Routine<S>, node: Node<S>, site: Site) {
    let label = format!("a task of node {}", site.slot + 1);
    let mut rng = site.run.rng(Purpose::Clients);
    loop {
        let (task, node, rng) = (task.clone(), node.clone(), Random::new(rng.next()));
        if supervise(&site.run, &label, Box::pin(async move { task(node, rng).await })).await {
            return;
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

/// Runs a client or a task, and fails the run if it panics or gets an error that no fault explains. Returns whether it
/// succeeded.
pub(super) async fn supervise(run: &Run, label: &str, mut routine: Outcome) -> bool {
    let caught = poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| routine.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic_message(&*panic))),
    });
    match caught.await {
        Ok(Ok(())) => return true,
        Ok(Err(error)) if error.is_transient() => run.note(|| format!("{label} gives up: {error}")),
        Ok(Err(error)) => run.fail("client", format!("{label} failed: {error}")),
        Err(message) => {
            let lines: Vec<String> = message.lines().map(printable).collect();
            run.fail("client", format!("{label} panicked: {}", lines.join("\n  ")));
        }
    }
    false
}

/// Checks the invariants after each step of one replica, and reports the step to the journal.
struct Watcher<S: Typed> {
    program: Arc<Program<S>>,
    witness: Witness,
    journal: Arc<Journal>,
    /// What a process does after its end is not real.
    process: Option<Arc<Process>>,
    /// The position and cause of the current step.
    current: Mutex<(LogId, usize, String)>,
}

impl<S: Printable> Watcher<S> {
    fn new(
        program: Arc<Program<S>>,
        witness: Witness,
        journal: Arc<Journal>,
        process: Option<Arc<Process>>,
    ) -> Arc<Self> {
        Arc::new(Self { program, witness, journal, process, current: Mutex::default() })
    }

    fn is_real(&self) -> bool {
        self.process.as_ref().is_none_or(|process| process.is_alive())
    }

    /// Returns the id and the description of the first problem with a step's result.
    fn problem(&self, effect: &Effect<'_, S>, checks_snapshot: bool) -> Option<Broken> {
        if let Some((name, _)) = self.program.invariants.iter().find(|(_, holds)| !holds(effect.state)) {
            return Some(Broken("invariant", printable(name)));
        }
        if let Some(failure) = effect.failure {
            return Some(Broken("encoding", failure.to_owned()));
        }
        let error = checks_snapshot.then(|| self.program.kind.check_snapshot(effect.state).err())??;
        Some(Broken("encoding", format!("the state would not survive a snapshot: {error}")))
    }
}

impl<S: Printable> Observer<S> for Watcher<S> {
    fn before(&self, entry: LogId, step: usize, cause: Cause<'_, S>) {
        let cause = match cause {
            Cause::Command(command) => shown(command),
            Cause::Timer(command) => format!("timer {}", shown(command)),
            Cause::Migration(version) => format!("migration to version {version}"),
        };
        if self.is_real() {
            self.journal.begin(self.witness, entry, &cause);
        }
        *lock(&self.current) = (entry, step, cause);
    }

    fn after(&self, effect: Effect<'_, S>) {
        if !self.is_real() {
            return;
        }
        let (entry, number, mut text) = std::mem::take(&mut *lock(&self.current));
        if let Some(reply) = effect.reply {
            text += &format!(" -> {}", shown(reply));
        }
        if !effect.events.is_empty() {
            text += &format!(", emits {}", shown(&effect.events));
        }
        let checks_snapshot =
            self.journal.count_if_new(entry, number).is_some_and(|count| count % SNAPSHOT_CHECK_EVERY == 0);
        let problem = self.problem(&effect, checks_snapshot);
        let events = effect.events.iter().map(|event| format!("{event:?}"));
        let output = hash_printed(events.chain([format!("{:?}", effect.reply)]));
        let hashes = Hashes { state: effect.hash, timers: effect.timers, output };
        let is_command = effect.reply.is_some();
        let step = Step {
            witness: self.witness,
            text,
            is_command,
            hashes,
            state: Some(self.program.kind.copy(effect.state)),
        };
        self.journal.finish(entry, number, step, problem);
    }
}
