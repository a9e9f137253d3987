//! A node's Prometheus metrics, and their consistency with the documentation and the dashboard.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::Read as _,
    net::TcpStream,
    path::{Path, PathBuf},
    time::Duration,
};

use metrics::Unit;
use prost::Message as _;
use quorate_coord::{
    metrics::{
        etcd,
        names::{self, Kind, Metric},
    },
    pb::etcdserverpb::{PutRequest, RangeRequest},
};
use serde_json::Value;
use tonic::Code;

use crate::{
    common::{Cluster, until},
    program::assert_exit,
    server::get,
};

/// What the endpoint at this port shows: each series with its value.
pub(crate) fn scrape(port: u16) -> BTreeMap<String, f64> {
    let text = get(port, "/metrics");
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 200 "), "{head}");
    let series = body.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).map(|line| {
        let (series, value) = line.rsplit_once(' ').unwrap();
        (series.to_owned(), value.parse().unwrap())
    });
    series.collect()
}

fn all() -> impl Iterator<Item = &'static Metric> {
    quorate_runtime_tokio::metrics::names::ALL.iter().chain(names::ALL)
}

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs")
}

/// Starts nodes that serve metrics on their port for it, with `tables` added to their configuration.
pub(crate) async fn start(size: u16, tables: &str) -> Cluster {
    let cluster = Cluster::make(size);
    for node in &cluster.nodes {
        node.configure(&format!("metrics = \"127.0.0.1:{}\"", node.port + 2), tables);
    }
    cluster.run(&[]).await
}

#[test]
fn idle_connections_do_not_block_scrapes() {
    let mut cluster = Cluster::make(1);
    let node = &mut cluster.nodes[0];
    let port = node.port + 2;
    node.configure(&format!("metrics = \"127.0.0.1:{port}\""), "");
    node.start();
    let connect = || loop {
        match TcpStream::connect(("127.0.0.1", port)) {
            Ok(silent) => return silent,
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    };
    let mut silent: Vec<TcpStream> = (0..40).map(|_| connect()).collect();
    assert!(!scrape(port).is_empty());
    // The first of them was given up.
    assert_eq!(silent[0].read(&mut [0]).unwrap(), 0);
}

/// Asks for a key with a long value, and takes the request back once the answer has begun.
async fn ask_and_leave(port: u16, key: &'static str) {
    let tcp = tokio::net::TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut client, connection) = h2::client::handshake(tcp).await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::post("http://node/etcdserverpb.KV/Range");
    let request = request.header("content-type", "application/grpc").body(()).unwrap();
    let (answer, mut asks) = client.send_request(request, false).unwrap();
    let range = RangeRequest { key: key.into(), ..RangeRequest::default() }.encode_to_vec();
    let head = [&[0][..], &(range.len() as u32).to_be_bytes()].concat();
    asks.send_data([head, range].concat().into(), true).unwrap();
    assert_eq!(answer.await.unwrap().status(), 200);
}

