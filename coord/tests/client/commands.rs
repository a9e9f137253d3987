//! The client commands of the program, as scripts see them.

use std::{
    process::{Output, Stdio},
    time::Duration,
};

use quorate_coord::client::{Claim, Get, Watch};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    process::{Child, Command},
};

use crate::{
    common::{quorate, quorate_with, signal, until},
    proxy::{Proxy, Way},
    support::{Cluster, client},
};

against_both! {
    lease_commands_grant_renew_and_revoke(1);
    a_lease_is_kept_alive_through_an_outage(1);
    watch_prints_events_or_runs_a_command_for_each(1);
    a_command_runs_while_the_lock_is_held(1);
    a_command_keeps_its_lock_when_one_of_two_nodes_hangs(1);
    a_command_is_stopped_before_another_client_gets_the_lock(1);
    a_command_is_stopped_when_the_lock_process_is_killed(1);
    a_lock_without_a_command_is_held_until_a_signal(1);
    elect_publishes_the_leaders_value_to_listeners(1);
    users_and_roles(1);
    doctor_reports_health_and_an_unreachable_member(3);
    defrag_stops_at_a_node_with_an_unknown_outcome(1);
    bench_runs_every_workload(1);
}

/// Runs the program to its end, on another thread than the servers of the test.
async fn run(cluster: &Cluster, input: &str, args: &[&str]) -> Output {
    let args: Vec<String> = args.iter().map(ToString::to_string).chain(endpoints(cluster)).collect();
    let input = input.to_owned();
    let run = move || quorate_with(&input, &args.iter().map(String::as_str).collect::<Vec<_>>());
    tokio::task::spawn_blocking(run).await.unwrap()
}

/// Before the `--` of a command, if there is one.
fn endpoints(cluster: &Cluster) -> [String; 2] {
    ["--endpoints".to_owned(), cluster.urls().join(",")]
}

async fn ok(cluster: &Cluster, args: &[&str]) -> String {
    let output = run(cluster, "", args).await;
    assert!(output.status.success(), "{args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn json(cluster: &Cluster, args: &[&str]) -> Value {
    let text = ok(cluster, &[args, &["--json"]].concat()).await;
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}: {text}"))
}

/// The exit code, and what it says.
async fn failed(cluster: &Cluster, args: &[&str]) -> (i32, String) {
    let output = run(cluster, "", args).await;
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

/// Starts it with these endpoints, for a command after `--` to come last.
fn start(urls: &[String], args: &[&str]) -> Child {
    let mut command = Command::from(quorate());
    command.env("QUORATE_ENDPOINTS", urls.join(",")).args(args).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.kill_on_drop(true).spawn().unwrap()
}

/// Returns the exit code and the output, once every descendant that inherited stdout has exited too.
async fn code_of(mut child: Child) -> (Option<i32>, String) {
    let (mut out, mut text) = (child.stdout.take().unwrap(), String::new());
    out.read_to_string(&mut text).await.unwrap();
    (child.wait().await.unwrap().code(), text)
}

async fn lease_commands_grant_renew_and_revoke(cluster: &Cluster) {
    let lease = ok(cluster, &["lease", "grant", "60"]).await;
    let lease = lease.trim();
    assert_eq!(ok(cluster, &["put", "a", "1", "--lease", lease]).await, "OK\n");
    assert_eq!(json(cluster, &["get", "a"]).await["kvs"][0]["lease"], lease);
    assert_eq!(ok(cluster, &["lease", "list"]).await, format!("{lease}\n"));
    let ttl = json(cluster, &["lease", "ttl", lease, "--keys"]).await;
    assert_eq!((&ttl["granted_ttl"], &ttl["keys"][0]["key"]), (&60.into(), &"a".into()));
    assert_eq!(ok(cluster, &["lease", "keep-alive", lease, "--once"]).await, "60\n");
    // It keeps its lease, and then its value, when it is told so.
    ok(cluster, &["put", "a", "2", "--ignore-lease"]).await;
    ok(cluster, &["put", "a", "--ignore-value", "--lease", lease]).await;
    let a = json(cluster, &["get", "a"]).await;
    assert_eq!((&a["kvs"][0]["value"], &a["kvs"][0]["lease"]), (&"2".into(), &lease.into()));
    assert_eq!(ok(cluster, &["lease", "revoke", lease]).await, "OK\n");
    assert_eq!(ok(cluster, &["get", "a"]).await, "");
    for gone in [&["lease", "ttl", lease][..], &["lease", "keep-alive", lease], &["lease", "revoke", lease]] {
        let (code, message) = failed(cluster, gone).await;
        assert_eq!(code, 1);
        assert!(message.contains("has expired, was revoked or never existed"), "{message}");
    }
}

async fn a_lease_is_kept_alive_through_an_outage(cluster: &Cluster) {
    let lease = ok(cluster, &["lease", "grant", "12"]).await;
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let args = ["lease", "keep-alive", lease.trim(), "--timeout", "1"];
    let mut keeper = start(std::slice::from_ref(&proxy.url), &args);
    let mut lines = BufReader::new(keeper.stdout.take().unwrap()).lines();
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "12");
    proxy.set(Way::Closed);
    // In a second, which is all that a request has, there are at most ten attempts, of two connections each.
    let made = proxy.made();
    until("it goes on trying", Duration::from_secs(30), async || proxy.made() > made + 20).await;
    proxy.set(Way::Open);
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "12");
}

