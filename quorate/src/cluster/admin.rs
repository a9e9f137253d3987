//! Carries out the requests of `quorate cluster` that need a running node (decision 62).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_core::NodeId;
use quorate_runtime_tokio::ControlError;
use tokio::time::timeout;

use super::{Operations, space::Ledger};
use crate::{
    archive::Range,
    env::{
        BoxedFuture,
        admin::{Action, Details, ReportedRange, Restorable},
        backup_file::Source,
    },
    error::{Error, Result, Stopped},
    formation::address::Address,
    members::{Kind, control::UpdateError},
};

/// How long a membership call waits before it reports an unknown outcome.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a report waits for the peers to answer a ping.
pub const PING_TIMEOUT: Duration = Duration::from_secs(1);

impl Operations {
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
            Action::Resume(()) => {
                let was_paused = self.members.read(|it| it.member_list().timeline().is_paused).await?;
                self.resume().await.map(|()| was_paused.to_string())
            }
            Action::ResetBackups(()) => self.reset_backups().await.map(nothing),
            other => match self.application() {
                Some(application) => application.carry_out(other).await,
                None => Err(Error::Refused(
                    "this command is for an application. The server has no versions to switch, states to choose or \
                     clock to reset"
                        .into(),
                )),
            },
        }
    }

    pub(crate) async fn remove_member(&self, id: NodeId) -> Result<()> {
        match self.change(Kind::Remove, id.0, Vec::new()).await {
            // A node may stop before it applies its own removal.
            Err(_) if id == self.raft.id() && self.stop_reason() == Some(Stopped::Removed(id)) => Ok(()),
            result => result.map(drop),
        }
    }

    pub(crate) async fn add_learner(&self, address: &str) -> Result<NodeId> {
        let address = Address::parse(address).map_err(Error::Config)?;
        self.change(Kind::AddLearner, 0, vec![address.url().to_owned()]).await
    }

    pub(crate) async fn promote(&self, id: NodeId) -> Result<()> {
        self.change(Kind::Promote, id.0, Vec::new()).await.map(drop)
    }

    fn change(&self, kind: Kind, id: u64, urls: Vec<String>) -> BoxedFuture<'_, Result<NodeId>> {
        Box::pin(async move {
            let request = self.members.request(kind, id, urls);
            Ok(timeout(CHANGE_TIMEOUT, request).await.unwrap_or(Err(UpdateError::Unknown))?)
        })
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
        let reaches = self.raft.reachable_peers(PING_TIMEOUT).await;
        let raft = self.raft.status().await.ok()?.raft;
        let ids = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect();

        let standbys = self.views.borrow().as_ref().map(|view| view.list.standbys.clone());
        let ledger = self.space.ledger();
        let last_backup = self.backups.borrow().newest.and_then(|time| time.duration_since(UNIX_EPOCH).ok());

        let mut details = Details {
            term: raft.term.0,
            leader: raft.leader.map(|id| id.0),
            membership_index: raft.membership_index.0,
            voters: ids(raft.membership.voters()),
            outgoing: ids(raft.membership.outgoing()),
            standbys: standbys.unwrap_or_default(),
            reaches: ids(&reaches),
            applied: raft.applied.0,
            log_entries: raft.last.index.0.saturating_sub(raft.base.index.0),
            state_bytes: ledger.as_ref().map(Ledger::state_bytes).filter(|bytes| *bytes > 0),
            free_bytes: ledger.map(|ledger| ledger.free()),
            last_backup: last_backup.map(|time| time.as_secs()),
            archive: self
                .uploader
                .as_ref()
                .map(|it| Restorable { ranges: it.restorable().iter().map(report).collect() }),
            build: None,
            confirmed: None,
        };
        if let Some(application) = self.application() {
            application.add_to_details(&mut details);
        }
        Some(details)
    }
}

fn report(range: &Range) -> ReportedRange {
    let micros = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_or(0, |it| it.as_micros() as u64);
    ReportedRange {
        first_index: range.first_index,
        last_index: range.last_index,
        first_time: micros(range.first_time),
        last_time: micros(range.last_time),
    }
}

impl From<UpdateError> for Error {
    fn from(error: UpdateError) -> Self {
        match error {
            UpdateError::Rejected(why) => why.into(),
            UpdateError::Propose(error) => error.into(),
            UpdateError::Unknown => Self::Unknown(error.to_string()),
        }
    }
}
