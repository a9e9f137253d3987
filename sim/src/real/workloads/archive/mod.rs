//! The `archive` workload: a cluster uploads to a bucket that fails, and is restored from there at random moments.
//!
//! The restores use a release in which no step panics, so they must skip the steps that have failed in the cluster.
//!
//! - `restore`: Each moment that the archive offers has the hash that the cluster had there, also after a backup of it.
//! - `time`: A restore to a time has no later entry, and lacks none from much earlier. Otherwise it is refused.
//! - `retention`: Nothing is deleted that a moment within the retention needs.
//! - `status`: Whatever a status [calls restorable](claims) is, and it reports no loss without one.
//! - `liveness`: Once the faults have stopped, the last entry can be restored, and the statuses leave out what is lost.
//!
//! In every fifth seed, [a copy of the cluster](copies) writes to the same bucket.

mod bucket;
mod claims;
mod copies;
mod notes;
mod quirks;

use std::{
    collections::{BTreeMap, BTreeSet},
    iter::successors,
    sync::{Arc, Mutex},
    time::{Duration, UNIX_EPOCH},
};

use quorate::{
    Builder, Error, Node, Replicate, Typed,
    archive::{Archive, Range, Reader},
    history::{History, Moment, Replay},
    simulation::{Cause, Effect, Observer},
    tables::Tables,
};
use quorate_core::LogId;

use bucket::Service;

use crate::{
    Options, Trace,
    check::violation::Broken,
    real::{
        env::{Fault, Flag, Run, Traced, lock, sleep, true_time},
        harness::simulate,
        nodes::{
            deployment,
            node::AnyNode,
            operator,
            plan::{CLOCK_ERROR, Plan},
            world::{Running, World},
        },
    },
    rng::{Purpose, Rng},
};
use notes::{Command, InMemory, OnTables};
use quirks::Quirks;

// The workload's own counters.
const RESTORED: &str = "moments restored";
const GAPS: &str = "gaps in the archive";
const RESOLVED_TIMES: &str = "times resolved";
const REFUSED_TIMES: &str = "uncertain times refused";
const PANICKED: &str = "commands that panicked";

/// A client's mean pause, in µs.
const THINK: u64 = 150_000;

/// How much earlier than its time a restore may end: the product's tolerance, and the precision of its clock.
const LATE: Duration = Duration::from_millis(1_250);

/// How much later: the precision of the clock, and how late a commit is seen while its leader is still starting.
const EARLY: Duration = Duration::from_millis(500);

/// The distance between the times that an audit asks for.
const TIME_STEP: Duration = Duration::from_millis(100);

/// What the replicas have done.
#[derive(Clone, Default)]
struct Facts {
    /// For each entry with a step: the hash after it, and when the first replica got there.
    steps: BTreeMap<u64, (u64, Duration)>,
    /// When each commit index was first seen on a node that has started.
    commits: BTreeMap<u64, Duration>,
    /// The index and position of each timer that has begun and not ended, because it has panicked.
    dropped_timers: BTreeSet<(u64, usize)>,
}

impl Facts {
    /// Returns each entry with a step, and when it was committed. All replicas may run the step much later, as after a panic.
    fn commit_times(&self) -> impl Iterator<Item = (u64, Duration)> {
        self.steps.iter().map(|(index, (_, applied))| {
            let seen = self.commits.range(index..).next().map_or(*applied, |(_, time)| *time);
            (*index, seen.min(*applied))
        })
    }

    /// Returns the cluster's hash at `index`, if a step has shown it. Dropping a timer changes it unseen.
    fn hash_at(&self, index: u64) -> Option<u64> {
        let (last, (hash, _)) = self.steps.range(..=index).next_back()?;
        self.dropped_timers.range((*last, 0)..(index + 1, 0)).next().is_none().then_some(*hash)
    }
}

pub(crate) fn run(options: &Options, trace: Trace) -> Traced {
    let plan = plan(options);
    let has_copy = options.seed % 5 == 4;

    simulate(options.seed, trace, |run| async move {
        run.declare(&[RESTORED, GAPS, RESOLVED_TIMES, REFUSED_TIMES, PANICKED]);
        run.declare(&[bucket::FAILED, bucket::DELETED, quirks::HARMED, claims::CLAIMS]);
        run.declare(&[copies::STOPPED, copies::FORKS]);
        if has_copy { copies::play(run, plan).await } else { play(run, plan).await }
    })
}

