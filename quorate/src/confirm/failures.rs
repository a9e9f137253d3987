//! [`Failures`]: the steps that fail on this node, and those that it must skip (decision 67). None of it is replicated.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_core::Index;
use tokio::time::Instant;
use tracing::error;

use super::Failure;
use crate::{
    codec::Step,
    env::{
        Flag,
        replay_note::{Place, ReplayNote},
    },
    error::{ROLL_BACK, Stopped},
};

/// How many explanations are kept for the callers of failed commands.
const EXPLANATIONS: usize = 64;

/// How many failed steps are kept for an archive, whose uploads may be behind the snapshots.
const RECENT_STEPS: usize = 16_384;

/// A client may repeat a failing command without a pause, so at most one is logged in this time.
const LOG_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Failures {
    /// Whether a step may fail. Without a replica, and in [`legacy`](crate::legacy) entries, it stops the state machine.
    pub(crate) are_allowed: Flag,
    /// The replica shows nothing, because a failure awaits its verdict.
    pub(crate) are_undecided: Flag,
    /// A step has left a state in memory half changed.
    pub(crate) is_state_broken: Flag,
    note: OnceLock<ReplayNote>,
    /// The node is replaying its log, and notes each step.
    is_noting: Flag,

    // Every entry needs these, so they do without a lock.
    has_new: Flag,
    /// The sum of the hashes of the steps that have succeeded in the current entry, on a sole voter.
    outcome: AtomicU64,
    /// The last entry with a step to skip.
    last_skip: AtomicU64,
    /// The entry that is being applied, or 0.
    running_index: AtomicU64,
    /// 1 more than the position of that entry's running timer, or 0.
    running_timer: AtomicU64,

    lists: Mutex<Lists>,
}

#[derive(Debug, Default)]
struct Lists {
    build: u64,
    /// What the operator has said to skip.
    by_operator: BTreeMap<Place, OperatorSkip>,
    /// The last step that has failed in this run. All earlier ones have run before.
    last_failed: Option<Step>,
    /// The steps that fail in every replay.
    skips: BTreeMap<Step, Failure>,
    /// The steps that have failed in the current entry.
    new: BTreeMap<Step, Failure>,
    /// The first undecided step, if its verdict takes long.
    overdue: Option<Step>,
    /// The last steps that have had no effect here, whatever their verdict.
    recent: BTreeSet<Step>,
    explanations: VecDeque<(Step, String)>,
    logged_at: Option<Instant>,
    unlogged: u64,
}

/// How a step is treated that the operator has said to skip. If it is named twice, the greater value applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum OperatorSkip {
    /// The step runs. If it fails, that counts for every build.
    IfItFails,
    /// The step is not even tried.
    Always,
}

impl Failures {
    pub(crate) fn set_build(&self, build: u64) {
        self.lists().build = build;
    }

    /// Drops each of `places` without a try if it is among the `suspects`, and otherwise if it fails here.
    pub(crate) fn set_operators_skips(&self, places: &BTreeSet<Place>, suspects: &BTreeSet<Place>) {
        // A node skips only a step that it has named itself, so that a wrong number loses nothing (decision 67).
        let with_treatment = |place: &Place| {
            let is_suspect = suspects.contains(place);
            (*place, if is_suspect { OperatorSkip::Always } else { OperatorSkip::IfItFails })
        };
        self.lists().by_operator = places.iter().map(with_treatment).collect();

        let last = places.intersection(suspects).last();
        self.last_skip.fetch_max(last.map_or(0, |place| place.index), Relaxed);
    }

    pub(crate) fn begin_noting(&self, note: ReplayNote) {
        self.note.get_or_init(|| note);
        self.is_noting.set(true);
    }

    /// Lets the operator skip `place` at the next start.
    pub(crate) fn suspect(&self, place: Place) {
        if let Some(note) = self.note.get() {
            note.suspect(place);
        }
    }

    // ---- for the code that runs steps ----

    /// Records what is running, so that it can be named if it hangs or ends the process.
    pub(crate) fn set_running(&self, place: Option<Place>) {
        let index = place.map_or(0, |place| place.index);
        let timer = place.and_then(|place| place.position).map_or(0, |position| u64::from(position) + 1);
        self.running_index.store(index, Relaxed);
        self.running_timer.store(timer, Relaxed);

        if self.is_noting.get()
            && let Some(note) = self.note.get()
        {
            note.set_running(place);
        }
    }

