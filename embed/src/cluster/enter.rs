//! Obtains an identity for a node without a usable store, by forming or joining a cluster.

use quorate_transport_quic::ClusterId;
use tokio::time::sleep;
use tracing::info;

use super::{
    Waiting,
    address::Address,
    decide::{Step, decide, founder},
    patrol,
    presence::{Phase, Presence, Round},
    protocol::{self, Answer, JOIN_TIMEOUT, Join, QUICK, Refusal, Request, Response, Status, Welcome},
    state::State,
};
use crate::{
    error::{Error, Result, Stopped},
    members::Record,
};

/// The new contents of the node file, or the reason to try again.
pub(super) type Attempt = Result<State, String>;

/// Returns once the node file holds an identity and the plan for its store.
pub(super) async fn enter(presence: &Presence) -> Result<()> {
    draw_token(presence).await?;
    if presence.environment.network.is_some() && presence.contacts().is_empty() {
        // A cluster that has a member at this address calls within this time.
        sleep(patrol::INTERVAL * 3 / 2).await;
    }
    let mut waiting = Waiting::begin(&presence.settings);
    loop {
        match round(presence).await? {
            Ok(planned) => return presence.commit(|state| *state = planned).await,
            Err(why) => {
                presence.set_phase(Phase::Searching);
                waiting.because(&why).await;
            }
        }
    }
}

/// Gives an empty directory the token with which it claims to be empty.
pub(super) async fn draw_token(presence: &Presence) -> Result<()> {
    let token = presence.random();
    let address = presence.settings.address();
    presence
        .commit(|state| {
            if state.is_empty() && (state.token == 0 || state.token_address != address) {
                state.token = token;
                state.token_address = address;
            }
        })
        .await
}

/// Probes the peers once and acts on their answers.
async fn round(presence: &Presence) -> Result<Attempt> {
    let round = presence.begin_round();
    let contacts = presence.contacts();
    let mut answers = presence.probe(contacts.iter().cloned().chain(presence.callers())).await;
    // A cluster without a leader must not keep a whole peer list from forming a new one.
    let expects_this_node =
        |it: &Status| it.id != 0 && it.knows_caller && (it.has_leader || contacts.is_empty());
    answers.retain(|(address, status)| {
        contacts.contains(address) || status.as_ref().map_or(true, expects_this_node)
    });
    follow_answers(presence, round, &answers).await
}

/// Takes the step that follows from the answers of `round`.
pub(super) async fn follow_answers(presence: &Presence, round: Round, answers: &[Answer]) -> Result<Attempt> {
    let state = presence.state();
    match decide(&presence.settings, &state, answers) {
        Step::Wait(why) => Ok(Err(why)),
        Step::Stop(why) => {
            presence.commit(|state| state.is_copy |= matches!(why, Stopped::Copy { .. })).await?;
            Err(why.into())
        }
        _ if !presence.act(round) => Ok(Err("the cluster is being formed".into())),
        Step::Found(planned) => {
            info!(cluster = %ClusterId(planned.cluster), node = planned.id, "the cluster was formed");
            Ok(Ok(planned))
        }
        Step::Form(tokens) => Ok(form(presence, tokens).await),
        Step::Join(cluster, sponsors) => {
            presence.commit(|state| state.is_replacing = state.id != 0).await?;
            join(presence, cluster, &sponsors, state.id).await
        }
    }
}

/// Asks peers a second time whether they are empty and have these tokens. If all confirm, there was an instant,
/// between the two rounds, at which none of them knew of any cluster.
pub(super) async fn confirm_empty(presence: &Presence, tokens: Vec<(Address, u64)>) -> Result<(), String> {
    let Some(network) = &presence.environment.network else { return Ok(()) };
    let requests = tokens.into_iter().map(|(address, token)| (address, Request::Confirm(token)));
    for (address, status) in protocol::ask_all(network, requests.collect()).await {
        status.map_err(|why| format!("{address} did not confirm that it is empty: {why}"))?;
    }
    Ok(())
}

/// Plans a new cluster of the listed peers, which have these tokens.
async fn form(presence: &Presence, tokens: Vec<u64>) -> Attempt {
    let settings = &presence.settings;
    let others = settings.others().cloned().zip(tokens.iter().copied().skip(1)).collect();
    confirm_empty(presence, others).await?;

    let record = |(id, address): (u64, &Address)| Record {
        id,
        peer_urls: vec![address.url().into()],
        ..Record::default()
    };
    let cluster = presence.random();
    info!(cluster = %ClusterId(cluster), nodes = tokens.len(), "forming a new cluster");
    Ok(founder(cluster, tokens, 0, (1..).zip(&settings.peers).map(record).collect()))
}

/// Asks each of `sponsors` in turn for an id in `cluster`.
pub(super) async fn join(
    presence: &Presence,
    cluster: u64,
    sponsors: &[Address],
    former_id: u64,
) -> Result<Attempt> {
    let mut refusals = Vec::new();
    for sponsor in sponsors {
        match ask_to_join(presence, sponsor, cluster, former_id).await {
            Ok(Welcome { id, voters: planned_voters, members, origin, avoided }) => {
                info!(cluster = %ClusterId(cluster), node = id, "joining the cluster");
                return Ok(Ok(State {
                    cluster,
                    id,
                    members,
                    planned_voters,
                    origin,
                    avoided,
                    ..State::default()
                }));
            }
            Err(Refusal { why, is_final: true }) => {
                return Err(Error::Start(format!("this node cannot join: {why}")));
            }
            Err(Refusal { why, .. }) => refusals.push(format!("{sponsor}: {why}")),
        }
    }
    Ok(Err(format!("the cluster has not admitted it ({})", refusals.join("; "))))
}

async fn ask_to_join(
    presence: &Presence,
    sponsor: &Address,
    cluster: u64,
    former_id: u64,
) -> Result<Welcome, Refusal> {
    let network = presence.environment.network.as_deref().ok_or("this node has no peer port")?;
    let attempt = presence.random();
    presence.set_phase(Phase::Busy(attempt));
    // The default name depends on the id, so the node publishes it later.
    let name = presence.settings.name.clone().unwrap_or_default();
    let record = Some(Record { name, ..presence.settings.record(0) });
    let request = Request::Join(Join { cluster, attempt, record, former_id });
    match protocol::call(network, sponsor, request, JOIN_TIMEOUT + QUICK).await? {
        Response::Welcome(welcome) if welcome.id != 0 && !welcome.voters.is_empty() => Ok(welcome),
        _ => Err("unexpected response".into()),
    }
}
