//! Obtains an identity for a node without a usable store, by forming or joining a cluster.

use std::time::Duration;

use quorate_transport_quic::ClusterId;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{
    Reminder,
    address::Address,
    decide::{Step, decide, founder},
    presence::{Phase, Presence},
    protocol::{self, JOIN_TIMEOUT, Join, QUICK, Refusal, Request, Response},
    state::State,
};
use crate::{Error, Result, members::Record};

/// The pause between rounds of probes grows from the first value to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));

/// Waiting is normal while the other nodes start. After this long it is logged as a warning.
const PATIENCE: Duration = Duration::from_secs(5);

/// Returns once the node file holds an identity and the plan for its store.
pub(super) async fn enter(presence: &Presence) -> Result<()> {
    let token = presence.random();
    let address = presence.settings.advertise.as_ref().map(ToString::to_string).unwrap_or_default();
    presence
        .commit(|state| {
            if state.is_empty() && (state.token == 0 || state.token_address != address) {
                (state.token, state.token_address) = (token, address);
            }
        })
        .await?;
    let (began, mut pause) = (Instant::now(), PAUSES.0);
    let (mut early, mut late) = (Reminder::every(PATIENCE), Reminder::every(Duration::from_secs(30)));
    loop {
        let why = match round(presence).await {
            Ok(planned) => return presence.commit(|state| *state = planned).await,
            Err(Refusal { why, is_final: true }) => {
                return Err(Error::Start(format!("this node cannot join: {why}")));
            }
            Err(Refusal { why, .. }) => why,
        };
        if began.elapsed() < PATIENCE && early.is_due(&why) {
            info!("this node is waiting: {why}");
        } else if began.elapsed() >= PATIENCE && late.is_due(&why) {
            warn!("this node is waiting: {why}");
        }
        presence.set_phase(Phase::Searching);
        sleep(pause).await;
        pause = (pause * 3 / 2).min(PAUSES.1);
    }
}

/// Probes the peers once and acts on their answers. Returns the new state, or the reason to wait.
async fn round(presence: &Presence) -> Result<State, Refusal> {
    let (round, state) = (presence.begin_round(), presence.state());
    let answers = match &presence.environment.network {
        Some(network) => protocol::probe_all(network, &presence.contacts()).await,
        None => Vec::new(),
    };
    match decide(&presence.settings, &state, &answers) {
        Step::Wait(why) => Err(why.into()),
        _ if !presence.act(round) => Err("the cluster is being formed".into()),
        Step::Found(planned) => {
            info!(cluster = %ClusterId(planned.cluster), node = planned.id, "the cluster was formed");
            Ok(planned)
        }
        Step::Form(tokens) => Ok(form(presence, tokens).await?),
        Step::Join(cluster, sponsors) => {
            let mut refusals = Vec::new();
            for sponsor in sponsors {
                match join(presence, &sponsor, cluster, state.id).await {
                    Ok(planned) => return Ok(planned),
                    Err(refusal) if refusal.is_final => return Err(refusal),
                    Err(Refusal { why, .. }) => refusals.push(format!("{sponsor}: {why}")),
                }
            }
            Err(format!("the cluster has not admitted it ({})", refusals.join("; ")).into())
        }
    }
}

/// Asks every other founder a second time. If all confirm, there was an instant, between the two rounds, at
/// which no listed peer knew of any cluster.
async fn form(presence: &Presence, tokens: Vec<u64>) -> Result<State, String> {
    let settings = &presence.settings;
    if let Some(network) = &presence.environment.network {
        let confirmations = tokens.iter().skip(1).map(|token| Request::Confirm(*token));
        for (address, status) in
            protocol::ask_all(network, settings.others().cloned().zip(confirmations).collect()).await
        {
            status.map_err(|why| format!("{address} did not confirm that it is empty: {why}"))?;
        }
    }
    let record = |(id, address): (u64, &Address)| Record {
        id,
        peer_urls: vec![address.url().into()],
        ..Record::default()
    };
    let cluster = presence.random();
    info!(cluster = %ClusterId(cluster), nodes = tokens.len(), "forming a new cluster");
    Ok(founder(cluster, tokens, 0, (1..).zip(&settings.peers).map(record).collect()))
}

async fn join(
    presence: &Presence,
    sponsor: &Address,
    cluster: u64,
    former_id: u64,
) -> Result<State, Refusal> {
    let network = presence.environment.network.as_deref().ok_or("this node has no peer port")?;
    let attempt = presence.random();
    presence.set_phase(Phase::Busy(attempt));
    // The default name depends on the id, so the node publishes it later.
    let name = presence.settings.name.clone().unwrap_or_default();
    let record = Some(Record { name, ..presence.settings.record(0) });
    let request = Request::Join(Join { cluster, attempt, record, former_id });
    match protocol::call(network, sponsor, request, JOIN_TIMEOUT + QUICK).await? {
        Response::Welcome(welcome) if welcome.id != 0 && !welcome.voters.is_empty() => {
            info!(cluster = %ClusterId(cluster), node = welcome.id, "joining the cluster");
            let (id, members, planned_voters) = (welcome.id, welcome.members, welcome.voters);
            Ok(State { cluster, id, members, planned_voters, ..State::default() })
        }
        _ => Err("unexpected response".into()),
    }
}
