//! Obtains an identity for a node without a usable store, by forming or joining a cluster.

use std::future::pending;

use quorate_transport_quic::ClusterId;
use tokio::time::sleep;
use tracing::info;

use super::{
    Waiting,
    address::Address,
    decide::{Step, decide, founder},
    local_node::{LocalNode, Phase, Round},
    protocol::{self, Answer, JOIN_TIMEOUT, Join, QUICK, Refusal, Request, Response, Status, Welcome},
    state::State,
    watchdog,
};
use crate::{
    error::{Error, Result, Stopped},
    members::Record,
};

/// The result of trying to enter a cluster: the new contents of the node file, or the reason to try again. In a
/// `Result<Attempt>`, the outer error ends the start.
pub(super) type Attempt = Result<State, String>;

/// Returns once the node file holds an identity and the plan for its store.
pub(super) async fn enter(local: &LocalNode) -> Result<()> {
    draw_token(local).await?;

    let has_peer_port = local.environment.network.is_some();
    if has_peer_port && local.contacts().is_empty() {
        // This node lists nobody, but a cluster may have a member at its address. That cluster's watchdog calls within
        // this time, and the node then joins it instead of forming its own (decision 42).
        sleep(watchdog::INTERVAL * 3 / 2).await;
    }

    // A share or a bucket that hangs must not keep the node from joining.
    let planned = tokio::select! {
        biased;
        error = look_for_backups(local) => return Err(error),
        planned = until_planned(local) => planned?,
    };
    local.commit(|state| *state = planned).await
}

async fn until_planned(local: &LocalNode) -> Result<State> {
    let mut waiting = Waiting::begin(&local.settings);
    loop {
        match round(local).await? {
            Ok(planned) => return Ok(planned),
            Err(why) => {
                local.set_phase(Phase::Searching);
                waiting.because(&why).await;
            }
        }
    }
}

/// Lets an empty node form a cluster once it is known to have no backups. If it has some, its volume is probably not
/// mounted. Returns only if it then has no peer to join either.
async fn look_for_backups(local: &LocalNode) -> Error {
    let backups = local.settings.backups.as_ref().filter(|_| local.state().is_empty());
    let Some(backups) = backups else { return pending().await };

    let place = loop {
        match backups.find().await {
            Ok(place) => break place,
            Err(why) => {
                local.lock().obstacle = Some(format!(
                    "it forms no cluster before it has looked for the backups of an earlier one: {why}"
                ));
                sleep(watchdog::INTERVAL).await;
            }
        }
    };

    let obstacle = place.map(|place| {
        format!(
            "{} is empty, but {place} holds the data of a cluster, so no new one is formed. If a volume is not \
             mounted, mount it. To restore that data, see \"Restore\" in the manual. To start over, give the nodes \
             another place for their backups, or move those away",
            local.environment.disk.describe()
        )
    });
    local.lock().obstacle.clone_from(&obstacle);

    match obstacle {
        Some(why) if local.contacts().is_empty() && local.callers().is_empty() => Error::Start(why),
        Some(_) | None => pending().await,
    }
}

/// Gives an empty directory the token with which it claims to be empty.
pub(super) async fn draw_token(local: &LocalNode) -> Result<()> {
    let token = local.random();
    let address = local.settings.address();

    local
        .commit(|state| {
            // A copy of the directory at another address must not share the token of the original.
            let needs_token = state.token == 0 || state.token_address != address;
            if state.is_empty() && needs_token {
                state.token = token;
                state.token_address = address;
            }
        })
        .await
}

const LISTED_BY_STRANGER: &str =
    "its cluster lists this node. Add it to this node's peers to join that, or take this node off its list";

/// Probes the peers once and acts on their answers.
async fn round(local: &LocalNode) -> Result<Attempt> {
    let round = local.begin_round();
    let contacts = local.contacts();
    let mut answers = local.probe(contacts.iter().cloned().chain(local.callers())).await;

    // The status of a caller that is not a contact counts only if it is a member that expects this node. If this node
    // has contacts, the caller also needs a leader: a cluster without one must not keep a whole peer list from forming
    // a new one.
    let expects_this_node = |status: &Status| {
        let may_delay_formation = status.has_leader || contacts.is_empty();
        status.id != 0 && status.knows_caller && may_delay_formation
    };
    answers.retain(|(address, status)| {
        contacts.contains(address) || status.as_ref().map_or(true, expects_this_node)
    });

    // A caller that merely lists this node may be a test copy, so it must not take a node that lists others.
    let own = local.settings.advertise.as_ref();
    let has_record =
        |status: &Status| own.is_some_and(|own| status.members.iter().any(|it| own.belongs_to(it)));
    for (address, answer) in &mut answers {
        let is_stranger = !contacts.is_empty() && !contacts.contains(address);
        if is_stranger && answer.as_ref().is_ok_and(|status| !has_record(status)) {
            *answer = Err(LISTED_BY_STRANGER.into());
        }
    }

    follow_answers(local, round, &answers).await
}

