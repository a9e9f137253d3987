//! A `Status` call that keeps what quorate adds to etcd's response.

use quorate_coord_api::pb::etcdserverpb::{StatusRequest, StatusResponse};
use quorate_coord_client::Call;
use quorate_coord_server::{
    contacts,
    doctor::{BackupState, MessageSpace, read_release},
    expiry::{Expiries, Purpose},
};
use tonic::{Request, Response, Status, transport::Channel};

/// A node's status, and what it reports in the response's metadata.
#[derive(Clone, Default)]
pub(crate) struct Report {
    pub(super) status: StatusResponse,
    pub(super) contacts: Option<Vec<u64>>,
    pub(super) release: Option<String>,
    pub(super) message_space: Option<MessageSpace>,
    pub(super) backups: Option<BackupState>,
    pub(super) archive: Option<BackupState>,
    pub(super) expiries: Vec<(Purpose, i64)>,
}

impl Report {
    pub(super) fn cluster(&self) -> u64 {
        self.status.header.unwrap_or_default().cluster_id
    }

    pub(super) fn sender(&self) -> u64 {
        self.status.header.unwrap_or_default().member_id
    }

    pub(super) fn is_from_leader(&self) -> bool {
        self.status.leader == self.sender()
    }

    /// Returns `None` if the node does not report its contacts, or is member `id` itself.
    pub(super) fn hears_from(&self, id: u64) -> Option<bool> {
        Some(self.contacts.as_ref().filter(|_| id != self.sender())?.contains(&id))
    }
}

/// A `Status` request that also returns what the node reports in the response's metadata.
#[derive(Clone)]
pub(super) struct ReportRequest;

impl Call for ReportRequest {
    type Answer = Report;

    fn only_reads(&self) -> bool {
        true
    }

    async fn send(channel: Channel, request: Request<Self>) -> Result<Response<Report>, Status> {
        let response = StatusRequest::send(channel, request.map(|Self| StatusRequest {})).await?;
        let contacts = contacts::read(response.metadata());
        let message_space = MessageSpace::read(response.metadata());
        let backups = BackupState::read(BackupState::SCHEDULE, response.metadata());
        let archive = BackupState::read(BackupState::ARCHIVE, response.metadata());
        let expiries = Expiries::read(response.metadata());
        let release = read_release(response.metadata());
        Ok(response.map(|status| Report {
            status,
            contacts,
            release,
            message_space,
            backups,
            archive,
            expiries,
        }))
    }
}