/// Odd seeds run on tables.
fn plan(options: &Options) -> Plan {
    let mut plan = Plan::for_service(options);
    let rng = &mut Rng::new(options.seed, Purpose::Rare);

    // A time goes wrong if peers report theirs late, or if a clock is off by too little to be obvious.
    plan.late_calls = Plan::draw(options).late_calls;
    if let Some(clock) = &mut plan.wrong_clock {
        clock.error = rng.pick(&[CLOCK_ERROR, Duration::from_millis(1_500), Duration::from_secs(3)]);
    }

    // So does that of a commit, if a node hears of it late.
    let allowed = Fault::allowed(options.profile, &options.without);
    let stalls = [Fault::SlowDisk; 4].into_iter().filter(|fault| allowed.contains(fault));
    plan.faults.extend(stalls.take(rng.pick(&[0, 4])));

    if options.seed.is_multiple_of(2) { plan } else { plan.with_tables(options) }
}

async fn play(run: Arc<Run>, plan: Plan) {
    let mut rng = run.rng(Purpose::Operator);
    let retention = Duration::from_secs(rng.pick(&[7, 14, 140, 3600]));
    let interval = rng.pick(&[100, 100, 500]);
    let quirks = Quirks::draw(&mut rng, interval == 100);
    run.note(|| format!("{quirks:?}, every {interval} ms for {retention:?}"));

    let service = Service::new(&run, quirks);
    let archive = service.archive().interval(Duration::from_millis(interval)).retention(retention);

    let world = World::new(&run, plan);
    let mut auditor = deploy(&world, archive, Facts::default());
    world.until_formed().await;

    world.start_faults();
    run.spawn(quirks::meddle(run.clone(), service.clone()));
    run.spawn(claims::watch(world.clone(), service.clone()));
    let done = Arc::new(Flag::default());
    start_clients(&world, &done);

    // All nodes may be lost at any moment, so what is there then must be right too.
    let before_check = rng.below(world.plan.duration);
    sleep(before_check).await;
    auditor.audit(&service);
    sleep(world.plan.duration - before_check).await;
    world.harness.end_faults();

    world.within_limit("the cluster has not recovered", operator::until_whole(&world)).await;
    done.set();
    world.within_limit("the archive has not caught up", auditor.until_complete(&world, &service)).await;
    auditor.audit(&service);
    auditor.check_whole(&service, retention);
    run.add_named(quirks::HARMED, lock(&service.store).harmed);
    world.within_limit("the nodes have not shut down", world.stop()).await;
}

/// Starts the nodes of a cluster that has done what the `facts` say.
fn deploy(world: &Arc<World>, archive: Archive, facts: Facts) -> Auditor {
    let (run, facts, has_tables) = (world.run.clone(), Arc::new(Mutex::new(facts)), world.plan.has_tables);
    let auditor =
        Auditor { run: run.clone(), facts: facts.clone(), rng: run.rng(Purpose::Operator), has_tables };

    world.start(&deployment::from_fn(move |builder, _| {
        let recorder = Recorder { run: run.clone(), facts: facts.clone(), current: Mutex::default() };
        Box::pin(start(builder.archive(archive.clone()), has_tables, Arc::new(recorder)))
    }));
    auditor
}

/// They write until they are `done`.
fn start_clients(world: &Arc<World>, done: &Arc<Flag>) {
    for _ in 0..3 {
        let (done, client) = (done.clone(), client(world.clone()));
        world.run.spawn(async move { done.unless(client).await.unwrap_or_default() });
    }
}

async fn start(builder: Builder, has_tables: bool, recorder: Arc<Recorder>) -> Result<AnyNode, Error> {
    if has_tables {
        let builder = builder.hooks(|hooks| hooks.observe::<Tables<OnTables<true>>>(recorder.clone()));
        builder.start_tables::<OnTables<true>>().await.inspect(|node| recorder.watch(node)).map(AnyNode::new)
    } else {
        let builder = builder.hooks(|hooks| hooks.observe::<InMemory<true>>(recorder.clone()));
        builder
            .start(InMemory::<true>::default())
            .await
            .inspect(|node| recorder.watch(node))
            .map(AnyNode::new)
    }
}

async fn client(world: Arc<World>) {
    let mut rng = world.run.rng(Purpose::Clients);
    loop {
        sleep(rng.exponential(THINK)).await;
        let Some(running) = world.any_running(&mut rng) else { continue };
        let result = write(&world, &running, rng.next()).await;
        world.run.add_named(PANICKED, matches!(result, Some(Err(Error::Panicked { .. }))).into());
    }
}

