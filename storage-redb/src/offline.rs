//! Disaster recovery on a stopped node: restoring from a backup, and forcing a single-node cluster after the
//! loss of a quorum.

use std::{path::Path, sync::Arc};

use quorate_core::{
    GroupId, HardState, LogId, Membership, MembershipParts, NodeId, Run, Snapshot, SnapshotReader as _,
    SnapshotWriter as _, Snapshots as _, Store as _, Term,
};

use crate::{
    ArchiveReader, Directory, Error, Identity, Options, RedbStore,
    database::record::{Base, Metadata},
    file::{directory::FsDirectory, header::write_identity},
    store::open,
};

/// The changes that [`RedbStore::force_single`] made to one group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Forced {
    /// The group.
    pub group: GroupId,
    /// The store's previous identity.
    pub before: Identity,
    /// Its new identity: the same node in a new cluster.
    pub after: Identity,
    /// The previous membership.
    pub membership_before: Membership,
    /// The previous end of the log. All entries up to it now count as committed.
    pub last_before: LogId,
    /// The id of the appended single-voter membership.
    pub membership_at: LogId,
    /// The id of the appended command that holds the caller's record.
    pub record_at: LogId,
}

impl RedbStore {
    /// Bootstraps a store in `dir` from a backup. The group starts with the backup as its snapshot, an empty
    /// log after it, and the given membership.
    ///
    /// Restore every node of the new cluster from the same backup, under a cluster id that was never used.
    /// The store's [origin](quorate_core::Store::origin) identifies the backup, so nodes that were restored
    /// from different backups refuse each other.
    ///
    /// # Errors
    /// As [`RedbStore::create`]; [`Error::SameCluster`] if `identity` names the backup's own cluster, whose
    /// nodes may still hold a different history; [`Error::InUse`] if a node [holds](RedbStore::lock_directory)
    /// the directory; or if the backup is unreadable or damaged. No store is created then.
    pub fn restore(
        dir: impl AsRef<Path>,
        identity: Identity,
        group: GroupId,
        membership: Membership,
        archive: &mut ArchiveReader,
    ) -> Result<Self, Error> {
        let dir = dir.as_ref();
        let directory = open::create_directory(dir)?;
        let _lock = Self::lock_directory(dir)?;
        let result = Self::restore_in(&directory, identity, group, membership, archive);
        result.map_err(|error| open::with_dir(error, dir))
    }

    /// Like [`RedbStore::restore`], in a custom [`Directory`]. For fault-injection tests.
    ///
    /// # Errors
    /// As [`RedbStore::restore`].
    pub fn restore_on(
        directory: impl Directory,
        identity: Identity,
        group: GroupId,
        membership: Membership,
        archive: &mut ArchiveReader,
    ) -> Result<Self, Error> {
        let directory: Arc<dyn Directory> = Arc::new(directory);
        Self::restore_in(&directory, identity, group, membership, archive)
    }

    fn restore_in(
        directory: &Arc<dyn Directory>,
        identity: Identity,
        group: GroupId,
        membership: Membership,
        archive: &mut ArchiveReader,
    ) -> Result<Self, Error> {
        let mut snapshot = archive.header().snapshot.clone();
        if archive.header().identity.cluster == identity.cluster {
            return Err(Error::SameCluster(identity.cluster));
        }
        snapshot.membership = membership;
        let groups = [(group, snapshot.membership.clone())];
        open::create_seeded(Options::default(), directory, identity, &groups, |store| {
            store.begin_with(group, &snapshot, archive)
        })
    }

    /// Gives a new group the state in `archive` as its snapshot, and an empty log after that.
    pub(crate) fn begin_with(
        &mut self,
        group: GroupId,
        snapshot: &Snapshot,
        archive: &mut ArchiveReader,
    ) -> Result<(), Error> {
        let mut writer = self.snapshots().take(group, snapshot)?;
        let mut chunk = vec![0; 64 << 10];
        let mut at = 0;
        loop {
            let read = archive.read_at(at, &mut chunk)?;
            if read == 0 {
                break;
            }
            writer.write(chunk.get(..read).unwrap_or_default())?;
            at = at.saturating_add(read as u64);
        }

        let (expected, found) = (archive.info().checksum, writer.publish()?.checksum);
        if expected != found {
            return Err(archive.checksum_mismatch());
        }
        let base = Base { id: snapshot.last, membership: snapshot.membership.clone() };
        self.begin_at(group, base, archive.fingerprint()?)
    }

    /// Moves a new group's empty log to `base`, and records the store's origin.
    pub(crate) fn begin_at(&mut self, group: GroupId, base: Base, fingerprint: u64) -> Result<(), Error> {
        self.poison_on_error(|store| {
            store.transact(|staged, _| {
                let changed = staged.group(group)?;
                (changed.group.base, changed.group.last) = (base.id, base.id);
                changed.group.hard_state = HardState { term: base.id.term, vote: None };
                changed.state_changed = true;
                staged.bases.insert(group, base);
                staged.metadata = Some(Metadata { origin: Some((group, fingerprint)), bytes: Vec::new() });
                Ok(())
            })
        })
    }

