//! `quorate serve` without ids: the same command forms, restarts, joins and replaces.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_coord::pb::etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient};
use tokio::time::{sleep, timeout};

use crate::{
    common::{Process, channel, free_ports, quorate, status, until, until_some},
    program::output_of,
    server::{LIMIT, Manager, command, get, secret, until_ok, voters},
};

/// The client ports of a cluster. Each peer port is one higher, and each metrics port two.
pub(crate) fn ports<const N: usize>() -> [u16; N] {
    let base = free_ports(N as u16);
    std::array::from_fn(|n| base + 10 * n as u16)
}

/// Starts the node whose client port is `port`, with its data in a directory named after it.
pub(crate) fn node(dir: &Path, port: u16, all: &[u16], variables: &str, flags: &str) -> Process {
    let peers: Vec<String> = all.iter().map(|port| format!("127.0.0.1:{}", port + 1)).collect();
    let line = format!(
        "{variables} serve --data {port} --name n{port} --advertise 127.0.0.1:{} --peers {} --listen-peer 127.0.0.1:{0} \
         --listen-client 127.0.0.1:{port} --election-timeout 400 {flags}",
        port + 1,
        peers.join(",")
    );
    Process::start(dir, &port.to_string(), &line)
}

pub(crate) async fn put(port: u16, key: &str) {
    let put = PutRequest { key: key.to_owned().into(), ..PutRequest::default() };
    until("a put succeeds", LIMIT, async || KvClient::new(channel(port)).put(put.clone()).await.is_ok())
        .await;
}

pub(crate) async fn keys(port: u16) -> BTreeSet<Bytes> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let read = async || KvClient::new(channel(port)).range(all.clone()).await.ok();
    let found = until_some("a read succeeds", LIMIT, read).await.into_inner();
    found.kvs.into_iter().map(|pair| pair.key).collect()
}

/// Writes new keys through one node, and notes those that are acknowledged.
async fn load(port: u16, acknowledged: Arc<Mutex<BTreeSet<Bytes>>>) {
    let mut client = KvClient::new(channel(port));
    for n in 0.. {
        let key = Bytes::from(format!("{port}/{n}"));
        let put = client.put(PutRequest { key: key.clone(), ..PutRequest::default() });
        if matches!(timeout(Duration::from_secs(2), put).await, Ok(Ok(_))) {
            acknowledged.lock().unwrap().insert(key);
        }
        sleep(Duration::from_millis(40)).await;
    }
}

#[tokio::test]
async fn each_node_in_turn_is_wiped_and_replaces_itself_under_load() {
    let (dir, ports, variables) =
        (tempfile::tempdir().unwrap(), ports::<3>(), format!("QUORATE_SECRET={}", secret()));
    let mut nodes = ports.map(|port| node(dir.path(), port, &ports, &variables, ""));
    let mut ids: BTreeSet<u64> = voters(ports[0], 3).await.iter().map(|member| member.id).collect();
    let acknowledged = Arc::new(Mutex::new(BTreeSet::new()));
    let writers = ports.map(|port| tokio::spawn(load(port, acknowledged.clone())));
    for (node, port) in nodes.iter_mut().zip(ports) {
        let count = || acknowledged.lock().unwrap().len();
        let before = count();
        until("more writes are acknowledged", LIMIT, async || count() > before + 10).await;
        node.kill();
        fs::remove_dir_all(dir.path().join(port.to_string())).unwrap();
        let began = Instant::now();
        node.restart();
        let members = voters(port, 3).await;
        println!("three voters again after {:?}", began.elapsed());
        let own = members.iter().find(|member| member.name == format!("n{port}")).unwrap();
        assert!(ids.insert(own.id), "the wiped node reused id {}", own.id);
        assert_eq!(own.client_ur_ls, [format!("http://127.0.0.1:{port}")]);
    }
    writers.iter().for_each(tokio::task::JoinHandle::abort);
    let acknowledged = acknowledged.lock().unwrap().clone();
    for port in ports {
        assert_eq!(acknowledged.difference(&keys(port).await).next(), None, "lost on {port}");
    }
}

#[tokio::test]
async fn a_node_with_stale_data_replaces_itself_without_exiting() {
    let (dir, ports, variables) =
        (tempfile::tempdir().unwrap(), ports::<3>(), format!("QUORATE_SECRET={}", secret()));
    let variables = format!("{variables} RUST_LOG=info,quorate_runtime_tokio::host::verifier=debug");
    let mut nodes = ports.map(|port| node(dir.path(), port, &ports, &variables, ""));
    let (port, data) = (ports[2], dir.path().join(ports[2].to_string()));
    voters(port, 3).await;
    let old = status(port).await.unwrap().header.unwrap().member_id;
    nodes[2].kill();
    output_of(command(Command::new("cp"), dir.path(), &format!("-R {port} stale")));
    let admitted = |node: &Process| node.log().matches(&format!("admitted node {old}")).count();
    let before = admitted(&nodes[0]);
    nodes[2].restart();
    put(port, "late").await;
    until("a peer records the new run", LIMIT, async || admitted(&nodes[0]) > before).await;
    nodes[2].kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(dir.path().join("stale"), &data).unwrap();

    nodes[2].restart();
    until("it has a new id", LIMIT, async || {
        status(port).await.is_some_and(|now| now.header.unwrap().member_id != old)
    })
    .await;
    assert!(voters(port, 3).await.iter().all(|member| member.id != old));
    assert!(keys(port).await.contains(&b"late"[..]));
    let metrics = get(port, "/metrics");
    assert!(
        metrics.contains("etcd_server_has_leader") && !metrics.contains(&format!("node=\"{old}\"")),
        "{metrics}"
    );
}

