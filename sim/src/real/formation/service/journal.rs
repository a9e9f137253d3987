//! Records each step as the first replica took it, compares the other replicas with that, and explains a failure.

use std::{
    collections::BTreeMap,
    fmt::{self, Debug, Write as _},
    sync::{Arc, Mutex},
};

use quorate_core::LogId;

use super::super::releases::Release;
use crate::{
    Violation,
    check::violation::Broken,
    real::env::{Run, lock},
    rng::mix,
    workload::user::text::{labelled_diff, printable},
};

/// The named counter of the steps that have a reply.
pub(super) const COMMANDS: &str = "commands and timers applied";

/// How many earlier steps a failure shows.
const HISTORY: usize = 8;

/// The number of characters that are shown of a value.
const MAX_CHARS: usize = 4000;

/// The states after later steps are not kept, which bounds the memory of a long run.
const MAX_STATES: usize = 4096;

/// Formats a user's value for a message.
pub(super) fn shown(value: &dyn Debug) -> String {
    let mut text = format!("{value:?}");
    if let Some((end, _)) = text.char_indices().nth(MAX_CHARS) {
        text.replace_range(end.., "…");
    }
    printable(&text)
}

/// The replica that took a step.
#[derive(Clone, Copy)]
pub(super) struct Witness {
    pub(super) node: usize,
    pub(super) release: Release,
}

impl fmt::Display for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.release == Release::Second { " (upgraded)" } else { "" };
        write!(f, "node {}{suffix}", self.node)
    }
}

/// One command, timer or migration.
pub(super) struct Step {
    pub(super) witness: Witness,
    /// The cause, the reply and the events.
    pub(super) text: String,
    pub(super) is_command: bool,
    pub(super) hashes: Hashes,
    pub(super) state: Option<Box<dyn Debug + Send>>,
}

/// The hashes of a step's results.
#[derive(Clone, Copy, Hash)]
pub(super) struct Hashes {
    pub(super) state: Option<u64>,
    pub(super) timers: u64,
    /// Of the reply and the events.
    pub(super) output: u64,
}

/// Hashes how `values` are printed. The order within each is ignored, because a `HashMap` has none.
pub(super) fn hash_printed(values: impl Iterator<Item = String>) -> u64 {
    let unordered = |text: String| text.bytes().fold(0, |sum: u64, byte| sum.wrapping_add(mix(byte.into())));
    values.fold(0, |hash, text| mix(hash ^ unordered(text)))
}

/// The log entry of a step, and its number within that.
type Position = (LogId, usize);

pub(super) struct Journal {
    /// `None` while fuzzing.
    run: Option<Arc<Run>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    steps: BTreeMap<Position, Step>,
    /// The step that each node has begun. It stays if the step panics.
    unfinished: BTreeMap<usize, (LogId, String)>,
    /// The first failure of a step.
    failure: Option<(Position, Broken)>,
}

impl Journal {
    pub(super) fn new(run: Option<Arc<Run>>) -> Arc<Self> {
        run.as_ref().inspect(|run| run.add_named(COMMANDS, 0));
        Arc::new(Self { run, state: Mutex::default() })
    }

    pub(super) fn begin(&self, witness: Witness, entry: LogId, cause: &str) {
        let step = format!("entry {} on {witness}: {cause}", entry.index);
        lock(&self.state).unfinished.insert(witness.node, (entry, step));
    }

    /// Returns the number of recorded steps, unless they include this one.
    pub(super) fn count_if_new(&self, entry: LogId, number: usize) -> Option<usize> {
        let steps = &lock(&self.state).steps;
        (!steps.contains_key(&(entry, number))).then_some(steps.len())
    }