    pub(crate) fn stop_noting(&self) {
        self.is_noting.set(false);
        if let Some(note) = self.note.get() {
            note.set_running(None);
        }
    }

    pub(crate) fn running(&self) -> Option<Place> {
        let index = self.running_index.load(Relaxed);
        let timer = self.running_timer.load(Relaxed);

        let position = timer.checked_sub(1).and_then(|position| u32::try_from(position).ok());
        (index > 0).then_some(Place { index, position })
    }

    pub(crate) fn set_outcome(&self, sum: u64) {
        self.outcome.store(sum, Relaxed);
    }

    pub(crate) fn take_outcome(&self) -> u64 {
        self.outcome.swap(0, Relaxed)
    }

    /// Returns a failure if `step`, which is at `place`, must not run.
    pub(crate) fn skips(&self, step: Step, place: Place) -> Option<Failure> {
        if step.index > self.last_skip.load(Relaxed) {
            return None;
        }

        let mut lists = self.lists();
        let failure = if lists.operator_skip(step, place) == Some(OperatorSkip::Always) {
            lists.explain(step, format!("the step at index {place} was skipped, as `QUORATE_SKIP` says"));

            // The next attempt of a timer would end the process again.
            Failure { step, build: Failure::EVERY_BUILD, is_dropped: place.position.is_some() }
        } else {
            *lists.skips.get(&step)?
        };
        self.add(&mut lists, failure);
        Some(failure)
    }

    /// Records that `step`, which is at `place`, has failed on this build.
    ///
    /// # Errors
    /// If it has succeeded before a later step was undone. Its reply may have left, so the node must stop.
    pub(crate) fn fail(&self, step: Step, place: Place, explanation: String) -> Result<(), Stopped> {
        let mut lists = self.lists();
        if let Some(later) = lists.last_failed.filter(|later| *later > step) {
            let place = Place { index: later.index, position: Some(later.position) };
            self.suspect(place);
            return Err(not_reproduced(place, &explanation));
        }
        lists.last_failed = Some(step);

        // The operator's skip is a vote for every build (decision 67).
        let is_named_by_operator = lists.operator_skip(step, place).is_some();
        let build = if is_named_by_operator { Failure::EVERY_BUILD } else { lists.build };
        let failure = Failure { step, build, is_dropped: false };
        lists.skips.insert(step, failure);
        self.last_skip.fetch_max(step.index, Relaxed);

        lists.explain(step, explanation);
        self.add(&mut lists, failure);
        Ok(())
    }

    /// Counts a step as failed in the current entry. It is undecided until its verdict.
    fn add(&self, lists: &mut Lists, failure: Failure) {
        lists.new.insert(failure.step, failure);
        lists.recent.insert(failure.step);
        if lists.recent.len() > RECENT_STEPS {
            lists.recent.pop_first();
        }

        self.has_new.set(true);
        self.are_undecided.set(true);
    }

    pub(crate) fn has_new(&self) -> bool {
        self.has_new.get()
    }

    /// Returns whether a step of this run, and not of the past, has failed in the current entry.
    pub(crate) fn has_new_on_this_build(&self) -> bool {
        let lists = self.lists();
        lists.new.values().any(|failure| failure.build == lists.build)
    }

    /// Returns whether the last step that has failed in this run is in the entry at `index`.
    pub(crate) fn has_failed_at(&self, index: u64) -> bool {
        if index > self.last_skip.load(Relaxed) {
            return false;
        }

        // Not by its entry in `skips`, which a verdict may have replaced since.
        self.lists().last_failed.is_some_and(|step| step.index == index)
    }

    // ---- for the replica and the node ----

    /// Returns the steps of the entries `first..=last` that have had no effect here.
    pub(crate) fn recent(&self, first: u64, last: u64) -> Vec<Step> {
        let steps = Step { index: first, position: 0 }..=Step { index: last, position: u32::MAX };
        self.lists().recent.range(steps).copied().collect()
    }

    /// Returns the failures of the current entry, in order.
    pub(crate) fn take_new(&self) -> Vec<Failure> {
        if !self.has_new.get() {
            return Vec::new();
        }
        self.has_new.set(false);

        let mut lists = self.lists();
        let new = mem::take(&mut lists.new);
        new.into_values().collect()
    }

