//! Saves a state before a migration or a repair replaces it.

use quorate_core::Frozen;
use quorate_storage_redb::ArchiveHeader;
use quorate_transport_quic::ClusterId;
use tracing::warn;

use crate::{
    cluster::backup::{BEFORE_SWITCH, DIVERGED, Series},
    env::backup_file::Source,
    error::{Error, Result},
    node::shared::NodeShared,
    problem::{Problem, ProblemKind},
};

/// The release that corrects a migration has a switch of its own, which must not delete the state before the bad one.
const KEPT_SWITCHES: usize = 2;

impl NodeShared {
    /// Saves the confirmed state, from which a new cluster can run the previous release. Returns where, unless the node
    /// is simulated.
    pub(in crate::node) async fn back_up_before_switch(&self, version: u32) -> Result<Option<Series>> {
        let Some(dir) = self.dir.clone() else { return Ok(None) };
        let save = async |dir, prefix| {
            let series = Series { dir, prefix, keep: KEPT_SWITCHES };
            let state = self.operations.freeze(Source::Confirmed).await?;
            self.operations.save_in(series.clone(), version.into(), state).await.map(|_| Some(series))
        };

        let saved = save(dir, BEFORE_SWITCH.into()).await;
        let Err(Error::Backup(why)) = &saved else { return saved };
        let Some(dir) = self.operations.backup_dir() else { return saved };
        warn!(node = %self.raft.id(), why, "using the backup directory for the backup before the switch");
        self.operations.claim_backup_dir().await?;

        // Other clusters may share that directory.
        save(dir, format!("{}-{BEFORE_SWITCH}", ClusterId(self.operations.cluster()))).await
    }

    /// Replaces that backup with the very `state` that was switched, which has the commands since, and archives it.
    pub(in crate::node) async fn keep_switched_state(
        &self,
        series: Series,
        version: u32,
        state: Result<(ArchiveHeader, Box<dyn Frozen>)>,
    ) {
        let save = async { self.operations.save_in(series, version.into(), state?).await };
        match save.await {
            Ok(file) => self.operations.add_to_archive(file),
            Err(error) => {
                let what = format!(
                    "the backup from before version {version} lacks the last commands before the switch: {error}"
                );
                let problem =
                    Problem::new(ProblemKind::Backup, what, "Check the disk. The switch has been made");
                warn!(node = %self.raft.id(), "{problem}");
                self.monitor.problems.note("switch", problem);
            }
        }
    }

    /// Saves a state that is about to be replaced, for the operator to examine.
    pub(in crate::node) async fn set_state_aside(&self, index: u64) {
        // Saving a state on disk would need a checkpoint of it, and take as long as the repair.
        let Some(dir) = self.dir.clone().filter(|_| !self.kind.is_on_disk()) else { return };

        let series = Series { dir, prefix: DIVERGED.into(), keep: 1 };
        let save = async {
            self.operations.save_in(series, index, self.operations.freeze(Source::Own).await?).await
        };
        if let Err(error) = save.await {
            warn!(node = %self.raft.id(), %error, "cannot save this node's state before it is replaced");
        }
    }
}