async fn watch_prints_events_or_runs_a_command_for_each(cluster: &Cluster) {
    let client = cluster.client();
    let first = client.put("w/1", "one").await.unwrap();
    client.put("w/1", "uno").await.unwrap();
    client.delete("w/1").await.unwrap();
    let rev = first.to_string();
    let watch =
        |more: &[&str]| start(&cluster.urls(), &[&["watch", "w/", "--prefix", "--rev", &rev], more].concat());
    let mut watching = watch(&["--prev-kv"]);
    let mut shown = BufReader::new(watching.stdout.take().unwrap()).lines();
    for line in ["PUT", "w/1", "one", "PUT", "w/1", "one", "w/1", "uno", "DELETE", "w/1", "uno", "w/1", ""] {
        assert_eq!(shown.next_line().await.unwrap().unwrap(), line);
    }
    let (code, text) = code_of(watch(&["--once", "--json"])).await;
    let changes: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        (code, &changes["revision"], &changes["events"][0]["kv"]["value"]),
        (Some(0), &first.into(), &"one".into())
    );

    let script =
        "echo $QUORATE_WATCH_EVENT $QUORATE_WATCH_KEY $QUORATE_WATCH_VALUE $(cat) $QUORATE_WATCH_REVISION;
        test $QUORATE_WATCH_EVENT = PUT || exit 9";
    let (code, text) = code_of(watch(&["--", "sh", "-c", script])).await;
    assert_eq!(code, Some(9));
    let expected =
        format!("PUT w/1 one one {first}\nPUT w/1 uno uno {}\nDELETE w/1 {}\n", first + 1, first + 2);
    assert_eq!(text, expected);
}

