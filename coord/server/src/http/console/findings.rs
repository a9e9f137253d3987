//! Runs `doctor`'s checks on the facts that this node can collect.
//!
//! Data hashes are left out, because they need the role `root` and a full scan. The list of problems is that of
//! this node only.

use std::time::{Duration, Instant};

use http::request::Parts;
use quorate_coord_api::pb::etcdserverpb::{StatusRequest, maintenance_server::Maintenance};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{members::survey, node, rpc};
use crate::{
    doctor::{self, Certificate, Diagnosis, Facts, Finding, Node, PAUSE, Scrape, read_release},
    expiry::Expiries,
    http::pages::Pages,
};

/// How long the linearizable read may take.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves `/ui/api/findings`.
pub(super) async fn list(pages: &Pages, request: &Parts) -> Result<Value, Status> {
    let facts = gather(pages, request).await?;
    // The advice for an unknown disk latency names a flag of the command.
    let knows_disk = facts.scrapes.iter().any(|scrape| scrape.commit.is_some());
    let findings = doctor::evaluate(&facts);
    Ok(findings.iter().filter(|finding| knows_disk || finding.check != "disk").map(Finding::json).collect())
}

async fn gather(pages: &Pages, request: &Parts) -> Result<Facts, Status> {
    let context = &pages.context;
    let first = survey(context, request).await?;
    let started = Instant::now();
    let read = match timeout(READ_TIMEOUT, context.read(false, |_machine| Ok(()))).await {
        Ok(read) => read.map(|()| started.elapsed()).map_err(|status| status.message().to_owned()),
        Err(_elapsed) => Err("the request timed out".to_owned()),
    };
    sleep(PAUSE).await;
    let second = survey(context, request).await?;
    let mut asked = rpc(request, StatusRequest {});
    Diagnosis::request(asked.metadata_mut(), Duration::MAX);
    let status = Maintenance::status(context, asked).await?;
    let diagnosis = Diagnosis::read(status.metadata());
    let own_id = context.node.id().0;
    let members = second.len();
    let nodes = second.into_iter().filter_map(|(member, now)| {
        let before = first.iter().find(|(earlier, _)| earlier.id == member.id)?.1.clone()?;
        Some(Node {
            id: member.id,
            name: member.name,
            learner: member.is_learner,
            release: read_release(status.metadata()).filter(|_| member.id == own_id),
            diagnosis: diagnosis.clone().filter(|_| member.id == own_id),
            endpoint: member.client_ur_ls.into_iter().next(),
            peer_urls: member.peer_ur_ls,
            status: [before, now?],
            hash: None,
            witness: None,
            is_cut_off: false,
        })
    });
    let nodes: Vec<Node> = nodes.collect();
    let alarms = context.read_local(|machine| machine.alarms().to_vec()).await?;
    let this = format!("member {own_id}");
    let certificates = Expiries::read(status.metadata())
        .into_iter()
        .map(|(purpose, ends)| Certificate {
            name: format!("{} of {this}", purpose.description()),
            ends,
            is_watched: true,
        })
        .collect();
    Ok(Facts {
        partial: nodes.len() < members,
        nodes,
        diverged: false,
        unlisted: None,
        unknown_endpoints: Vec::new(),
        foreign_endpoints: Vec::new(),
        read,
        alarms: Ok(alarms.iter().map(|it| (it.member_id, it.alarm().as_str_name())).collect()),
        scrapes: node::metrics(pages).await.map(|text| Scrape::parse(this, &text)).into_iter().collect(),
        certificates,
    })
}
