//! [`Replay`]: applies a history to a whole replica, so that retries, fences, timers and migrations do what they did.

use std::{
    fmt,
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use quorate_core::{
    Entry, EntryKind, GroupId, LogId, Membership, NodeId, Snapshot, StateError, StateMachine as _,
};
use quorate_storage_redb::{ArchiveHeader, Identity};

use super::{
    History, Moment,
    read_ahead::ReadAhead,
    scratch::Scratch,
    source::{Base, Source},
    step::{Step, Steps, Viewer},
};
use crate::{
    app::Service,
    apply::{Adapter as _, Replicate, Sinks, Typed},
    env::{backup_file::write_verified, partial::refuse_existing, state_dir::Contents},
    error::{Error, Result},
    feed::Publisher,
    problem::{catch, record_panic_locations},
    replica::{Replica, Runner},
};

/// Every comparison is checked until hashing has taken this long, and then as many as a tenth of the time allows.
const HASH_ALLOWANCE: Duration = Duration::from_secs(1);
const TIME_PER_HASH_TIME: u32 = 10;

/// A state at some moment of a [`History`], which can move on through it.
///
/// | To | Use |
/// | --- | --- |
/// | Move on | [`run_until`](Replay::run_until), [`find_map`](Replay::find_map), [`skip_to`](Replay::skip_to) |
/// | Look at the state | [`state`](Replay::state), [`read`](Replay::read) |
/// | Restore it | [`write_backup`](Replay::write_backup) |
/// | Test a release | [`write_transcript`](Replay::write_transcript), [`check_transcript`](Replay::check_transcript), [`migrate`](Replay::migrate) |
/// | Convert it | [`to_tables`](Replay::to_tables) |
///
/// Once the state has turned out to differ from the cluster's, every call that needs it fails.
pub struct Replay<S: Replicate> {
    pub(super) replica: Replica<S::Machine>,
    /// Dropped after the replica, whose files it holds.
    pub(super) scratch: Option<Scratch>,
    pub(super) at: Snapshot,
    pub(super) cluster: u128,
    time: Option<SystemTime>,

    ahead: ReadAhead,
    /// `None` once the state has been changed by other means. Dropped after `ahead`, which reads from it.
    source: Option<Source>,
    failure: Option<Error>,
    has_shown_steps: bool,
    /// Whether the caller has said where the replay should be.
    has_chosen_moment: bool,

    /// The last comparison at which the state was the confirmed one.
    matched: u64,
    began: Instant,
    hash_time: Duration,
}

/// The state with which a replay begins.
struct Loaded<S: Replicate> {
    replica: Replica<S::Machine>,
    scratch: Option<Scratch>,
    /// It is `None` if only the files of a state on disk can tell.
    at: Option<Snapshot>,
    time: Option<SystemTime>,
}

/// Where a run ends.
#[derive(Clone, Copy)]
enum Stop {
    Index(u64),
    /// Before the first entry in which the service's clock is later than this.
    Clock(SystemTime),
}

impl Stop {
    const fn is_reached_at(self, index: u64) -> bool {
        match self {
            Self::Index(last) => last <= index,
            // Only the next entry can tell.
            Self::Clock(_) => false,
        }
    }
}

impl<S: Replicate> Replay<S> {
    /// `new` returns an empty state machine. For a state on disk, which has these `contents`, it opens a scratch directory
    /// with files from one of the identities.
    pub(super) fn begin(
        history: History,
        contents: Option<Contents>,
        new: impl Fn(Sinks<S>, Option<&Scratch>, &[Identity]) -> Result<S::Machine>,
    ) -> Result<Self> {
        let History { mut source, start, compares } = history;
        let start_index = match start {
            Some(moment) => source.index_of(moment)?,
            None => None,
        };

        let Loaded { replica, scratch, at, time } = source.load(start_index, |base| {
            let scratch = contents.map(Scratch::new).transpose()?;
            let identities = copy_files(&source, &base, scratch.as_ref())?;
            let mut replica = new_replica(compares, |sinks| new(sinks, scratch.as_ref(), &identities))?;

            let (at, time) = match base {
                Base::Empty(at) => (Some(at), None),
                Base::Files(_) => (None, None),
                Base::Stored { at, mut state, time } => {
                    let restored = catch(|| replica.restore(&mut *state));
                    let restored = restored.unwrap_or_else(|panic| Err(format!("it {panic}").into()));
                    restored.map_err(|error| cannot_load(&source, at.last, error))?;
                    (Some(at), time)
                }
            };
            Ok(Loaded::<S> { replica, scratch, at, time })
        })?;

        let at = match at {
            Some(at) => at,
            None => source.stopped_node()?.resume_at(replica.applied())?,
        };
        let mut replay = Self::detached(replica, scratch, at, source.cluster());
        replay.ahead = ReadAhead::new(Some(source.log_after(&replay.at)?));
        replay.source = Some(source);
        replay.time = time;

        if let Some(moment) = start {
            replay.skip_to(moment)?;
        }
        Ok(replay)
    }

    /// Returns a replay that has no entries ahead.
    pub(super) fn detached(
        replica: Replica<S::Machine>,
        scratch: Option<Scratch>,
        at: Snapshot,
        cluster: u128,
    ) -> Self {
        Self {
            replica,
            scratch,
            matched: at.last.index.0,
            at,
            cluster,
            time: None,
            ahead: ReadAhead::new(None),
            source: None,
            failure: None,
            has_shown_steps: false,
            has_chosen_moment: false,
            began: Instant::now(),
            hash_time: Duration::ZERO,
        }
    }

    /// Returns the index of the last entry that the state includes.
    #[must_use]
    pub const fn index(&self) -> u64 {
        self.at.last.index.0
    }

    /// Returns the [time](Step::time) of that entry.
    #[must_use]
    pub fn time(&self) -> Option<SystemTime> {
        self.time.or_else(|| self.service_time(None))
    }

    /// Returns the [version](crate::App#upgrades) of the state.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.replica.version()
    }

    /// Moves on to `moment`, without showing the steps.
    ///
    /// # Errors
    /// [`Error::Backup`] if the history does not reach that moment without a gap, or cannot be read. [`Error::Replay`] if
    /// the replay is past it, if a step panics that did not in the cluster, or if the state is not the confirmed one.
    pub fn skip_to(&mut self, moment: Moment) -> Result<()> {
        let stop = self.stop_at(moment)?;
        self.advance(stop, None)
    }

    /// Writes the state to `file`, which must not exist, for [`Builder::restore`](crate::Builder::restore). It includes the
    /// pending timers and the idempotency keys. The file is not encrypted.
    ///
    /// # Errors
    /// [`Error::Backup`] if it cannot be written, or the cluster had not been formed yet at this moment.
    /// [`Error::Replay`] if no moment was chosen, and the history has several.
    pub fn write_backup(&mut self, file: impl AsRef<Path>) -> Result<()> {
        let file = file.as_ref();
        self.check_chosen()?;
        refuse_existing(file)?;
        if !self.replica.is_formed() {
            return Err(Error::Backup(format!(
                "the cluster was still being formed at index {}",
                self.index()
            )));
        }

        self.checkpoint()?;
        let Some(state) = self.replica.freeze_unchecked() else {
            return Err(Error::Backup("the state cannot be copied".into()));
        };

        let identity = Identity { cluster: self.cluster, node: NodeId(1) };
        let header = ArchiveHeader { identity, group: GroupId::default(), snapshot: self.at.clone() };
        write_verified(file, &header, &*state)?.publish_new(file)
    }

    // ---- moving on ----

    fn source(&self) -> Result<&Source> {
        self.check_usable()?;
        let changed =
            || Error::Replay("the state has been migrated or converted, so the replay cannot go on".into());
        self.source.as_ref().ok_or_else(changed)
    }

    fn stop_at(&self, moment: Moment) -> Result<Stop> {
        let source = self.source()?;
        let stop = if let Some(index) = source.index_of(moment)? {
            Stop::Index(index)
        } else if let Moment::Time(time) = moment
            && S::PrivateAdapter::KIND.uses_context()
        {
            Stop::Clock(time)
        } else {
            let name = source.name();
            return Err(Error::Backup(format!(
                "{name} has no times for an `App`. Choose an index, or use an archive"
            )));
        };

        let is_past = match stop {
            Stop::Index(index) => index < self.index(),
            Stop::Clock(time) => self.time().is_some_and(|now| now > time),
        };
        if !is_past {
            return Ok(stop);
        }

        Err(Error::Replay(format!(
            "that moment is before {}, where this replay is. Open the history again. If it begins there, use an archive, or \
             add an earlier backup",
            self.describe_position()
        )))
    }

    fn advance(&mut self, stop: Stop, mut viewer: Option<&mut dyn Viewer<S::Machine>>) -> Result<()> {
        self.has_chosen_moment = true;

        while !stop.is_reached_at(self.index()) {
            let next = self.index() + 1;
            let Some((entry, time)) = self.ahead.peek(next, &mut self.replica)? else {
                return self.check_end(stop);
            };

            if let Stop::Clock(limit) = stop {
                let entry = entry.clone();
                let is_too_late = self.service_time(Some(&entry)).is_some_and(|time| time > limit);
                if is_too_late {
                    return self.check_start(limit);
                }
            }

            let Some(entry) = self.ahead.take() else { break };
            self.time = time;
            self.limit_hashing(stop);
            if let Some(viewer) = &mut viewer {
                viewer.set_time(time);
            }

            let runner = viewer.as_deref_mut().map(|viewer| viewer as &mut dyn Runner<S::Machine>);
            if let Err(why) = self.apply(&entry, runner) {
                return Err(self.fail(why));
            }

            if viewer.as_ref().is_some_and(|viewer| viewer.has_seen_enough()) {
                break;
            }
        }

        Ok(())
    }

    fn apply(&mut self, entry: &Entry, runner: Option<&mut dyn Runner<S::Machine>>) -> Result<(), String> {
        let Self { replica, at, .. } = self;
        let index = entry.id.index;
        at.last = entry.id;

        let applied = catch(|| match entry.kind {
            EntryKind::Noop => {}
            EntryKind::Command => {
                let _reply = replica.apply_with(entry, runner);
            }
            EntryKind::Membership => {
                // It was validated when its run was parsed.
                if let Ok(membership) = Membership::decode(&entry.payload) {
                    replica.membership(entry.id, &membership);
                    at.membership = membership;
                }
            }
        });
        applied.map_err(|panic| format!("the entry at index {index} {panic}"))?;

        let failed = |error: StateError| format!("the entry at index {index} cannot be applied: {error}");
        if let Some(error) = replica.apply_error() {
            return Err(failed(error));
        }

        let divergence = replica.checker.divergence(&mut self.matched);
        if let Some(why) = divergence {
            return Err(why);
        }
        self.hash_time += replica.checker.take_hash_time();

        let Some(scratch) = &mut self.scratch else { return Ok(()) };
        scratch.applied(replica, entry.id, entry.payload.len()).map_err(failed)
    }

    /// A large state takes too long to hash for each second of its history. The last comparison is always checked.
    fn limit_hashing(&mut self, stop: Stop) {
        let is_over_budget = || {
            self.hash_time > HASH_ALLOWANCE
                && self.hash_time - HASH_ALLOWANCE > self.began.elapsed() / TIME_PER_HASH_TIME
        };

        let first_to_check = match stop {
            Stop::Index(last) if is_over_budget() => self.ahead.last_confirmed_by(last),
            Stop::Index(_) | Stop::Clock(_) => 0,
        };
        self.replica.checker.skip_comparisons_before(first_to_check);
    }

    /// Checks that running out of entries has reached `stop`.
    fn check_end(&self, stop: Stop) -> Result<()> {
        let ends_at_stop = matches!(stop, Stop::Clock(time) if self.time() == Some(time));
        if ends_at_stop {
            return Ok(());
        }

        Err(Error::Backup(format!(
            "{} ends at {}, and cannot tell what happened later. For its last state, use `Moment::End`",
            self.source()?.name(),
            self.describe_position()
        )))
    }

    /// Checks that the cluster had a state at `time`, which precedes the next entry.
    fn check_start(&self, time: SystemTime) -> Result<()> {
        if self.time().is_some() {
            return Ok(());
        }

        let time = humantime::format_rfc3339_micros(time.max(SystemTime::UNIX_EPOCH));
        Err(Error::Backup(format!(
            "{time} is before the first entry of {} that has a time",
            self.source()?.name()
        )))
    }

    /// Returns what the service's clock shows now, or would show in the `next` entry.
    fn service_time(&self, next: Option<&Entry>) -> Option<SystemTime> {
        let timing = &S::PrivateAdapter::parts(self.replica.machine())?.executor.timing;
        let time = match next.filter(|entry| entry.kind == EntryKind::Command) {
            Some(entry) => timing.time_in(entry.id, self.replica.envelope_of(entry)?),
            None => timing.now(),
        };

        let has_time = S::PrivateAdapter::KIND.uses_context() && !time.is_zero();
        has_time.then(|| SystemTime::UNIX_EPOCH + time)
    }

    fn describe_position(&self) -> String {
        let time = self.time().map(|time| format!(" ({})", humantime::format_rfc3339_micros(time)));
        format!("index {}{}", self.index(), time.unwrap_or_default())
    }

    // ---- failures ----

    pub(super) fn check_usable(&self) -> Result<()> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        }
    }

    /// Keeps the oldest state from being taken for the latest.
    pub(super) fn check_chosen(&self) -> Result<()> {
        self.check_usable()?;
        if self.has_chosen_moment {
            return Ok(());
        }

        let Some(source) = &self.source else { return Ok(()) };
        let last = source.last_index()?;
        if last == self.index() {
            return Ok(());
        }

        Err(Error::Replay(format!(
            "this replay is still at {}, where it began, and the history goes on to index {last}. Choose a moment with \
             `start_at` or `skip_to`, such as `Moment::End`",
            self.describe_position()
        )))
    }

    /// Keeps a state that is wrong or half changed from being used.
    pub(super) fn fail(&mut self, why: String) -> Error {
        let error = Error::Replay(why);
        self.failure = Some(error.clone());
        error
    }

    /// Ends the history here, because the state is about to be changed by other means.
    pub(super) fn detach(&mut self) {
        self.ahead = ReadAhead::new(None);
        self.source = None;
    }

    pub(super) fn checkpoint(&mut self) -> Result<()> {
        let Some(scratch) = &mut self.scratch else { return Ok(()) };

        match scratch.checkpoint(&mut self.replica, self.at.last) {
            Ok(()) => Ok(()),
            Err(error) => {
                Err(self.fail(format!("can't write the state to the temporary directory: {error}")))
            }
        }
    }
}

