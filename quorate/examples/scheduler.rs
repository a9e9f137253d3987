//! A job scheduler that calls a webhook, with all that it needs in production.
//!
//! ```sh
//! export QUORATE_DATA=jobs API=127.0.0.1:8080 MONITOR=127.0.0.1:9090 HOOK=127.0.0.1:9000
//! scheduler                 # runs a node; `Builder::from_env` lists the variables of a cluster
//! scheduler call $API ada-1 '{"Schedule": {"at_ms": 0, "body": "hello"}}'
//! scheduler cluster status
//! ```
//!
//! A comment that starts with `==` says what the lines below it are for. A test counts the plumbing by them.

use std::{
    collections::BTreeMap,
    env::{args, var},
    io,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, bail};
use axum::{
    Json, Router,
    body::{Body, to_bytes},
    extract::{Path, State},
    http::StatusCode,
    response::IntoResponse,
    routing::{get, post},
};
use hyper_util::rt::TokioIo;
use metrics_exporter_prometheus::PrometheusBuilder;
use quorate::{
    Health,
    outbox::Outbox,
    service::{Context, Service, TimerId},
};
use serde::{Deserialize, Serialize};
use tokio::{
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

type Node = quorate::Node<Scheduler>;

const OK: StatusCode = StatusCode::OK;
const REFUSED: StatusCode = StatusCode::BAD_REQUEST;
const UNAVAILABLE: StatusCode = StatusCode::SERVICE_UNAVAILABLE;

// == domain
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Scheduler {
    jobs: BTreeMap<u64, Job>,
    created: u64,
    // == plumbing: effects
    outbox: Outbox<(u64, String)>,
    // == domain
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Job {
    at_ms: u64,
    body: String,
    timer: TimerId,
}

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Schedule { at_ms: u64, body: String },
    Cancel(u64),
}

/// The id of the job.
type Answer = Result<u64, String>;

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Request(Request),
    Fire(u64),
    // == plumbing: effects
    Delivered(Vec<u64>),
    // == domain
}

impl Service for Scheduler {
    type Command = Command;
    type Reply = Answer;
    type Event = ();

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> Answer {
        match command {
            Command::Request(request) => return self.handle(request, cx),
            Command::Fire(id) => self.fire(id),
            // == plumbing: effects
            Command::Delivered(ids) => self.outbox.remove(ids),
            // == domain
        }
        Ok(0)
    }

    fn frees_space(command: &Command) -> bool {
        matches!(command, Command::Request(Request::Cancel(_)))
    }
}

impl Scheduler {
    fn handle(&mut self, request: Request, cx: &mut Context<Self>) -> Answer {
        match request {
            Request::Schedule { at_ms, body } => {
                self.created += 1;
                let timer =
                    cx.schedule_at(UNIX_EPOCH + Duration::from_millis(at_ms), Command::Fire(self.created));
                self.jobs.insert(self.created, Job { at_ms, body, timer });
                Ok(self.created)
            }
            Request::Cancel(id) => {
                cx.cancel(self.jobs.remove(&id).ok_or("no such job")?.timer);
                Ok(id)
            }
        }
    }

    fn fire(&mut self, id: u64) {
        if let Some(job) = self.jobs.remove(&id) {
            self.outbox.push((id, job.body));
        }
    }
}

/// A new leader may repeat a call, so the receiver must ignore a job's id that it has seen.
async fn webhook(address: &str, (id, body): (u64, String)) -> anyhow::Result<()> {
    match send(address, &format!("/jobs/{id}"), &body).await? {
        (OK, _) => Ok(()),
        (code, _) => bail!("{address} has answered {code}"),
    }
}

/// Shows the pending jobs and deliveries.
async fn show(node: State<Node>) -> impl IntoResponse {
    node.read(Scheduler::clone).await.map(Json).map_err(|error| (UNAVAILABLE, error.to_string()))
}

// == plumbing: retries
/// Its clients are trusted. For others, put the caller's identity before the key, and do not show them a panic's text.
async fn submit(node: State<Node>, key: Path<String>, request: Json<Request>) -> impl IntoResponse {
    let answer = node.propose_once(key.0, Command::Request(request.0)).await.map(Json);
    answer.map_err(|error| (if error.is_transient() { UNAVAILABLE } else { REFUSED }, error.to_string()))
}

/// A client. It can repeat a request through any node, because the key stays the same.
async fn call(endpoints: &str, key: &str, request: &str) -> anyhow::Result<String> {
    for (attempt, endpoint) in (0..40).zip(endpoints.split(',').cycle()) {
        match send(endpoint, &format!("/requests/{key}"), request).await {
            Ok((OK, answer)) => return Ok(answer),
            Ok((code, why)) if code.is_client_error() => bail!(why),
            _ => sleep(Duration::from_millis(10 << attempt.min(7))).await,
        }
    }
    bail!("the outcome is unknown; repeat the request with the same key")
}

