//! Creating, recovering and removing groups.

use quorate_core::{
    GroupId, HardState, Incarnation, Index, LogId, Membership, Recovered, Snapshot, WriteSeq,
};

use crate::{
    Error, RedbStore,
    database::{
        record::Base,
        recovery::{self, Scanned},
    },
    store::Group,
};

impl RedbStore {
    /// Creates groups in one transaction.
    pub(crate) fn add_groups(&mut self, groups: &[(GroupId, Membership)]) -> Result<(), Error> {
        let fresh = Group {
            incarnation: Incarnation(0),
            hard_state: HardState::default(),
            base: LogId::ZERO,
            last: LogId::ZERO,
            hint: Index(0),
            next: None,
        };
        for (group, _) in groups {
            self.check_new(*group)?;
        }
        let mut named: Vec<GroupId> = groups.iter().map(|(group, _)| *group).collect();
        named.sort_unstable();
        if let Some([twice, _]) = named.windows(2).find(|pair| pair.first() == pair.last()) {
            return Err(Error::GroupExists(*twice));
        }
        self.poison_on_error(|store| {
            store.transact(|staged, _| {
                for (group, membership) in groups {
                    staged.add(*group, fresh);
                    staged.bases.insert(*group, Base { id: LogId::ZERO, membership: membership.clone() });
                }
                Ok(())
            })
        })?;
        groups.iter().for_each(|(group, _)| self.catalog.add_group(*group));
        Ok(())
    }

    fn check_new(&self, group: GroupId) -> Result<(), Error> {
        if self.removed.contains(&group) {
            return Err(Error::GroupRemoved(group));
        }
        if self.groups.contains_key(&group) {
            return Err(Error::GroupExists(group));
        }
        Ok(())
    }

    /// Replaces the group's log, state and base with a tombstone in one transaction, then deletes its files.
    pub(crate) fn remove_group(&mut self, group: GroupId) -> Result<(), Error> {
        self.poison_on_error(|store| store.transact(|staged, log| staged.remove(log, group)))?;
        self.catalog.remove_group(group);
        Ok(())
    }

    /// Reads the logs, and issues new incarnations in one transaction. With `repair`, skips damaged
    /// snapshots.
    pub(crate) fn recover_groups(
        &mut self,
        groups: &[GroupId],
        repair: bool,
    ) -> Result<Vec<Recovered>, Error> {
        self.flush_journal()?;
        let mut found =
            groups.iter().map(|group| self.read_group(*group, repair)).collect::<Result<Vec<_>, _>>()?;
        if found.is_empty() {
            return Ok(found);
        }
        self.poison_on_error(|store| {
            store.transact(|staged, _| {
                for (group, recovered) in groups.iter().zip(&mut found) {
                    let changed = staged.group(*group)?;
                    let next = Incarnation(changed.group.incarnation.0.saturating_add(1));
                    (changed.group.incarnation, recovered.incarnation) = (next, next);
                    changed.group.next = Some(WriteSeq(1));
                    changed.state_changed = true;
                }
                Ok(())
            })
        })?;
        Ok(found)
    }

    /// Reads a group's durable state, without starting a new incarnation.
    fn read_group(&self, group: GroupId, repair: bool) -> Result<Recovered, Error> {
        let (Some(found), Some(base)) = (self.groups.get(&group), self.bases.get(&group)) else {
            let removed = self.removed.contains(&group);
            return Err(if removed { Error::GroupRemoved(group) } else { Error::UnknownGroup(group) });
        };
        let log = recovery::scan(self.db.shared().read().db()?, &self.file, group, base.id, found.last)?;
        let snapshot = self.newest_snapshot(group, base, found.last, &log, repair)?;
        Ok(Recovered {
            incarnation: found.incarnation,
            hard_state: found.hard_state,
            base: base.id,
            base_membership: base.membership.clone(),
            applied: snapshot.as_ref().map_or(Index(0), |snapshot| snapshot.last.index),
            snapshot,
            terms: log.terms,
            last: found.last.index,
            memberships: log.memberships,
        })
    }

    /// Returns the newest published snapshot that belongs to this log. One that was received but never
    /// installed may lie beyond the log's end, or at an entry that another leader has since replaced. It is
    /// skipped, and deleted once a newer one exists.
    fn newest_snapshot(
        &self,
        group: GroupId,
        base: &Base,
        last: LogId,
        log: &Scanned,
        repair: bool,
    ) -> Result<Option<Snapshot>, Error> {
        match self.catalog.newest(group, repair, |id| log.holds(base.id, last, id))? {
            None if !repair && base.id != LogId::ZERO => {
                Err(recovery::no_snapshot(&self.file, group, base.id))
            }
            found => Ok(found),
        }
    }
}