#[tokio::test]
async fn a_single_node_needs_only_a_directory() {
    let (dir, [port]) = (tempfile::tempdir().unwrap(), ports());
    let manager = Manager::new(dir.path());
    let line = format!("NOTIFY_SOCKET=notify serve --data d --listen-client 127.0.0.1:{port} --backup-dir b");
    let mut server = Process::start(dir.path(), "node", &line);
    assert_eq!(manager.next_state(), "READY=1");
    assert!(get(port, "/metrics").contains("quorate_build_info"));
    put(port, "a").await;
    server.logged("wrote a scheduled backup").await;
    server.stop().await;
    assert_eq!(manager.next_state(), "STOPPING=1");
    let log = server.log();
    assert!(!log.contains("not authenticated") && !log.contains("protected mode"), "{log}");
    server.restart();
    assert_eq!(keys(port).await, [Bytes::from("a")].into());
}

#[tokio::test]
async fn a_wrong_secret_is_reported_and_can_be_corrected_in_its_file() {
    let (dir, ports, [right, wrong]) = (tempfile::tempdir().unwrap(), ports::<2>(), [secret(), secret()]);
    let [first, second] = ["first", "second"].map(|name| dir.path().join(name));
    let flags = format!("--secret-file second --listen-metrics-urls http://127.0.0.1:{}", ports[1] + 2);
    fs::write(&second, "hunter2").unwrap();
    let mut late = node(dir.path(), ports[1], &ports, "", &flags);
    assert_eq!(late.exit_code().await, Some(1));
    assert!(late.log().contains("second: the secret has 7 characters") && !late.log().contains("hunter2"));

    fs::write(&first, &right).unwrap();
    fs::write(&second, &wrong).unwrap();
    let early = node(dir.path(), ports[0], &ports, "", "--secret-file first");
    late.restart();
    late.logged("the secret differs").await;
    until_ok(ports[1] + 2, "/livez").await;
    assert!(get(ports[1] + 2, "/readyz").starts_with("HTTP/1.1 503 "));
    assert_eq!(get(ports[1], "/livez"), "", "clients must try another node");
    fs::write(&second, format!("\u{feff}{right}\r\n")).unwrap();
    late.signal("HUP");
    voters(ports[1], 2).await;
    until_ok(ports[1] + 2, "/readyz").await;

    // A running node learns a second secret, and then admits a peer that has only that one.
    fs::write(&first, format!("{wrong}\n{right}\n")).unwrap();
    early.signal("HUP");
    early.logged("secret reloaded").await;
    late.kill();
    fs::write(&second, &wrong).unwrap();
    late.restart();
    put(ports[1], "a").await;
    for log in [early.log(), late.log()] {
        assert!(!log.contains(&right) && !log.contains(&wrong));
    }
}

#[tokio::test]
async fn a_restored_directory_starts_in_every_mode_and_grows() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::<2>());
    let run = |line: &str| output_of(command(quorate(), dir.path(), line));
    let (port, cluster) = (ports[0], "--cluster 00c0ffee00c0ffee");
    let listen = format!("--listen-client 127.0.0.1:{port}");
    let source = Process::start(dir.path(), "source", &format!("serve --data source {listen}"));
    put(port, "a").await;
    run(&format!("backup saved --endpoints 127.0.0.1:{port}"));
    drop(source);
    run(&format!("restore saved --data {port} {cluster}"));
    for line in [
        format!("serve --data {port} {listen}"),
        format!("serve --data {port} {listen} --id 1 {cluster}"),
        format!(
            "etcd --initial-cluster-state existing --data-dir {port} --listen-client-urls http://127.0.0.1:{port}"
        ),
    ] {
        let _server = Process::start(dir.path(), "restored", &line);
        assert_eq!(keys(port).await, [Bytes::from("a")].into(), "{line}");
    }
    let variables = format!("QUORATE_SECRET={}", secret());
    let _nodes = ports.map(|port| node(dir.path(), port, &ports, &variables, ""));
    voters(ports[1], 2).await;
    assert_eq!(keys(ports[1]).await, [Bytes::from("a")].into());
}
