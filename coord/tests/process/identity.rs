//! Copies, restores and missing flags never split a cluster, and health reports count only who answered.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Command};

use bytes::Bytes;
use tempfile::TempDir;

use crate::{
    common::{Process, quorate, status, until_some},
    one_command::{keys, node, ports, put},
    program::output_of,
    server::{LIMIT, Manager, command, request, secret, until_ok, voters},
};

struct Site {
    dir: TempDir,
    ports: [u16; 3],
    variables: String,
}

impl Site {
    fn new() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            ports: ports(),
            variables: format!("QUORATE_SECRET={}", secret()),
        }
    }

    fn start(&self, port: u16, peers: &[u16], flags: &str) -> Process {
        node(self.dir.path(), port, peers, &self.variables, flags)
    }

    /// Forms the cluster, and writes the key `a`.
    async fn form(&self, flags: &str) -> [Process; 3] {
        let nodes = self.ports.map(|port| self.start(port, &self.ports, flags));
        voters(self.ports[0], 3).await;
        put(self.ports[0], "a").await;
        nodes
    }

    fn data(&self, port: u16) -> PathBuf {
        self.dir.path().join(port.to_string())
    }

    /// Returns a command's exit code, and all of its output.
    fn run(&self, line: &str) -> (Option<i32>, String) {
        let output = command(quorate(), self.dir.path(), line).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    /// Writes the backup `name` of a node that has only that key.
    async fn back_up(&self, name: &str) {
        let [port] = ports();
        let line = format!("serve --data source-{name} --listen-client 127.0.0.1:{port}");
        let _source = Process::start(self.dir.path(), "source", &line);
        put(port, name).await;
        assert_eq!(self.run(&format!("backup {name} --endpoints 127.0.0.1:{port}")).0, Some(0));
    }
}

