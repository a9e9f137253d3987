//! Collects facts about a cluster, without evaluating them.

use std::time::Instant;

use quorate_coord_api::pb::etcdserverpb::{
    AlarmRequest, HashKvRequest, Member, MemberListResponse, StatusResponse,
};
use quorate_coord_client::{Client, Endpoint, Get};
use quorate_coord_server::doctor::{Facts, Node, PAUSE};
use tokio::time::sleep;

use super::{certificates, metrics};
use crate::{
    Result,
    client::{
        Common, maintenance, nodes,
        report::{Report, ReportRequest},
    },
};

/// Returns the member list, and the error if that had to be guessed.
///
/// A node that has not reached a quorum since it started cannot list members. It still reports its status, so it is
/// found if it is among the given endpoints.
async fn members(client: &Client) -> Result<(MemberListResponse, Option<String>)> {
    let failure = match nodes::members(client).await {
        Ok(list) => return Ok((list, None)),
        Err(failure) => failure,
    };
    let mut list = MemberListResponse::default();
    for (_, report) in nodes::statuses(client, false).await? {
        let status = report.map(|report| report.status);
        let Ok(StatusResponse { header: Some(header), leader: 0, .. }) = status else { continue };
        let is_same_cluster = list.header.get_or_insert(header).cluster_id == header.cluster_id;
        if is_same_cluster && list.members.iter().all(|member| member.id != header.member_id) {
            list.members.push(Member { id: header.member_id, ..Member::default() });
        }
    }
    if list.members.is_empty() {
        return Err(failure.with_advice(
            "A node keeps its client port closed while it forms or joins a cluster. If the nodes are running, read \
             their logs, and check that no firewall blocks UDP on the peer port",
        ));
    }
    Ok((list, Some(failure.to_string())))
}

/// Collects the facts.
///
/// # Errors
/// If no node is reachable, or the member list is refused.
pub(super) async fn gather(common: &Common, wanted: &[Endpoint]) -> Result<Facts> {
    let client = common.client()?;
    let (list, unlisted) = members(&client).await?;
    let cluster = list.header.map_or(0, |header| header.cluster_id);
    let (located, given) = nodes::locate(&client, &list).await?;
    let first: Vec<Option<nodes::Answer>> = located.into_iter().map(Result::ok).collect();
    let mut places: Vec<Endpoint> = Vec::new();
    for (endpoint, _) in first.iter().flatten() {
        if !places.contains(endpoint) {
            places.push(endpoint.clone());
        }
    }
    let answered = first.iter().flatten().filter(|(_, answer)| answer.is_ok());
    let answering = nodes::clients(&client, answered.map(|(endpoint, _)| endpoint.clone()))?;

    let asked = Instant::now();
    let read = async { client.run(Get::all().count_only()).await.map(|_| asked.elapsed()) };
    // Run both concurrently: without a quorum, each takes the full timeout.
    let (read, alarms) = tokio::join!(read, client.run(AlarmRequest::default()));
    let (read, alarms) = (read.map_err(|error| error.to_string()), alarms.map_err(|error| error.to_string()));
    let alarms = alarms.map(|answer| {
        answer.alarms.into_iter().map(|alarm| (alarm.member_id, alarm.alarm().as_str_name())).collect()
    });
    sleep(PAUSE).await;
    let second = nodes::ask_all(&answering, &ReportRequest::Diagnosis(common.timeout)).await;
    let reports: Vec<&Report> = second.iter().filter_map(|(_, report)| report.as_ref().ok()).collect();
    let revision = reports.iter().map(|report| report.status.header.unwrap_or_default().revision).min();
    let hashes = nodes::ask_all(&answering, &HashKvRequest { revision: revision.unwrap_or_default() }).await;

    let nodes = list.members.into_iter().zip(first).map(|(member, first)| {
        let at = first.as_ref().map(|(at, _)| at.clone());
        let explain = |error| at.as_ref().map(|at| nodes::why(at, &error)).unwrap_or_default();
        let before = first.map_or_else(|| Err(NOT_QUERIED.to_owned()), |(_, answer)| answer.map_err(explain));
        let is_here = |endpoint: &Endpoint| before.is_ok() && Some(endpoint) == at.as_ref();
        let check = |header| nodes::check_sender(header, cluster, member.id);
        let now = second.iter().find(|(endpoint, _)| is_here(endpoint)).map(|(_, report)| {
            report.clone().and_then(|it| check(it.status.header).map(|()| it.status)).map_err(explain)
        });
        let own = reports.iter().find(|report| check(report.status.header).is_ok());
        let diagnosis = own.and_then(|report| report.diagnosis.clone());
        let hash = hashes.iter().find(|(endpoint, _)| is_here(endpoint)).and_then(|(_, it)| it.as_ref().ok());
        let witness = reports.iter().find(|report| report.hears_from(member.id) == Some(true));
        let is_cut_off =
            reports.iter().any(|it| it.is_from_leader() && it.hears_from(member.id) == Some(false));
        Node {
            id: member.id,
            learner: member.is_learner,
            release: before.as_ref().ok().and_then(|it| it.release.clone()),
            diagnosis,
            endpoint: at.as_ref().map(ToString::to_string),
            witness: witness.filter(|_| !is_cut_off).map(|report| report.sender()),
            is_cut_off,
            hash: hash.filter(|it| check(it.header).is_ok()).map(|it| (it.compact_revision, it.hash)),
            status: [before.map(|it| it.status), now.unwrap_or_else(|| Err(NOT_QUERIED.to_owned()))],
            name: member.name,
            peer_urls: member.peer_ur_ls,
        }
    });
    let nodes: Vec<Node> = nodes.collect();
    let hashes: Vec<_> = nodes.iter().filter_map(|node| node.hash).collect();
    let mut facts = Facts {
        nodes,
        partial: false,
        diverged: maintenance::differ(&hashes),
        unlisted,
        unknown_endpoints: Vec::new(),
        foreign_endpoints: Vec::new(),
        read,
        alarms,
        scrapes: metrics::ask(&places, wanted).await,
        certificates: certificates::collect(common, &places, &answering).await,
    };
    for (endpoint, answer) in given {
        match answer.map(|report| report.cluster()) {
            Ok(other) if other != cluster => facts.foreign_endpoints.push((endpoint.to_string(), other)),
            _ if places.contains(&endpoint) => {}
            answer => {
                let why = answer.err().map(|error| nodes::why(&endpoint, &error));
                facts.unknown_endpoints.push((endpoint.to_string(), why));
            }
        }
    }
    Ok(facts)
}

const NOT_QUERIED: &str = "not queried";
