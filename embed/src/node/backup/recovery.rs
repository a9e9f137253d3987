//! [`Recovery`]: turns a surviving node into a cluster of its own.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use quorate_core::{
    EntryKind, Load, LoadId, Loaded, LogId, LogReader as _, Membership, NodeId, Run, SnapshotInfo,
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
    replica::{Control, is_own_entry},
    state::disk::is_damage,
    tables::verify_file,
};

/// Makes a stopped node the only voter of a new cluster, after a majority of the members is **lost for good**. If they
/// can come back, start them instead: that loses nothing.
///
/// - Acknowledged writes that this node never received are **lost**. Choose the survivor with the highest
///   [`last_entry`](Recovery::last_entry).
/// - Writes in its log that were never acknowledged may take effect.
/// - **Delete the data of all other nodes.** If a majority of them came back, they would serve on their own.
/// - It cannot be undone, so copy the directory first.
///
/// Afterwards start the node as usual, and then the others with empty directories. Recovery is not a setting of the
/// [`Builder`](crate::Builder), because it must never run twice by accident. The command `quorate recover` does the
/// same, also for a directory of the `quorate` server.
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
    node: NodeId,
    cluster: u64,
    formerly: Option<u128>,
    membership: Membership,
    last: LogId,
    is_application: bool,
}

impl Recovery {
    /// Reads and verifies the data in `dir`, without changing it. Blocks meanwhile.
    ///
    /// # Errors
    /// If a node runs on the directory, its data is missing or damaged, or it is already its cluster's only member.
    pub fn inspect(dir: impl Into<PathBuf>) -> Result<Self> {
        let dir = dir.into();
        let in_dir = |why: &dyn fmt::Display| Error::Backup(format!("{}: {why}", dir.display()));

        let inspector = Inspector::open(&dir).map_err(|error| in_dir(&error))?;
        let found = inspector.inspection();
        if let Some(problem) = found.problem() {
            return Err(Error::Backup(format!("{problem}: {USE_ANOTHER_NODE}")));
        }

        let Identity { cluster, node } = found.identity;
        let group = found.groups.first().ok_or_else(|| in_dir(&"the store has no Raft group"))?;
        let cluster = u64::try_from(cluster)
            .map_err(|_| in_dir(&"the store's cluster id was not created by this program"))?;
        let membership = group.membership().clone();
        if membership.members() == [node] {
            return Err(in_dir(&format_args!(
                "node {node} is already the only member of its cluster: just start it"
            )));
        }

        // No peer will be left to repair the state from.
        if lacks_state(&dir, group) {
            return Err(in_dir(&format_args!("{STATE_IS_LOST}: {USE_ANOTHER_NODE}")));
        }
        if has_state(&dir, Contents::Database) {
            verify_state(&dir, &found.groups)
                .map_err(|problem| Error::Backup(format!("{problem}: {USE_ANOTHER_NODE}")))?;
        }

        let is_application = holds_application(&inspector, group).map_err(|error| in_dir(&error))?;
        Ok(Self {
            dir,
            node,
            cluster,
            formerly: found.formerly,
            membership,
            last: group.last,
            is_application,
        })
    }

    /// Returns whether the data is that of a [`Node`](crate::Node), and not the server's.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_application(&self) -> bool {
        self.is_application
    }

    /// Returns the end of the node's log. The survivor with the highest one has the most writes.
    #[must_use]
    pub const fn last_entry(&self) -> LogId {
        self.last
    }

    /// Gives the node a new cluster id, which isolates it from the old members, and removes them. Its log records the
    /// recovery. Blocks meanwhile.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the recovery may be incomplete: repeat it. After any other error, such as for a directory
    /// of the server, nothing was changed.
    pub fn force_single(self) -> Result<()> {
        if !self.is_application {
            return Err(Error::Backup(format!(
                "{} holds no data of an application. For a server's directory, run `quorate recover`",
                self.dir.display()
            )));
        }

        self.force_single_with(|_| Vec::new()).map(drop)
    }

    /// Like [`Recovery::force_single`], for any data. `record` returns the log entry, unless it is an application's.
    #[doc(hidden)]
    pub fn force_single_with(&self, mut record: impl FnMut(&Forced) -> Vec<u8>) -> Result<Forced> {
        let own = Bytes::from(Control::Recovered(self.cluster));
        let record = |forced: &Forced| if self.is_application { own.to_vec() } else { record(forced) };

        let dir = self.dir.display();
        let before = Identity { cluster: self.cluster.into(), node: self.node };
        let is_unchanged = || RedbStore::identity_in(&self.dir).is_ok_and(|now| now == Some(before));
        if !is_unchanged() {
            return Err(Error::Backup(format!("{dir} is in use, or has changed since it was inspected")));
        }

        let new_cluster = SystemRandom.next().max(1);
        let forced = match RedbStore::force_single(&self.dir, new_cluster.into(), record) {
            Ok(forced) => forced,
            Err(error) if is_unchanged() => return Err(Error::Backup(format!("{dir}: {error}"))),
            Err(error) => {
                return Err(Error::Unknown(format!(
                    "{dir}: {error}; the recovery may be incomplete: run the command again"
                )));
            }
        };
        forced.into_iter().next().ok_or_else(|| Error::Backup(format!("{dir}: the store had no Raft group")))
    }
}

const USE_ANOTHER_NODE: &str = "nothing was changed. Use another surviving node, or restore a backup";

const STATE_IS_LOST: &str =
    "the node's state on disk is missing or damaged, and its log is no longer complete";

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
        let Self { node, cluster, formerly, membership, last, .. } = self;
        let list = |ids: &[NodeId]| ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");

        write!(f, "node {node} of cluster {}", ClusterId(*cluster))?;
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

        writeln!(f, "Its log ends with index {} of term {}.", last.index, last.term)?;
        if let Some(formerly) = formerly {
            writeln!(
                f,
                "It previously belonged to cluster {formerly:016x}: a recovery was already started or completed."
            )?;
        }
        if !membership.is_voter(*node) {
            writeln!(f, "It is not a voter: a voter's log may be newer.")?;
        }

        let mut others = membership.members();
        others.retain(|id| id != node);
        let others = match others.as_slice() {
            [other] => format!("node {other}"),
            several => format!("nodes {}", list(several)),
        };
        writeln!(
            f,
            "WARNING: later writes acknowledged by {others} are lost; unacknowledged writes may be committed."
        )?;
        write!(
            f,
            "WARNING: {others} must be destroyed: stop each permanently and delete its data. This can't be undone."
        )
    }
}
