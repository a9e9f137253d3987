//! A store with one group under test, and that group's expected contents.

use std::sync::Arc;

use quorate_core::{
    GroupId, HardState, Incarnation, Index, Load, LoadId, Loaded, LogId, Membership, Rebase, Run, Snapshot,
    SnapshotInfo, Term,
};

use super::{
    Setup, Started,
    erased::{AnySnapshots, AnySource, AnyStore, AnyWriter, Trouble},
    model::{Model, Shot, Spec, observe, voters},
};

pub(super) const GROUP: GroupId = GroupId(0);

pub(super) struct Subject<'a> {
    /// The description used in failure messages.
    what: &'static str,
    started: Started<'a>,
    pub(super) model: Model,
    pub(super) incarnation: Incarnation,
    /// The number of the next write.
    pub(super) next: u64,
}

impl<'a> Subject<'a> {
    /// Creates a store with one group, and recovers it.
    pub(super) fn new(setup: &'a (impl Setup + ?Sized), what: &'static str) -> Self {
        Self::with_groups(setup, what, &[(GROUP, voters(3))])
    }

    pub(super) fn with_groups(
        setup: &'a (impl Setup + ?Sized),
        what: &'static str,
        groups: &[(GroupId, Membership)],
    ) -> Self {
        let started = setup.start(groups);
        let model = Model::new(groups[0].1.clone());
        let mut subject = Self { what, started, model, incarnation: Incarnation(0), next: 1 };
        subject.check();
        subject
    }

    pub(super) fn store(&mut self) -> &mut (dyn AnyStore<'a> + 'a) {
        self.started.store()
    }

    pub(super) fn snapshots(&mut self) -> Box<dyn AnySnapshots<'a> + 'a> {
        self.started.store().snapshots()
    }

    /// Panics with a failure message.
    pub(super) fn fail(&self, why: impl std::fmt::Display) -> ! {
        panic!("{}: {why}", self.what)
    }

    #[track_caller]
    pub(super) fn good<T>(&self, doing: &str, result: Result<T, Trouble>) -> T {
        result.unwrap_or_else(|error| self.fail(format!("{doing} fails: {error}")))
    }

    #[allow(clippy::needless_pass_by_value, reason = "a result is handed over where it is made")]
    pub(super) fn refused<T>(&self, doing: &str, result: Result<T, Trouble>) {
        if result.is_ok() {
            self.fail(format!("{doing} is not refused"));
        }
    }

    pub(super) fn commit(&mut self, spec: &Spec) {
        let write = spec.mint(self.incarnation, self.next);
        let result = self.store().commit(&[write]);
        self.good(&format!("the commit [{spec}]"), result);
        self.next += 1;
        self.model.apply(spec);
    }

    pub(super) fn settle(&mut self) {
        let result = self.store().settle();
        self.good("settling", result);
    }

    /// Returns a write of entries in `term`, which also stores the term if it is new.
    pub(super) fn entries(&self, term: u64, first: u64, sizes: &[usize]) -> Spec {
        let mut spec = Spec::new(GROUP);
        if Term(term) > self.model.hard_state.term {
            spec.hard_state = Some(HardState { term: Term(term), vote: None });
        }
        let command =
            |(n, size): (usize, &usize)| format!("{first}+{n}@{term};").bytes().cycle().take(*size).collect();
        let commands: Vec<Vec<u8>> = sizes.iter().enumerate().map(command).collect();
        spec.entries.extend(Run::commands(Term(term), Index(first), &commands));
        spec
    }

    /// Appends a batch of `count` small entries.
    pub(super) fn append(&mut self, term: u64, count: usize) {
        let spec = self.entries(term, self.model.last().index.0 + 1, &vec![20; count]);
        self.commit(&spec);
    }

    pub(super) fn append_with_metadata(&mut self, metadata: &[u8]) {
        let spec = self.entries(1, self.model.last().index.0 + 1, &[20]);
        let write = spec.mint(self.incarnation, self.next);
        let result = self.store().commit_with_metadata(&[write], metadata);
        self.good(&format!("the commit [{spec}] with metadata"), result);
        self.next += 1;
        self.model.apply(&spec);
    }

    pub(super) fn truncate(&mut self, from: u64, then: Option<(u64, usize)>) {
        let mut spec = Spec::new(GROUP);
        if let Some((term, count)) = then {
            spec = self.entries(term, from, &vec![20; count]);
        }
        spec.truncate = Some(Index(from));
        self.commit(&spec);
    }

    /// Returns the snapshot metadata for the entry at `index`.
    pub(super) fn snapshot_at(&self, index: u64) -> Snapshot {
        let last = self.model.id_at(Index(index)).expect("it is in the log");
        Snapshot { last, membership: self.model.membership_at(Index(index)) }
    }