// == plumbing: administration, settings and signals
#[tokio::main]
async fn main() -> anyhow::Result<()> {
    quorate::admin::run_if_invoked().await;
    let arguments = Vec::from_iter(args().skip(1));
    if let ["call", endpoints, key, request] = Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        return call(endpoints, key, request).await.map(|answer| println!("{answer}"));
    }

    tracing_subscriber::fmt().with_writer(io::stderr).init();
    let builder = quorate::Builder::from_env()?;
    let hook: &str = var("HOOK").context("set HOOK to the webhook's HOST:PORT")?.leak();

    // == plumbing: health and metrics
    // These answer while the start waits for a quorum.
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let code = |is_good| if is_good { OK } else { UNAVAILABLE };
    let monitor = Router::new()
        .route("/ready", get(async move |health: State<Health>| code(health.is_ready().await)))
        .route("/live", get(async move |health: State<Health>| code(health.is_live())))
        .route("/metrics", get(async move || metrics.render()));
    listen("MONITOR", monitor.with_state(builder.health())).await?;

    // == plumbing: administration, settings and signals
    let node = builder.start(Scheduler::default()).await?;
    let api = Router::new().route("/requests/{key}", post(submit)).route("/jobs", get(show));
    listen("API", api.with_state(node.clone())).await?;

    // == plumbing: effects
    tokio::spawn(node.deliver(|it| it.outbox.pending(), Command::Delivered, |_, job| webhook(hook, job)));

    // == plumbing: administration, settings and signals
    Ok(node.run_until_signal().await?)
}

// == HTTP
/// Serves `routes` at the address in an environment variable.
async fn listen(variable: &str, routes: Router) -> anyhow::Result<()> {
    let address = var(variable).context(format!("set {variable} to the HOST:PORT to listen on"))?;
    tokio::spawn(axum::serve(TcpListener::bind(address).await?, routes).into_future());
    Ok(())
}

/// Sends a POST request, and returns the response.
async fn send(address: &str, path: &str, body: &str) -> anyhow::Result<(StatusCode, String)> {
    let exchange = async {
        let stream = TokioIo::new(TcpStream::connect(address).await?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
        tokio::spawn(connection);

        let request =
            hyper::Request::post(path).header("host", address).header("content-type", "application/json");
        let (head, body) = sender.send_request(request.body(body.to_owned())?).await?.into_parts();
        let body = to_bytes(Body::new(body), 1 << 20).await?;
        Ok((head.status, String::from_utf8_lossy(&body).into_owned()))
    };
    timeout(Duration::from_secs(5), exchange).await?
}

// == tests
#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_sim::{Simulation, outside, workload::Random};

    use super::*;

    /// The time at which a simulation begins, in ms since the Unix epoch.
    const START: u64 = 1_893_456_000_000;

    /// What the callers and the webhook know.
    #[derive(Default, Debug)]
    struct World {
        /// The job that each request was answered with.
        answers: BTreeMap<String, u64>,
        /// The jobs that were acknowledged, and that nobody has tried to cancel.
        expected: BTreeSet<u64>,
        received: BTreeSet<u64>,
    }

    #[test]
    fn the_scheduler_survives_faults() {
        Simulation::builder()
            .app(Scheduler::default)
            .retrying_client(caller)
            .task(|node, _| async move { Err(send_notices(node).await.into()) })
            .finally("every job has run", |it| it.jobs.is_empty() && it.outbox.is_empty())
            .finally("no job is lost", |_| {
                outside(|world: &mut World| world.received.is_superset(&world.expected))
            })
            .run()
            .unwrap();
    }

    /// Schedules a job, and sometimes cancels it.
    async fn caller(node: Node, mut rng: Random) -> quorate::Result<()> {
        let key = format!("{:x}", rng.bits());
        let latest = if rng.chance(0.1) { 60_000 } else { 16_000 };
        let request = Request::Schedule { at_ms: START + rng.below(latest), body: key.clone() };

        let id = ask(&node, &key, request).await?.unwrap();
        let first = outside(|world: &mut World| *world.answers.entry(key.clone()).or_insert(id));
        assert_eq!(id, first, "one request has made two jobs");

        if rng.chance(0.2) {
            let _may_have_run = ask(&node, &format!("{key}-cancel"), Request::Cancel(id)).await?;
        } else {
            outside(|world: &mut World| world.expected.insert(id));
        }
        Ok(())
    }

    /// Calls the HTTP handler.
    async fn ask(node: &Node, key: &str, request: Request) -> quorate::Result<Answer> {
        let response = submit(State(node.clone()), Path(key.to_owned()), Json(request)).await.into_response();
        let status = response.status();
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();

        match status {
            OK => Ok(Json::from_bytes(&body).unwrap().0),
            UNAVAILABLE => Err(quorate::Error::Unavailable(String::from_utf8_lossy(&body).into_owned())),
            _ => panic!("{status}: {body:?}"),
        }
    }

    /// Delivers as `main` does.
    async fn send_notices(node: Node) -> quorate::Stopped {
        node.deliver(|it| it.outbox.pending(), Command::Delivered, |_, job| mock_webhook(job)).await
    }

    async fn mock_webhook((id, _): (u64, String)) -> anyhow::Result<()> {
        sleep(Duration::from_millis(20)).await;
        outside(|world: &mut World| world.received.insert(id));
        Ok(())
    }
}
