//! Wraps a group's snapshot store so that any failed read leads to a check for damage.

use std::sync::Arc;

use quorate_core::{GroupId, LogId, Snapshot, SnapshotInfo};

use super::erased::{AnyReader, AnySnapshots, AnyWriter, StoreError};

/// Returns a view of `store` that quarantines damaged snapshots and reports each one to `on_damage`.
pub(crate) fn monitored(
    store: Arc<dyn AnySnapshots>,
    on_damage: impl Fn(LogId, &str) + Send + Sync + 'static,
) -> Arc<dyn AnySnapshots> {
    Arc::new(Monitored { store, on_damage: Arc::new(on_damage) })
}

type OnDamage = dyn Fn(LogId, &str) + Send + Sync;
type Opened = Result<Option<Box<dyn AnyReader>>, StoreError>;

#[derive(Clone)]
struct Monitored {
    store: Arc<dyn AnySnapshots>,
    on_damage: Arc<OnDamage>,
}

impl Monitored {
    /// Checks the snapshot that caused `error`, and returns the error to report.
    fn check(&self, group: GroupId, last: LogId, error: StoreError) -> StoreError {
        let damaged = self.quarantine_damaged(group, Some(last)).unwrap_or_default();
        match damaged.into_iter().find(|(at, _)| *at == last) {
            Some((_, reason)) => reason.into(),
            None => error,
        }
    }

    fn wrap(&self, group: GroupId, last: LogId, opened: Opened) -> Opened {
        match opened {
            Ok(Some(reader)) => Ok(Some(Box::new(Reader { reader, group, store: self.clone() }))),
            Ok(None) => Ok(None),
            Err(error) => Err(self.check(group, last, error)),
        }
    }
}

impl AnySnapshots for Monitored {
    fn list(&self, group: GroupId) -> Result<Vec<SnapshotInfo>, StoreError> {
        self.store.list(group)
    }

    fn take(&self, group: GroupId, snapshot: &Snapshot) -> Result<Box<dyn AnyWriter>, StoreError> {
        self.store.take(group, snapshot)
    }

    fn receive(&self, group: GroupId, info: &SnapshotInfo) -> Result<Box<dyn AnyWriter>, StoreError> {
        self.store.receive(group, info)
    }

    fn open(&self, group: GroupId, last: LogId) -> Opened {
        self.wrap(group, last, self.store.open(group, last))
    }

    fn open_uncached(&self, group: GroupId, last: LogId) -> Opened {
        self.wrap(group, last, self.store.open_uncached(group, last))
    }

    fn quarantine_damaged(
        &self,
        group: GroupId,
        suspect: Option<LogId>,
    ) -> Result<Vec<(LogId, String)>, StoreError> {
        let damaged = self.store.quarantine_damaged(group, suspect)?;
        for (at, reason) in &damaged {
            (self.on_damage)(*at, reason);
        }
        Ok(damaged)
    }
}

struct Reader {
    reader: Box<dyn AnyReader>,
    group: GroupId,
    store: Monitored,
}

impl AnyReader for Reader {
    fn info(&self) -> &SnapshotInfo {
        self.reader.info()
    }

    fn read_at(&mut self, offset: u64, out: &mut [u8]) -> Result<usize, StoreError> {
        match self.reader.read_at(offset, out) {
            Ok(read) => Ok(read),
            Err(error) => Err(self.store.check(self.group, self.info().snapshot.last, error)),
        }
    }
}