    /// Skips the steps of a verdict from now on. One that `is_certain` replaces this node's own findings.
    pub(crate) fn skip(&self, failures: impl Iterator<Item = Failure>, is_certain: bool) {
        let mut lists = self.lists();
        for failure in failures {
            if is_certain || !lists.skips.contains_key(&failure.step) {
                lists.skips.insert(failure.step, failure);
            }
            self.last_skip.fetch_max(failure.step.index, Relaxed);
        }
    }

    pub(crate) fn is_skipped(&self, step: Step) -> bool {
        step.index <= self.last_skip.load(Relaxed) && self.lists().skips.contains_key(&step)
    }

    pub(crate) fn set_overdue(&self, step: Step) {
        self.lists().overdue = Some(step);
    }

    pub(crate) fn is_overdue(&self, step: Step) -> bool {
        self.lists().overdue == Some(step)
    }

    /// Lets the steps run again that have no verdict, because they have failed on another state.
    pub(crate) fn forget_undecided(&self) {
        let mut lists = self.lists();
        lists.skips.retain(|_, failure| failure.build == Failure::NO_BUILD);
        lists.last_failed = None;
    }

    /// Forgets the steps that a snapshot at `index` includes.
    pub(crate) fn forget_through(&self, index: u64) {
        self.lists().skips.retain(|step, _| step.index > index);
    }

    /// Returns why `step` has failed, if that was on this node and not long ago.
    pub(crate) fn explanation(&self, step: Step) -> Option<String> {
        let lists = self.lists();
        lists.explanations.iter().find(|(known, _)| *known == step).map(|(_, text)| text.clone())
    }

    /// Like [`Failures::explanation`], with a general text if there is none.
    pub(crate) fn explain(&self, step: Step) -> String {
        let general = || format!("a step at index {} has failed; the members' logs say why", step.index);
        self.explanation(step).unwrap_or_else(general)
    }

    /// Returns why a starting node stops at which `step` has failed, although its result may have been shown.
    pub(crate) fn applied_elsewhere(&self, step: Step) -> Stopped {
        let without_skip = if self.lists().by_operator.is_empty() { "" } else { ", without `QUORATE_SKIP`" };
        let why = format!(
            "the cluster has applied a step that fails here ({}). Run the release that has{without_skip}. {ROLL_BACK}",
            self.explain(step)
        );
        Stopped::Incompatible { why }
    }

    fn lists(&self) -> MutexGuard<'_, Lists> {
        self.lists.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn not_reproduced(place: Place, explanation: &str) -> Stopped {
    let why = format!(
        "it has broken something outside the state, such as a mutex in a `static`, so that an earlier step fails when \
         the log is applied again ({explanation}). Start the nodes with a corrected release, or with \
         `QUORATE_SKIP={place}`"
    );
    Stopped::NotUndone { index: Index(place.index), why }
}

impl Lists {
    /// Returns what [`Lists::by_operator`] has for `step`, which is at `place`.
    fn operator_skip(&self, step: Step, place: Place) -> Option<OperatorSkip> {
        // A command can be named by its entry alone, or with its position.
        let names = [place, Place { position: Some(step.position), ..place }];
        names.iter().filter_map(|name| self.by_operator.get(name)).copied().max()
    }

    /// Keeps `text` for the step's caller, and logs it unless another was logged just before.
    fn explain(&mut self, step: Step, text: String) {
        let may_log = self.logged_at.is_none_or(|at| at.elapsed() >= LOG_PAUSE);
        if may_log {
            self.logged_at = Some(Instant::now());
            error!(others_not_logged = mem::take(&mut self.unlogged), "{text}");
        } else {
            self.unlogged += 1;
        }

        self.explanations.truncate(EXPLANATIONS - 1);
        self.explanations.push_front((step, text));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::confirm::Verdict;

    /// Otherwise a follower whose verdicts arrive first would rebuild its state for every panic.
    #[test]
    fn a_rebuild_learns_of_a_failure_that_has_had_its_verdict() {
        let (failures, step) = (Failures::default(), Step { index: 5, position: 0 });
        failures.fail(step, Place { index: 5, position: None }, String::new()).unwrap();
        failures.skip(Verdict { failed: vec![step], ..Verdict::default() }.failures(), true);
        assert_eq!([4, 5, 6].map(|index| failures.has_failed_at(index)), [false, true, false]);
    }
}
