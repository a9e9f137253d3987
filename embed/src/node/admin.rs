//! Carries out the requests of `quorate cluster` that need a running node (decision 62).

use std::time::UNIX_EPOCH;

use quorate_core::NodeId;
use quorate_runtime_tokio::ControlError;

use super::shared::NodeShared;
use crate::{
    env::{
        admin::{Action, Details},
        backup_file::Source,
    },
    error::{Error, Result},
    state::Kind,
};

impl NodeShared {
    /// Returns what the action has produced.
    pub(super) async fn carry_out(&self, action: Action) -> Result<String> {
        let nothing = |()| String::new();
        match action {
            Action::Remove(id) => self.remove_member(NodeId(id)).await.map(nothing),
            Action::AddLearner(address) => self.add_learner(&address).await.map(|id| id.to_string()),
            Action::Promote(id) => self.promote(NodeId(id)).await.map(nothing),
            Action::MoveLeader(to) => self.move_leader((to > 0).then_some(NodeId(to))).await,
            Action::Snapshot(()) => match self.raft.snapshot().await {
                Ok(_) => Ok(String::new()),
                Err(error) => Err(Error::Unavailable(error.to_string())),
            },
            Action::Backup(is_unconfirmed) => {
                let source = if is_unconfirmed { Source::Own } else { Source::Confirmed };
                self.back_up_on_request(source).await.map(|file| file.display().to_string())
            }
            Action::SwitchVersion(()) => match self.switch_version().await {
                Ok(version) => Ok(version.to_string()),
                // The switch may have been proposed by then.
                Err(Error::Unavailable(why)) => Err(Error::Unknown(why)),
                Err(error) => Err(error),
            },
            Action::KeepState(id) => self.keep_state(NodeId(id)).await.map(nothing),
            Action::ResetClock(()) => self.reset_clock().await.map(nothing),
            Action::Status(()) | Action::Skip(_) => Err(Error::Refused("unexpected request".into())),
        }
    }

    async fn move_leader(&self, to: Option<NodeId>) -> Result<String> {
        match self.raft.transfer_leadership(to).await {
            Ok(leader) => Ok(leader.to_string()),
            Err(error @ ControlError::Unknown { .. }) => Err(Error::Unknown(error.to_string())),
            Err(error) => Err(Error::Unavailable(error.to_string())),
        }
    }

    /// Never waits for the state machine or the disk, which may hang.
    pub(super) async fn collect_details(&self) -> Option<Details> {
        let raft = self.raft.status().await.ok()?.raft;
        let ids = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect();
        let standbys = self.views.borrow().as_ref().map(|view| view.list.standbys.clone());

        let measured = self.last_measurement();
        let state_bytes = match self.kind {
            Kind::Disk { .. } => self.monitor.usage().bytes,
            Kind::Memory { .. } | Kind::Plain => measured.map_or(0, |it| it.largest_snapshot),
        };
        let last_backup = self.backups.borrow().newest.and_then(|time| time.duration_since(UNIX_EPOCH).ok());

        Some(Details {
            term: raft.term.0,
            leader: raft.leader.map(|id| id.0),
            membership_index: raft.membership_index.0,
            voters: ids(raft.membership.voters()),
            outgoing: ids(raft.membership.outgoing()),
            standbys: standbys.unwrap_or_default(),
            build: (self.policy.build >> 32) as u32,
            applied: raft.applied.0,
            confirmed: self.monitor.standing().confirmed(),
            log_entries: raft.last.index.0.saturating_sub(raft.base.index.0),
            state_bytes: Some(state_bytes).filter(|bytes| *bytes > 0),
            free_bytes: measured.map(|it| it.log.free.min(it.state.free)),
            last_backup: last_backup.map(|time| time.as_secs()),
        })
    }
}
