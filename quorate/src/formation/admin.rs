//! Carries an operator's request to a node, and answers it there even before Raft runs (decision 62).

use std::time::Duration;

use tokio::time::timeout;
use tracing::{info, warn};

use super::{
    local_node::LocalNode,
    protocol::{self, Refusal},
};
use crate::{
    env::{
        Health,
        admin::{Action, Outcome, Report, ReportedProblem, Request, Response},
        replay_note::Place,
        skip_file,
    },
    error::{Error, Result},
    members::Record,
};

/// The most concurrent requests from operators. They share the port's limit of calls with joining peers, so they get
/// only a part of it.
pub(super) const MAX_REQUESTS: usize = 16;

/// A node that takes longer to show that it is ready counts as not ready.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn respond(local: &LocalNode, request: Request) -> Result<protocol::Response, Refusal> {
    let outcome = match local.admin_requests.try_acquire() {
        Ok(_permit) => carry_out(local, request).await,
        Err(_) => Outcome::Failed("the node is answering too many such requests; try again".into()),
    };
    Ok(protocol::Response::Admin(Response { outcome: Some(outcome) }))
}

async fn carry_out(local: &LocalNode, Request { cluster, member, action }: Request) -> Outcome {
    let health = &local.settings.health;
    let refused = |why: &str| Outcome::Failed(why.to_owned());

    match action {
        None => refused("its release of quorate does not know this command"),
        Some(Action::Status(())) => Outcome::Report(Box::new(report(local).await)),
        Some(_) if cluster != local.state().cluster => refused("it belongs to another cluster now"),
        Some(_) if member != local.state().id => refused("another member answers at its address"),
        Some(Action::Skip(place)) => skip(local, &place).await.into(),
        Some(action) => match health.node() {
            Some(node) => {
                info!(?action, "an operator has sent a request");
                node.administer(action).await.into()
            }
            None => {
                let why = health.status().await.problem.unwrap_or_default();
                refused(&format!("it does not run: {why}"))
            }
        },
    }
}

async fn report(local: &LocalNode) -> Report {
    let health = &local.settings.health;
    let details = async { health.node()?.details().await };
    let (status, is_ready, details) =
        tokio::join!(health.status(), timeout(READY_TIMEOUT, health.is_ready()), details);

    let state = local.state();
    let problems = status.problems.into_iter().map(|problem| ReportedProblem {
        kind: format!("{:?}", problem.kind),
        what: problem.what,
        advice: problem.advice,
        prevents_restart: problem.prevents_restart,
    });
    // A response has a limited size, so it omits the client URLs.
    let members = state.members.into_iter().map(|member| Record { client_urls: Vec::new(), ..member });

    Report {
        cluster: state.cluster,
        id: state.id,
        address: local.settings.address(),
        members: members.collect(),
        library: env!("CARGO_PKG_VERSION").to_owned(),
        release: health.release(),
        role: format!("{:?}", status.role).to_lowercase(),
        is_ready: is_ready == Ok(true),
        lag: status.lag,
        version: status.version,
        problems: problems.collect(),
        details,
    }
}

/// Makes the next start skip a step. The node must be stuck at that step: any other could have been acknowledged.
async fn skip(local: &LocalNode, place: &str) -> Result<String> {
    let health = &local.settings.health;
    let not_stuck = format!("it is not stuck at the step {place}");
    let Ok(place) = place.parse() else { return Err(Error::Refused(not_stuck)) };
    let Some(dir) = local.environment.disk.path() else { return Err(Error::Refused(not_stuck)) };

    if skip_file::read(&dir).contains(&place) {
        return Ok(String::new());
    }

    if is_stuck_at(health, place).await {
        skip_file::add(&dir, place).map_err(|error| Error::Refused(format!("{}: {error}", dir.display())))?;

        if is_stuck_at(health, place).await {
            warn!("an operator has asked to skip the step at index {place}");
            return Ok(String::new());
        }

        // The step has ended between the two checks. The node removes the file when that happens, but the file may not
        // have existed yet.
        skip_file::remove(&dir);
    }

    // A node that crashes at a step names it only in some of its starts, so the caller must ask again.
    match timeout(READY_TIMEOUT, health.is_ready()).await {
        Ok(true) => Err(Error::Refused(not_stuck)),
        Ok(false) | Err(_) => Err(Error::Unknown(format!("{not_stuck}, but it is not ready either"))),
    }
}

async fn is_stuck_at(health: &Health, place: Place) -> bool {
    let place = Some(place.to_string());
    health.status().await.problems.iter().any(|problem| problem.step == place)
}

/// The caller's side.
#[cfg(feature = "clap")]
pub(crate) mod call {
    use std::time::Duration;

    use quorate_transport_quic::Credentials;

    use crate::{
        env::admin::{Outcome, Request},
        formation::{address::Address, protocol, system},
    };

    /// Sends one request from a port of its own. After an error, it may have been carried out.
    pub(crate) async fn send(
        credentials: &Credentials,
        address: &Address,
        request: Request,
        limit: Duration,
    ) -> Result<Outcome, String> {
        let port = system::bind_towards(address, 0, credentials).map_err(|error| error.to_string())?;

        let response = protocol::call(&port, address, protocol::Request::Admin(request), limit).await;
        match response.map_err(|refusal| refusal.why) {
            Ok(protocol::Response::Admin(response)) => {
                response.outcome.ok_or_else(|| "its response is not one that this release knows".into())
            }
            Ok(_) => Err("unexpected response".into()),
            Err(why) => Err(why),
        }
    }
}
