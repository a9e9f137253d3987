//! Records each step as the first replica took it, and compares the other replicas with that.
//!
//! quorate must give every replica the same inputs, and the service must compute the same results from them. So the two
//! are compared apart, which tells whose fault a difference is.

use std::{
    collections::BTreeMap,
    fmt::{self, Debug, Write as _},
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::{
    Violation,
    check::violation::Broken,
    real::{
        env::{Flag, Run, START, lock},
        harness::{events::EventLog, panics, supervisor::Release},
    },
    report::timeline::{Event, Kind, Timeline, shortened},
    workload::user::text::{labelled_diff, printable},
};

// The run's own counters.
pub(crate) const COMMANDS: &str = "commands and timers applied";
const SHARED: &str = "steps that shared an entry";

/// The number of characters that are shown of a value.
const MAX_CHARS: usize = 4000;

/// The states after later steps are not kept, which bounds the memory of a long run.
const MAX_STATES: usize = 4096;

/// A run counts as crowded once it has had this many steps, and as many more in each second.
const CROWD: u64 = 400;
const CROWD_PER_SECOND: u64 = 100;

const REPLIES: &str = "replies or events";

const NOT_YOUR_APPLY: &str =
    "`apply` has not caused this. Unless a read changes the state, it is a bug in quorate";

/// Formats a user's value for a message.
pub(crate) fn shown(value: &dyn Debug) -> String {
    printable(&shortened(printed(format_args!("{value:?}")), MAX_CHARS))
}

/// Formats a user's values in full.
pub(crate) fn printed(values: fmt::Arguments<'_>) -> String {
    panics::catch(|| values.to_string()).unwrap_or_else(|panic| format!("(its `Debug` {panic})"))
}

/// A state as it was after some step.
pub(crate) trait StateCopy: Debug + Send {
    /// Checks that the state would survive a snapshot.
    fn check_snapshot(&self) -> Result<(), String>;
}

/// What the cause of a failure depends on.
#[derive(Clone, Copy)]
pub(crate) struct Subject {
    pub(crate) injects_panics: bool,
    pub(crate) has_two_releases: bool,
}

/// The replica that took a step.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaId {
    pub(crate) slot: usize,
    pub(crate) release: Release,
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.release == Release::Second { " (upgraded)" } else { "" };
        write!(f, "node {}{suffix}", self.slot + 1)
    }
}

/// The index of a step's log entry, and its number within that.
pub(crate) type Position = (u64, usize);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum StateHash {
    /// From the service's `state_hash`, which two releases must agree on.
    Declared(u64),
    /// The service has none, so this is the simulator's own.
    Fallback(Option<u64>),
}

/// What a step depends on.
#[derive(Clone, Copy, Hash)]
pub(crate) struct Inputs {
    pub(crate) term: u64,
    /// The hash of the command, or the version of a migration.
    pub(crate) cause: Option<u64>,
    pub(crate) now: Duration,
    pub(crate) random: u64,
    pub(crate) state: StateHash,
    pub(crate) timers: u64,
}

/// The hashes of a step's results.
#[derive(Clone, Copy, Hash)]
pub(crate) struct Results {
    pub(crate) state: StateHash,
    pub(crate) timers: u64,
    pub(crate) reply: Option<u64>,
    pub(crate) events: u64,
}

/// A command, timer or migration that has begun.
#[derive(Clone)]
pub(crate) struct Begun {
    pub(crate) position: Position,
    pub(crate) replica: ReplicaId,
    /// The cause, and once the step has ended also its reply and events.
    pub(crate) text: String,
    pub(crate) inputs: Inputs,
}

pub(crate) struct Step {
    pub(crate) begun: Begun,
    pub(crate) is_command: bool,
    pub(crate) results: Results,
    pub(crate) state: Option<Box<dyn StateCopy>>,
}

pub(crate) struct Journal {
    /// `None` while fuzzing.
    run: Option<(Arc<Run>, Arc<EventLog>)>,
    /// Whether to keep a copy of the tables after each step, which takes long.
    pub(crate) copies_tables: bool,
    /// Set once the run has had many more steps than its script should cause.
    pub(crate) crowded: Flag,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    steps: BTreeMap<Position, Step>,
    /// The step that each slot has begun. It stays if the step panics.
    unfinished: BTreeMap<usize, Begun>,
    /// The first failure of a step.
    failure: Option<Broken>,
}