async fn a_command_runs_while_the_lock_is_held(cluster: &Cluster) {
    let urls = cluster.urls();
    let script = "echo $QUORATE_FENCING_TOKEN $QUORATE_FENCING_KEY; exit 7";
    let (code, first) = code_of(start(&urls, &["lock", "a", "--", "sh", "-c", script])).await;
    assert_eq!(code, Some(7));
    let (_, second) = code_of(start(&urls, &["lock", "a", "--", "sh", "-c", script])).await;
    let token = |line: &str| line.split(' ').next().unwrap().parse::<i64>().unwrap();
    assert!(token(&second) > token(&first));
    assert!(first.split(' ').nth(1).unwrap().starts_with("a/"), "{first}");

    let client = cluster.client();
    assert_eq!(client.run(Get::prefix("a/").count_only()).await.unwrap().count, 0, "it was given back");
    let held = client.lock("a").await.unwrap();
    for wait in ["0", "0.3"] {
        let (code, message) = failed(cluster, &["lock", "a", "--wait", wait]).await;
        assert_eq!((code, message.as_str()), (4, "error: the lock is held by another client\n"));
    }
    // Who gives up waiting leaves the queue.
    let waiting = start(&urls, &["lock", "a", "--", "true"]);
    let count = async || client.run(Get::prefix("a/").count_only()).await.unwrap().count;
    until("it waits", Duration::from_secs(30), async || count().await == 2).await;
    signal(waiting.id().unwrap(), "INT");
    assert_eq!(code_of(waiting).await.0, Some(130));
    assert_eq!(count().await, 1);
    held.release().await.unwrap();
    assert_eq!(code_of(start(&urls, &["lock", "a", "--", "no-such-command"])).await.0, Some(127));
    // A signal is for the command, and its end is the end.
    let script = "trap 'echo told; exit 5' TERM; echo ready; while true; do sleep 0.05; done";
    let mut running = start(&urls, &["lock", "a", "--", "sh", "-c", script]);
    let mut lines = BufReader::new(running.stdout.take().unwrap()).lines();
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "ready");
    signal(running.id().unwrap(), "TERM");
    assert_eq!(lines.next_line().await.unwrap().unwrap(), "told");
    assert_eq!(running.wait().await.unwrap().code(), Some(5));
    assert_eq!(count().await, 0);
}

async fn a_command_keeps_its_lock_when_one_of_two_nodes_hangs(cluster: &Cluster) {
    let url = &cluster.urls()[0];
    let proxies = [Proxy::to(url).await, Proxy::to(url).await];
    let dir = tempfile::tempdir().unwrap();
    let runs = dir.path().join("runs");
    let script = format!("touch {0}; while [ -e {0} ]; do sleep 0.05; done", runs.display());
    let urls = proxies.each_ref().map(|proxy| proxy.url.clone());
    let holder = start(&urls, &["lock", "a", "--", "sh", "-c", &script]);
    until("the command runs", Duration::from_secs(30), async || runs.exists()).await;
    proxies[0].set(Way::Silent);
    until("the other one is asked", Duration::from_secs(30), async || proxies[1].made() > 0).await;
    std::fs::remove_file(&runs).unwrap();
    assert_eq!(code_of(holder).await.0, Some(0), "it was stopped");
}

async fn a_command_is_stopped_before_another_client_gets_the_lock(cluster: &Cluster) {
    let proxy = Proxy::to(&cluster.urls()[0]).await;
    let dir = tempfile::tempdir().unwrap();
    let [told, alive] = ["told", "alive"].map(|name| dir.path().join(name));
    // It doesn't want to end, and neither does what it has started.
    let script = format!(
        "trap 'echo TERM >> {}' TERM; (trap '' TERM; while true; do echo >> {}; sleep 0.01; done) &
         while true; do sleep 0.05; done",
        told.display(),
        alive.display()
    );
    let args = ["lock", "a", "--ttl", "5", "--grace", "1", "--", "sh", "-c", &script];
    let holder = start(std::slice::from_ref(&proxy.url), &args);
    until("the command runs", Duration::from_secs(30), async || alive.exists()).await;
    proxy.set(Way::Silent);
    let _next = cluster.client().lock(Claim::new("a")).await.unwrap();
    let signs = || std::fs::read(&alive).unwrap().len();
    let before = signs();
    assert_eq!(code_of(holder).await.0, Some(4));
    assert_eq!(signs(), before, "the command ran while another client held the lock");
    assert!(std::fs::read_to_string(told).unwrap().starts_with("TERM\n"), "it was asked to end first");
}

async fn a_command_is_stopped_when_the_lock_process_is_killed(cluster: &Cluster) {
    let dir = tempfile::tempdir().unwrap();
    let alive = dir.path().join("alive");
    // What it has started doesn't want to end.
    let script = format!(
        "(trap '' TERM; while true; do echo >> {}; sleep 0.01; done) & trap 'echo told; exit' TERM; while true; do sleep 0.05; done",
        alive.display()
    );
    let args = ["lock", "a", "--ttl", "5", "--grace", "1", "--", "sh", "-c", &script];
    let holder = start(&cluster.urls(), &args);
    until("the command runs", Duration::from_secs(30), async || alive.exists()).await;
    signal(holder.id().unwrap(), "KILL");
    let _next = cluster.client().lock("a").await.unwrap();
    let signs = || std::fs::read(&alive).unwrap().len();
    let before = signs();
    let (_, text) = code_of(holder).await;
    assert_eq!(signs(), before, "the command ran while another client held the lock");
    assert_eq!(text, "told\n", "it was asked to end first");
}

