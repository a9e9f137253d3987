//! [`StoppedNode`]: reads a data directory without changing it.

use std::{
    fmt::Display,
    iter,
    path::{Path, PathBuf},
};

use quorate_core::{Index, Load, LoadId, Loaded, LogId, LogReader as _, Snapshot, Term};
use quorate_storage_redb::{self as storage, GroupInspection, Identity, Inspector};
use tracing::warn;

use super::source::{Backup, Base, Log, of_server, stored};
use crate::{
    archive::Segment,
    env::state_dir::{Contents, has_state},
    error::{Error, Result},
    node::backup::holds_application,
    settings::escape::escape_path,
};

/// How much of the log is read at once.
const LOAD_BYTES: usize = 1 << 20;

pub(super) struct StoppedNode {
    pub(super) dir: PathBuf,
    inspector: Inspector,
    group: GroupInspection,
    /// The last entry to replay.
    last: Index,
    backup: Option<Backup>,
}

impl StoppedNode {
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let failed = |why: &dyn Display| Error::Backup(format!("{}: {why}", escape_path(dir)));
        let inspector = Inspector::open(dir).map_err(|error| match error {
            storage::Error::InUse => {
                failed(&"a node is using it. Stop that node, or replay an archive or a backup")
            }
            storage::Error::Missing { .. } => failed(
                &"it is not the data directory of a node. If it is an archive, open it with `History::from_archive`",
            ),
            error => failed(&error),
        })?;

        let found = inspector.inspection();
        if let Some(problem) = found.problem() {
            return Err(failed(&format_args!("{problem}. Use the directory of another node")));
        }

        let group = found.groups.first().ok_or_else(|| failed(&"the store has no Raft group"))?.clone();
        let is_application = holds_application(&inspector, &group).map_err(|error| failed(&error))?;
        if !is_application {
            return Err(of_server(&escape_path(dir)));
        }