impl Journal {
    pub(crate) fn new(run: Option<(Arc<Run>, Arc<EventLog>)>, copies_tables: bool) -> Arc<Self> {
        if let Some((run, _)) = &run {
            run.declare(&[COMMANDS, SHARED]);
        }
        Arc::new(Self { run, copies_tables, crowded: Flag::default(), state: Mutex::default() })
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.state).steps.len()
    }

    /// Returns the inputs and the results of the step at `position`, if a replica has taken it.
    pub(crate) fn recorded(&self, position: Position) -> Option<(Inputs, Results)> {
        lock(&self.state).steps.get(&position).map(|step| (step.begun.inputs, step.results))
    }

    pub(crate) fn step_before(&self, position: Position) -> Option<Position> {
        lock(&self.state).steps.range(..position).next_back().map(|(position, _)| *position)
    }

    /// Compares the inputs of a step. `before` is the replica's state, if that differs.
    pub(crate) fn begin(&self, begun: Begun, before: Option<&dyn StateCopy>) {
        let mut state = lock(&self.state);
        let previous = state.steps.range(..begun.position).next_back().map(|(_, step)| step);
        let first = state.steps.get(&begun.position);

        if let Some(failure) = first.and_then(|first| different_inputs(first, previous, &begun, before)) {
            self.fail(&mut state, failure);
        }
        state.unfinished.insert(begun.replica.slot, begun);
    }

    /// Forgets a step whose process has ended.
    pub(crate) fn abandon(&self, replica: ReplicaId) {
        lock(&self.state).unfinished.remove(&replica.slot);
    }

    /// Records or compares a step. `problem` is what the replica's own checks have found.
    pub(crate) fn finish(&self, mut step: Step, problem: Option<Broken>) {
        let position = step.begun.position;
        let mut state = lock(&self.state);
        state.unfinished.remove(&step.begun.replica.slot);

        let with_state = |Broken(id, what)| {
            let after = step.state.as_ref().map(|state| shown(state)).unwrap_or_default();
            Broken(id, format!("{what}{}\n  state: {after}", step.begun.place()))
        };
        let difference = state.steps.get(&position).and_then(|first| different_results(first, &step));
        if let Some(failure) = difference.or_else(|| problem.map(with_state)) {
            return self.fail(&mut state, failure);
        }

        if !state.steps.contains_key(&position) {
            self.announce(&step, state.steps.len() as u64);
            step.state = step.state.filter(|_| state.steps.len() < MAX_STATES);
            state.steps.insert(position, step);
        }
    }

    fn announce(&self, step: &Step, earlier: u64) {
        let Some((run, event_log)) = &self.run else { return };
        let Begun { position, replica, .. } = step.begun;

        run.note(|| step.begun.line());
        event_log.record(replica.slot, Kind::Step, step.begun.line());
        run.digest(&(position, step.results));
        run.add_named(COMMANDS, step.is_command.into());
        run.add_named(SHARED, (position.1 > 0).into());

        if earlier > CROWD + CROWD_PER_SECOND * (run.now() / 1_000_000) {
            self.crowded.set();
        }
    }

    fn fail(&self, state: &mut State, failure: Broken) {
        if let Some((run, _)) = &self.run {
            run.fail(failure.0, failure.1.clone());
        }
        state.failure.get_or_insert(failure);
    }

    pub(crate) fn failure(&self) -> Option<Broken> {
        lock(&self.state).failure.clone()
    }

    /// Returns the steps of a run without a cluster.
    pub(crate) fn timeline(&self) -> Timeline {
        let mut timeline = Timeline::default();
        for Step { begun, .. } in lock(&self.state).steps.values() {
            let at = begun.inputs.now.saturating_sub(START).as_micros() as u64;
            timeline.push(Event { at, slot: Some(begun.replica.slot), kind: Kind::Step, text: begun.line() });
        }
        timeline
    }

    /// Says which step has caused a panic, and whose fault it is if a node has noticed a difference.
    pub(crate) fn explain(&self, mut violation: Violation, subject: Subject) -> Violation {
        let state = lock(&self.state);
        let is_panic = match violation.invariant {
            "panic" => true,
            "stop" => violation.what.contains("panic"),
            _ => false,
        };
        let panic = panics::quoted_in(&violation.what).filter(|_| is_panic && !subject.injects_panics);

        if let Some((begun, panic)) = state.unfinished.values().next().zip(panic) {
            violation.invariant = "panic";
            violation.what = format!("the service {panic}{}", begun.place());

            let previous = state.steps.range(..begun.position).next_back();
            if let Some(before) = previous.and_then(|(_, step)| step.state.as_ref()) {
                let _infallible = write!(violation.what, "\n  state before that: {}", shown(before));
            }
        } else if violation.invariant == "version" && !subject.has_two_releases {
            // The node's own message suspects `apply`, but every step has had the same results.
            let mut states = state.steps.values().filter_map(|step| step.state.as_deref());
            let Broken(id, cause) = match states.find_map(|state| state.check_snapshot().err()) {
                Some(why) => not_restored(&why),
                None => Broken("replica", NOT_YOUR_APPLY.to_owned()),
            };
            violation.invariant = id;
            let _infallible = write!(violation.what, "\n  {cause}");
        }
        violation
    }
}