/// Returns `None` if the process ends first.
async fn write(
    world: &World,
    Running { node, process, .. }: &Running,
    number: u64,
) -> Option<Result<(), Error>> {
    let command = Command::Write(number);
    let propose = async {
        match world.plan.has_tables {
            true => node.typed::<Tables<OnTables<true>>>().propose(command).await.map(drop),
            false => node.typed::<InMemory<true>>().propose(command).await,
        }
    };
    process.ended.unless(propose).await
}

/// Records the steps of one replica.
struct Recorder {
    run: Arc<Run>,
    facts: Arc<Mutex<Facts>>,
    /// The index and position of the step that runs.
    current: Mutex<(u64, usize)>,
}

impl Recorder {
    /// Records the commits of `node` until it stops.
    fn watch<S: Replicate>(&self, node: &Node<S>) {
        let mut progress = node.raft().progress();
        let (run, facts) = (self.run.clone(), self.facts.clone());

        self.run.spawn(async move {
            while progress.changed().await.is_ok() {
                let commit = progress.borrow().commit.0;
                let commits = &mut lock(&facts).commits;
                if commits.last_key_value().is_none_or(|(last, _)| *last < commit) {
                    commits.insert(commit, true_time(&run));
                }
            }
        });
    }
}

impl<S: Replicate> Observer<S> for Recorder {
    fn before(&self, entry: LogId, position: usize, cause: Cause<'_, S>) {
        *lock(&self.current) = (entry.index.0, position);
        if matches!(cause, Cause::Timer(_)) {
            lock(&self.facts).dropped_timers.insert((entry.index.0, position));
        }
    }

    fn after(&self, effect: Effect<'_, S>) {
        let hash = effect.hash.unwrap_or_default() ^ effect.timers;
        let step = *lock(&self.current);

        let mut facts = lock(&self.facts);
        facts.dropped_timers.remove(&step);
        facts.steps.entry(step.0).or_insert((hash, true_time(&self.run))).0 = hash;
    }
}

struct Auditor {
    run: Arc<Run>,
    facts: Arc<Mutex<Facts>>,
    rng: Rng,
    has_tables: bool,
}

/// A moment's index, and its hash before and after a backup.
type Restored = (u64, [Option<u64>; 2]);

impl Auditor {
    async fn until_complete(&self, world: &World, service: &Service) {
        // The last timers fire meanwhile.
        sleep(3_000_000).await;
        let last = lock(&self.facts).steps.last_key_value().map_or(0, |(index, _)| *index);
        let claimed = claims::until_settled(world, service, last).await;

        self.restore_ends(&service.copy(), &claimed);
    }

    fn restore_ends(&self, archive: &Archive, claimed: &[Range]) {
        for index in claimed.iter().flat_map(|range| [range.first_index, range.last_index]) {
            let restored = self.restore(archive, Moment::Index(index));
            let restored =
                restored.map_err(|error| Broken("status", format!("index {index} of {claimed:?}: {error}")));
            if let Err(Broken(invariant, what)) = restored.and_then(|restored| self.check_hash(restored)) {
                self.run.fail(invariant, what);
            }
        }
    }

    /// Whatever the intact objects cover must be restored from among the damaged ones.
    fn audit(&mut self, service: &Service) {
        let (archive, sound) = (service.copy(), service.sound_copy());
        let ranges = match sound.ranges() {
            Ok(ranges) => ranges,
            Err(error) if error.to_string().contains("holds no archive") => Vec::new(),
            Err(error) => return self.run.fail("restore", format!("the archive cannot be listed: {error}")),
        };
        if ranges.is_empty() {
            return;
        }

        let checked = self.check_index(&archive, &ranges).and_then(|()| self.check_time(&sound, &ranges));
        if let Err(Broken(invariant, what)) = checked {
            self.run.fail(invariant, what);
        }
    }

    fn check_index(&mut self, archive: &Archive, ranges: &[Range]) -> Result<(), Broken> {
        let range = &ranges[self.rng.index(ranges.len())];
        let drawn = range.first_index + self.rng.below(range.last_index - range.first_index + 1);
        let is_known = |index: &u64| lock(&self.facts).hash_at(*index).is_some();
        let index = (drawn..=range.last_index).find(is_known).unwrap_or(drawn);
        let restored = self.restore(archive, Moment::Index(index));
        self.check_hash(
            restored.map_err(|error| Broken("restore", format!("index {index} of {range}: {error}")))?,
        )?;

        for pair in ranges.windows(2) {
            let missing = pair[0].last_index + 1;
            if missing < pair[1].first_index && self.restore(archive, Moment::Index(missing)).is_ok() {
                return Err(Broken("restore", format!("index {missing} was restored from a gap")));
            }
        }
        Ok(())
    }