/// Takes the step that follows from the answers of `round`.
pub(super) async fn follow_answers(local: &LocalNode, round: Round, answers: &[Answer]) -> Result<Attempt> {
    let state = local.state();
    let obstacle = local.lock().obstacle.clone();
    let step = decide(&local.settings, &state, obstacle.as_deref(), answers);

    // A node must stop claiming to be empty before it enters a cluster.
    if matches!(step, Step::Found(_) | Step::Form(_) | Step::Join(..)) {
        let may_act = local.act(round);
        if !may_act {
            return Ok(Err("the cluster is being formed".into()));
        }
    }

    match step {
        Step::Wait(why) => Ok(Err(why)),
        Step::Stop(why) => {
            let is_copy = matches!(why, Stopped::Copy { .. });
            local.commit(|state| state.is_copy |= is_copy).await?;
            Err(why.into())
        }
        Step::Found(planned) => {
            info!(cluster = %ClusterId(planned.cluster), node = planned.id, "the cluster was formed");
            Ok(Ok(*planned))
        }
        Step::Form(tokens) => Ok(form(local, tokens).await),
        Step::Join(cluster, sponsors) => {
            // The sponsor may remove the former id. If its response is lost, that removal must not stop this node.
            local.commit(|state| state.is_replacing = state.id != 0).await?;
            join(local, cluster, &sponsors, state.id).await
        }
    }
}

/// Asks peers a second time whether they are empty and have these tokens. If all confirm, there was an instant,
/// between the two rounds, at which none of them knew of any cluster.
pub(super) async fn confirm_empty(local: &LocalNode, tokens: Vec<(Address, u64)>) -> Result<(), String> {
    let Some(network) = &local.environment.network else { return Ok(()) };

    let requests = tokens.into_iter().map(|(address, token)| (address, Request::Confirm(token)));
    for (address, status) in protocol::ask_all(network, requests.collect(), QUICK).await {
        status.map_err(|why| format!("{address} did not confirm that it is empty: {why}"))?;
    }
    Ok(())
}

/// Plans a new cluster of the listed peers, which have these tokens.
async fn form(local: &LocalNode, tokens: Vec<u64>) -> Attempt {
    let settings = &local.settings;

    // The first token is this node's own.
    let others = settings.others().cloned().zip(tokens.iter().copied().skip(1)).collect();
    confirm_empty(local, others).await?;

    let record = |(id, address): (u64, &Address)| Record {
        id,
        peer_urls: vec![address.url().into()],
        ..Record::default()
    };
    let members = (1..).zip(&settings.peers).map(record).collect();

    let cluster = local.random();
    info!(cluster = %ClusterId(cluster), nodes = tokens.len(), "forming a new cluster");
    Ok(founder(cluster, tokens, 0, members))
}

/// Asks each of `sponsors` in turn for an id in `cluster`.
pub(super) async fn join(
    local: &LocalNode,
    cluster: u64,
    sponsors: &[Address],
    former_id: u64,
) -> Result<Attempt> {
    let mut refusals = Vec::new();
    for sponsor in sponsors {
        match ask_to_join(local, sponsor, cluster, former_id).await {
            Ok(Welcome { id, voters: planned_voters, members, origin, avoided, timeline }) => {
                info!(cluster = %ClusterId(cluster), node = id, "joining the cluster");
                let planned = State {
                    cluster,
                    id,
                    members,
                    planned_voters,
                    origin,
                    avoided,
                    timeline,
                    ..State::default()
                };
                return Ok(Ok(planned));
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
    local: &LocalNode,
    sponsor: &Address,
    cluster: u64,
    former_id: u64,
) -> Result<Welcome, Refusal> {
    let network = local.environment.network.as_deref().ok_or("this node has no peer port")?;

    // The sponsor probes the advertised address, and expects to find this number there.
    let attempt = local.random();
    local.set_phase(Phase::Busy(attempt));

    // The default name depends on the id, so the node publishes it later.
    let name = local.settings.name.clone().unwrap_or_default();
    let record = Some(Record { name, ..local.settings.record(0) });
    let request = Request::Join(Join { cluster, attempt, record, former_id });

    match protocol::call(network, sponsor, request, JOIN_TIMEOUT + QUICK).await? {
        Response::Welcome(welcome) if welcome.id != 0 && !welcome.voters.is_empty() => Ok(welcome),
        _ => Err("unexpected response".into()),
    }
}
