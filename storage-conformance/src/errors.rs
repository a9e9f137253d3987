//! Injects transient errors, permanent errors and a full disk at every I/O operation.

use std::{collections::BTreeMap, fmt, io, sync::Arc};

use quorate_core::{GroupId, HardState, Index, Run as Entries, Term};

use super::{
    Disk, Fault, Harness, Left, Rng,
    crashes::{Again, Crashed, Extra, on_two_threads},
    erased::Trouble,
    harness::Maker,
    model::{Model, Spec},
    plan::{Lane, Op, Plan},
    run::{Run, Stop},
};

/// Counts of the faults tested.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Faults {
    /// Workload runs with an injected fault.
    pub runs: u64,
    /// Runs in which the store reported the error. In the others, it did not need the failed operation.
    pub told: u64,
    /// Runs in which the store continued, because the fault hit snapshot staging and was not in a sync.
    pub went_on: u64,
}

impl Faults {
    pub(super) const fn add(mut self, other: Self) -> Self {
        self.runs += other.runs;
        self.told += other.told;
        self.went_on += other.went_on;
        self
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { runs, told, went_on } = self;
        write!(f, "{runs} runs with a fault, {told} of them reported, {went_on} continued afterwards")
    }
}

/// Checks that after an I/O error nothing is acknowledged, and nothing already acknowledged is lost.
///
/// Fails each I/O operation of a workload in a separate run, either once or permanently. The store must
/// report the error, and not as damage. It must then reject every further commit and recovery, because the
/// disk's contents are unknown after a failed sync. It may continue only if the fault hit snapshot staging
/// and was not in a sync, and then it must be able to stage the snapshot again. Finally, crash images are
/// opened and compared as in [`crash_points`](super::crash_points).
///
/// # Panics
/// If the check fails. The message gives the seed, the failed operation, what was acknowledged and what was
/// found.
pub fn io_errors<H: Harness>(harness: &H, seeds: std::ops::Range<u64>, commits: usize) -> Faults {
    on_two_threads(seeds, Faults::add, |seed| each_fails(harness, &Plan::new(seed, commits)))
}

/// Like [`io_errors`], with groups being created and removed as in
/// [`group_crash_points`](super::group_crash_points).
///
/// # Panics
/// As for [`io_errors`].
pub fn group_io_errors<H: Harness>(harness: &H, seeds: std::ops::Range<u64>, commits: usize) -> Faults {
    on_two_threads(seeds, Faults::add, |seed| each_fails(harness, &Plan::of_groups(seed, commits)))
}

fn each_fails(maker: &dyn Maker, plan: &Plan) -> Faults {
    let mut faults = Faults::default();
    for at in 0..clean(maker, plan).count() {
        for for_good in [false, true] {
            let fault = Fault { at, for_good, kind: io::ErrorKind::Other };
            faults = faults.add(Failing { maker, plan, limit: Limit::Fault(fault) }.run());
        }
    }
    faults
}

/// Checks that a store on a full disk acknowledges only what it persisted, and works when it is reopened with
/// space available.
///
/// Fills the disk before each I/O operation that needs space, in a separate run, and at many capacities so
/// that writes are partial. As after other errors, nothing more may be acknowledged. A transfer that ran out
/// of space may be discarded. Once there is space, the store is closed and reopened. It must hold everything
/// it acknowledged, and accept new writes.
///
/// # Panics
/// As for [`io_errors`].
pub fn full_disk<H: Harness>(harness: &H, seeds: std::ops::Range<u64>, commits: usize) -> Faults {
    on_two_threads(seeds, Faults::add, |seed| {
        let plan = Plan::new(seed, commits);
        let mut faults = Faults::default();
        let mut run = |limit| faults = faults.add(Failing { maker: harness, plan: &plan, limit }.run());
        for at in 0..clean(harness, &plan).count() {
            run(Limit::Fault(Fault { at, for_good: true, kind: io::ErrorKind::StorageFull }));
        }
        let most = clean(harness, &plan).used();
        for part in 0..40 {
            run(Limit::Room(most * part / 40));
        }
        faults
    })
}

/// Returns the disk after a workload without faults.
fn clean(maker: &dyn Maker, plan: &Plan) -> Disk {
    let disk = Disk::new();
    drop(Run::clean(maker, plan, &disk));
    disk
}

#[derive(Clone, Copy, Debug)]
enum Limit {
    Fault(Fault),
    Room(u64),
}

/// One run of a workload on a disk that fails.
struct Failing<'a> {
    maker: &'a dyn Maker,
    plan: &'a Plan,
    limit: Limit,
}