        let last = last_committed(&inspector, &group);
        Ok(Self { dir: dir.to_owned(), inspector, group, last, backup: None })
    }

    pub(super) const fn cluster(&self) -> u128 {
        self.inspector.inspection().identity.cluster
    }

    /// Returns the identities under which the node may have written its state on disk.
    pub(super) fn identities(&self) -> Vec<Identity> {
        let found = self.inspector.inspection();
        let former = found.formerly.map(|cluster| Identity { cluster, ..found.identity });
        iter::once(found.identity).chain(former).collect()
    }

    pub(super) const fn last(&self) -> u64 {
        self.last.0
    }

    pub(super) const fn uncommitted_entries(&self) -> u64 {
        self.group.last.index.0 - self.last.0
    }

    pub(super) const fn include_uncommitted(&mut self) {
        self.last = self.group.last.index;
    }

    pub(super) fn add_backup(&mut self, backup: Backup) -> Result<()> {
        let refuse = |why: &str| {
            Error::Backup(format!(
                "{} does not continue {}: {why}",
                escape_path(&self.dir),
                escape_path(&backup.path)
            ))
        };

        let is_same_cluster = self.identities().iter().any(|it| it.cluster == backup.header.identity.cluster);
        if !is_same_cluster {
            return Err(refuse("it is a backup of another cluster"));
        }

        let at = backup.header.snapshot.last;
        if !self.has_entry(at) {
            let first = self.group.base.index;
            let last = self.group.last.index;
            let why = format!("it is at index {}, and the log goes from index {first} to {last}", at.index);
            return Err(refuse(&why));
        }

        // What a backup includes is committed.
        self.last = self.last.max(at.index);
        self.backup = Some(backup);
        Ok(())
    }

    /// See [`Source::base`](super::source::Source::base).
    pub(super) fn base(&self, index: Option<u64>) -> Result<Base> {
        let states = self.stored_states();
        let nearest = index.and_then(|index| states.iter().rfind(|at| at.index.0 <= index));

        let Some(&at) = nearest.or(states.first()) else {
            if has_state(&self.dir, Contents::Database) {
                return Ok(Base::Files(self.dir.clone()));
            }
            return Err(self.lacks_state());
        };

        if at == LogId::ZERO {
            return Ok(Base::Empty(self.position(LogId::ZERO)));
        }
        if let Some(backup) = &self.backup
            && backup.header.snapshot.last == at
        {
            return backup.base();
        }

        match self.inspector.snapshot(self.group.group, at) {
            Ok(Some(reader)) => Ok(stored(reader)),
            Ok(None) => Err(self.lacks_state()),
            Err(error) => Err(Error::Backup(error.to_string())),
        }
    }

    /// Returns the positions of the states from which the log continues, oldest first: whole snapshots, the backup, and the
    /// empty state if the log is complete.
    fn stored_states(&self) -> Vec<LogId> {
        let mut states = Vec::new();
        for snapshot in &self.group.snapshots {
            let is_whole = snapshot.info.as_ref().is_some_and(|info| !info.is_marker());
            if snapshot.published && is_whole && self.has_entry(snapshot.last) {
                states.push(snapshot.last);
            }
        }

        if let Some(backup) = &self.backup {
            states.push(backup.header.snapshot.last);
        }
        if self.group.base == LogId::ZERO {
            states.push(LogId::ZERO);
        }

        states.sort_by_key(|at| at.index);
        states
    }

    /// Returns the position of the state on disk, whose checkpoint is at `applied`.
    pub(super) fn resume_at(&mut self, applied: LogId) -> Result<Snapshot> {
        if !self.has_entry(applied) {
            return Err(self.lacks_state());
        }

        // What has been applied is committed.
        self.last = self.last.max(applied.index);
        Ok(self.position(applied))
    }

    pub(super) fn log_after(&self, index: Index) -> Log {
        if self.uncommitted_entries() > 0 {
            warn!(
                "the last {} entries are left out, because they may not be committed",
                self.uncommitted_entries()
            );
        }

        let reader = self.inspector.reader();
        let group = self.group.group;
        let last = self.last;
        let mut next = index.next();

        Box::new(iter::from_fn(move || {
            if next > last {
                return None;
            }

            let load = Load { id: LoadId::default(), first: next, last, max_bytes: LOAD_BYTES };
            let runs = match reader.as_ref()?.load(group, &load) {
                Ok(Loaded::Entries(runs)) if !runs.is_empty() => runs,
                Ok(_) => return Some(Err(Error::Backup(format!("the log lacks entry {next}")))),
                Err(error) => return Some(Err(Error::Backup(error.to_string()))),
            };

            next = runs.last()?.last().next();
            Some(Ok(Segment::untimed(runs.into_iter().collect())))
        }))
    }

    /// Returns whether `id` is an entry of the log, or its base.
    fn has_entry(&self, id: LogId) -> bool {
        self.term_at(id.index) == Some(id.term)
    }

    fn term_at(&self, index: Index) -> Option<Term> {
        let GroupInspection { base, last, terms, .. } = &self.group;
        if !(base.index..=last.index).contains(&index) {
            return None;
        }

        let start = terms.iter().rev().find(|start| start.first <= index);
        Some(start.map_or(base.term, |start| start.term))
    }

    fn position(&self, last: LogId) -> Snapshot {
        let changed = self.group.memberships.iter().rev().find(|(index, _)| *index <= last.index);
        Snapshot { last, membership: changed.map_or(&self.group.base_membership, |(_, it)| it).clone() }
    }

    fn lacks_state(&self) -> Error {
        Error::Backup(format!(
            "{} has no intact state from which its log goes on. Use the directory of another node, or add a backup",
            escape_path(&self.dir)
        ))
    }
}

/// Returns the last entry of the log that is known to be committed.
fn last_committed(inspector: &Inspector, group: &GroupInspection) -> Index {
    let commit_hint = inspector.commit_hint(group.group);

    // What a sole voter has stored is committed, provided that the change which left it alone is.
    let sole_voter = [inspector.inspection().identity.node];
    let is_alone = group.membership().voters() == sole_voter && group.membership().outgoing().is_empty();
    let was_alone = group.memberships.last().is_none_or(|(index, _)| *index <= commit_hint);
    if is_alone && was_alone {
        return group.last.index;
    }

    // What a snapshot includes is committed too.
    let snapshots = group.snapshots.iter().filter(|it| it.published).map(|it| it.last.index);
    let known = snapshots.chain([commit_hint, group.base.index]).max().unwrap_or_default();
    known.min(group.last.index)
}