async fn a_lock_without_a_command_is_held_until_a_signal(cluster: &Cluster) {
    let mut holder = start(&cluster.urls(), &["lock", "a", "--json"]);
    let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
    let held: Value = serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap();
    let client = cluster.client();
    let key = client.get(held["key"].as_str().unwrap()).await.unwrap().unwrap();
    assert_eq!(key.create_revision, held["token"]);
    assert!(client.try_lock("a").await.unwrap().is_none());
    signal(holder.id().unwrap(), "TERM");
    assert_eq!(holder.wait().await.unwrap().code(), Some(0));
    assert!(client.try_lock("a").await.unwrap().is_some());
    // One that is taken away is lost.
    let mut holder = start(&cluster.urls(), &["lock", "b"]);
    let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
    let key = lines.next_line().await.unwrap().unwrap();
    assert!(client.delete(key).await.unwrap());
    assert_eq!(holder.wait().await.unwrap().code(), Some(4));
}

async fn elect_publishes_the_leaders_value_to_listeners(cluster: &Cluster) {
    let urls = cluster.urls();
    let listener = start(&urls, &["elect", "top", "--listen", "--once"]);
    // It leads until the listener has heard of it.
    let heard = tempfile::tempdir().unwrap();
    let script = format!(
        "{} elect top --listen --once --json; echo $QUORATE_FENCING_TOKEN; while [ -e {} ]; do sleep 0.05; done",
        env!("CARGO_BIN_EXE_quorate"),
        heard.path().display()
    );
    let leading = start(&urls, &["elect", "top", "host 7", "--", "sh", "-c", &script]);
    let (listened, news) = code_of(listener).await;
    drop(heard);
    let (code, text) = code_of(leading).await;
    assert_eq!(code, Some(0));
    let (leader, token) = text.trim_end().split_once('\n').unwrap();
    let leader: Value = serde_json::from_str(leader).unwrap();
    assert_eq!((&leader["value"], leader["create_revision"].to_string().as_str()), (&"host 7".into(), token));
    assert!(listened == Some(0) && news.ends_with("\nhost 7\n"), "{news}");
}

async fn users_and_roles(cluster: &Cluster) {
    for (input, args) in [
        ("secret\n", &["user", "add", "root"][..]),
        ("", &["role", "add", "root"]),
        ("", &["user", "grant-role", "root", "root"]),
        ("hers\n", &["user", "add", "ada"]),
        ("", &["role", "add", "editor"]),
        ("", &["role", "grant-permission", "editor", "readwrite", "user/", "--prefix"]),
        ("", &["role", "grant-permission", "editor", "read", "config"]),
        ("", &["user", "grant-role", "ada", "editor"]),
        ("", &["auth", "enable"]),
    ] {
        let output = run(cluster, input, args).await;
        assert_eq!(String::from_utf8_lossy(&output.stdout), "OK\n", "{args:?}: {output:?}");
    }
    let (code, message) = failed(cluster, &["put", "user/1", "x"]).await;
    assert!(code == 1 && message.contains("use --user"), "{message}");
    let ada = ["--user", "ada:hers"];
    ok(cluster, &[&["put", "user/1", "x"], &ada[..]].concat()).await;
    let (code, message) = failed(cluster, &[&["put", "config", "x"], &ada[..]].concat()).await;
    assert!(code == 1 && message.contains("permission denied"), "{message}");
    // The password comes from stdin, if nobody sits there.
    let output = run(cluster, "secret\n", &["role", "get", "editor", "--user", "root"]).await;
    assert!(output.status.success(), "{output:?}");
    let root = ["--user", "root:secret"];
    let roles = ok(cluster, &[&["role", "get", "editor"], &root[..]].concat()).await;
    let mut roles: Vec<_> = roles.lines().collect();
    roles.sort_unstable();
    assert_eq!(roles, ["read config", "readwrite user/ --prefix"]);
    assert_eq!(ok(cluster, &[&["user", "get", "ada"], &root[..]].concat()).await, "editor\n");
    assert_eq!(
        json(cluster, &[&["user", "list"], &root[..]].concat()).await["users"].as_array().unwrap().len(),
        2
    );
    let revoke = [&["role", "revoke-permission", "editor", "user/", "--prefix"], &root[..]].concat();
    ok(cluster, &revoke).await;
    assert_eq!(failed(cluster, &[&["put", "user/1", "x"], &ada[..]].concat()).await.0, 1);
    ok(cluster, &[&["auth", "disable"], &root[..]].concat()).await;
    ok(cluster, &["user", "delete", "ada"]).await;
}

