//! [`StepObserver`]: checks the invariants after each step of one replica, and reports the step to the journal.

use std::sync::{Arc, Mutex};

use quorate::simulation::{self, Cause, Effect, Observer};
use quorate_core::LogId;

use super::{
    printed,
    program::{Printable, Program, first_unmet},
};
use crate::{
    check::violation::Broken,
    real::{
        checks::journal::{
            self, Begun, Inputs, Journal, Position, ReplicaId, Results, StateCopy, StateHash, Step, shown,
        },
        env::{Process, lock},
    },
};

/// The first steps, and then one in this many, check that the state would survive a snapshot.
const SNAPSHOT_CHECK_EVERY: usize = 8;

pub(super) struct StepObserver<S: Printable> {
    program: Arc<Program<S>>,
    replica: ReplicaId,
    journal: Arc<Journal>,
    /// What a process does after its end is not real.
    process: Option<Arc<Process>>,
    /// The built-in service's model sees the steps too.
    model: Option<Box<dyn Observer<S>>>,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    /// The step that runs.
    begun: Option<Begun>,
    /// The state before it, if another replica had another.
    different_state: Option<Box<dyn StateCopy>>,
    /// The step before it, and the hash after that.
    last: Option<(Position, StateHash)>,
}

impl<S: Printable> StepObserver<S> {
    pub(super) fn new(
        program: Arc<Program<S>>,
        replica: ReplicaId,
        journal: Arc<Journal>,
        process: Option<Arc<Process>>,
    ) -> Arc<Self> {
        let model = program.model.as_ref().map(|new| new());
        Arc::new(Self { program, replica, journal, process, model, progress: Mutex::default() })
    }

    fn is_real(&self) -> bool {
        self.process.as_ref().is_none_or(|process| process.is_alive())
    }

    fn hash_of(&self, state: &S::State, declared: Option<u64>) -> StateHash {
        declared.map_or_else(
            || StateHash::Fallback(self.program.storage.fallback_hash(state)),
            StateHash::Declared,
        )
    }

    /// Returns the first problem with a step's result.
    fn problem(&self, effect: &Effect<'_, S>) -> Option<Broken> {
        match first_unmet::<S>(&self.program.invariants, effect.state) {
            Ok(Some(name)) => Some(Broken("invariant", name)),
            Ok(None) => effect.failure.map(|failure| Broken("encoding", failure.to_owned())),
            Err(panic) => Some(panic),
        }
    }

    fn check_snapshot(&self, state: &dyn StateCopy) -> Option<Broken> {
        let steps = self.journal.len();
        let is_due = steps < 2 * SNAPSHOT_CHECK_EVERY || steps.is_multiple_of(SNAPSHOT_CHECK_EVERY);
        let why = is_due.then(|| state.check_snapshot().err())??;
        Some(Broken("encoding", format!("the state would not survive a snapshot: {why}")))
    }
}

impl<S: Printable> Observer<S> for StepObserver<S> {
    fn inputs(&self, given: simulation::Inputs<'_, S>) {
        if !self.is_real() {
            return;
        }
        let (entry, number) = given.position;
        let position = (entry.index.0, number);
        let mut progress = lock(&self.progress);

        // Hashing a state in memory takes long, and only a snapshot changes it between two steps.
        let follows = |(last, _): &(Position, StateHash)| self.journal.step_before(position) == Some(*last);
        let known = progress.last.take().filter(|_| !self.program.storage.is_on_disk()).filter(follows);
        let state = known.map_or_else(|| self.hash_of(given.state, (given.hash)()), |(_, hash)| hash);

        let is_different = self.journal.recorded(position).is_some_and(|(first, _)| first.state != state);
        progress.different_state = is_different.then(|| self.program.storage.copy(given.state));

        let inputs = Inputs {
            term: entry.term.0,
            cause: None,
            now: given.now,
            random: given.random,
            state,
            timers: given.timers,
        };
        progress.begun = Some(Begun { position, replica: self.replica, text: String::new(), inputs });
        if let Some(model) = &self.model {
            model.inputs(given);
        }
    }

    fn before(&self, entry: LogId, number: usize, cause: Cause<'_, S>) {
        let progress = &mut *lock(&self.progress);
        let Some(begun) = progress.begun.as_mut().filter(|_| self.is_real()) else { return };

        // A type that decodes a set into a list is not deterministic, which the results will show.
        (begun.text, begun.inputs.cause) = match cause {
            Cause::Command(command) => (shown(command), simulation::unordered_hash(command)),
            Cause::Timer(command) => {
                (format!("timer {}", shown(command)), simulation::unordered_hash(command))
            }
            Cause::Migration(version) => (format!("migration to version {version}"), Some(version.into())),
        };
        self.journal.begin(begun.clone(), progress.different_state.take().as_deref());
        if let Some(model) = &self.model {
            model.before(entry, number, cause);
        }
    }

    fn after(&self, effect: Effect<'_, S>) {
        let Some(mut begun) = lock(&self.progress).begun.take() else { return };
        if !self.is_real() {
            return self.journal.abandon(self.replica);
        }

        let results = Results {
            state: self.hash_of(effect.state, effect.hash),
            timers: effect.timers,
            reply: effect.reply.and_then(simulation::hash),
            events: printed::hash(&journal::printed(format_args!("{:?}", effect.events))),
        };
        lock(&self.progress).last = Some((begun.position, results.state));

        if let Some(reply) = effect.reply {
            begun.text += &format!(" -> {}", shown(reply));
        }
        if !effect.events.is_empty() {
            begun.text += &format!(", emits {}", shown(&effect.events));
        }

        // Most steps agree with the first replica's, and need no copy of their state.
        let problem = self.problem(&effect);
        let first = self.journal.recorded(begun.position);
        let is_kept = first.is_none() && (self.journal.copies_tables || !self.program.storage.is_on_disk());
        let is_shown = problem.is_some() || first.is_some_and(|(_, first)| first.state != results.state);
        let state = (is_kept || is_shown).then(|| self.program.storage.copy(effect.state));

        let problem = problem.or_else(|| self.check_snapshot(state.as_deref().filter(|_| is_kept)?));
        self.journal.finish(Step { begun, is_command: effect.reply.is_some(), results, state }, problem);
        if let Some(model) = &self.model {
            model.after(effect);
        }
    }
}