impl Failing<'_> {
    fn is_full(&self) -> bool {
        !matches!(self.limit, Limit::Fault(Fault { kind: io::ErrorKind::Other, .. }))
    }

    fn run(&self) -> Faults {
        let disk = Disk::new();
        self.try_run(&disk).unwrap_or_else(|why| {
            let failed = disk.failed().map_or_else(
                || "no I/O".to_owned(),
                |it| format!("I/O {} ({:?} {})", it.at, it.kind, it.name),
            );
            panic!("seed {}, {failed} failed, with {:?}:\n{why}", self.plan.seed, self.limit)
        })
    }

    fn try_run(&self, disk: &Disk) -> Result<Faults, String> {
        disk.record();
        match self.limit {
            Limit::Fault(fault) => disk.set_fault(Some(fault)),
            Limit::Room(bytes) => disk.set_room(Some(bytes)),
        }
        let plan = self.plan;
        let mut rng = Rng::new(plan.seed ^ disk.count());
        let mut faults = Faults { runs: 1, ..Faults::default() };
        let mut crashed = Crashed {
            maker: self.maker,
            plan,
            incarnations: &[],
            acknowledged: None,
            extra: BTreeMap::new(),
        };
        let mut run = match Run::on_disk(self.maker, plan, disk) {
            Ok(run) => run,
            Err(error) => {
                faults.told = 1;
                is_io(&error)?;
                return self.afterwards(disk, &mut crashed, &mut rng).map(|()| faults);
            }
        };
        let mut incarnations = Vec::new();
        crashed.acknowledged = match run.all(plan) {
            // The store did not need the failed operation.
            Ok(()) => Some(plan.steps.len()),
            Err((step, Stop::Wrong(why))) => return Err(format!("  {}: {why}", plan.tell(step))),
            Err((step, Stop::Trouble(error))) => {
                faults.told = 1;
                is_io(&error).map_err(|why| format!("  {}: {why}", plan.tell(step)))?;
                let went_on = self.after_error(&mut run, disk, step, &mut crashed.extra);
                faults.went_on = u64::from(went_on.map_err(|why| format!("  {}: {why}", plan.tell(step)))?);
                Some(step)
            }
        };
        incarnations.append(&mut run.incarnations);
        if !self.is_full() {
            disk.freeze();
        }
        drop(run);
        crashed.incarnations = &incarnations;
        self.afterwards(disk, &mut crashed, &mut rng).map(|()| faults)
    }

    /// Checks that after reporting an error the store rejects further calls, or continues where permitted.
    fn after_error(
        &self,
        run: &mut Run<'_>,
        disk: &Disk,
        step: usize,
        extra: &mut BTreeMap<GroupId, Vec<Extra>>,
    ) -> Result<bool, String> {
        let op = &self.plan.steps[step].op;
        let lane = match op {
            Op::Begin(group, lane, _)
            | Op::Stage(group, lane, _)
            | Op::Sync(group, lane)
            | Op::Publish(group, lane)
            | Op::Drop(group, lane) => Some((*group, *lane)),
            Op::Create(_)
            | Op::Remove(_)
            | Op::Recover(_)
            | Op::RecoverMany(_)
            | Op::Commit(_)
            | Op::Settle => None,
            // The store no longer exists.
            Op::Reopen => return Ok(false),
        };
        let synced = disk.failed().is_some_and(|failed| failed.kind.is_sync());
        let may_go_on = lane.filter(|_| !synced);
        let mut latched = may_go_on.is_none();
        if let Some((group, lane)) = may_go_on {
            if run.can_write(group, lane) {
                return Err("the writer has failed, but can stage something after that".to_owned());
            }
            run.drop_writers();
            if self.is_full() && lane == Lane::Receive {
                extra.entry(group).or_default().push(Extra::MayGo);
            }
        }
        let mut went_on = false;
        for _ in 0..3 {
            for group in &self.plan.here(step) {
                let now = self.now(*group, step, extra);
                let spec = one_more(*group, now.hard_state, now.last().index, b"one more");
                let results = [run.append(&spec), run.recover_again(*group)];
                if results[0].is_ok() && !latched {
                    extra.entry(*group).or_default().push(Extra::Write(spec));
                    went_on = true;
                }
                let (committed, recovered) = (results[0].is_ok(), results[1].is_ok());
                if latched && (committed || recovered) {
                    let what = if committed { "a commit" } else { "a recovery" };
                    return Err(format!(
                        "{what} of group {group} succeeded after an error was reported: the store must be \
                         latched"
                    ));
                }
                latched |= !committed;
            }
        }
        if let (Some((group, lane)), true) = (may_go_on, !latched && self.is_once()) {
            self.stage_again(run, group, lane, step, extra)?;
        }
        Ok(went_on)
    }

    fn is_once(&self) -> bool {
        matches!(self.limit, Limit::Fault(Fault { for_good: false, .. }))
    }

    /// Returns the group's current state, as far as it matters for appends.
    fn now(&self, group: GroupId, step: usize, extra: &BTreeMap<GroupId, Vec<Extra>>) -> Model {
        let mut model = Model::clone(&self.plan.after(group, step));
        extra.get(&group).into_iter().flatten().for_each(|extra| extra.apply(&mut model));
        model
    }

    /// Checks that the snapshot that failed to stage can be staged once the fault is cleared.
    fn stage_again(
        &self,
        run: &mut Run<'_>,
        group: GroupId,
        lane: Lane,
        step: usize,
        extra: &mut BTreeMap<GroupId, Vec<Extra>>,
    ) -> Result<(), String> {
        let begun = self.plan.steps[..=step].iter().rev().find_map(|step| match &step.op {
            Op::Begin(of, by, shot) if (*of, *by) == (group, lane) => Some(shot),
            _ => None,
        });
        let shot = begun.expect("it has begun before it goes on");
        let failed = |error: Trouble| format!("the same snapshot can't be staged again after that: {error}");
        if run.lists(group, shot).map_err(failed)? {
            return Ok(());
        }
        run.stage_all(group, lane, shot).map_err(failed)?;
        extra.entry(group).or_default().push(Extra::Published(Arc::clone(shot)));
        Ok(())
    }

    /// Checks the disk's contents after the run.
    fn afterwards(&self, disk: &Disk, crashed: &mut Crashed<'_>, rng: &mut Rng) -> Result<(), String> {
        if self.is_full() {
            return self.with_space(disk, crashed, rng);
        }
        disk.freeze();
        let trace = disk.take_trace();
        let mut replay = trace.replay();
        while replay.step(rng).is_some() {}
        for left in [Left::Nothing, Left::Some(50), Left::All] {
            let image = replay.image(left, rng);
            crashed
                .check(&image, Again::No, rng)
                .map_err(|why| format!("and a crash, which leaves {left:?}:\n{why}"))?;
        }
        Ok(())
    }

    /// Checks that the store opens and works once space is available.
    fn with_space(&self, disk: &Disk, crashed: &mut Crashed<'_>, rng: &mut Rng) -> Result<(), String> {
        disk.set_fault(None);
        disk.set_room(None);
        crashed
            .check(&disk.copy(), Again::No, rng)
            .map_err(|why| format!("and there is space again:\n{why}"))?;
        let again = |what: &str, error: Trouble| format!("there is space again, but {what}: {error}");
        let mut store = match self.maker.reopen(disk) {
            Err(error) if crashed.acknowledged.is_none() && error.absent => {
                self.maker.make(disk, &self.plan.groups).map_err(|e| again("a bootstrap fails", e))?
            }
            other => other.map_err(|e| again("the store can't be opened", e))?,
        };
        for group in &store.groups().map_err(|e| again("the groups can't be listed", e))? {
            let recovered = store.recover(*group).map_err(|e| again("a recovery fails", e))?;
            let spec = one_more(*group, recovered.hard_state, recovered.last, b"space");
            store.commit(&[spec.mint(recovered.incarnation, 1)]).map_err(|e| again("a commit fails", e))?;
            crashed.extra.entry(*group).or_default().push(Extra::Write(spec));
        }
        disk.freeze();
        drop(store);
        let trace = disk.take_trace();
        let mut replay = trace.replay();
        while replay.step(rng).is_some() {}
        let image = replay.image(Left::Nothing, rng);
        crashed
            .check(&image, Again::No, rng)
            .map_err(|why| format!("there was space again, then a crash:\n{why}"))
    }
}

/// An I/O error must not be reported as corruption or as a missing store.
fn is_io(error: &Trouble) -> Result<(), String> {
    match (error.damage, error.absent) {
        (false, false) => Ok(()),
        (true, _) => Err(format!("an I/O error is reported as damage: {error}")),
        (_, true) => Err(format!("an I/O error is reported as a missing store: {error}")),
    }
}

/// A write that appends an entry.
fn one_more(group: GroupId, hard_state: HardState, last: Index, payload: &[u8]) -> Spec {
    let mut spec = Spec::new(group);
    let term = hard_state.term.max(Term(1));
    spec.hard_state = Some(HardState { term, vote: hard_state.vote });
    spec.entries.push(Entries::commands(term, last.next(), &[payload]).expect("one"));
    spec
}
