//! Crashes the store at every I/O operation, with each kind of data loss.

use std::{
    collections::BTreeMap,
    fmt,
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use quorate_core::{GroupId, Incarnation};

use super::{
    Disk, Event, Harness, Left, Rng,
    erased::{AnyStore, Trouble},
    harness::Maker,
    model::{Found, Model, Partial, Presence, Shot, Spec, observe, read_snapshots, voters},
    plan::{Lane, Op, Plan, Step},
    run::{Run, check_resumed},
};

/// Counts of the crashes tested.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Report {
    /// Crash images that were opened and compared.
    pub points: u64,
    /// Images that were crashed again during opening and recovery.
    pub second_crashes: u64,
    /// I/O operations in the workloads.
    pub ios: u64,
    /// Store calls in the workloads.
    pub steps: u64,
}

impl Report {
    pub(super) const fn add(mut self, other: Self) -> Self {
        self.points += other.points;
        self.second_crashes += other.second_crashes;
        self.ios += other.ios;
        self.steps += other.steps;
        self
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { points, second_crashes, ios, steps } = self;
        write!(
            f,
            "{points} crash points and {second_crashes} second crashes among {ios} I/Os of {steps} calls"
        )
    }
}

/// Checks crash consistency at every I/O operation. Acknowledged data must survive, the operation in progress
/// must be all or nothing, and nothing else may appear.
///
/// Each seed generates a workload of `commits` commits on three groups: appends, truncations, votes,
/// compactions, installations, snapshots (taken, received, interrupted and resumed), recoveries and
/// reopenings. It is crashed after each I/O and each call, with each kind of [`Left`]: of the unsynced data,
/// none survives, all of it, arbitrary sectors in any order, or only the newest.
///
/// Each image is opened, read in full and compared. Some are crashed again while being opened, and whatever a
/// recovery returned must survive that. This also holds if the first crash only killed the process, so that
/// its unsynced data is still not durable when the power fails.
///
/// # Panics
/// If the check fails. The message gives the seed, the crash point, what was acknowledged and what was found.
pub fn crash_points<H: Harness>(harness: &H, seeds: std::ops::Range<u64>, commits: usize) -> Report {
    on_two_threads(seeds, Report::add, |seed| crash_plan(harness, &Plan::new(seed, commits), 1))
}

/// Like [`crash_points`], with a workload of mostly snapshots. After a crash, a snapshot must be either
/// complete or not listed, and a transfer must be resumable from its synced bytes.
///
/// # Panics
/// As for [`crash_points`].
pub fn snapshot_crash_points<H: Harness>(harness: &H, seeds: std::ops::Range<u64>, commits: usize) -> Report {
    on_two_threads(seeds, Report::add, |seed| crash_plan(harness, &Plan::of_snapshots(seed, commits), 1))
}

/// Like [`crash_points`], with groups that are created and recovered in bulk, and removed, even while their
/// snapshots are being staged. A group must be either listed and complete, or absent. A removed group can't
/// be created again. In a commit that spans groups, a write may survive only if all earlier ones do.
///
/// # Panics
/// As for [`crash_points`].
pub fn group_crash_points<H: Harness>(harness: &H, seeds: std::ops::Range<u64>, commits: usize) -> Report {
    on_two_threads(seeds, Report::add, |seed| crash_plan(harness, &Plan::of_groups(seed, commits), 1))
}

/// Like [`crash_points`], for a fuzzer. `choices` selects a workload of at most `commits` commits, and only
/// about one crash in 300 is checked.
///
/// # Panics
/// As for [`crash_points`].
pub fn chosen_crash_points<H: Harness>(harness: &H, choices: &[u8], commits: usize) -> Report {
    crash_plan(harness, &Plan::of_choices(choices, commits), 300)
}

