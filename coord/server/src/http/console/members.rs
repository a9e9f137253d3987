//! What this node can find out about every member.
//!
//! The leader knows each follower's progress from replication. Any other node must call `Status` at the client
//! URLs in the member list. It does so only if that needs neither credentials nor a trusted CA: a user's token
//! never leaves the node that received it.

use std::time::Duration;

use futures_util::future::join_all;
use http::request::Parts;
use quorate_coord_api::pb::etcdserverpb::{
    Member, MemberListRequest, StatusRequest, StatusResponse, cluster_server::Cluster as _,
    maintenance_client::MaintenanceClient, maintenance_server::Maintenance,
};
use quorate_core::{NodeId, RoleKind};
use quorate_runtime_tokio::NodeStatus;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::{Code, Status, transport::Endpoint};

use super::rpc;
use crate::{context::Context, status::stopped};

/// How long another member has to answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A member's status, or why it does not answer. `None` if this node cannot tell.
type Report = Option<Result<StatusResponse, String>>;

/// Serves `/ui/api/members`.
pub(super) async fn list(context: &Context, request: &Parts) -> Result<Value, Status> {
    let members = survey(context, request).await?;
    let own = members.iter().find(|(member, _)| member.id == context.node.id().0);
    // Other members are asked later, so their commit indexes would make this node seem to lag.
    let commit = own.and_then(|(_, report)| report.as_ref()?.as_ref().ok()).map_or(0, |it| it.raft_index);
    let describe = |(member, report): &(Member, Report)| {
        let status = report.as_ref().and_then(|report| report.as_ref().ok());
        json!({
            "id": member.id.to_string(),
            "name": member.name,
            "learner": member.is_learner,
            "clientUrls": member.client_ur_ls,
            "peerUrls": member.peer_ur_ls,
            "lag": status.map(|status| commit.max(status.raft_index).saturating_sub(status.raft_applied_index)),
            "error": report.as_ref().and_then(|report| report.as_ref().err()),
        })
    };
    Ok(members.iter().map(describe).collect())
}

/// Returns the members, each with its report.
pub(super) async fn survey(context: &Context, request: &Parts) -> Result<Vec<(Member, Report)>, Status> {
    let members = context.member_list(rpc(request, MemberListRequest { linearizable: false })).await?;
    let own = Maintenance::status(context, rpc(request, StatusRequest {})).await?.into_inner();
    let node = context.node.status().await.map_err(|_| stopped())?;
    let (own, node) = (&own, &node);
    let reports = members.into_inner().members.into_iter().map(|member| async move {
        let report = if member.id == node.raft.id.0 {
            Some(Ok(own.clone()))
        } else if node.raft.role == RoleKind::Leader {
            replication(node, own, NodeId(member.id))
        } else if context.auth_was_enabled() {
            None
        } else {
            ask(context.cluster.id, &member).await
        };
        (member, report)
    });
    Ok(join_all(reports).await)
}

/// Derives a follower's status from the leader's. Its match index stands in for its applied index.
fn replication(leader: &NodeStatus, own: &StatusResponse, id: NodeId) -> Report {
    let peer = leader.raft.peers.iter().find(|peer| peer.id == id)?;
    if !leader.answering.contains(&id) {
        return Some(Err("the leader has not heard from it within an election timeout".to_owned()));
    }
    Some(Ok(StatusResponse {
        header: own.header,
        version: own.version.clone(),
        leader: own.leader,
        raft_term: own.raft_term,
        raft_index: own.raft_index,
        raft_applied_index: peer.match_index.0,
        ..StatusResponse::default()
    }))
}

/// Calls `Status` at a member's plaintext client URL, without credentials.
async fn ask(cluster: u64, member: &Member) -> Report {
    let url = member.client_ur_ls.iter().find(|url| url.starts_with("http://"))?;
    let endpoint = Endpoint::from_shared(url.clone()).ok()?;
    let call = async {
        let channel = endpoint.connect().await.map_err(|_| Status::unavailable("cannot connect"))?;
        MaintenanceClient::new(channel).status(StatusRequest {}).await
    };
    match timeout(TIMEOUT, call).await {
        Ok(Ok(response)) => {
            // A URL such as `http://localhost:2379` may lead to another node from here.
            let status = response.into_inner();
            let header = status.header?;
            (header.cluster_id == cluster && header.member_id == member.id).then_some(Ok(status))
        }
        // Authentication has just been enabled, or the member is in protected mode.
        Ok(Err(status)) if matches!(status.code(), Code::InvalidArgument | Code::PermissionDenied) => None,
        Ok(Err(status)) => Some(Err(status.message().to_owned())),
        Err(_elapsed) => Some(Err("the request timed out".to_owned())),
    }
}
