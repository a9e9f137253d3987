//! Runs the example `scheduler` as real processes. Its own tests run here too.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    future::pending,
    net::TcpListener,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use axum::{Router, extract::Path, http::StatusCode, routing::post};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    process::Command,
    task::JoinSet,
};

use crate::{
    admin::{Operator, Printed},
    process::{Process, example},
    support::{SECRET, Site, address, secret, until, within},
};

#[path = "../../examples/scheduler.rs"]
#[expect(dead_code, reason = "its `main` is not called")]
mod source;

/// The bodies that the webhook has received for each job.
type Calls = Arc<Mutex<BTreeMap<u64, BTreeSet<String>>>>;

struct Service {
    site: Site,
    apis: Vec<String>,
    monitors: Vec<String>,
    hook: String,
    calls: Calls,
}

fn tcp_address() -> String {
    std::iter::repeat_with(address).find(|address| TcpListener::bind(address).is_ok()).unwrap()
}

impl Service {
    /// Starts the webhook, which fails each job's first call, and never answers one with the body `hold`.
    async fn new() -> Self {
        let calls = Calls::default();
        let received = calls.clone();
        let receive = async move |Path(id): Path<u64>, body: String| {
            if body == "hold" {
                return pending().await;
            }
            let mut calls = received.lock().unwrap();
            let is_retry = calls.contains_key(&id);
            calls.entry(id).or_default().extend(is_retry.then_some(body));
            if is_retry { StatusCode::OK } else { StatusCode::BAD_GATEWAY }
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hook = listener.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(listener, Router::new().route("/jobs/{id}", post(receive))).into_future());

        let addresses = || (0..3).map(|_| tcp_address()).collect();
        let service = Self { site: Site::new(3), apis: addresses(), monitors: addresses(), hook, calls };
        service.write_secret(&SECRET);
        service
    }

    fn write_secret(&self, secrets: &str) {
        let file = self.site.root.path().join("secret");
        fs::write(file.with_extension("new"), secrets).unwrap();
        fs::rename(file.with_extension("new"), file).unwrap();
    }

    fn start(&self, node: usize) -> Process {
        let mut command = Command::new(example("scheduler"));
        command
            .env("QUORATE_DATA", self.site.dir(node))
            .env("QUORATE_ADVERTISE", &self.site.addresses[node])
            .env("QUORATE_PEERS", self.site.addresses.join(","))
            .env("QUORATE_SECRET_FILE", self.site.root.path().join("secret"))
            .env("QUORATE_ELECTION_TIMEOUT", "400ms")
            .env("API", &self.apis[node])
            .env("MONITOR", &self.monitors[node])
            .env("HOOK", &self.hook);
        Process::spawn(command, &self.site, node)
    }

    /// Runs the example's client, which begins with the node `first`.
    fn call(&self, first: usize, key: &str, request: &Value) -> impl Future<Output = Printed> + use<> {
        let endpoints = [&self.apis[first..], &self.apis[..first]].concat().join(",");
        let mut command = Command::new(example("scheduler"));
        command.args(["call", &endpoints, key, &request.to_string()]);
        Printed::by(command)
    }

    async fn leader(&self) -> usize {
        let status = Operator::of(&self.site).until_healthy(3).await;
        let leader = status["members"].as_array().unwrap().iter().find(|member| member["role"] == "leader");
        self.site.addresses.iter().position(|address| leader.unwrap()["address"] == **address).unwrap()
    }
}

