//! [`Recovery`]: turns a surviving node into a cluster of its own.

use std::{fmt, path::PathBuf};

use quorate_core::{LogId, Membership, NodeId};
use quorate_storage_redb::{Forced, Identity, Inspection, RedbStore};
use quorate_transport_quic::ClusterId;

use crate::{
    Error, Result,
    cluster::{environment::Random as _, system::SystemRandom},
    replica::Control,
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
/// [`Builder`](crate::Builder), because it must never run twice by accident. For a directory of the `quorate`
/// server, use `quorate recover` instead.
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
}

impl Recovery {
    /// Reads and verifies the data in `dir`, without changing it. Blocks meanwhile.
    ///
    /// # Errors
    /// If a node runs on the directory, its data is missing or damaged, or it is already its cluster's only member.
    pub fn inspect(dir: impl Into<PathBuf>) -> Result<Self> {
        let dir = dir.into();
        let at = |why: &dyn fmt::Display| Error::Backup(format!("{}: {why}", dir.display()));
        let found = Inspection::of(&dir).map_err(|error| at(&error))?;
        if let Some(problem) = found.problem() {
            return Err(Error::Backup(format!(
                "{problem}: nothing was changed. Use another surviving node, or restore a backup"
            )));
        }
        let Identity { cluster, node } = found.identity;
        let group = found.groups.first().ok_or_else(|| at(&"the store has no Raft group"))?;
        let cluster = u64::try_from(cluster)
            .map_err(|_| at(&"the store's cluster id was not created by this program"))?;
        let membership = group.membership().clone();
        if membership.members() == [node] {
            return Err(at(&format_args!(
                "node {node} is already the only member of its cluster: just start it"
            )));
        }
        Ok(Self { dir, node, cluster, formerly: found.formerly, membership, last: group.last })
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
    /// [`Error::Unknown`] if the recovery may be incomplete: repeat it. After any other error, nothing was changed.
    pub fn force_single(self) -> Result<()> {
        self.force_single_with(|_| Vec::from(bytes::Bytes::from(Control::Recovered(self.cluster)))).map(drop)
    }

    /// Like [`Recovery::force_single`], for a state machine with its own record.
    #[doc(hidden)]
    pub fn force_single_with(&self, record: impl FnMut(&Forced) -> Vec<u8>) -> Result<Forced> {
        let dir = self.dir.display();
        let before = Identity { cluster: self.cluster.into(), node: self.node };
        let is_unchanged = || RedbStore::identity_in(&self.dir).is_ok_and(|now| now == Some(before));
        if !is_unchanged() {
            return Err(Error::Backup(format!("{dir} is in use, or has changed since it was inspected")));
        }
        let forced = RedbStore::force_single(&self.dir, SystemRandom.next().max(1).into(), record);
        let forced = forced.map_err(|error| {
            if is_unchanged() {
                return Error::Backup(format!("{dir}: {error}"));
            }
            Error::Unknown(format!("{dir}: {error}; the recovery may be incomplete: run the command again"))
        })?;
        forced.into_iter().next().ok_or_else(|| Error::Backup(format!("{dir}: the store had no Raft group")))
    }
}

/// Describes the node, and warns of what the recovery loses, in several lines.
impl fmt::Display for Recovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { dir: _, node, cluster, formerly, membership, last } = self;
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
        let others = list(&others);
        writeln!(
            f,
            "WARNING: later writes acknowledged by node {others} are lost; unacknowledged writes may be committed."
        )?;
        write!(
            f,
            "WARNING: node {others} must be destroyed: stop it permanently and delete its data. This can't be undone."
        )
    }
}
