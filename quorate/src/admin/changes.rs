//! The commands that change a running cluster.

use std::{collections::BTreeMap, time::Duration};

use quorate_transport_quic::Credentials;
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    FAILED, Failure, Output, UNKNOWN,
    arguments::Change,
    overview::{Client, Member, Overview, at, id_in},
};
use crate::{
    env::{
        admin::{Action, Outcome, Request},
        replay_note::Place,
    },
    formation::{address::Address, admin::call},
    settings::escape::escape,
};

/// The default timeouts: of a change in the log, and of one that writes the whole state.
const SHORT: Duration = Duration::from_secs(30);
const LONG: Duration = Duration::from_secs(3600);

/// The pause between two attempts to reach a node that keeps crashing.
const RETRY: Duration = Duration::from_millis(200);

const NO_LEADER: &str = "nothing was changed, because no leader answers. Start the missing voters. If most are lost for \
    good, see `recover --help`";

const UNNAMED_LEADER: &str = "nothing was changed, because no node names a leader that answers. One may be elected right \
    now, so try again";

pub(super) async fn make(client: &Client, change: &Change) -> Result<Output, Failure> {
    let overview = client.overview().await?.unambiguous()?;
    let ask = async |member: &Member, action, limit| send(client, &overview, member, action, limit).await;

    let why_no_leader =
        if overview.members.iter().any(Member::is_ready) { UNNAMED_LEADER } else { NO_LEADER };
    let leader = || overview.leader().ok_or_else(|| Failure::new(why_no_leader));

    Ok(match change {
        Change::Remove { member } => {
            let id = find_for_removal(&overview, member)?;

            // A node that removes itself may stop before it can answer.
            let other = overview.members.iter().find(|other| other.id != id && other.is_ready());
            let asked = match other {
                Some(other) => other,
                None => leader()?,
            };

            ask(asked, Action::Remove(id), SHORT).await?;
            Output::done(&format!("removed node {id}"), json!({ "removed": id.to_string() }))
        }
        Change::AddLearner { address } => {
            Address::parse(address).map_err(Failure::usage)?;
            let id = ask(leader()?, Action::AddLearner(address.clone()), SHORT).await?;
            let text =
                format!("added node {id} as a learner. Start it at {address}, with an empty directory");
            Output::done(&text, json!({ "added": id }))
        }
        Change::Promote { member } => {
            let id = overview.find(member)?.id;
            ask(leader()?, Action::Promote(id), SHORT).await?;
            Output::done(&format!("node {id} is a voter"), json!({ "promoted": id.to_string() }))
        }
        Change::MoveLeader { member } => {
            let target = member.as_deref().map(|member| overview.find(member)).transpose()?;
            let leader = leader()?;

            let id = match target {
                Some(to) if to.id == leader.id => to.id.to_string(),
                Some(to) if !to.is_ready() => {
                    return Err(Failure::new(format!("node {} is not ready", to.id)));
                }
                Some(to) => ask(leader, Action::MoveLeader(to.id), SHORT).await?,
                // 0 leaves the choice to the leader.
                None => ask(leader, Action::MoveLeader(0), SHORT).await?,
            };
            Output::done(&format!("node {id} leads"), json!({ "leader": id }))
        }
        Change::Backup { member, unconfirmed } => {
            let member = match member {
                Some(member) => overview.find(member)?,
                None => least_busy(&overview, leader()?),
            };
            let file = ask(member, Action::Backup(*unconfirmed), LONG).await?;

            let address = member.address.as_ref().map(ToString::to_string).unwrap_or_default();
            let text = format!("node {} at {address} has written {file}", member.id);
            Output::done(&text, json!({ "member": member.id.to_string(), "address": address, "file": file }))
        }
        Change::Snapshot { member } => {
            let member = overview.find(member)?;
            ask(member, Action::Snapshot(()), LONG).await?;
            let id = member.id.to_string();
            Output::done(&format!("node {id} has taken a snapshot"), json!({ "member": id }))
        }
        Change::Resume => {
            let was_paused = ask(leader()?, Action::Resume(()), SHORT).await? == "true";
            let text = if was_paused {
                "the cluster is resumed"
            } else {
                "the cluster is not paused, so nothing was changed"
            };
            Output::done(text, json!({ "resumed": was_paused }))
        }
        Change::ResetBackups => {
            ask(leader()?, Action::ResetBackups(()), SHORT).await?;
            let text = "the cluster has forgotten its backups. A node now writes to any archive or backup directory in its \
                settings, even an empty mount point";
            Output::done(text, json!({ "reset": true }))
        }
        Change::SwitchVersion => {
            let version = switch_version(client, &overview, leader()?).await?;
            Output::done(&format!("the cluster is at version {version}"), json!({ "version": version }))
        }
        Change::KeepState { member, rollback, .. } => {
            let member = overview.find(member.as_deref().unwrap_or_default())?;
            let action = if *rollback { Action::KeepStateForRollback } else { Action::KeepState };
            ask(member, action(member.id), LONG).await?;

            let id = member.id.to_string();
            let next =
                if *rollback { ". Now restart one node after another with the previous release" } else { "" };
            Output::done(&format!("the state of node {id} is the confirmed one{next}"), json!({ "kept": id }))
        }
        Change::ResetClock => {
            ask(leader()?, Action::ResetClock(()), SHORT).await?;
            Output::done("the service's time is that of the nodes' clocks", json!({ "reset": true }))
        }
    })
}

