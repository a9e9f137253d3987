//! Disk space (decision 58).
//!
//! Each node measures its disk into one [`Ledger`], which answers every question about room. As that runs out, the node
//!
//! 1. holds less log for peers that lag, and writes no backup that would take the rest;
//! 2. warns in its status;
//! 3. gives up superseded snapshots, copies of replaced states, and its log;
//! 4. marks itself as full in the member list. The state machine then refuses growth while that member votes.
//!
//! | Module | Job |
//! | --- | --- |
//! | `files`, `ledger` | Count what the node keeps, and decide |
//! | `watch` | The task that measures and acts |
//! | `guard`, `room` | Keep the log, snapshots and backups within the ledger |

mod files;
mod guard;
mod ledger;
mod room;
mod watch;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytesize::ByteSize;
use quorate_core::{Frozen, Index};
use tokio::task::spawn_blocking;

use crate::{
    env::{
        space::{Space, Usage, tend_reserve_file},
        state_dir::STATE,
    },
    error::{Error, Result},
};
use files::Files;
pub(crate) use guard::WithinLedger;
pub(crate) use ledger::Ledger;
use ledger::Level;
use room::LeavingRoom;

/// What a backup leaves on a disk that this node does not use, for another node that may.
const LEFT_ELSEWHERE: u64 = 32 << 20;

/// Measures a simulated disk.
pub(crate) type Meter = Arc<dyn Fn() -> Space + Send + Sync>;

/// A node's disk, and its last measurement.
pub(crate) struct DiskSpace {
    /// `None` if the node is simulated.
    dir: Option<PathBuf>,
    /// Replaces the free space of `dir`.
    meter: Option<Meter>,
    last: Mutex<Option<(Ledger, Level)>>,
    // The driver reads these in each iteration.
    held_log: AtomicU64,
    dropped_log: AtomicU64,
}

impl DiskSpace {
    pub(crate) fn new(dir: Option<PathBuf>, meter: Option<Meter>) -> Arc<Self> {
        Arc::new(Self {
            dir,
            meter,
            last: Mutex::default(),
            held_log: u64::MAX.into(),
            dropped_log: 0.into(),
        })
    }

    pub(crate) fn ledger(&self) -> Option<Ledger> {
        self.last().as_ref().map(|(ledger, _)| ledger.clone())
    }

    /// Returns whether the disk is full, apart from its reserve.
    pub(crate) fn is_full(&self) -> bool {
        self.level() == Level::Full
    }

    /// Refuses a backup in `dir` for which there is clearly no room. It may block.
    pub(crate) fn check_backup(&self, dir: &Path) -> Result<()> {
        let needed = self.ledger().map_or(0, |ledger| ledger.state_bytes());
        match self.spare_at(dir) {
            Some(spare) if spare < needed => Err(Error::Backup(format!(
                "a backup of about {} would fill the disk of {}, which can spare {}",
                ByteSize(needed),
                dir.display(),
                ByteSize(spare)
            ))),
            _ => Ok(()),
        }
    }

    /// Makes the backup of `state` in `dir` fail before it takes room that the node needs.
    pub(crate) fn leave_room(self: &Arc<Self>, dir: &Path, state: Box<dyn Frozen>) -> Box<dyn Frozen> {
        if self.dir.is_none() {
            return state;
        }

        let (space, dir) = (self.clone(), dir.to_owned());
        Box::new(LeavingRoom::new(state, move || space.spare_at(&dir) != Some(0)))
    }

    /// Returns how much a backup may take in `dir`, if that has a size.
    fn spare_at(&self, dir: &Path) -> Option<u64> {
        let is_own = self.dir.as_deref() == Some(dir);
        let log = self.log_space()?;
        let target = if is_own { log } else { Space::of(dir)? };

        let real_dir = self.dir.as_ref().filter(|_| self.meter.is_none());
        let state = real_dir.and_then(|own| Space::of(&own.join(STATE))).unwrap_or(log);
        let kept = self.ledger().and_then(|ledger| ledger.kept_free_on(target, [state, log]));
        Some(target.free.saturating_sub(kept.unwrap_or(LEFT_ELSEWHERE)))
    }

    /// Measures the disk of the log. It may block.
    fn log_space(&self) -> Option<Space> {
        match &self.meter {
            Some(meter) => Some(meter()),
            None => Space::of(self.dir.as_ref()?),
        }
    }

    /// Measures everything, and deletes or creates the reserve file as needed.
    async fn measure(self: &Arc<Self>, on_disk: Option<Usage>) -> Option<Ledger> {
        if let Some(meter) = &self.meter {
            let space = meter();
            let files = self.dir.as_deref().map(Files::of).unwrap_or_default();
            return Some(Ledger::new(space, space, files, on_disk));
        }

        let dir = self.dir.clone()?;
        let measure = move || {
            let log = Space::of(&dir)?;
            tend_reserve_file(&dir, log);

            let state = Space::of(&dir.join(STATE)).unwrap_or(log);
            Some(Ledger::new(log, state, Files::of(&dir), on_disk))
        };
        spawn_blocking(measure).await.ok()?
    }

    /// Has the runtime take a snapshot that includes `index`, unless it has one, and keep no log behind that.
    fn drop_log_through(&self, index: Index) {
        self.dropped_log.fetch_max(index.0, Relaxed);
    }

    fn level(&self) -> Level {
        self.last().as_ref().map_or(Level::Enough, |(_, level)| *level)
    }

    fn last(&self) -> MutexGuard<'_, Option<(Ledger, Level)>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for DiskSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DiskSpace").field(&self.dir).finish()
    }
}