    fn check_time(&mut self, archive: &Archive, ranges: &[Range]) -> Result<(), Broken> {
        let times_of = |range: &Range| {
            [range.first_time, range.last_time]
                .map(|time| time.duration_since(UNIX_EPOCH).unwrap_or_default())
        };
        let [first, last] = times_of(&ranges[self.rng.index(ranges.len())]);
        let time = first + Duration::from_micros(self.rng.below((last - first).as_micros() as u64 + 1));

        let reader = Reader::open(archive).map_err(|error| Broken("time", error.to_string()))?;
        if first < last && self.is_resolved(&reader, time)? {
            let restored = self.restore(archive, Moment::Time(UNIX_EPOCH + time));
            self.check_hash(restored.map_err(|error| Broken("time", format!("{time:?}: {error}")))?)?;
        }

        // A wrong time often affects only a short stretch, which one draw would miss.
        for [first, last] in ranges.iter().map(times_of).filter(|[first, last]| first < last) {
            let times = successors(Some(first), |time| Some(*time + TIME_STEP));
            for time in times.take_while(|time| *time < last).chain([last]) {
                let is_resolved = self.is_resolved(&reader, time)?;
                self.run.add_named(if is_resolved { RESOLVED_TIMES } else { REFUSED_TIMES }, 1);
            }
        }
        Ok(())
    }

    /// Checks where a restore to `time` ends. Returns `false` if it is refused as uncertain.
    fn is_resolved(&self, reader: &Reader, time: Duration) -> Result<bool, Broken> {
        let end = match reader.index_of(Moment::Time(UNIX_EPOCH + time)) {
            Ok(end) => end,
            Err(Error::Backup(why)) if why.contains("at unknown times") => return Ok(false),
            Err(error) => return Err(Broken("time", format!("{time:?} of {reader:?}: {error}"))),
        };

        let is_wrong = |&(index, committed): &(u64, Duration)| match index <= end {
            true => committed > time + EARLY,
            false => committed + LATE < time,
        };
        if let Some((index, committed)) = lock(&self.facts).commit_times().find(is_wrong) {
            let what = format!(
                "a restore to {time:?} ends at index {end}, but {index} was committed at {committed:?}"
            );
            return Err(Broken("time", what));
        }
        Ok(true)
    }

    fn check_hash(&self, (index, hashes): Restored) -> Result<(), Broken> {
        let Some(expected) = lock(&self.facts).hash_at(index) else { return Ok(()) };
        self.run.add_named(RESTORED, 1);
        if hashes == [Some(expected); 2] {
            return Ok(());
        }
        Err(Broken(
            "restore",
            format!("index {index} has the hashes {hashes:x?}, and the cluster had {expected:x}"),
        ))
    }

    fn check_whole(&self, service: &Service, retention: Duration) {
        let archive = service.copy();
        let ranges = archive.ranges().unwrap_or_default();
        self.run.add_named(GAPS, ranges.len().saturating_sub(1) as u64);
        if lock(&service.store).harmed > 0 {
            return;
        }

        if let Err(error) = archive.verify()
            && !(ranges.len() > 1 && error.to_string().contains("are missing"))
        {
            self.run.fail("restore", format!("the archive is not intact: {error}"));
        }

        let oldest_kept = UNIX_EPOCH + true_time(&self.run) + EARLY - retention;
        let is_short = ranges.first().is_some_and(|range| range.first_time > oldest_kept);
        if is_short && service.has_pruned() {
            self.run.fail(
                "retention",
                format!("objects were deleted, and the archive begins with {}", ranges[0]),
            );
        }
    }

    fn restore(&self, archive: &Archive, moment: Moment) -> Result<Restored, Error> {
        let history = History::from_archive(archive)?.start_at(moment);
        if self.has_tables {
            through_backup(history, History::replay_tables::<OnTables<false>>)
        } else {
            through_backup(history, |history| history.replay(InMemory::<false>::default()))
        }
    }
}

fn through_backup<S: Typed>(
    history: History,
    replay: fn(History) -> Result<Replay<S>, Error>,
) -> Result<Restored, Error> {
    let dir = tempfile::tempdir().map_err(|error| Error::Start(error.to_string()))?;
    let file = dir.path().join("backup");

    let mut restored = replay(history)?;
    restored.write_backup(&file)?;
    Ok((restored.index(), [restored.state_hash(), replay(History::open(&file)?)?.state_hash()]))
}