impl Begun {
    fn line(&self) -> String {
        format!("entry {}: {}", self.position.0, self.text)
    }

    fn place(&self) -> String {
        format!("\n  at entry {} on {}: {}", self.position.0, self.replica, self.text)
    }

    fn has_release_of(&self, other: &Self) -> bool {
        self.replica.release == other.replica.release
    }

    /// Returns whether this replica and `other` have different states, as far as their hashes can tell.
    fn sees_difference(&self, other: &Self, own: StateHash, others: StateHash) -> bool {
        let are_declared = matches!((own, others), (StateHash::Declared(_), StateHash::Declared(_)));
        own != others && (are_declared || self.has_release_of(other))
    }
}

/// Compares the inputs of a replica with those of the `first`. The step before that was `previous`.
fn different_inputs(
    first: &Step,
    previous: Option<&Step>,
    second: &Begun,
    before: Option<&dyn StateCopy>,
) -> Option<Broken> {
    let is_command = first.is_command;
    let first = &first.begun;
    let (one, other) = (first.inputs, second.inputs);
    let is_same_release = first.has_release_of(second);
    let states_differ = first.sees_difference(second, one.state, other.state);

    let of_library = |what: &str| {
        Broken("replica", format!("two replicas begin the same step with different {what}. {NOT_YOUR_APPLY}"))
    };
    let of_releases = |what: &str| {
        let advice = "Until the switch, each must decode and hash the other's state as that one does";
        Broken("version", format!("the two releases begin a step with different {what}. {advice}"))
    };

    let expected = previous.and_then(|step| step.state.as_deref());
    let Broken(id, what) = if one.term != other.term {
        of_library("commands")
    } else if is_same_release && one.cause != other.cause {
        // A command comes from the log, but a timer's was made by `apply`.
        if is_command { of_library("commands") } else { not_deterministic("timers") }
    } else if states_differ {
        match expected.map(StateCopy::check_snapshot) {
            Some(Err(why)) => not_restored(&why),
            _ if is_same_release => of_library("states"),
            _ => of_releases("states"),
        }
    } else if one.timers != other.timers {
        if is_same_release { of_library("timers") } else { of_releases("timers") }
    } else if one.now != other.now {
        of_library("times")
    } else if one.random != other.random && second.position.1 == 0 {
        // Later steps of an entry go on where the service has stopped drawing.
        of_library("random numbers")
    } else {
        return None;
    };

    let diff = diff_of(first, expected, second, before.filter(|_| states_differ));
    Some(Broken(id, format!("{what}{}\n  but on {}: {}{diff}", second.place(), first.replica, first.text)))
}

/// Compares the results of a replica with those of the `first`.
fn different_results(first: &Step, second: &Step) -> Option<Broken> {
    let (one, other) = (first.results, second.results);
    let is_same_release = first.begun.has_release_of(&second.begun);
    let states_differ = first.begun.sees_difference(&second.begun, one.state, other.state);

    let what_differs = if states_differ {
        "states"
    } else if one.timers != other.timers {
        "timers"
    } else if is_same_release && (one.reply != other.reply || one.events != other.events) {
        REPLIES
    } else {
        return None;
    };

    let Broken(id, what) = if is_same_release {
        not_deterministic(what_differs)
    } else {
        let advice = "raise `VERSION`, and keep the old behaviour until the cluster has switched to it";
        Broken(
            "version",
            format!("the two releases compute different {what_differs} from the same commands: {advice}"),
        )
    };
    let found = second.state.as_deref().filter(|_| states_differ);
    let diff = diff_of(&first.begun, first.state.as_deref(), &second.begun, found);
    let Begun { replica, text, .. } = &first.begun;
    let looks_equal = *text == second.begun.text && what_differs == REPLIES;
    let hint = if looks_equal { "\n  the difference is in a part that is not shown" } else { "" };
    Some(Broken(id, format!("{what}{}\n  but on {replica}: {text}{diff}{hint}", second.begun.place())))
}

fn not_deterministic(what: &str) -> Broken {
    let advice = "`apply` must depend only on the serialized state, the command and the context";
    Broken("determinism", format!("the same commands led to different {what}: {advice}"))
}

fn not_restored(why: &str) -> Broken {
    Broken("encoding", format!("the state has not survived a snapshot: {why}"))
}

fn diff_of(
    first: &Begun,
    expected: Option<&dyn StateCopy>,
    second: &Begun,
    found: Option<&dyn StateCopy>,
) -> String {
    let Some((expected, found)) = expected.zip(found) else { return String::new() };
    labelled_diff(
        (&first.replica.to_string(), &printed(format_args!("{expected:#?}"))),
        (&second.replica.to_string(), &printed(format_args!("{found:#?}"))),
    )
}