async fn doctor_reports_health_and_an_unreachable_member(cluster: &Cluster) {
    cluster.client().put("a", "1").await.unwrap();
    let examine = async || {
        let output = run(cluster, "", &["doctor", "--json"]).await;
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    // The disk of a busy machine may well be slow.
    let is_well = |findings: &Value| {
        let wrong = |finding: &Value| finding["level"] == "problem" && finding["check"] != "disk";
        !findings["findings"].as_array().unwrap().iter().any(wrong)
    };
    until("it is well", Duration::from_secs(30), async || is_well(&examine().await)).await;
    let findings = examine().await;
    let is = |findings: &Value, check: &str, level: &str| {
        let all = findings["findings"].as_array().unwrap();
        all.iter().any(|finding| finding["check"] == check && finding["level"] == level)
    };
    for check in ["reachable", "quorum", "leader", "lag", "hash"] {
        assert!(is(&findings, check, "ok"), "{check}: {findings}");
    }
    // etcd has alarms, and no list of problems.
    assert_ne!(is(&findings, "status", "ok"), is(&findings, "alarm", "ok"), "{findings}");
    let hashes = json(cluster, &["hash", "--cluster"]).await;
    assert!(hashes.as_array().unwrap().windows(2).all(|two| two[0]["hash"] == two[1]["hash"]), "{hashes}");

    cluster.stop(2).await;
    let output = run(cluster, "", &["doctor", "--json", "--timeout", "3"]).await;
    assert_eq!(output.status.code(), Some(1));
    let findings: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(findings["healthy"], false);
    assert!(is(&findings, "reachable", "problem"), "{findings}");
    let (_, message) = failed(cluster, &["doctor", "--timeout", "3"]).await;
    assert!(message.starts_with("error: found "), "{message}");
}

async fn defrag_stops_at_a_node_with_an_unknown_outcome(cluster: &Cluster) {
    let url = &cluster.urls()[0];
    let proxies = [Proxy::to(url).await, Proxy::to(url).await];
    proxies[0].set(Way::Silent);
    let urls = proxies.each_ref().map(|proxy| proxy.url.clone());
    let (code, text) = code_of(start(&urls, &["defrag", "--timeout", "2"])).await;
    assert_eq!((code, text.lines().count()), (Some(3), 1), "{text}");
    assert_eq!(proxies[1].made(), 0);
}

async fn bench_runs_every_workload(cluster: &Cluster) {
    for (args, what, count) in [
        (&["put", "--total", "20", "--clients", "3", "--keys", "5"][..], "puts", 20),
        (&["get", "--total", "20", "--range", "5"], "gets", 20),
        (&["txn", "--total", "10", "--puts", "9", "--keys", "5"], "txns", 10),
        (&["lock", "--total", "6", "--clients", "3"], "locks", 6),
        (&["watch", "--total", "5", "--watchers", "30", "--rate", "100"], "events", 150),
    ] {
        let report = json(cluster, &[&["bench"], args].concat()).await;
        assert_eq!((&report[what], &report["failed"]), (&count.into(), &0.into()), "{report}");
    }
    let client = client(cluster.urls());
    assert_eq!(client.run(Get::prefix("bench/").count_only()).await.unwrap().count, 5);
    assert!(client.watch(Watch::key("a")).await.is_ok());
}