    pub(super) fn compaction(&self, index: u64) -> Spec {
        let mut spec = Spec::new(GROUP);
        spec.rebase = Some(Rebase::Compact(self.snapshot_at(index)));
        spec
    }

    pub(super) fn compact(&mut self, index: u64) {
        self.commit(&self.compaction(index));
    }

    pub(super) fn installation(&self, shot: &Shot) -> Spec {
        let mut spec = Spec::new(GROUP);
        let term = shot.last().term;
        if term > self.model.hard_state.term {
            spec.hard_state = Some(HardState { term, vote: None });
        }
        spec.rebase = Some(Rebase::Install(shot.info.snapshot.clone()));
        spec
    }

    /// Returns a snapshot at an entry that need not be in the log.
    pub(super) fn shot(term: u64, index: u64, bytes: Vec<u8>) -> Arc<Shot> {
        let last = LogId::new(Term(term), Index(index));
        Shot::new(Snapshot { last, membership: voters(4) }, bytes)
    }

    /// Takes and publishes a snapshot at `index`.
    pub(super) fn take(&mut self, index: u64, bytes: Vec<u8>) -> Arc<Shot> {
        let shot = Shot::new(self.snapshot_at(index), bytes);
        let writer = self.snapshots().take(GROUP, &shot.info.snapshot);
        let writer = self.good(&format!("taking a snapshot at {}", shot.last()), writer);
        self.finish(writer, &shot);
        shot
    }

    /// Receives a snapshot, and publishes it.
    pub(super) fn receive(&mut self, shot: &Arc<Shot>) {
        let writer = self.snapshots().receive(GROUP, &shot.info);
        let writer = self.good(&format!("receiving a snapshot at {}", shot.last()), writer);
        self.finish(writer, shot);
    }

    /// Writes the remaining bytes and publishes the snapshot.
    pub(super) fn finish(&mut self, mut writer: Box<dyn AnyWriter + 'a>, shot: &Arc<Shot>) {
        let rest = shot.bytes.get(writer.staged() as usize..).unwrap_or_default();
        self.good("staging a snapshot", writer.write(rest));
        let info = self.good(&format!("publishing a snapshot at {}", shot.last()), writer.publish());
        if info != shot.info {
            self.fail(format!("a snapshot is published as {info:?}, but it is {:?}", shot.info));
        }
        self.model.publish(shot.clone());
    }

    /// Lists the published snapshots.
    pub(super) fn listed(&mut self) -> Vec<SnapshotInfo> {
        let listed = self.snapshots().list(GROUP);
        self.good("listing", listed)
    }

    /// Opens a snapshot that was published.
    pub(super) fn open(&mut self, shot: &Shot) -> Box<dyn AnySource + 'a> {
        let opened = self.snapshots().open(GROUP, shot.last());
        let Some(source) = self.good("opening a snapshot", opened) else {
            self.fail(format!("the snapshot at {} can't be opened", shot.last()))
        };
        source
    }

    pub(super) fn load(&mut self, first: u64, last: u64, max_bytes: usize) -> Loaded {
        let load = Load { id: LoadId::default(), first: Index(first), last: Index(last), max_bytes };
        let loaded = self.store().reader().load(GROUP, &load);
        self.good(&format!("{load:?}"), loaded)
    }

    /// Returns the indexes that a load yields, or `None` if they are reported as compacted.
    pub(super) fn loads(&mut self, first: u64, last: u64, max_bytes: usize) -> Option<Vec<u64>> {
        match self.load(first, last, max_bytes) {
            Loaded::Entries(runs) => {
                Some(runs.iter().flat_map(|run| run.iter().map(|entry| entry.id.index.0)).collect())
            }
            Loaded::Compacted => None,
        }
    }

    /// Recovers the group, and compares all of it.
    pub(super) fn check(&mut self) {
        let found = observe(self.started.store(), GROUP);
        let found = self.good("recovery", found);
        if let Err(why) = self.model.check(&found) {
            self.fail(why);
        }
        let incarnation = found.recovered.incarnation;
        if incarnation <= self.incarnation {
            self.fail(format!(
                "incarnation {incarnation} is issued, but the group has had {}",
                self.incarnation
            ));
        }
        (self.incarnation, self.next) = (incarnation, 1);
    }

    /// Closes and opens the store, and compares all of it.
    pub(super) fn reopen(&mut self) {
        self.started.reopen();
        self.check();
    }

    /// Closes and reopens the store without recovering the group.
    pub(super) fn reopen_unrecovered(&mut self) {
        self.started.reopen();
    }
}