/// A replacement takes over a dead member's address or name, so only an id may stand for a member that runs.
fn find_for_removal(overview: &Overview, text: &str) -> Result<u64, Failure> {
    let Member { id, report, .. } = overview.find(text)?;
    let is_silent = report.is_err();
    let is_named_by_id = id_in(text) == Some(*id);
    if is_silent || is_named_by_id {
        return Ok(*id);
    }

    Err(Failure::new(format!(
        "nothing was changed, because \"{text}\" is node {id}, which runs. If it has replaced a member, that one is gone \
         already. To remove it all the same, give `id={id}`"
    )))
}

/// Copying a large state delays a node's commands, which matters most on the leader.
fn least_busy<'a>(overview: &'a Overview, leader: &'a Member) -> &'a Member {
    overview.members.iter().find(|member| member.id != leader.id && member.is_ready()).unwrap_or(leader)
}

/// Asks each member with the newest release until one succeeds, because each tries a failed migration again.
async fn switch_version(client: &Client, overview: &Overview, leader: &Member) -> Result<u32, Failure> {
    let release = |member: &Member| member.report.as_ref().ok().and_then(|report| report.release);
    let newest = overview.members.iter().filter_map(release).max();
    let has_newest = |member: &&Member| member.report.is_ok() && release(member) == newest;

    let mut failure = Failure::new(format!("node {} has not reported its version", leader.id));
    for member in overview.members.iter().filter(has_newest) {
        match send(client, overview, member, Action::SwitchVersion(()), LONG).await {
            Ok(version) => return version.parse().map_err(|_| Failure::unknown("unexpected response")),
            // Nothing was changed, so the next member may try.
            Err(error) if error.code == FAILED => failure = error,
            Err(unknown) => return Err(unknown),
        }
    }

    Err(failure)
}

/// Has `member` carry out `action`, and returns what that has produced.
async fn send(
    client: &Client,
    overview: &Overview,
    member: &Member,
    action: Action,
    default_limit: Duration,
) -> Result<String, Failure> {
    let id = member.id;
    let is_answering = member.report.is_ok();
    let Some(address) = member.address.as_ref().filter(|_| is_answering) else {
        let why = member.report.as_ref().err().cloned().unwrap_or_default();
        return Err(Failure::new(format!("nothing was changed, because node {id} does not answer: {why}")));
    };

    let request = Request { cluster: overview.cluster, member: id, action: Some(action) };
    let limit = client.timeout.unwrap_or(default_limit);

    match call::send(&client.credentials, address, request, limit).await {
        Ok(Outcome::Done(product)) => Ok(product),
        Ok(Outcome::Failed(why)) => Err(Failure::new(format!("node {id}: {why}"))),
        Ok(Outcome::Report(_)) => Err(Failure::unknown(format!("node {id}: unexpected response"))),
        Ok(Outcome::Unknown(why)) | Err(why) => {
            Err(Failure::unknown(format!("it is unknown whether node {id} has made the change: {why}")))
        }
    }
}

/// Tells every node to skip `step`. One that crashes at it runs only for moments, so it is called until it agrees,
/// is ready, or the time is up.
pub(super) async fn skip(client: &Client, step: Place) -> Result<Output, Failure> {
    let deadline = Instant::now() + client.timeout.unwrap_or(SHORT);
    let overview = loop {
        match client.overview().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY).await,
            result => break result?.unambiguous()?,
        }
    };

    let mut calls = JoinSet::new();
    for member in &overview.members {
        let Some(address) = member.address.clone() else { continue };
        let id = member.id;
        let credentials = client.credentials.clone();
        let request =
            Request { cluster: overview.cluster, member: id, action: Some(Action::Skip(step.to_string())) };

        calls.spawn(async move {
            let result = send_skip(&credentials, &address, &request, deadline).await;
            (id, result)
        });
    }

    let results = calls.join_all().await.into_iter().collect();
    Ok(skip_output(step, &results))
}

/// Repeats `request` until the node agrees or refuses, or the `deadline` has passed.
async fn send_skip(
    credentials: &Credentials,
    address: &Address,
    request: &Request,
    deadline: Instant,
) -> Result<(), Failure> {
    loop {
        let why = match call::send(credentials, address, request.clone(), SHORT).await {
            Ok(Outcome::Done(_) | Outcome::Report(_)) => return Ok(()),
            Ok(Outcome::Failed(why)) => return Err(Failure::new(why)),
            Ok(Outcome::Unknown(why)) | Err(why) => why,
        };

        if Instant::now() >= deadline {
            return Err(Failure::unknown(format!("{}. See `status`, and repeat this", at(address, &why))));
        }
        sleep(RETRY).await;
    }
}

/// Shows each member's answer, by its id.
fn skip_output(step: Place, results: &BTreeMap<u64, Result<(), Failure>>) -> Output {
    let lines = results.iter().map(|(id, result)| match result {
        Ok(()) => {
            format!("node {id} skips the step {step} in its next start. If it hangs there, restart it\n")
        }
        Err(failure) => format!("node {id} has not agreed to skip it: {}\n", escape(&failure.why)),
    });

    let members = results.iter().map(|(id, result)| {
        json!({ "id": id.to_string(), "skips": result.is_ok(), "error": result.as_ref().err().map(|it| &it.why) })
    });
    let json = json!({ "members": Vec::from_iter(members) });

    // A node that is silent or not ready may still be stuck.
    let codes = || results.values().map(|result| result.as_ref().map_or_else(|it| it.code, |()| 0));
    let code = codes().find(|code| *code == UNKNOWN).or_else(|| codes().min()).unwrap_or(FAILED);
    Output { text: lines.collect(), json, code }
}