#[tokio::test]
async fn metrics_reflect_requests_and_cluster_state() {
    let mut cluster = start(3, "").await;
    let leader = cluster.wait_for_leader().await;
    let port = |id: u64| cluster.nodes.iter().find(|node| node.id == id).unwrap().port;
    let follower = cluster.nodes.iter().map(|node| node.id).find(|id| *id != leader).unwrap();
    let mut kv = cluster.nodes.iter().find(|node| node.id == leader).unwrap().kv();
    for n in 0..10 {
        let value = "x".repeat(if n == 0 { 200_000 } else { 1 });
        let put = PutRequest { key: format!("key {n}").into(), value: value.into(), ..PutRequest::default() };
        kv.put(put).await.unwrap();
    }
    ask_and_leave(port(leader), "key 0").await;
    let code = kv.range(RangeRequest::default()).await.unwrap_err().code();
    assert_eq!(code, Code::InvalidArgument, "there is no key");

    let label = |name: &str, id: u64| format!("{name}{{node=\"{id}\"}}");
    let grpc = |name: &str, method: &str, code: &str| {
        format!(
            "{name}{{grpc_type=\"unary\",grpc_service=\"etcdserverpb.KV\",grpc_method=\"{method}\"{code}}}"
        )
    };
    // Each of those who tell gauges looks once a second, at a moment of its own.
    let gauges = [
        (label("quorate_kv_revision", leader), 11.0),
        (label("quorate_has_leader", leader), 1.0),
        (label("etcd_server_has_leader", leader), 1.0),
        (label("etcd_server_is_leader", leader), 1.0),
        (format!("quorate_transport_connected{{node=\"{leader}\",peer=\"{follower}\"}}"), 1.0),
    ];
    // So do those who tell what went to the others.
    let sent = [
        format!(
            "quorate_transport_sent_bytes_total{{node=\"{leader}\",peer=\"{follower}\",class=\"append\"}}"
        ),
        format!("etcd_network_peer_sent_bytes_total{{node=\"{leader}\",To=\"{follower}\",class=\"append\"}}"),
    ];
    let mut seen = BTreeMap::new();
    until("the leader shows that it leads and all that was put", Duration::from_secs(30), async || {
        seen = scrape(port(leader) + 2);
        gauges.iter().all(|(series, value)| seen.get(series) == Some(value))
            && sent.iter().all(|series| seen.get(series).is_some_and(|bytes| *bytes > 0.0))
    })
    .await;
    for (series, value) in [
        (grpc("grpc_server_started_total", "Put", ""), 10.0),
        (grpc("grpc_server_handled_total", "Put", ",grpc_code=\"OK\""), 10.0),
        (grpc("grpc_server_handled_total", "Range", ",grpc_code=\"InvalidArgument\""), 1.0),
        (grpc("grpc_server_handled_total", "Range", ",grpc_code=\"Canceled\""), 1.0),
        (grpc("grpc_server_handling_seconds_count", "Put", ""), 10.0),
    ] {
        assert_eq!(seen.get(&series), Some(&value), "{series} in {seen:#?}");
    }
    let told = |series: String| seen.get(&series).copied().unwrap_or_else(|| panic!("{series} in {seen:#?}"));
    let at_clients_port = scrape(port(leader));
    assert!(seen.keys().all(|series| at_clients_port.contains_key(series)), "{at_clients_port:#?}");
    let commits = told(label("quorate_store_commit_duration_seconds_count", leader));
    assert!(commits >= 10.0, "each put was a commit of its own: {commits}");
    assert_eq!(told(label("etcd_disk_wal_fsync_duration_seconds_count", leader)), commits);
    let bucket = format!("quorate_store_commit_duration_seconds_bucket{{node=\"{leader}\",le=\"10\"}}");
    assert!(told(bucket) >= 1.0, "a histogram, not a summary");
    let above = |series: String, bound: f64| {
        let value = seen.get(&series).copied().unwrap_or_default();
        assert!(value > bound, "{series} is {value} in {seen:#?}");
    };
    // The ten puts, and what nodes have to say themselves.
    for name in ["proposals_total", "proposal_duration_seconds_count", "commit_duration_seconds_count"] {
        above(label(&format!("quorate_{name}"), leader), 9.0);
    }
    if cfg!(target_os = "linux") {
        above("process_resident_memory_bytes".into(), 1e6);
        above("process_open_fds".into(), 5.0);
        above("process_start_time_seconds".into(), 1e9);
    }
    above(format!("quorate_build_info{{version=\"{}\"}}", env!("CARGO_PKG_VERSION")), 0.0);

    // Whatever is shown has a name that is known, and a node that was stopped can be started again: its port is free.
    let known: BTreeSet<&str> =
        all().map(|metric| metric.name).chain(etcd::ALL.iter().map(|alias| alias.name)).collect();
    for series in seen.keys() {
        let name = series.split('{').next().unwrap();
        assert!(known.contains(base(name)), "{name} is not listed");
    }
    let node = &mut cluster.nodes[0];
    node.stop("TERM");
    node.start();
    until("it serves metrics again", Duration::from_secs(30), async || {
        TcpStream::connect(("127.0.0.1", cluster.nodes[0].port + 2)).is_ok()
    })
    .await;
}

/// The one series in etcd's stock alerts and dashboard that has no meaning here.
const NOT_EXPORTED: &str = "etcd_disk_backend_commit_duration_seconds";