/// Runs seeds on two threads and sums their reports.
pub(super) fn on_two_threads<R: Default + Send>(
    seeds: std::ops::Range<u64>,
    add: fn(R, R) -> R,
    run: impl Fn(u64) -> R + Sync,
) -> R {
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let mut report = R::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return report;
            }
            report = add(report, run(seed));
        }
    };
    thread::scope(|scope| {
        let other = scope.spawn(work);
        let report = work();
        add(report, other.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

/// An event after the last step of a plan.
pub(super) enum Extra {
    Write(Spec),
    Published(Arc<Shot>),
    /// The staged part of a transfer may have been removed.
    MayGo,
}

impl Extra {
    pub(super) fn apply(&self, model: &mut Model) {
        match self {
            Self::Write(spec) => model.apply(spec),
            Self::Published(shot) => model.publish(shot.clone()),
            Self::MayGo => {
                if let Some(partial) = &mut model.received {
                    partial.may_go = true;
                }
            }
        }
    }
}

/// The known state of a workload at the time of a crash.
pub(super) struct Crashed<'a> {
    pub(super) maker: &'a dyn Maker,
    pub(super) plan: &'a Plan,
    /// The newest incarnation of each group after each step.
    pub(super) incarnations: &'a [BTreeMap<GroupId, Incarnation>],
    /// The number of steps that have returned, or `None` until the bootstrap has returned.
    pub(super) acknowledged: Option<usize>,
    /// Additional acknowledged operations, whether or not the step in progress completed.
    pub(super) extra: BTreeMap<GroupId, Vec<Extra>>,
}

/// Tests one in `one_in` of the possible crashes.
fn crash_plan(maker: &dyn Maker, plan: &Plan, one_in: u64) -> Report {
    let seed = plan.seed;
    let disk = Disk::new();
    disk.record();
    let mut run = Run::clean(maker, plan, &disk);
    disk.freeze();
    let incarnations = std::mem::take(&mut run.incarnations);
    drop(run);
    let trace = disk.take_trace();
    let mut rng = Rng::new(!seed);
    let mut crashed =
        Crashed { maker, plan, incarnations: &incarnations, acknowledged: None, extra: BTreeMap::new() };
    let mut report = Report { steps: plan.steps.len() as u64, ..Report::default() };
    let mut replay = trace.replay();
    while let Some(event) = replay.step(&mut rng) {
        match event {
            Event::Mark(step) => crashed.acknowledged = Some(step as usize),
            Event::Io(_) => report.ios += 1,
        }
        let kinds = [
            Left::Nothing,
            Left::All,
            Left::Newest(1 + rng.below(3)),
            Left::Some([10, 50, 90][rng.below(3) as usize]),
        ];
        // Without unsynced changes, every kind of crash leaves the same image.
        let kinds = if replay.has_pending() { &kinds[..] } else { &kinds[..1] };
        for left in kinds {
            if one_in > 1 && rng.below(one_in) > 0 {
                continue;
            }
            // A restarted process is most likely to mistake directory entries for durable.
            let again =
                rng.chance(if matches!(event, Event::Io(kind) if kind.is_of_names()) { 60 } else { 10 });
            // Killing a process leaves all its writes visible, but not durable.
            let killed = again && *left == Left::All;
            let image = if killed { replay.killed() } else { replay.image(*left, &mut rng) };
            let again = match (again, killed) {
                (false, _) => Again::No,
                (true, false) => Again::AllDurable,
                (true, true) => Again::Killed(replay.done()),
            };
            if let Err(why) = crashed.check(&image, again, &mut rng) {
                let after = replay.done();
                panic!(
                    "seed {seed}, crash after {event:?} ({after} of {}), which leaves {left:?}:\n{why}",
                    trace.len()
                );
            }
            report.points += 1;
            report.second_crashes += u64::from(again != Again::No);
        }
    }
    report
}

/// Whether a second crash occurs while the first crash's image is being opened.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Again {
    No,
    /// A machine crash that follows another machine crash.
    AllDurable,
    /// A machine crash that follows a process-only crash after this many steps of the trace.
    Killed(usize),
}

/// The result of recovering a group.
#[derive(Clone, Debug)]
struct Seen {
    incarnation: Incarnation,
    /// The states that the group may be in.
    states: Vec<usize>,
}

type AllSeen = BTreeMap<GroupId, Seen>;

impl Crashed<'_> {
    /// Opens the image and compares it in full, optionally crashing again in the process.
    pub(super) fn check(&self, image: &Disk, again: Again, rng: &mut Rng) -> Result<(), String> {
        let before = match again {
            Again::No => return self.check_once(image, rng, &AllSeen::new(), true).map(drop),
            Again::AllDurable => {
                image.record();
                0
            }
            Again::Killed(before) => before,
        };
        let seen = self.check_once(image, rng, &AllSeen::new(), false)?;
        let trace = image.take_trace();
        let stop = before as u64 + rng.below((trace.len() - before) as u64 + 1);
        let mut replay = trace.replay();
        let mut returned = 0;
        for done in 0..stop {
            if let Some(Event::Mark(mark)) = replay.step(rng)
                && done >= before as u64
            {
                returned = mark;
            }
        }
        // Everything recovered by then is durable, including the new incarnation.
        let recovered = self.plan.all.iter().take(returned as usize).copied();
        let seen = recovered.filter_map(|group| Some((group, seen.get(&group)?.clone()))).collect();
        let left = if rng.chance(50) { Left::Nothing } else { Left::Some(50) };
        self.check_once(&replay.image(left, rng), rng, &seen, true).map(drop).map_err(|why| {
            let first = if before > 0 { "only the process was killed at first, " } else { "" };
            format!(
                "{first}and a second crash, after step {} of {} of the recovery ({left:?}):\n{why}",
                stop - before as u64,
                trace.len() - before
            )
        })
    }

    fn check_once(
        &self,
        image: &Disk,
        rng: &mut Rng,
        seen: &AllSeen,
        resume: bool,
    ) -> Result<AllSeen, String> {
        let tell = |damage: bool, why: &str| self.tell(damage, why);
        let mut store = match self.maker.reopen(image) {
            Ok(store) => store,
            Err(error) if self.acknowledged.is_none() && error.absent => {
                // Another bootstrap must succeed.
                self.maker.make(image, &self.plan.groups).map_err(|error| {
                    tell(
                        error.damage,
                        &format!("the bootstrap was interrupted, and the next one fails: {error}"),
                    )
                })?
            }
            Err(error) => return Err(tell(error.damage, &format!("the store can't be opened: {error}"))),
        };
        let listed = store.groups().map_err(|error| tell(error.damage, &error.to_string()))?;
        if !listed.is_sorted_by(|one, next| one < next) || listed.iter().any(|id| !self.plan.all.contains(id))
        {
            return Err(tell(false, &format!("the listed groups are {listed:?}")));
        }
        let mut now = AllSeen::new();
        let mut absent = Vec::new();
        for (n, group) in self.plan.all.iter().enumerate() {
            let of_group = |why: &str| tell(false, &format!("group {group}: {why}"));
            let before = seen.get(group);
            let (incarnation, mut fitting) = if listed.contains(group) {
                let found = observe(&mut *store, *group)
                    .map_err(|error| tell(error.damage, &format!("group {group}: {error}")))?;
                let incarnation = found.recovered.incarnation;
                let had = self.newest(*group).max(before.map(|seen| seen.incarnation).unwrap_or_default());
                if incarnation <= had {
                    return Err(of_group(&format!("incarnation {incarnation}, but it has had {had}")));
                }
                (incarnation, self.fitting(*group, &found).map_err(|why| of_group(&why))?)
            } else {
                (Incarnation(0), self.missing(*group).map_err(|why| of_group(&why))?)
            };
            image.mark(n as u64 + 1);
            if let Some(before) = before {
                fitting.retain(|(nth, _)| before.states.contains(nth));
                if fitting.is_empty() {
                    return Err(of_group("data returned by the previous recovery is missing"));
                }
            }
            let states = fitting.iter().map(|(nth, _)| *nth).collect();
            now.insert(*group, Seen { incarnation, states });
            let fitting: Vec<Arc<Model>> = fitting.into_iter().map(|(_, model)| model).collect();
            if !listed.contains(group) {
                absent.push((*group, fitting[0].presence == Presence::Removed));
            } else if resume && rng.chance(30) {
                self.resume(&*store, *group, &fitting, rng).map_err(|why| of_group(&why))?;
            }
        }
        self.in_order(&now).map_err(|why| tell(false, &why))?;
        for (group, removed) in absent.into_iter().filter(|_| resume) {
            match (store.create(group, &voters(1)), removed) {
                (Ok(()), true) => {
                    return Err(tell(false, &format!("group {group} was removed, and can be created again")));
                }
                (Err(error), false) => {
                    let why = format!("group {group} was never created, and can't be: {error}");
                    return Err(tell(error.damage, &why));
                }
                _ => {}
            }
        }
        // The process dies without performing its shutdown I/O.
        image.freeze();
        Ok(now)
    }

    /// The newest incarnation that a group has had.
    fn newest(&self, group: GroupId) -> Incarnation {
        let of = self.acknowledged.and_then(|steps| self.incarnations.get(steps)?.get(&group));
        of.copied().unwrap_or_default()
    }

    /// The states that a group may be in.
    fn may_be(&self, group: GroupId) -> Vec<Arc<Model>> {
        let mut may_be = match self.acknowledged {
            Some(steps) => self.plan.during(group, steps),
            None => vec![self.plan.after(group, 0)],
        };
        for extra in self.extra.get(&group).into_iter().flatten() {
            may_be.iter_mut().for_each(|model| extra.apply(Arc::make_mut(model)));
        }
        may_be
    }

    /// Returns the possible states in which the group is absent, given that it is not listed.
    fn missing(&self, group: GroupId) -> Result<Vec<(usize, Arc<Model>)>, String> {
        let mut may_be: Vec<_> = self.may_be(group).into_iter().enumerate().collect();
        may_be.retain(|(_, model)| !model.is_here());
        if may_be.is_empty() { Err("it is not listed".to_owned()) } else { Ok(may_be) }
    }

    /// Checks that the surviving writes of an interrupted commit form a prefix, across all groups.
    fn in_order(&self, now: &AllSeen) -> Result<(), String> {
        let under_way = self.acknowledged.and_then(|steps| self.plan.steps.get(steps));
        let Some(Step { op: Op::Commit(specs), .. }) = under_way else { return Ok(()) };
        let is_first = |done: &[Spec]| {
            let count = |group| done.iter().filter(|spec| spec.group == group).count();
            specs.iter().all(|spec| now[&spec.group].states.contains(&count(spec.group)))
        };
        if (0..=specs.len()).any(|done| is_first(&specs[..done])) {
            return Ok(());
        }
        let states: Vec<_> = now.iter().map(|(group, seen)| (group, &seen.states)).collect();
        Err(format!("some of the commit's writes survived without the earlier ones: {states:?}"))
    }

    /// Returns the group's possible states that match what was found, with their numbers.
    fn fitting(&self, group: GroupId, found: &Found) -> Result<Vec<(usize, Arc<Model>)>, String> {
        let may_be = self.may_be(group);
        let mut reasons = String::new();
        let count = may_be.len();
        let mut fitting = Vec::new();
        for (nth, model) in may_be.into_iter().enumerate() {
            let same = if model.is_here() { model.check(found) } else { Err("it is listed".to_owned()) };
            let Err(why) = same else {
                fitting.push((nth, model));
                continue;
            };
            let state = match nth {
                0 => "what was acknowledged".to_owned(),
                n if n + 1 == count => "that plus the call in progress".to_owned(),
                n => format!("that plus {n} writes of the commit in progress"),
            };
            reasons = format!("{reasons}\n    it isn't {state}: {why}");
        }
        if fitting.is_empty() { Err(reasons) } else { Ok(fitting) }
    }

    /// Resumes a transfer that the crash interrupted.
    fn resume<'a>(
        &self,
        store: &(dyn AnyStore<'a> + 'a),
        group: GroupId,
        fitting: &[Arc<Model>],
        rng: &mut Rng,
    ) -> Result<(), String> {
        let partials: Vec<&Arc<Model>> = fitting.iter().filter(|model| model.received.is_some()).collect();
        if partials.is_empty() {
            return Ok(());
        }
        let picked = partials[rng.below(partials.len() as u64) as usize];
        let Some(Partial { shot, .. }) = &picked.received else { return Ok(()) };
        let snapshots = store.snapshots();
        let failed = |what: &str, error: &Trouble| format!("resuming {}: {what}: {error}", shot.last());
        let mut writer = snapshots.receive(group, &shot.info).map_err(|e| failed("receive", &e))?;
        let staged = writer.staged();
        let may_be_lost = fitting.iter().any(|model| match &model.received {
            Some(other) => !Arc::ptr_eq(&other.shot, shot),
            None => true,
        });
        if staged > 0 || !may_be_lost {
            // These states differ only in this respect, so any of them may match.
            let mut results =
                partials.iter().map(|model| check_resumed(model, Lane::Receive, staged, self.maker.slack()));
            let first = results.next().unwrap_or(Ok(()));
            if first.is_err() && !results.any(|result| result.is_ok()) {
                return first;
            }
        }
        let rest = shot.bytes.get(staged as usize..).unwrap_or_default();
        writer.write(rest).map_err(|e| failed("write", &e))?;
        let info = writer.publish().map_err(|e| failed(&format!("publish, resumed at byte {staged}"), &e))?;
        if info != shot.info {
            return Err(format!(
                "resumed at byte {staged}, published as {info:?} instead of {:?}",
                shot.info
            ));
        }
        let found = read_snapshots(store, group).map_err(|e| e.to_string())?;
        let mut model = Model::clone(picked);
        model.publish(shot.clone());
        model.check_snapshots(&found).map_err(|why| format!("resumed at byte {staged} and published: {why}"))
    }

    fn tell(&self, damage: bool, why: &str) -> String {
        let acknowledged = match self.acknowledged {
            None => "not even the bootstrap".to_owned(),
            Some(0) => "the bootstrap".to_owned(),
            Some(steps) => self.plan.tell(steps - 1),
        };
        let under_way = self.acknowledged.map_or_else(|| "the bootstrap".to_owned(), |at| self.plan.tell(at));
        let damage = if damage { "\n  the store reports damage, but nothing was damaged" } else { "" };
        format!("  acknowledged last: {acknowledged}\n  under way: {under_way}{damage}\n  found: {why}")
    }
}
