//! What is to be known of a cluster: asked for, and not judged yet.

use std::time::{Duration, Instant};

use quorate_coord::{
    client::{Client, Endpoint, Get},
    pb::etcdserverpb::{AlarmRequest, HashKvRequest, Member, StatusRequest, StatusResponse},
};
use tokio::time::sleep;

use super::{
    certificates::{self, Certificate},
    metrics::{self, Told},
};
use crate::cli::{
    Result,
    client::{Common, maintenance, nodes},
};

/// How long after the first look the second one is.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

/// All of it.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) nodes: Vec<Node>,
    /// Endpoints that no member has as its own.
    pub(super) strangers: Vec<String>,
    /// How long a read took that needs a quorum.
    pub(super) read: Result<Duration, String>,
    /// Of which member, and which.
    pub(super) alarms: Result<Vec<(u64, &'static str)>, String>,
    pub(super) told: Vec<Told>,
    pub(super) certificates: Vec<Certificate>,
}

/// A member, as it is seen from here.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) learner: bool,
    /// Where it says that it serves clients.
    pub(super) endpoint: Option<String>,
    /// How it was, and how a moment later.
    pub(super) status: [Result<StatusResponse, String>; 2],
    /// The revision of its last compaction, and the hash of what it holds up to a revision that all have.
    pub(super) hash: Option<(i64, u32)>,
}

/// Asks for everything.
///
/// # Errors
/// If nobody can be reached, or refuses to say who the members are.
pub(super) async fn gather(common: &Common, wanted: &[Endpoint]) -> Result<Facts> {
    let client = common.client()?;
    let members = nodes::members(&client).await?.members;
    let known: Vec<(Member, Option<Endpoint>)> = members
        .into_iter()
        .map(|member| {
            let endpoint = nodes::endpoint(&member).ok();
            (member, endpoint)
        })
        .collect();
    let mut reached: Vec<(Endpoint, Client)> = Vec::new();
    for endpoint in known.iter().filter_map(|(_, endpoint)| endpoint.as_ref()) {
        reached.push((endpoint.clone(), client.only(endpoint)?));
    }
    let first = nodes::ask_all(&reached, &StatusRequest {}).await;
    let asked = Instant::now();
    let read = async { client.run(Get::all().count_only()).await.map(|_| asked.elapsed()) };
    // Without a quorum each takes as long as it may.
    let (read, alarms) = tokio::join!(read, client.run(AlarmRequest::default()));
    let (read, alarms) = (read.map_err(|error| error.to_string()), alarms.map_err(|error| error.to_string()));
    let alarms = alarms.map(|answer| {
        answer.alarms.into_iter().map(|alarm| (alarm.member_id, maintenance::name(alarm))).collect()
    });
    // Who didn't answer is not asked again.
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
            let (at, answer) = answer.ok_or("it was not asked")?;
            answer.clone().map_err(|error| nodes::why(at, &error))
        });
        let hash = hashes.iter().find(|(at, _)| Some(at) == endpoint.as_ref());
        let hash = hash.and_then(|(_, answer)| answer.as_ref().ok());
        Node {
            id: member.id,
            name: member.name,
            learner: member.is_learner,
            endpoint: endpoint.map(|endpoint| endpoint.to_string()),
            status,
            hash: hash.map(|answer| (answer.compact_revision, answer.hash)),
        }
    });
    let nodes: Vec<Node> = nodes.collect();
    let is_member = |endpoint: &Endpoint| reached.iter().any(|(known, _)| known == endpoint);
    let strangers = client.endpoints().into_iter().filter(|endpoint| !is_member(endpoint));
    let places: Vec<Endpoint> = reached.iter().map(|(endpoint, _)| endpoint.clone()).collect();
    Ok(Facts {
        nodes,
        strangers: strangers.map(|endpoint| endpoint.to_string()).collect(),
        read,
        alarms,
        told: metrics::ask(&places, wanted).await,
        certificates: certificates::look(common, &places, &answering).await,
    })
}