#[tokio::test]
async fn the_series_of_etcds_stock_alerts_and_dashboard_are_exported() {
    let mut cluster = start(3, "").await;
    let leader = cluster.wait_for_leader().await;
    let follower = leader % 3 + 1;
    let port = cluster.node(leader).port + 2;
    let put = PutRequest { key: "a".into(), value: vec![0; 50_000].into(), ..PutRequest::default() };
    let mut kv = cluster.node(leader).kv();
    kv.put(put).await.unwrap();
    kv.range(RangeRequest { key: "a".into(), ..RangeRequest::default() }).await.unwrap();

    let of_node = |name: &str| format!("{name}{{node=\"{leader}\"}}");
    let to_follower = |name: &str| format!("{name}{{To=\"{follower}\"}}");
    let failures = to_follower("etcd_network_peer_sent_failures_total");
    let watch = r#"{grpc_type="bidi_stream",grpc_service="etcdserverpb.Watch",grpc_method="Watch""#;
    // Alerts divide the sizes and the quota, so their labels must be the same.
    let least = [
        (of_node("etcd_server_quota_backend_bytes"), 2_147_483_648.0),
        (of_node("etcd_mvcc_db_total_size_in_bytes"), 50_000.0),
        (of_node("etcd_mvcc_db_total_size_in_use_in_bytes"), 50_000.0),
        (of_node("etcd_server_leader_changes_seen_total"), 1.0),
        ("etcd_network_client_grpc_received_bytes_total".to_owned(), 50_000.0),
        ("etcd_network_client_grpc_sent_bytes_total".to_owned(), 50_000.0),
        (format!("etcd_network_peer_round_trip_time_seconds_bucket{{To=\"{follower}\",le=\"10\"}}"), 1.0),
        (failures.clone(), 0.0),
        (format!("grpc_server_started_total{watch}}}"), 0.0),
        (format!("grpc_server_handled_total{watch},grpc_code=\"OK\"}}"), 0.0),
    ];
    let mut seen = BTreeMap::new();
    for (series, least) in least {
        until(&format!("{series} is at least {least}"), Duration::from_secs(30), async || {
            seen = scrape(port);
            seen.get(&series).is_some_and(|value| *value >= least)
        })
        .await;
    }
    for name in ["etcd_server_proposals_failed_total", "etcd_network_peer_received_bytes_total"] {
        assert!(seen.keys().any(|series| series.starts_with(name)), "{name}");
    }

    // etcdMembersDown needs failures to continue for as long as a member is down.
    cluster.node(follower).kill();
    let total = |cluster: &Cluster| -> f64 {
        let others = cluster.nodes.iter().filter(|node| node.id != follower);
        others.filter_map(|node| scrape(node.port + 2).get(&failures).copied()).sum()
    };
    for _ in 0..2 {
        let before = total(&cluster);
        until("send failures are counted", Duration::from_secs(30), async || total(&cluster) > before).await;
    }
}

#[tokio::test]
async fn a_port_in_use_is_refused_in_one_line() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let dir = tempfile::tempdir().unwrap();
    let output = crate::common::quorate()
        .args(["serve", "--data"])
        .arg(dir.path().join("store"))
        .args(["--listen-client", "127.0.0.1:0", "--metrics", &format!("127.0.0.1:{port}")])
        .output()
        .unwrap();
    assert_exit(&output, 1, &format!("error: can't serve metrics on TCP 127.0.0.1:{port}: "));
    assert!(!dir.path().join("store").exists(), "nothing was made");
}

/// The name of a metric, without what Prometheus adds for a histogram.
fn base(name: &str) -> &str {
    let suffixes = ["_bucket", "_sum", "_count"];
    suffixes.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name)
}

/// How the page shows a metric.
fn row(metric: &Metric) -> String {
    let kind = match metric.kind {
        Kind::Counter => "counter",
        Kind::Gauge => "gauge",
        Kind::Histogram => "histogram",
    };
    let unit = match metric.unit {
        Unit::Seconds => "seconds",
        Unit::Bytes => "bytes",
        _ => "",
    };
    let labels = metric.labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(", ");
    format!("| `{}` | {kind} | {unit} | {labels} | {} |", metric.name, metric.help)
}

fn alias_row(alias: &etcd::Alias) -> String {
    let only = alias.only.map_or_else(String::new, |(label, value)| format!("{{{label}=\"{value}\"}}"));
    let label =
        alias.label.map_or_else(String::new, |(ours, theirs)| format!(", `{ours}` is `{theirs}` there"));
    format!("| `{}` | `{}{only}`{label} |", alias.name, alias.of.name)
}