/// Returns the whole response, or nothing if there is no server.
async fn get(address: &str, path: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(address).await else { return String::new() };
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn no_job_is_lost_or_doubled_through_leader_kills() {
    let service = Service::new().await;
    let mut nodes: Vec<_> = (0..3).map(|node| service.start(node)).collect();
    let mut expected = BTreeMap::new();

    for round in 0..3 {
        let leader = service.leader().await;
        let due = SystemTime::UNIX_EPOCH.elapsed().unwrap();

        // Each request is sent twice, and one of its clients begins with the node that is about to die.
        let mut clients = JoinSet::new();
        for number in 0..10 {
            let body = format!("job-{round}-{number}");
            let at_ms = (due + Duration::from_millis(100 * number)).as_millis() as u64;
            let request = json!({ "Schedule": { "at_ms": at_ms, "body": body } });
            let first = service.call(leader, &body, &request);
            let second = service.call((leader + 1) % 3, &body, &request);
            clients.spawn(async move { (body, tokio::join!(first, second)) });
        }

        let mut answers = vec![within(clients.join_next()).await.unwrap().unwrap()];
        nodes[leader].kill().await;
        answers.extend(within(clients.join_all()).await);
        nodes[leader] = service.start(leader);

        for (body, (first, second)) in answers {
            assert_eq!(first.json(0), second.json(0));
            assert_eq!(expected.insert(first.json(0)["Ok"].as_u64().unwrap(), BTreeSet::from([body])), None);
        }
    }

    service.leader().await;
    until(async || get(&service.apis[0], "/jobs").await.ends_with(r#"{"last_id":30,"items":{}}}"#)).await;
    assert_eq!(*service.calls.lock().unwrap(), expected);
    assert!(expected.keys().copied().eq(1..=30));

    let reused = service.call(0, "job-0-0", &json!({ "Cancel": 1 })).await;
    assert!(reused.code == 1 && reused.errors.contains("another command"), "{reused:?}");
}

#[tokio::test]
async fn it_reports_its_health_rotates_its_secret_and_stops_on_a_signal() {
    let service = Service::new().await;
    let mut nodes = vec![service.start(0)];
    let monitor = async |path| get(&service.monitors[0], path).await;

    until(async || monitor("/live").await.contains("200 OK")).await;
    assert!(monitor("/ready").await.contains("503"));

    nodes.extend([service.start(1), service.start(2)]);
    until(async || monitor("/ready").await.contains("200 OK")).await;
    let has_no_problem = |line: &str| line.starts_with("quorate_app_problems{") && line.ends_with(" 0");
    until(async || monitor("/metrics").await.lines().any(has_no_problem)).await;
    assert!(monitor("/metrics").await.contains("quorate_entries_applied_total"));

    // A file that cannot be used is reported, and changes nothing.
    let operator = Operator::of(&service.site);
    service.write_secret("too short");
    until(async || operator.run("status").await.output.contains("(Credentials)")).await;
    let stop = format!("safe-to-stop {}", service.site.addresses[0]);
    until(async || operator.run(&stop).await.output.contains("could not start again")).await;

    let new = secret();
    service.write_secret(&format!("{},{new}", *SECRET));
    Operator { secret: format!("{new},{}", *SECRET), ..operator.clone() }.until_answered(3).await;

    let leader = service.leader().await;
    let id = nodes[leader].child.id().unwrap().to_string();
    until(async || !get(&service.apis[leader], "/jobs").await.is_empty()).await;
    assert!(Command::new("sh").args(["-c", "kill -TERM $0", &id]).status().await.unwrap().success());
    assert!(within(nodes[leader].child.wait()).await.unwrap().success(), "{}", nodes[leader].log());

    // A node that stops by itself fails.
    nodes[leader] = service.start(leader);
    service.leader().await;
    let refusal = operator.run(&format!("remove {}", service.site.addresses[leader])).await.text(1);
    operator.run(&format!("remove {}", refusal.split('`').nth(1).unwrap())).await.text(0);
    assert!(!within(nodes[leader].child.wait()).await.unwrap().success());
    assert!(nodes[leader].log().contains("removed"));
}

#[tokio::test]
async fn its_gauges_count_timers_and_undelivered_items() {
    let service = Service::new().await;
    let _nodes: Vec<_> = (0..3).map(|node| service.start(node)).collect();

    // One job waits for its time, and the other for the webhook.
    for (key, at_ms) in [("later", u64::MAX), ("now", 0)] {
        service.call(0, key, &json!({ "Schedule": { "at_ms": at_ms, "body": "hold" } })).await.text(0);
    }
    for name in ["quorate_app_timers{", "quorate_app_outbox_items{"] {
        let is_one = |line: &str| line.starts_with(name) && line.ends_with(" 1");
        until(async || {
            let [a, b, c] = [0, 1, 2].map(|node| get(&service.monitors[node], "/metrics"));
            [a.await, b.await, c.await].concat().lines().any(is_one)
        })
        .await;
    }
}

#[test]
fn it_has_at_most_40_lines_of_plumbing() {
    let mut section = "";
    let is_plumbing = |line: &&'static str| {
        section = line.strip_prefix("// == ").unwrap_or(section);
        section.starts_with("plumbing") && !line.is_empty() && !line.starts_with("//")
    };
    let lines =
        include_str!("../../examples/scheduler.rs").lines().map(str::trim).filter(is_plumbing).count();
    assert!((1..=40).contains(&lines), "{lines}");
}

#[test]
fn the_manual_has_advice_for_each_kind_of_problem() {
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations.md")).unwrap();
    let (_, kinds) = include_str!("../../src/problem/mod.rs").split_once("pub enum ProblemKind {").unwrap();
    let kinds =
        kinds.lines().map(str::trim).take_while(|line| *line != "}").filter(|line| !line.starts_with('/'));

    let (listed, missing): (Vec<_>, Vec<_>) = kinds
        .filter_map(|line| line.strip_suffix(','))
        .partition(|kind| page.contains(&format!("\n| `{kind}` ")));
    assert!(listed.len() == quorate::ProblemKind::ALL.len() && missing.is_empty(), "{missing:?}");
}