impl<S: Typed> Replay<S> {
    /// Moves on to `moment`, and passes each step to `visit`. Returns their number.
    ///
    /// # Errors
    /// As [`Replay::skip_to`].
    pub fn run_until(&mut self, moment: Moment, mut visit: impl FnMut(&Step<'_, S>)) -> Result<u64> {
        let stop = self.stop_at(moment)?;
        self.show_steps(stop, &mut |step| {
            visit(step);
            false
        })
    }

    /// Passes each step to `find` until that returns a value. The replay then stops at the end of the step's entry, so it
    /// does not show the further steps of that entry.
    ///
    /// # Errors
    /// As [`Replay::skip_to`]. Also if the history has no step at all, so that `None` always means that steps were checked.
    pub fn find_map<T>(&mut self, mut find: impl FnMut(&Step<'_, S>) -> Option<T>) -> Result<Option<T>> {
        let end = Stop::Index(self.source()?.last_index()?);

        let mut found = None;
        self.show_steps(end, &mut |step| {
            found = find(step);
            found.is_some()
        })?;

        if self.has_shown_steps { Ok(found) } else { Err(self.no_steps()) }
    }

    /// Passes the state to `read`, as [`Node::read`](crate::Node::read) does.
    ///
    /// # Errors
    /// If the replay has failed, or tables cannot be read as these types.
    pub fn read<R>(&self, read: impl FnOnce(&S::State) -> R) -> Result<R> {
        self.inspect(|state, _| read(state))
    }

    /// Does what an upgrade to this release would: checks the pending timers and the declared tables, and migrates the
    /// state. Returns how long `migrate` has taken, or `None` if the state has this release's version already. A cluster
    /// pauses its commands for about twice that time.
    ///
    /// After a migration, the replay cannot move on.
    ///
    /// # Errors
    /// [`Error::Replay`] if a node would refuse this release, or the switch to its version.
    pub fn migrate(&mut self) -> Result<Option<Duration>> {
        self.check_chosen()?;

        let checked = catch(|| self.replica.check_upgrade())
            .unwrap_or_else(|panic| Err(format!("checking it {panic}")));
        checked.map_err(|why| Error::Replay(format!("the upgrade to this release would fail: {why}")))?;

        if self.version() >= S::PrivateAdapter::VERSION {
            return Ok(None);
        }

        self.detach();
        let began = Instant::now();
        let failure = match catch(|| self.replica.upgrade(self.at.last)) {
            Ok(()) => self.replica.apply_error().map(|error| error.to_string()),
            Err(panic) => Some(panic.to_string()),
        };

        match failure {
            Some(why) => Err(self.fail(format!("the migration has failed after its dry run: {why}"))),
            None => Ok(Some(began.elapsed())),
        }
    }

    /// Returns the hash of the state and its timers. Not a stable interface.
    #[doc(hidden)]
    #[must_use]
    pub fn state_hash(&self) -> Option<u64> {
        self.replica.machine().state_hash()
    }

    /// Passes the state to `look`, with a function that hashes it.
    pub(super) fn inspect<R>(
        &self,
        look: impl FnOnce(&S::State, &dyn Fn() -> Option<u64>) -> R,
    ) -> Result<R> {
        self.check_usable()?;

        let mut result = None;
        if let Some(parts) = S::PrivateAdapter::parts(self.replica.machine()) {
            S::PrivateAdapter::inspect(parts.target, |state, hash| result = Some(look(state, hash)))
                .map_err(Error::Replay)?;
        }
        result.ok_or_else(|| Error::Replay("the state cannot be read".into()))
    }

    /// Shows the steps up to `index`, until `visit` returns `true`. Returns their number.
    pub(super) fn show_steps_through(
        &mut self,
        index: u64,
        visit: &mut dyn FnMut(&Step<'_, S>) -> bool,
    ) -> Result<u64> {
        let stop = self.stop_at(Moment::Index(index))?;
        self.show_steps(stop, visit)
    }

    fn show_steps(&mut self, stop: Stop, visit: &mut dyn FnMut(&Step<'_, S>) -> bool) -> Result<u64> {
        let mut steps = Steps::new(visit);
        let result = self.advance(stop, Some(&mut steps));
        self.has_shown_steps |= steps.count > 0;

        // The error comes before the panic: a read of tables that fails unwinds too, and has then failed the replay.
        result?;
        if let Some(panic) = steps.panic {
            panic.resume();
        }
        Ok(steps.count)
    }

    pub(super) fn no_steps(&self) -> Error {
        Error::Replay(format!(
            "there is no step to check up to {}. A backup has none, and a directory only those since its last snapshot; an \
             archive has all",
            self.describe_position()
        ))
    }
}

impl<S: Service> Replay<S> {
    /// Returns the state. After an error it may be wrong, or half changed.
    #[must_use]
    pub const fn state(&self) -> &S {
        self.replica.machine().app()
    }
}

impl<S: Replicate> fmt::Debug for Replay<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replay").field("index", &self.index()).finish_non_exhaustive()
    }
}

/// Returns a replica that belongs to no node, around the state machine that `new` returns.
pub(super) fn new_replica<S: Replicate>(
    compares: bool,
    new: impl FnOnce(Sinks<S>) -> Result<S::Machine>,
) -> Result<Replica<S::Machine>> {
    record_panic_locations();
    let sinks = Sinks::new(Publisher::new(1), Arc::default(), None);
    let monitor = sinks.monitor.clone();

    let machine = new(sinks)?;
    let replica = Replica::new::<S>(machine, monitor, Arc::default())
        .map_err(|error| Error::Replay(error.to_string()))?;
    Ok(replica.offline(compares))
}

/// Copies the files of `base`, if it has any. Returns the identities that they may have.
fn copy_files(source: &Source, base: &Base, scratch: Option<&Scratch>) -> Result<Vec<Identity>> {
    let Base::Files(dir) = base else { return Ok(Vec::new()) };
    let Some(scratch) = scratch else {
        return Err(Error::Replay(format!(
            "{} has a state on disk: use `replay_tables` or `replay_engine`",
            source.name()
        )));
    };

    scratch.copy_from(dir)?;
    Ok(source.identities())
}

fn cannot_load(source: &Source, at: LogId, error: StateError) -> Error {
    match error.downcast::<Error>() {
        Ok(of_archive) => *of_archive,
        Err(error) => {
            // The replica's advice names the `start` methods of a node. Each has a `replay` method as its counterpart.
            let why = error.to_string().replace("start the node with", "use").replace("`start", "`replay");
            Error::Replay(format!("can't load the state at index {} from {}: {why}", at.index, source.name()))
        }
    }
}