    /// Turns the node in `dir` into a single-node cluster after its cluster has permanently lost its quorum.
    ///
    /// The node becomes the only voter of each of its groups. It takes the cluster id `new_cluster`, so that
    /// nodes of the old cluster cannot rejoin by mistake. Its whole log counts as committed: writes that only
    /// other nodes held are lost, and writes that were never acknowledged may take effect. Dissertation 4.3
    /// warns against removing nodes by force for this reason.
    ///
    /// Each group's log gets a single-voter membership, followed by a command with the payload that `record`
    /// returns. After an interruption, call this again, with another id if the store reports this one as
    /// used.
    ///
    /// # Errors
    /// As [`RedbStore::open`]; [`Error::SameCluster`] if the store has or had this cluster id; or
    /// [`Error::BadSnapshot`] if a snapshot belongs to a former cluster so old that the store would forget
    /// its id. Nothing changes then.
    #[doc(alias = "force_new_cluster")]
    pub fn force_single(
        dir: impl AsRef<Path>,
        new_cluster: u128,
        record: impl FnMut(&Forced) -> Vec<u8>,
    ) -> Result<Vec<Forced>, Error> {
        let dir = dir.as_ref();
        let before = Self::identity_in(dir)?.ok_or_else(|| Error::Missing { dir: dir.to_owned() })?;
        let _lock = Self::lock_directory(dir)?;
        let directory: Arc<dyn Directory> = Arc::new(FsDirectory::new(dir));
        Self::force_in(directory, before, new_cluster, record)
    }

    /// Like [`RedbStore::force_single`], in a custom [`Directory`] whose store has the identity `before`. For
    /// fault-injection tests.
    ///
    /// # Errors
    /// As [`RedbStore::force_single`].
    pub fn force_single_on(
        directory: impl Directory,
        before: Identity,
        new_cluster: u128,
        record: impl FnMut(&Forced) -> Vec<u8>,
    ) -> Result<Vec<Forced>, Error> {
        Self::force_in(Arc::new(directory), before, new_cluster, record)
    }

    fn force_in(
        directory: Arc<dyn Directory>,
        before: Identity,
        new_cluster: u128,
        mut record: impl FnMut(&Forced) -> Vec<u8>,
    ) -> Result<Vec<Forced>, Error> {
        if before.cluster == new_cluster {
            return Err(Error::SameCluster(new_cluster));
        }
        let after = Identity { cluster: new_cluster, node: before.node };
        let mut store = open::open_on(Options::default(), directory, before)?;
        let groups = store.groups()?;
        // Validate everything before changing anything.
        let owner = open::owner_in(&*store.medium, &store.file)?;
        if owner.formerly.contains(&new_cluster) {
            return Err(Error::SameCluster(new_cluster));
        }
        let moved = owner.moved_to(new_cluster);
        for group in &groups {
            store.catalog.check_move(*group, moved)?;
        }
        let recovered = store.recover_many(&groups)?.into_iter();
        let memberships: Vec<Membership> = recovered
            .map(|mut it| it.memberships.pop().map_or(it.base_membership, |(_, newest)| newest))
            .collect();
        // Change the identity first. With the old identity and a diverged log, the node could rejoin the old
        // cluster.
        let io = |source| Error::Io { doing: "writing the new identity of the store", source };
        store.poison_on_error(|store| {
            write_identity(&*store.medium, moved).map_err(io)?;
            store.medium.sync_data().map_err(io)
        })?;
        let mut done = Vec::with_capacity(groups.len());
        store.poison_on_error(|store| {
            store.transact(|staged, log| {
                // The run history belongs to the old cluster, which may have fenced this node.
                staged.metadata = Some(Metadata::default());
                for (group, membership_before) in groups.into_iter().zip(memberships) {
                    let alone = only(after.node, &membership_before);
                    let changed = staged.group(group)?;
                    let last_before = changed.group.last;
                    // Append as a leader would after electing itself in a new term.
                    let term = Term(changed.group.hard_state.term.max(last_before.term).0.saturating_add(1));
                    changed.group.hard_state = HardState { term, vote: Some(after.node) };
                    changed.state_changed = true;
                    let membership_at = LogId::new(term, last_before.index.next());
                    let record_at = LogId::new(term, membership_at.index.next());
                    let facts = Forced {
                        group,
                        before,
                        after,
                        membership_before,
                        last_before,
                        membership_at,
                        record_at,
                    };
                    changed.append(log, &Run::membership(term, membership_at.index, &alone))?;
                    if let Some(run) = Run::commands(term, record_at.index, &[record(&facts)]) {
                        changed.append(log, &run)?;
                    }
                    done.push(facts);
                }
                Ok(())
            })
        })?;
        store.close()?;
        Ok(done)
    }
}

/// Returns a membership of `node` alone, in which used ids stay used.
fn only(node: NodeId, before: &Membership) -> Membership {
    let next_id = before.next_id().max(NodeId(node.0.saturating_add(1)));
    let parts = MembershipParts { voters: vec![node], next_id, ..MembershipParts::default() };
    Membership::try_from(parts).unwrap_or_else(|_| Membership::of_voters([node]))
}