fn set(keys: &[&'static str]) -> BTreeSet<Bytes> {
    keys.iter().copied().map(Bytes::from).collect()
}

async fn id(port: u16) -> u64 {
    status(port).await.unwrap().header.unwrap().member_id
}

#[tokio::test]
async fn copies_run_apart_from_the_originals_or_are_refused() {
    let (site, lab) = (Site::new(), ports::<3>());
    let mut nodes = site.form("").await;
    let members = voters(site.ports[0], 3).await;
    for node in &mut nodes {
        node.stop().await;
    }
    for (port, copy) in site.ports.iter().zip(lab) {
        output_of(command(Command::new("cp"), site.dir.path(), &format!("-R {port} {copy}")));
    }
    nodes.iter_mut().for_each(Process::restart);
    put(site.ports[1], "original").await;

    let mut mistaken = site.start(lab[1], &site.ports, "");
    assert_eq!(mistaken.exit_code().await, Some(1));
    assert!(mistaken.log().contains("is a copy of node"));
    let _copies = lab.map(|port| site.start(port, &lab, ""));
    put(lab[1], "copy").await;
    assert_eq!(
        [keys(lab[0]).await, keys(site.ports[2]).await],
        [set(&["a", "copy"]), set(&["a", "original"])]
    );
    assert_eq!(voters(site.ports[0], 3).await, members);
}

#[tokio::test]
async fn a_backup_restored_on_every_node_gives_one_cluster_and_another_backup_waits() {
    let site = Site::new();
    tokio::join!(site.back_up("a"), site.back_up("b"));
    let restore = |backup: &str, port| {
        site.run(&format!("restore {backup} --data {port} --bump-revision 1000 --mark-compacted"))
    };
    let [first, second, third] = site.ports;
    for (backup, port) in [("a", first), ("a", second), ("b", third)] {
        assert_eq!(restore(backup, port).0, Some(0));
    }
    let _nodes = [first, second].map(|port| site.start(port, &site.ports, ""));
    voters(first, 2).await;
    let mut other = site.start(third, &site.ports, "");
    until_some("the wait", LIMIT, async || other.log().contains("which has a quorum").then_some(())).await;
    other.kill();

    fs::remove_dir_all(site.data(third)).unwrap();
    put(second, "c").await;
    assert_eq!(restore("a", third).0, Some(0));
    other.restart();
    voters(third, 3).await;
    assert_eq!(keys(third).await, set(&["a", "c"]));
}

#[tokio::test]
async fn a_node_does_not_start_empty_after_an_interrupted_restore() {
    let site = Site::new();
    site.back_up("a").await;
    for (port, leftover) in site.ports.into_iter().zip(["restore.tmp", "quorate.store.new"]) {
        fs::create_dir(site.data(port)).unwrap();
        fs::write(site.data(port).join(leftover), "partial").unwrap();
        let mut node = site.start(port, &[port], "");
        assert_eq!(node.exit_code().await, Some(1));
        assert!(node.log().contains("was interrupted"));

        assert_eq!(site.run(&format!("restore a --data {port}")).0, Some(0));
        node.restart();
        assert_eq!(keys(port).await, set(&["a"]));
    }

    for line in ["restore . --data other", "backup .", "backup new/"] {
        let (code, text) = site.run(line);
        assert!(code == Some(1) && text.contains("is a directory: name"), "{line}: {text}");
    }
}

#[tokio::test]
async fn no_command_writes_to_the_directory_of_a_waiting_node() {
    let site = Site::new();
    site.back_up("a").await;
    let ([port, other, _], manager) = (site.ports, Manager::new(site.dir.path()));
    let variables = format!("{} NOTIFY_SOCKET=notify", site.variables);
    let _waiting = node(site.dir.path(), port, &site.ports, &variables, "");
    assert!(manager.next().starts_with("EXTEND_TIMEOUT_USEC="));
    for line in [
        format!("restore a --data {port}"),
        format!(
            "serve --id 1 --cluster 00c0ffee00c0ffee --bootstrap --data {port} --listen-client 127.0.0.1:{other}"
        ),
    ] {
        let mut refused = Process::start(site.dir.path(), "refused", &line);
        assert_eq!(refused.exit_code().await, Some(1));
        assert!(refused.log().contains("in use"), "{line}");
        assert!(!site.data(port).join("quorate.store").exists());
    }
}

#[tokio::test]
async fn a_member_that_started_alone_stops_when_its_cluster_returns() {
    let site = Site::new();
    let ([first, second, third], [mut a, mut b, mut c]) = (site.ports, site.form("").await);
    [&mut a, &mut b, &mut c].into_iter().for_each(Process::kill);
    fs::remove_dir_all(site.data(third)).unwrap();
    c = site.start(third, &[third], "");
    put(third, "stray").await;

    [&mut a, &mut b].into_iter().for_each(Process::restart);
    assert_eq!(c.exit_code().await, Some(1));
    assert!(c.log().contains("has a cluster of its own"));
    put(first, "b").await;
    assert_eq!(keys(second).await, set(&["a", "b"]));
}

#[tokio::test]
async fn a_replaced_node_is_ready_once_it_votes_and_a_removed_one_stays_out() {
    let site = Site::new();
    let ([first, _, port], [_a, _b, mut old]) = (site.ports, site.form("").await);
    let (manager, variables) =
        (Manager::new(site.dir.path()), format!("{} NOTIFY_SOCKET=notify", site.variables));
    old.kill();
    fs::remove_dir_all(site.data(port)).unwrap();
    let mut new = node(site.dir.path(), port, &site.ports, &variables, "--removed-exit-code 78");
    assert_eq!(manager.next_state(), "READY=1");
    assert!(!status(port).await.unwrap().is_learner);

    let line = format!("member remove {} --endpoints 127.0.0.1:{first}", id(port).await);
    assert_eq!(site.run(&line).0, Some(0));
    assert_eq!(new.exit_code().await, Some(78));
    fs::write(site.data(port).join("quorate.store"), [7; 20_000]).unwrap();
    new.restart();
    assert_eq!(new.exit_code().await, Some(78));
    voters(first, 2).await;
}

#[tokio::test]
async fn a_storage_error_names_the_former_data() {
    let site = Site::new();
    fs::create_dir_all(site.dir.path().join("d/before-node-4")).unwrap();
    fs::create_dir(site.dir.path().join("d/quorate.node.new")).unwrap();
    let (code, text) = site.run(&format!("serve --data d --listen-client 127.0.0.1:{}", site.ports[0]));
    assert!(code == Some(1) && text.trim_end().ends_with("d/before-node-4"), "{text}");
}

#[tokio::test]
async fn health_reports_attribute_responses_by_member_id() {
    let site = Site::new();
    let [first, second, third] = site.ports;
    // On separate machines, all members advertise the same loopback URL.
    let mut nodes = site.form(&format!("--advertise-client-urls http://127.0.0.1:{first}")).await;
    let ask = |line: &str, ports: &[u16]| {
        let endpoints: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        site.run(&format!("{line} --endpoints {}", endpoints.join(",")))
    };
    // A busy disk is also a problem, so the exit code is not enough.
    let reports = async |ports: &[u16], expected: &str| {
        until_some(expected, LIMIT, async || {
            Some(ask("doctor", ports).1).filter(|text| text.contains(expected))
        })
        .await
    };
    let text = reports(&[first], "all 3 members are running").await;
    assert!(!text.contains("identical"), "{text}");
    assert!(reports(&site.ports, "3 members have identical data").await.contains("all 3 members answer"));
    assert_eq!(ask("status --cluster", &[first]).1.matches("answers here in place of").count(), 2);
    assert_eq!((ask("hash --cluster", &[first]).0, ask("hash --cluster", &site.ports).0), (Some(1), Some(0)));

    let dead = id(third).await;
    nodes[2].kill();
    reports(&[first], &format!("PROBLEM  member {dead} (n{third})")).await;
    let _other = Process::start(
        site.dir.path(),
        "other",
        &format!("serve --data other --listen-client 127.0.0.1:{third}"),
    );
    reports(&[first, second, third], "PROBLEM  the endpoints belong to different clusters").await;
}

#[tokio::test]
async fn foreign_hosts_are_refused_on_every_plaintext_listener() {
    let (dir, [port]) = (tempfile::tempdir().unwrap(), ports());
    let [sqs, metrics, monitor] = [1, 2, 3].map(|offset| port + offset);
    let line = format!(
        "serve --data d --listen-client 127.0.0.1:{port} --listen-sqs 127.0.0.1:{sqs} --metrics 127.0.0.1:{metrics} \
         --listen-metrics-urls http://127.0.0.1:{monitor} --allowed-hosts own.example"
    );
    let _server = Process::start(dir.path(), "node", &line);
    until_ok(port, "/readyz").await;
    for (host, is_foreign) in [("other.example", true), ("own.example", false), ("127.0.0.1", false)] {
        for (port, line, header, body) in [
            (port, "POST /v3/kv/put", "Accept: */*", r#"{"key":"YQ=="}"#),
            (port, "POST /etcdserverpb.KV/Put", "Content-Type: application/grpc", "\0\0\0\0\x03\x0a\x01b"),
            (port, "GET /ui/api/status", "Accept: */*", ""),
            (
                sqs,
                "POST /",
                "X-Amz-Target: AmazonSQS.ListQueues\r\nContent-Type: application/x-amz-json-1.0",
                "{}",
            ),
            (sqs, "GET /?Action=ListQueues", "Authorization: AWS4-HMAC-SHA256 none", ""),
            (port, "GET /health", "Accept: */*", ""),
            (metrics, "GET /metrics", "Accept: */*", ""),
            (monitor, "GET /metrics", "Accept: */*", ""),
        ] {
            let headers = format!("Host: {host}:{port}\r\n{header}");
            let response = request(port, line, &headers, body);
            assert_eq!(response.starts_with("HTTP/1.1 403 "), is_foreign, "{host}, {line}: {response}");
        }
        assert_eq!(keys(port).await.is_empty(), is_foreign);
    }
}
