//! [`Recovery`]: turns a surviving node into a cluster of its own.
//!
//! It first makes a `copy` of the node's files. If they are damaged, it builds new ones from what it can `salvage`.

mod copy;
mod salvage;

use std::{
    fmt, fs,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use quorate_core::{
    EntryKind, Load, LoadId, Loaded, LogId, LogReader as _, Membership, NodeId, Run, SnapshotInfo, StateError,
};
use quorate_storage_redb::{self as storage, Forced, GroupInspection, Identity, Inspector, RedbStore};
use quorate_transport_quic::ClusterId;

use crate::{
    env::{
        Random as _, SystemRandom,
        backup_file::is_application,
        state_dir::{Contents, DAMAGED, STATE, check_link, has_state},
    },
    error::{Error, Result},
    formation::{
        state::is_held_back,
        system::{NODE_FILE, has_snapshot, note_pending},
    },
    machine::is_damage,
    replica::{Control, is_own_entry},
    tables::verify_file,
};
use copy::Copy;
use salvage::Plan;

/// Makes a stopped node the only voter of a new cluster, after a majority of the members is **lost for good**. If they
/// can come back, start them instead: that loses nothing. It is also the last resort for a damaged node without peers.
///
/// - Acknowledged writes that this node never received are **lost**. Choose the survivor with the highest
///   [`last_entry`](Recovery::last_entry).
/// - Writes in its log that were never acknowledged may take effect.
/// - From a damaged directory it takes what is intact. Print it to see what is not.
///
/// Afterwards start the node as usual, and the others with empty directories, and [resume](crate::Node::resume) the
/// cluster. The node waits while the old cluster has a quorum, and old nodes that return later stop.
///
/// Recovery is not a setting of the [`Builder`](crate::Builder), because it must never run twice by accident. The
/// command `quorate cluster recover` does the same, also for a directory of the `quorate` server.
///
/// ```no_run
/// let recovery = quorate::backup::Recovery::inspect("data")?;
/// println!("{recovery}"); // Ask the operator to confirm.
/// recovery.force_single()?;
/// # Ok::<(), quorate::Error>(())
/// ```
#[derive(Debug)]
#[must_use = "nothing changes before `force_single` is called"]
pub struct Recovery {
    dir: PathBuf,
    identity: Identity,
    last: LogId,
    is_application: bool,
    found: Found,
}

#[derive(Debug)]
enum Found {
    Sound { membership: Membership, formerly: Option<u128> },
    Damaged(Box<Plan>),
}

impl Recovery {
    /// Reads and verifies the data in `dir`, without changing it. Blocks meanwhile.
    ///
    /// # Errors
    /// If a node runs on the directory, if nothing of its data is intact, or if it can simply be started.
    pub fn inspect(dir: impl Into<PathBuf>) -> Result<Self> {
        let dir = dir.into();
        if copy::is_interrupted(&dir) {
            return Err(in_dir(&dir, &"a recovery was interrupted. Undo it, and then repeat it"));
        }
        check_link(&dir.join(STATE)).map_err(|error| in_dir(&dir.join(STATE), &error))?;

        let damage = match Self::inspect_sound(&dir)? {
            Ok(recovery) => return Ok(recovery),
            Err(damage) => without_advice(&damage).to_owned(),
        };

        let _lock = RedbStore::lock_directory(&dir).map_err(|error| in_dir(&dir, &error))?;
        let plan = Plan::of(&dir, damage.clone())
            .map_err(|why| Error::Backup(format!("{damage}; {why}: {USE_ANOTHER_NODE}")))?;
        Ok(Self {
            dir,
            identity: plan.identity,
            last: plan.last_entry(),
            is_application: plan.is_application,
            found: Found::Damaged(Box::new(plan)),
        })
    }

    /// The inner error says what is damaged.
    fn inspect_sound(dir: &Path) -> Result<Result<Self, String>> {
        let inspector = match Inspector::open(dir) {
            Ok(inspector) => inspector,
            Err(error @ storage::Error::Damaged(_)) => return Ok(Err(error.to_string())),
            Err(storage::Error::Missing { .. }) if has_remains(dir) => {
                return Ok(Err("its store is gone".into()));
            }
            Err(storage::Error::Missing { .. }) => {
                return Err(in_dir(
                    dir,
                    &"it holds no store. Check the path, and that the volume is mounted",
                ));
            }
            Err(error) => return Err(in_dir(dir, &error)),
        };

        let found = inspector.inspection();
        if let Some(problem) =
            found.problem().map(str::to_owned).or_else(|| verify_state(dir, &found.groups).err())
        {
            return Ok(Err(problem));
        }

        let identity = found.identity;
        let group = found.groups.first().ok_or_else(|| in_dir(dir, &"the store has no Raft group"))?;
        if u64::try_from(identity.cluster).is_err() {
            return Err(in_dir(dir, &"the store's cluster id was not created by this program"));
        }

        // It would become an empty cluster in the place of the lost one.
        if group.last == LogId::ZERO {
            return Err(in_dir(
                dir,
                &format_args!("the node has yet to receive any data: {USE_ANOTHER_NODE}"),
            ));
        }

        let membership = group.membership().clone();
        let is_held_back = fs::read(dir.join(NODE_FILE)).is_ok_and(|file| is_held_back(&file));
        if membership.members() == [identity.node] && !is_held_back {
            let node = identity.node;
            return Err(in_dir(
                dir,
                &format_args!("node {node} is already the only member of its cluster: just start it"),
            ));
        }

        let is_application = holds_application(&inspector, group).map_err(|error| in_dir(dir, &error))?;
        let sound = Found::Sound { membership, formerly: found.formerly };
        Ok(Ok(Self { dir: dir.to_owned(), identity, last: group.last, is_application, found: sound }))
    }

    /// Puts back the files from before the last recovery of `dir`. Blocks meanwhile.
    ///
    /// # Errors
    /// If a node runs on the directory, or if the recovered cluster has already served. After [`Error::Unknown`], repeat
    /// the call.
    pub fn undo(dir: impl AsRef<Path>) -> Result<()> {
        let dir = dir.as_ref();
        let copy = Copy::newest(dir).map_err(|error| in_dir(dir, &error))?;
        let copy = copy.ok_or_else(|| in_dir(dir, &"it has no copy from before a recovery"))?;

        // Clients hold the numbers of the new timeline, and old nodes may have stopped for it.
        if !copy::is_interrupted(dir) && has_served(dir).map_err(|error| in_dir(dir, &error))? {
            return Err(in_dir(
                dir,
                &format_args!(
                    "nothing was changed, because the recovered cluster has served. To go on from other data, stop it, and \
                     recover another node, or the copy in {}",
                    copy.path.display()
                ),
            ));
        }

        let _lock = RedbStore::lock_directory(dir).map_err(|error| in_dir(dir, &error))?;
        copy.put_back().map_err(|error| incomplete(dir, &error))
    }

    /// Undoes a recovery that was interrupted, so that it can be repeated.
    #[cfg(feature = "clap")]
    pub(crate) fn undo_if_interrupted(dir: &Path) -> Result<()> {
        if copy::is_interrupted(dir) { Self::undo(dir) } else { Ok(()) }
    }

    /// Returns whether the data is that of a [`Node`](crate::Node), and not the server's.
    #[cfg(feature = "clap")]
    pub(crate) const fn is_application(&self) -> bool {
        self.is_application
    }

    /// Returns the end of the node's log. The survivor with the highest one has the most writes.
    #[must_use]
    pub const fn last_entry(&self) -> LogId {
        self.last
    }

    /// Copies the node's files to the subdirectory `before-recovery-1`. Then gives the node a new cluster id, which
    /// isolates it from the old members, and removes them. Its log records the recovery. Blocks meanwhile.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the recovery may be incomplete: [undo](Recovery::undo) it, and repeat it. After any other
    /// error, such as for a directory of the server, nothing was changed.
    pub fn force_single(self) -> Result<()> {
        self.check_application()?;
        self.force_single_with(None).map(drop)
    }

    pub(crate) fn check_application(&self) -> Result<()> {
        if self.is_application {
            return Ok(());
        }
        Err(Error::Backup(format!(
            "{} holds no data of an application. For a server's directory, run `quorate cluster recover`",
            self.dir.display()
        )))
    }

    /// Like [`Recovery::force_single`], for any data. `record` returns the log entry, unless it is an application's.
    pub(crate) fn force_single_with(&self, record: Option<fn(&Forced) -> Vec<u8>>) -> Result<Forced> {
        let dir = &self.dir;
        let lock = RedbStore::lock_directory(dir).map_err(|error| in_dir(dir, &error))?;
        let is_unchanged = || RedbStore::identity_in(dir).is_ok_and(|now| now == Some(self.identity));
        if copy::is_interrupted(dir) || (matches!(self.found, Found::Sound { .. }) && !is_unchanged()) {
            return Err(in_dir(dir, &"it has changed since it was inspected"));
        }

        let copy = Copy::make(dir).map_err(|error| {
            let advice = "Make room for a copy of its store and its state, or move it to a larger disk";
            in_dir(
                dir,
                &format_args!(
                    "nothing was changed, because its files can't be copied first: {error}. {advice}"
                ),
            )
        })?;

        // The store takes the lock itself. No node starts before the recovery has finished.
        drop(lock);
        self.change(&copy, record).map_err(|error| incomplete(dir, &error))
    }

    fn change(&self, copy: &Copy, record: Option<fn(&Forced) -> Vec<u8>>) -> Result<Forced, StateError> {
        let dir = &self.dir;
        if let Found::Damaged(plan) = &self.found {
            plan.carry_out(dir, copy)?;
        }

        let own = Bytes::from(Control::Recovered(self.identity.cluster as u64));
        let record = |forced: &Forced| record.map_or_else(|| own.to_vec(), |record| record(forced));
        let cluster = SystemRandom.next().max(1);
        let forced = RedbStore::force_single(dir, cluster.into(), record)?;
        let forced = forced.into_iter().next().ok_or("the store has no Raft group")?;

        // A manually configured node has no node file.
        if dir.join(NODE_FILE).exists() {
            note_pending(dir, cluster, self.identity.node, self.last)?;
        }
        copy.finish()?;
        Ok(forced)
    }
}

const USE_ANOTHER_NODE: &str = "nothing was changed. Use another surviving node, or restore a backup";

const STATE_IS_LOST: &str =
    "the node's state on disk is missing or damaged, and its log is no longer complete";

/// The store's errors end with advice for a node that has peers.
fn without_advice(damage: &str) -> &str {
    damage.split_once(". Keep this directory").map_or(damage, |(what, _)| what)
}

fn in_dir(dir: &Path, why: &dyn fmt::Display) -> Error {
    Error::Backup(format!("{}: {why}", dir.display()))
}

fn incomplete(dir: &Path, why: &dyn fmt::Display) -> Error {
    Error::Unknown(format!("{}: {why}; the change may be incomplete: run the command again", dir.display()))
}

/// Returns whether a directory without a store has a snapshot or a state on disk.
fn has_remains(dir: &Path) -> bool {
    dir.join(STATE).exists() || has_snapshot(dir)
}

/// Returns whether the log in `dir` has a command after the record of its last recovery.
fn has_served(dir: &Path) -> Result<bool, storage::Error> {
    let inspector = Inspector::open(dir)?;
    let found = inspector.inspection();
    let Some((group, log)) = found.groups.first().zip(inspector.reader()) else { return Ok(true) };

    // The record follows the membership of the node alone. A snapshot may have taken the place of both.
    let is_alone = group.membership().members() == [found.identity.node];
    let Some((at, _)) = group.memberships.last().filter(|_| is_alone && found.formerly.is_some()) else {
        return Ok(true);
    };
    let first = at.next().next();
    if first > group.last.index {
        return Ok(false);
    }

    let load = Load { id: LoadId::default(), first, last: group.last.index, max_bytes: 16 << 20 };
    let Loaded::Entries(runs) = log.load(group.group, &load)? else { return Ok(true) };
    Ok(runs.iter().flat_map(Run::entries).any(|entry| entry.kind == EntryKind::Command))
}

/// Returns whether the log of `group` was compacted behind a state on disk that `dir` does not have.
fn lacks_state(dir: &Path, group: &GroupInspection) -> bool {
    let newest = group.snapshots.iter().rev().filter(|it| it.published).find_map(|it| it.info.as_ref());
    let needs_state = group.base != LogId::ZERO && newest.is_some_and(SnapshotInfo::is_marker);
    needs_state && !has_state(dir, Contents::Database)
}

/// Reads all of the tables in the data directory `dir`, if it has any, without changing them. Its store has `groups`.
///
/// # Errors
/// What is wrong with them.
pub fn verify_state(dir: &Path, groups: &[GroupInspection]) -> Result<(), String> {
    let state = dir.join(STATE);
    check_link(&state).map_err(|error| format!("{}: {error}", state.display()))?;
    if state.join(DAMAGED).exists() {
        return Err(format!("the node has found the state in {} damaged", state.display()));
    }
    if groups.iter().any(|group| lacks_state(dir, group)) {
        return Err(format!("{}: {STATE_IS_LOST}", state.display()));
    }

    // The next start deletes an unfinished state.
    if !has_state(dir, Contents::Database) {
        return Ok(());
    }

    verify_file(&state).map_err(|error| {
        let verdict = if is_damage(&error) { "are damaged" } else { "cannot be read" };
        format!("the tables in {} {verdict}: {error}", state.display())
    })
}

/// Looks at a snapshot, or else at the start of the log, where every node has announced itself.
pub(crate) fn holds_application(
    inspector: &Inspector,
    group: &GroupInspection,
) -> Result<bool, storage::Error> {
    if let Some(snapshot) = group.snapshots.iter().find(|snapshot| snapshot.published) {
        let reader = inspector.snapshot(group.group, snapshot.last)?;
        return Ok(reader.is_some_and(|mut reader| is_application(&mut reader)));
    }

    let Some(log) = inspector.reader().filter(|_| group.entries > 0) else { return Ok(false) };
    let first = group.base.index.next();
    let last = group.last.index;
    let load = Load { id: LoadId::default(), first, last, max_bytes: 16 << 20 };
    let Loaded::Entries(runs) = log.load(group.group, &load)? else { return Ok(false) };

    let mut entries = runs.iter().flat_map(Run::entries);
    Ok(entries.any(|entry| entry.kind == EntryKind::Command && is_own_entry(&entry.payload)))
}

/// Describes the node, and warns of what the recovery loses, in several lines.
impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Identity { cluster, node } = self.identity;
        match &self.found {
            Found::Sound { membership, formerly } => {
                write!(f, "node {node} of cluster {}", ClusterId(cluster as u64))?;
                self.describe_sound(f, membership, *formerly)?;
            }
            // The id of its cluster may be among what is lost.
            Found::Damaged(plan) => write!(f, "node {node}\n{plan}")?,
        }
        write!(
            f,
            "WARNING: later writes that other nodes have acknowledged are lost; unacknowledged writes may be committed."
        )
    }
}

impl Recovery {
    fn describe_sound(
        &self,
        f: &mut fmt::Formatter<'_>,
        membership: &Membership,
        formerly: Option<u128>,
    ) -> fmt::Result {
        let list = |ids: &[NodeId]| ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        for (role, ids) in [
            ("voters", membership.voters()),
            ("outgoing voters", membership.outgoing()),
            ("learners", membership.learners()),
            ("joining", membership.joining()),
        ] {
            if !ids.is_empty() {
                write!(f, ", {role} {}", list(ids))?;
            }
        }
        writeln!(f)?;

        writeln!(f, "Its log ends with index {} of term {}.", self.last.index, self.last.term)?;
        if let Some(formerly) = formerly {
            writeln!(f, "It previously belonged to cluster {formerly:016x}: it has been recovered before.")?;
        }
        if !membership.is_voter(self.identity.node) {
            writeln!(f, "It is not a voter: a voter's log may be newer.")?;
        }
        Ok(())
    }
}
