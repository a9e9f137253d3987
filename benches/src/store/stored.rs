//! The store itself.

use std::{
    fs,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Result;
use quorate_core::{GroupId, Index, Membership, NodeId, SnapshotWriter, Snapshots, Store};
use quorate_storage_redb::{Identity, Options, RedbStore};

use super::{
    Case,
    counting::{Counts, Io},
    folder::Folder,
    minted::{Mint, snapshot},
};

pub(super) const IDENTITY: Identity = Identity { cluster: 1, node: NodeId(1) };

/// A store, and what mints the writes of its groups.
pub(super) struct Stored {
    pub(super) store: RedbStore,
    pub(super) mints: Vec<Mint>,
    case: Case,
    counts: Counts,
}

impl Stored {
    /// Creates a store in `dir`.
    pub(super) fn new(dir: &Path, case: Case) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let counts = Counts::default();
        let groups: Vec<_> = (0..case.groups as u64)
            .map(|group| (GroupId(group), Membership::of_voters([NodeId(1)])))
            .collect();
        let mut store =
            RedbStore::create_on(Options::default(), Folder::new(dir, &counts), IDENTITY, &groups)?;
        let mints = groups
            .into_iter()
            .map(|(group, _)| {
                let recovered = store.recover(group)?;
                Ok(Mint::new(group, recovered.incarnation, recovered.last))
            })
            .collect::<Result<_>>()?;
        Ok(Self { store, mints, case, counts })
    }

    /// Removes the entries of every group up to this one, in one commit, and says how long that took. Small snapshots
    /// replace them.
    pub(super) fn compact(&mut self, up_to: Index) -> Result<Duration> {
        let snapshots = self.store.snapshots();
        for mint in &self.mints {
            let mut taken = snapshots.take(mint.group, &snapshot(up_to))?;
            taken.write(b"what the entries came to")?;
            taken.publish()?;
        }
        let writes: Vec<_> = self.mints.iter_mut().map(|mint| mint.compact(up_to)).collect();
        let start = Instant::now();
        self.store.commit(&writes)?;
        Ok(start.elapsed())
    }

    /// Commits the next entries of every group, and says how long that took. Building the writes is not timed.
    pub(super) fn commit(&mut self) -> Result<Duration> {
        let Case { entries, payload, .. } = self.case;
        let writes = self.mints.iter_mut().map(|mint| mint.entries(entries, payload));
        let writes = writes.collect::<Result<Vec<_>>>()?;
        let start = Instant::now();
        self.store.commit(&writes)?;
        Ok(start.elapsed())
    }

    pub(super) fn io(&self) -> Io {
        self.counts.so_far()
    }
}
