//! Saves a state before a migration replaces it.

use quorate_core::Frozen;
use quorate_storage_redb::ArchiveHeader;
use quorate_transport_quic::ClusterId;
use tracing::warn;

use super::Switcher;
use crate::{
    cluster::backup::{BEFORE_SWITCH, Series},
    env::backup_file::Source,
    error::{Error, Result},
    problem::{Problem, ProblemKind},
};

/// The release that corrects a migration has a switch of its own, which must not delete the state before the bad one.
const KEPT_SWITCHES: usize = 2;

impl Switcher {
    /// Saves the confirmed state, from which a new cluster can run the previous release. Returns where, unless the node
    /// is simulated.
    pub(super) async fn back_up_before_switch(&self, version: u32) -> Result<Option<Series>> {
        let Some(dir) = self.node.dir.clone() else { return Ok(None) };
        let save = async |dir, prefix| {
            let series = Series { dir, prefix, keep: KEPT_SWITCHES };
            let state = self.node.operations.freeze(Source::Confirmed).await?;
            self.node.operations.save_in(series.clone(), version.into(), state).await.map(|_| Some(series))
        };

        let saved = save(dir, BEFORE_SWITCH.into()).await;
        let Err(Error::Backup(why)) = &saved else { return saved };
        let Some(dir) = self.node.operations.backup_dir() else { return saved };
        warn!(node = %self.node.raft.id(), why, "using the backup directory for the backup before the switch");
        self.node.operations.claim_backup_dir().await?;

        // Other clusters may share that directory.
        save(dir, format!("{}-{BEFORE_SWITCH}", ClusterId(self.node.operations.cluster()))).await
    }

    /// Replaces that backup with the very `state` that was switched, which has the commands since, and archives it.
    pub(super) async fn keep_switched_state(
        &self,
        series: Series,
        version: u32,
        state: Result<(ArchiveHeader, Box<dyn Frozen>)>,
    ) {
        let save = async { self.node.operations.save_in(series, version.into(), state?).await };
        match save.await {
            Ok(file) => self.node.operations.add_to_archive(file),
            Err(error) => {
                let what = format!(
                    "the backup from before version {version} lacks the last commands before the switch: {error}"
                );
                let problem =
                    Problem::new(ProblemKind::Backup, what, "Check the disk. The switch has been made");
                warn!(node = %self.node.raft.id(), "{problem}");
                self.node.problems.note("switch", problem);
            }
        }
    }
}
