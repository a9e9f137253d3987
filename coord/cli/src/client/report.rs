//! A `Status` call that keeps what quorate adds to etcd's response.

use std::time::Duration;

use quorate_coord_api::pb::etcdserverpb::{StatusRequest, StatusResponse};
use quorate_coord_client::Call;
use quorate_coord_server::{
    doctor::{Diagnosis, read_release},
    expiry::{Expiries, Purpose},
};
use tonic::{Request, Response, Status, transport::Channel};

/// A node's status, and what it reports in the response's metadata.
#[derive(Clone, Default)]
pub(crate) struct Report {
    pub(super) status: StatusResponse,
    pub(super) release: Option<String>,
    pub(super) diagnosis: Option<Diagnosis>,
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

    /// Returns `None` if the node has sent no diagnosis, or is member `id` itself.
    pub(super) fn hears_from(&self, id: u64) -> Option<bool> {
        Some(self.diagnosis.as_ref().filter(|_| id != self.sender())?.reaches.contains(&id))
    }
}

/// A `Status` request that also returns what the node reports in the response's metadata.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum ReportRequest {
    Brief,
    /// Also asks for the node's problems, and has it ping its peers within this timeout.
    Diagnosis(Duration),
}

impl Call for ReportRequest {
    type Answer = Report;

    fn only_reads(&self) -> bool {
        true
    }

    async fn send(channel: Channel, mut request: Request<Self>) -> Result<Response<Report>, Status> {
        if let Self::Diagnosis(timeout) = *request.get_ref() {
            Diagnosis::request(request.metadata_mut(), timeout);
        }

        let response = StatusRequest::send(channel, request.map(|_| StatusRequest {})).await?;
        let diagnosis = Diagnosis::read(response.metadata());
        let expiries = Expiries::read(response.metadata());
        let release = read_release(response.metadata());
        Ok(response.map(|status| Report { status, release, diagnosis, expiries }))
    }
}