#[test]
fn metrics_page_lists_exactly_the_exported_metrics() {
    let page = fs::read_to_string(docs().join("metrics.md")).unwrap();
    let shown: BTreeSet<String> =
        page.lines().filter(|line| line.starts_with("| `")).map(str::to_owned).collect();
    let expected: BTreeSet<String> = all().map(row).chain(etcd::ALL.iter().map(alias_row)).collect();
    let missing: Vec<_> = expected.difference(&shown).collect();
    let strange: Vec<_> = shown.difference(&expected).collect();
    assert!(
        missing.is_empty() && strange.is_empty(),
        "docs/metrics.md lacks\n{}\nand has, which is nowhere else,\n{}",
        join(&missing),
        join(&strange),
    );
    // And so do the alerts, which are no rows.
    for name in words(&page).into_iter().filter(|name| name != NOT_EXPORTED) {
        assert!(is_known(&name), "docs/metrics.md speaks of {name}, which there is not");
    }
}

fn join(lines: &[&String]) -> String {
    lines.iter().map(|line| line.as_str()).collect::<Vec<_>>().join("\n")
}

/// Whatever looks like the name of one of our metrics.
fn words(text: &str) -> BTreeSet<String> {
    text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
        .filter(|word| {
            ["quorate_", "grpc_server_", "process_", "etcd_"].iter().any(|prefix| word.starts_with(prefix))
        })
        .map(str::to_owned)
        .collect()
}

fn is_known(name: &str) -> bool {
    let metric = all().find(|metric| metric.name == name || metric.name == base(name));
    let histogram = metric.is_some_and(|metric| metric.kind == Kind::Histogram);
    match metric {
        // A name with a suffix is a histogram's.
        Some(metric) => metric.name == name || histogram,
        None => etcd::ALL.iter().any(|alias| alias.name == base(name)),
    }
}

#[test]
fn the_dashboard_queries_only_known_metrics() {
    let text = fs::read_to_string(docs().join("grafana/quorate.json")).unwrap();
    let dashboard: Value = serde_json::from_str(&text).unwrap();
    let variables: BTreeSet<&str> = dashboard["templating"]["list"]
        .as_array()
        .unwrap()
        .iter()
        .map(|variable| variable["name"].as_str().unwrap())
        .collect();
    assert!(variables.contains("datasource") && variables.contains("node"), "{variables:?}");

    let labels: BTreeSet<&str> = all()
        .flat_map(|metric| metric.labels.iter().copied())
        .chain(["le", "instance", "job", "group"])
        .collect();
    let mut ids = BTreeSet::new();
    let mut expressions = 0;
    for panel in dashboard["panels"].as_array().unwrap() {
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "two panels have one id: {panel}");
        let targets = panel["targets"].as_array().map(Vec::as_slice).unwrap_or_default();
        assert_eq!(targets.is_empty(), panel["type"] == "row", "{panel}");
        for target in targets {
            let expression = target["expr"].as_str().unwrap();
            expressions += 1;
            let names = words(expression);
            assert!(!names.is_empty(), "{expression}");
            for name in names.iter().filter(|name| !labels.contains(name.as_str())) {
                assert!(is_known(name), "{name} in {expression}");
            }
            for label in labels_in(expression) {
                assert!(labels.contains(label.as_str()), "{label} in {expression}");
            }
            assert_eq!(panel["datasource"]["uid"], "${datasource}", "{panel}");
        }
    }
    assert!(expressions > 20, "{expressions}");
}

/// The labels that an expression chooses by, or sums over.
fn labels_in(expression: &str) -> BTreeSet<String> {
    let mut labels = BTreeSet::new();
    for part in expression.split("by (").skip(1) {
        let list = part.split(')').next().unwrap();
        labels.extend(list.split(',').map(|label| label.trim().to_owned()));
    }
    for part in expression.split('{').skip(1) {
        let matchers = part.split('}').next().unwrap();
        labels.extend(
            matchers.split(',').map(|matcher| matcher.split(['=', '!']).next().unwrap().trim().to_owned()),
        );
    }
    labels
}
