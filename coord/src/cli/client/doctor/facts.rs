//! Collects facts about a cluster, without evaluating them.

use std::time::Instant;

use quorate_coord::{
    client::{Client, Endpoint, Get},
    pb::etcdserverpb::{AlarmRequest, HashKvRequest, Member, StatusRequest, StatusResponse},
};
use tokio::time::sleep;

use super::{certificates, metrics};
use crate::{
    cli::{
        Result,
        client::{Common, maintenance, nodes},
    },
    doctor::{Facts, Node, PAUSE},
};

/// Returns each member with its client endpoint, and the error if the member list is unavailable.
///
/// A node that has not reached a quorum since it started can neither list members nor publish its client URL.
/// It still reports its status, so it is found if it is among the given endpoints.
async fn members(
    common: &Common,
    client: &Client,
) -> Result<(Vec<(Member, Option<Endpoint>)>, Option<String>)> {
    let (members, failure) = match nodes::members(client).await {
        Ok(list) => (list.members, None),
        Err(failure) => (Vec::new(), Some(failure)),
    };
    let locate = |member: Member| {
        let endpoint = nodes::endpoint(&member).ok();
        (member, endpoint)
    };
    let mut known: Vec<_> = members.into_iter().map(locate).collect();
    if failure.is_none() && known.iter().all(|(_, endpoint)| endpoint.is_some()) {
        return Ok((known, None));
    }
    for (at, status) in nodes::ask_all(&nodes::each(common, false).await?, &StatusRequest {}).await {
        let Ok(StatusResponse { header: Some(header), leader, .. }) = status else { continue };
        if let Some((_, endpoint)) = known.iter_mut().find(|(member, _)| member.id == header.member_id) {
            endpoint.get_or_insert(at);
        } else if failure.is_some() && leader == 0 {
            known.push((Member { id: header.member_id, ..Member::default() }, Some(at)));
        }
    }
    match failure {
        Some(failure) if known.is_empty() => Err(failure.with_advice(
            "A node keeps its client port closed while it forms or joins a cluster. If the nodes are running, read \
             their logs, and check that no firewall blocks UDP on the peer port",
        )),
        failure => Ok((known, failure.map(|failure| failure.to_string()))),
    }
}

/// Collects the facts.
///
/// # Errors
/// If no node is reachable, or the member list is refused.
pub(super) async fn gather(common: &Common, wanted: &[Endpoint]) -> Result<Facts> {
    let client = common.client()?;
    let (known, unlisted) = members(common, &client).await?;
    let mut reached: Vec<(Endpoint, Client)> = Vec::new();
    for endpoint in known.iter().filter_map(|(_, endpoint)| endpoint.as_ref()) {
        reached.push((endpoint.clone(), client.only(endpoint)?));
    }
    let first = nodes::ask_all(&reached, &StatusRequest {}).await;
    let asked = Instant::now();
    let read = async { client.run(Get::all().count_only()).await.map(|_| asked.elapsed()) };
    // Run both concurrently: without a quorum, each takes the full timeout.
    let (read, alarms) = tokio::join!(read, client.run(AlarmRequest::default()));
    let (read, alarms) = (read.map_err(|error| error.to_string()), alarms.map_err(|error| error.to_string()));
    let alarms = alarms.map(|answer| {
        answer.alarms.into_iter().map(|alarm| (alarm.member_id, maintenance::name(alarm))).collect()
    });
    // Skip the nodes that did not answer.
    let mut answering = reached.clone();
    answering.retain(|(endpoint, _)| first.iter().any(|(at, answer)| at == endpoint && answer.is_ok()));
    sleep(PAUSE).await;
    let second = nodes::ask_all(&answering, &StatusRequest {}).await;
    let hashes = match maintenance::newest_of_all(&answering).await {
        Ok(revision) => nodes::ask_all(&answering, &HashKvRequest { revision }).await,
        Err(_) => Vec::new(),
    };
    let nodes = known.into_iter().map(|(member, endpoint)| {
        let status = [&first, &second].map(|answers| {
            let answer = answers.iter().find(|(at, _)| Some(at) == endpoint.as_ref());
            let (at, answer) = answer.ok_or("not queried")?;
            answer.clone().map_err(|error| nodes::why(at, &error))
        });
        let hash = hashes.iter().find(|(at, _)| Some(at) == endpoint.as_ref());
        let hash = hash.and_then(|(_, answer)| answer.as_ref().ok());
        Node {
            id: member.id,
            name: member.name,
            learner: member.is_learner,
            endpoint: endpoint.map(|endpoint| endpoint.to_string()),
            peer_urls: member.peer_ur_ls,
            status,
            hash: hash.map(|answer| (answer.compact_revision, answer.hash)),
        }
    });
    let nodes: Vec<Node> = nodes.collect();
    let is_member = |endpoint: &Endpoint| reached.iter().any(|(known, _)| known == endpoint);
    let unknown_endpoints = client.endpoints().into_iter().filter(|endpoint| !is_member(endpoint));
    let places: Vec<Endpoint> = reached.iter().map(|(endpoint, _)| endpoint.clone()).collect();
    let hashes: Vec<_> = nodes.iter().filter_map(|node| node.hash).collect();
    Ok(Facts {
        nodes,
        partial: false,
        diverged: maintenance::differ(&hashes),
        unlisted,
        unknown_endpoints: unknown_endpoints.map(|endpoint| endpoint.to_string()).collect(),
        read,
        alarms,
        scrapes: metrics::ask(&places, wanted).await,
        certificates: certificates::collect(common, &places, &answering).await,
    })
}