    /// Records or compares a step. `problem` is what the replica's own checks have found.
    pub(super) fn finish(&self, entry: LogId, number: usize, mut step: Step, problem: Option<Broken>) {
        let position = (entry, number);
        let mut state = lock(&self.state);
        state.unfinished.remove(&step.witness.node);
        let at = || format!("\n  at entry {} on {}: {}", entry.index, step.witness, step.text);
        let difference = state.steps.get(&position).and_then(|first| difference(first, &step));
        let failure = match (difference, problem) {
            (Some((Broken(id, what), details)), _) => Some(Broken(id, what + &at() + &details)),
            (None, Some(Broken(id, what))) => {
                let after = step.state.as_ref().map(|state| shown(state)).unwrap_or_default();
                Some(Broken(id, format!("{what}{}\n  state: {after}", at())))
            }
            (None, None) => None,
        };
        if let Some(failure) = failure {
            self.run.as_ref().inspect(|run| run.fail(failure.0, failure.1.clone()));
            state.failure.get_or_insert((position, failure));
        }
        if state.steps.contains_key(&position) {
            return;
        }
        if let Some(run) = &self.run {
            run.note(|| line(position, &step));
            run.digest(&(position, step.hashes));
            run.add_named(COMMANDS, step.is_command.into());
        }
        step.state = step.state.filter(|_| state.steps.len() < MAX_STATES);
        state.steps.insert(position, step);
    }

    pub(super) fn failure(&self) -> Option<Broken> {
        lock(&self.state).failure.as_ref().map(|(_, failure)| failure.clone())
    }

    pub(super) fn lines(&self) -> Vec<String> {
        lock(&self.state).steps.iter().map(|(position, step)| line(*position, step)).collect()
    }

    /// Adds the steps that led to `violation`.
    pub(super) fn explain(&self, mut violation: Violation) -> Violation {
        let state = lock(&self.state);
        let end = match (&state.failure, state.unfinished.values().next()) {
            (Some((position, _)), _) => Some(*position),
            (None, Some((entry, step))) => {
                violation.invariant = "panic";
                violation.what = printable(&violation.what);
                let _infallible = write!(violation.what, "\n  at {step}");
                Some((*entry, usize::MAX))
            }
            (None, None) => None,
        };
        let earlier = state.steps.iter().filter(|(position, _)| end.is_none_or(|end| **position < end));
        let earlier: Vec<_> = earlier.rev().take(HISTORY).collect();
        if !earlier.is_empty() {
            violation.what += "\n  before that:";
        }
        for (position, step) in earlier.into_iter().rev() {
            let _infallible = write!(violation.what, "\n    {}", line(*position, step));
        }
        violation
    }
}

fn line((entry, _): Position, step: &Step) -> String {
    format!("entry {}: {}", entry.index, step.text)
}

/// Returns how the results of one step differ between two replicas, and the lines that show it.
fn difference(first: &Step, second: &Step) -> Option<(Broken, String)> {
    let is_same_release = first.witness.release == second.witness.release;
    let states_differ = first.hashes.state.zip(second.hashes.state).is_some_and(|(one, other)| one != other);
    let what = if states_differ {
        "states"
    } else if first.hashes.timers != second.hashes.timers {
        "timers"
    } else if is_same_release && first.hashes.output != second.hashes.output {
        "replies or events"
    } else {
        return None;
    };
    let failure = if is_same_release {
        let advice = "`apply` must depend only on the serialized state, the command and the context";
        Broken("determinism", format!("the same commands led to different {what}: {advice}"))
    } else {
        let advice = "raise `VERSION`, and keep the old behaviour until the cluster has switched to it";
        Broken(
            "version",
            format!("the two releases compute different {what} from the same commands: {advice}"),
        )
    };
    let mut details = format!("\n  but on {}: {}", first.witness, first.text);
    if let Some((one, other)) = first.state.as_ref().zip(second.state.as_ref()).filter(|_| states_differ) {
        let labels = (first.witness.to_string(), second.witness.to_string());
        details += &labelled_diff((&labels.0, &format!("{one:#?}")), (&labels.1, &format!("{other:#?}")));
    }
    Some((failure, details))
}
