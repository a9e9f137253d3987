//! Importing etcd's data, `etcdctl snapshot save`, and the way back, against the `etcd` on `PATH`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::{Duration, SystemTime},
};

use quorate_coord::pb::{
    etcdserverpb::{
        LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest,
        WatchRequest, kv_client::KvClient, lease_client::LeaseClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    mvccpb::{Event, KeyValue},
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_stream::StreamExt as _;

use crate::{
    common::{CLUSTER, Cluster, Process, channel, free_ports, is_installed, quorate, status, until},
    program::{assert_exit, ok, output_of},
};

const LIMIT: Duration = Duration::from_secs(60);

/// A single etcd member.
struct Etcd {
    process: Process,
    port: u16,
    dir: TempDir,
}

impl Etcd {
    async fn start() -> Option<Self> {
        if !is_installed("etcd") || !is_installed("etcdctl") {
            return None;
        }
        let (dir, port) = (tempfile::tempdir().unwrap(), free_ports(1));
        Some(Self { process: Self::run(&dir.path().join("etcd"), port).await, port, dir })
    }

    async fn run(data: &Path, port: u16) -> Process {
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let mut command = Command::new("etcd");
        command.arg("--data-dir").arg(data).args(["--listen-peer-urls", &url(port + 1)]);
        command.args(["--listen-client-urls", &url(port), "--advertise-client-urls", &url(port)]);
        command.args(["--bcrypt-cost=4", "--heartbeat-interval=20", "--election-timeout=200"]);
        // With this, a killed member's database is certain to lack the last put.
        command.arg("--backend-batch-interval=1h");
        let process = Process::spawn(command, data.parent().unwrap(), "etcd");
        until("etcd leads", LIMIT, async || status(port).await.is_some_and(|it| it.leader != 0)).await;
        process
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("etcd")
    }

    fn stop(&mut self, name: &str) {
        self.process.signal(name);
        self.process.wait();
    }

    /// Runs `etcdctl` commands, separated by semicolons.
    fn run_all(&self, commands: &str) {
        for command in commands.split(';') {
            output_of(etcdctl(self.port, command));
        }
    }

    fn snapshot(&self, flags: &str) -> PathBuf {
        let file = self.dir.path().join("etcd.db");
        output_of(etcdctl(self.port, &format!("{flags} snapshot save")).arg(&file));
        file
    }

    /// Writes overwritten, deleted, recreated, leased and large keys, with a compaction among them.
    async fn fill(&self) {
        for id in [1, 2, 3] {
            let grant = LeaseGrantRequest { id, ttl: 1000 * id };
            LeaseClient::new(channel(self.port)).lease_grant(grant).await.unwrap();
        }
        for n in 0..40 {
            put(self.port, &format!("key/{:02}", n % 25), &format!("value {n}").repeat(n * n), 0).await;
        }
        self.run_all("del key/03; del --prefix key/1; put key/03 again; compact 30");
        for (key, lease) in [("lease/a", 1), ("lease/b", 1), ("lease/moved", 1), ("lease/gone", 3)] {
            put(self.port, key, "", lease).await;
        }
        put(self.port, "lease/moved", "", 2).await;
        self.run_all("lease revoke 3");
    }
}

fn etcdctl(port: u16, args: &str) -> Command {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").arg(format!("--endpoints=127.0.0.1:{port}"));
    command.args(["--dial-timeout=60s", "--command-timeout=60s"]).args(args.split_whitespace());
    command
}

fn restore(source: &Path, flag: &str, path: &Path) -> Output {
    quorate().arg("restore").arg(source).arg(flag).arg(path).output().unwrap()
}

fn inspect(path: &Path) -> Output {
    quorate().args(["inspect", "--json"]).arg(path).output().unwrap()
}

fn summary(path: &Path) -> Value {
    serde_json::from_str(&ok(inspect(path))).unwrap()
}

/// Restores every node of a new cluster from `source`, and starts them.
async fn serve(source: &Path, nodes: u16) -> Cluster {
    let mut cluster = Cluster::manual_as(CLUSTER + 1, nodes);
    for node in &mut cluster.nodes {
        ok(restore(source, "--config", &node.config()));
        node.bootstrap = false;
        node.start();
    }
    for node in &cluster.nodes {
        // With authentication enabled, being asked for a user shows that the node serves.
        let serves = async || range(node.port, 0).await.err().is_none_or(|why| why.contains("user name"));
        until("the node serves", LIMIT, serves).await;
    }
    cluster
}

async fn put(port: u16, key: &str, value: &str, lease: i64) -> i64 {
    let put = PutRequest::new(key, value).lease(lease);
    KvClient::new(channel(port)).put(put).await.unwrap().into_inner().header.unwrap().revision
}

/// Returns the current revision, and all keys at `revision`.
async fn range(port: u16, revision: i64) -> Result<(i64, Vec<KeyValue>), String> {
    let range = RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
    let found = KvClient::new(channel(port)).range(range).await.map_err(|it| it.message().to_owned())?;
    Ok((found.get_ref().header.unwrap().revision, found.into_inner().kvs))
}

async fn events(port: u16, start_revision: i64, last: i64) -> Vec<Event> {
    let create = WatchCreateRequest { start_revision, prev_kv: true, ..WatchCreateRequest::all() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut stream = WatchClient::new(channel(port)).watch(requests).await.unwrap().into_inner();
    let mut events: Vec<Event> = Vec::new();
    while events.last().is_none_or(|event| event.kv.as_ref().unwrap().mod_revision < last) {
        events.extend(tokio::time::timeout(LIMIT, stream.message()).await.unwrap().unwrap().unwrap().events);
    }
    events
}

#[tokio::test]
async fn an_imported_snapshot_answers_as_etcd_does_and_an_empty_node_joins_it() {
    let Some(etcd) = Etcd::start().await else { return };
    etcd.fill().await;
    let mut cluster = serve(&etcd.snapshot(""), 1).await;
    let port = cluster.nodes[0].port;
    let (last, current) = range(etcd.port, 0).await.unwrap();
    assert!(range(port, 29).await.unwrap_err().contains("compacted"));
    for revision in 29..=last + 1 {
        assert_eq!(range(port, revision).await, range(etcd.port, revision).await, "at {revision}");
    }
    assert_eq!(events(port, 31, last).await, events(etcd.port, 31, last).await);
    for id in [1, 2, 3] {
        let lease = async |port| {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let found = LeaseClient::new(channel(port)).lease_time_to_live(request).await;
            let mut found = found.unwrap().into_inner();
            found.keys.sort();
            (found.granted_ttl, found.ttl > found.granted_ttl - 500 && found.ttl > 0, found.keys)
        };
        assert_eq!(lease(port).await, lease(etcd.port).await, "lease {id}");
    }

    let joiner = free_ports(1);
    output_of(etcdctl(port, &format!("member add n2 --peer-urls=http://127.0.0.1:{}", joiner + 1)));
    cluster.prepare(2, joiner);
    cluster.node(2).start_with(&["--join"]);
    let expected = Ok((last, current));
    until("the new node has the data", LIMIT, async || range(joiner, 0).await == expected).await;
    for port in [port, etcd.port] {
        output_of(etcdctl(port, "lease revoke 1"));
        assert_eq!(put(port, "key/03", "after", 0).await, last + 2);
    }
    assert_eq!(range(joiner, 0).await, range(etcd.port, 0).await);
}

#[tokio::test]
async fn users_roles_and_passwords_carry_over_to_several_nodes() {
    let Some(etcd) = Etcd::start().await else { return };
    etcd.run_all(
        "put app/a 1; put other 2; user add root:secret; user grant-role root root; user add ada:pw; \
         user add robot --no-password; role add app; role add unused; user grant-role ada app; \
         role grant-permission app --prefix read app/; role grant-permission app write app/a; auth enable",
    );
    let file = etcd.snapshot("--user=root:secret");
    let found = summary(&file);
    assert_eq!(
        [&found["users"], &found["roles"], &found["auth_enabled"]],
        [&json!(3), &json!(2), &json!(true)]
    );
    let cluster = serve(&file, 3).await;
    for (args, allowed) in [
        ("--user=root:secret user list", true),
        ("--user=root:secret user get ada", true),
        ("--user=root:secret role list", true),
        ("--user=root:secret role get app", true),
        ("--user=ada:pw get --prefix app/", true),
        ("--user=ada:pw put app/a 3", true),
        ("--user=ada:pw put app/b 3", false),
        ("--user=ada:pw get other", false),
        ("--user=ada:wrong get app/a", false),
        ("--user=robot:any get app/a", false),
        ("get app/a", false),
    ] {
        let [ours, theirs] = [cluster.nodes[2].port, etcd.port].map(|at| etcdctl(at, args).output().unwrap());
        assert_eq!([ours.status.success(), theirs.status.success()], [allowed; 2], "{args}: {ours:?}");
        assert_eq!(ours.stdout, theirs.stdout, "{args}");
    }

    // Several nodes get the same state. A single node's token key is random.
    let digest = |data: &Path| summary(data)["groups"][0]["state"]["digest"].as_str().unwrap().to_owned();
    let again = Cluster::manual(2);
    let mut digests = Vec::new();
    for node in &again.nodes {
        ok(restore(&file, "--config", &node.config()));
        ok(restore(&file, "--data", &node.dir.join("alone")));
        digests.push([digest(&node.data()), digest(&node.dir.join("alone"))]);
    }
    assert!(digests[0][0] == digests[1][0] && digests[0][1] != digests[1][1], "{digests:?}");
}

#[tokio::test]
async fn a_guessable_token_key_is_never_used() {
    let Some(mut etcd) = Etcd::start().await else { return };
    etcd.run_all("user add root --no-password; user grant-role root root; auth enable");
    etcd.stop("TERM");
    let cluster = Cluster::manual(3);
    assert_exit(&restore(&etcd.data(), "--config", &cluster.nodes[0].config()), 1, "no user has a password");
    // Single nodes each get a random key, and still recognize each other as imports of the same data.
    let origins = [0, 1].map(|node| {
        let data = cluster.nodes[node].data();
        ok(restore(&etcd.data(), "--data", &data));
        let identity = quorate_storage_redb::RedbStore::identity_in(&data).unwrap().unwrap();
        quorate_core::Store::origin(&quorate_storage_redb::RedbStore::open(&data, identity).unwrap()).unwrap()
    });
    assert_eq!(origins[0], origins[1]);
}

/// Returns the size and modification time of every file in a member's directory.
fn listing(data: &Path) -> Vec<(PathBuf, u64, SystemTime)> {
    let dirs = ["", "member", "member/snap", "member/wal"].map(|dir| fs::read_dir(data.join(dir)).unwrap());
    let describe = |file: fs::DirEntry| {
        let metadata = file.metadata().unwrap();
        (file.path(), metadata.len(), metadata.modified().unwrap())
    };
    dirs.into_iter().flatten().map(Result::unwrap).map(describe).collect()
}

#[tokio::test]
async fn a_members_directory_is_imported_only_if_its_database_is_complete() {
    let Some(mut etcd) = Etcd::start().await else { return };
    let (data, new) = (etcd.data(), etcd.dir.path().join("new"));
    let database = data.join("member/snap/db");
    etcd.fill().await;
    assert_exit(&restore(&data, "--data", &new), 1, "in use by a running etcd");

    put(etcd.port, "only in the log", "1", 0).await;
    etcd.stop("KILL");
    for source in [&data, &data.join("member"), &database] {
        assert_exit(&restore(source, "--data", &new), 1, "its log has changes that its database lacks");
    }
    assert!(!new.exists());
    let stale = fs::read(&database).unwrap();

    // etcd 3.4 does not record any of these as applied.
    etcd.process = Etcd::run(&data, etcd.port).await;
    etcd.run_all("user add root:pw; user grant-role root root; user add ada:pw");
    let expected = range(etcd.port, 0).await.unwrap();
    etcd.run_all("del missing; lease grant 500; compact 35; auth enable");
    for denied in ["--user=ada:pw put denied 1", "--user=root:pw user add ada:again"] {
        assert!(!etcdctl(etcd.port, denied).output().unwrap().status.success());
    }
    etcd.stop("TERM");
    let before = listing(&data);
    let found = summary(&data);
    assert_eq!(
        [&found["kind"], &found["compacted"], &found["leases"]],
        [&json!("etcd"), &json!(35), &json!(3)]
    );
    let cluster = serve(&data, 1).await;
    output_of(etcdctl(cluster.nodes[0].port, "--user=root:pw auth disable"));
    assert_eq!(range(cluster.nodes[0].port, 0).await, Ok(expected));
    assert_eq!(listing(&data), before);

    fs::write(&database, stale).unwrap();
    assert_exit(&inspect(&data), 1, "its log has changes that its database lacks");
    fs::remove_dir_all(data.join("member/wal")).unwrap();
    assert_exit(&inspect(&data), 1, "member/wal");
    let copy = etcd.dir.path().join("copy");
    fs::copy(&database, &copy).unwrap();
    let output = inspect(&copy);
    assert!(output.status.success() && output.stderr.starts_with(b"warning: "), "{output:?}");
}

#[tokio::test]
async fn a_damaged_snapshot_is_refused_and_an_intact_one_needs_only_a_directory() {
    let Some(etcd) = Etcd::start().await else { return };
    etcd.fill().await;
    let file = etcd.snapshot("");
    let good = fs::read(&file).unwrap();
    let [bad, data] = ["bad", "new"].map(|name| etcd.dir.path().join(name));
    let truncated =
        [30, 4096, 8192 + 32, good.len() - 4096 - 32, good.len() - 1].map(|len| good[..len].to_vec());
    let flipped = [17, 4096 + 40, good.len() / 2, good.len() - 1].map(|at| {
        let mut bytes = good.clone();
        bytes[at] ^= 1;
        bytes
    });
    for bytes in truncated.into_iter().chain(flipped) {
        fs::write(&bad, &bytes).unwrap();
        assert_exit(&restore(&bad, "--data", &data), 1, "bad is not an intact etcd database");
        assert!(!data.exists() && fs::read(&bad).unwrap() == bytes);
    }

    let output = restore(&file, "--data", &data);
    assert!(output.stderr.is_empty(), "{output:?}");
    assert!(ok(output).contains(&format!("quorate serve --data {}\n", data.display())));
    let (store, revision) = (summary(&data), summary(&file)["revision"].as_i64().unwrap());
    assert_eq!(store["groups"][0]["membership"]["voters"], json!(["1"]));
    assert_eq!(store["groups"][0]["state"]["revision"], revision);
    fs::remove_dir_all(&data).unwrap();
    let with = |flags: &[&str]| quorate().arg("restore").arg(&file).args(flags).arg(&data).output().unwrap();
    let several = with(&["--peer=2=127.0.0.1:1", "--ca=a", "--cert=b", "--key=c", "--data"]);
    assert_eq!(several.status.code(), Some(2), "every node would get id 1: {several:?}");
    ok(with(&["--bump-revision=100", "--mark-compacted", "--data"]));
    assert_eq!(summary(&data)["groups"][0]["state"]["compacted"], revision + 100);
}

#[tokio::test]
async fn a_large_import_reports_progress() {
    let Some(etcd) = Etcd::start().await else { return };
    for n in 0..5 {
        put(etcd.port, &n.to_string(), &"v".repeat(1 << 20), 0).await;
    }
    let output = restore(&etcd.snapshot(""), "--data", &etcd.dir.path().join("new"));
    let lines = String::from_utf8(output.stderr.clone()).unwrap();
    let stages: Vec<_> = lines.lines().map(|line| line.split(':').next().unwrap()).collect();
    assert_eq!(stages, ["verifying the checksum", "reading etcd's data", "writing the store"], "{output:?}");
}

#[test]
fn no_command_creates_a_store_in_etcds_directory() {
    let cluster = Cluster::manual(1);
    let data = cluster.nodes[0].data();
    fs::create_dir_all(data.join("member")).unwrap();
    let config = cluster.nodes[0].config();
    for (args, path) in [
        (&["serve", "--supervised", "--config"][..], &config),
        (&["serve", "--supervised", "--bootstrap", "--config"], &config),
        (&["restore", "missing", "--data"], &data),
        (&["dev", "--data"], &data),
    ] {
        let output = quorate().args(args).arg(path).output().unwrap();
        assert_exit(&output, 1, &format!("`quorate restore {} --data NEW_DIR`", data.display()));
        assert_eq!(fs::read_dir(&data).unwrap().count(), 1, "{args:?}");
    }
}

#[tokio::test]
async fn an_existing_store_next_to_etcds_data_still_opens() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.stop("TERM");
    fs::create_dir(node.data().join("member")).unwrap();
    assert_eq!(summary(&node.data())["kind"], "store");
    node.start();
    cluster.wait_for_leader().await;
}

#[tokio::test]
async fn etcdctl_saves_a_restorable_snapshot_and_mirrors_keys_back_to_etcd() {
    let Some(etcd) = Etcd::start().await else { return };
    let old = Cluster::start(1).await;
    let port = old.nodes[0].port;
    put(port, "a", "1", 0).await;
    put(port, "b", &"2".repeat(100_000), 0).await;
    let [saved, backup] = ["saved", "backup"].map(|name| old.dir.path().join(name));
    output_of(etcdctl(port, "snapshot save").arg(&saved));
    assert_eq!([&summary(&saved)["kind"], &summary(&saved)["revision"]], [&json!("backup"), &json!(3)]);
    let new = serve(&saved, 1).await;
    let (restored, original) = (range(new.nodes[0].port, 0).await.unwrap(), range(port, 0).await.unwrap());
    assert!(restored.0 > original.0 && restored.1 == original.1);

    // Earlier releases read only an archive with nothing after it.
    output_of(quorate().args(["backup", "--endpoints", &old.nodes[0].endpoint()]).arg(&backup));
    quorate_storage_redb::ArchiveReader::open(&backup).unwrap().verify().unwrap();
    // Clients in other languages save the unpadded stream.
    let mut stream = fs::read(&backup).unwrap();
    stream.extend(ring::digest::digest(&ring::digest::SHA256, &stream).as_ref());
    for mut bytes in [stream, fs::read(&saved).unwrap()] {
        fs::write(&saved, &bytes).unwrap();
        ok(inspect(&saved));
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(&saved, &bytes).unwrap();
        assert_exit(&inspect(&saved), 1, "Take another backup");
    }

    let mirror = etcdctl(port, &format!("make-mirror 127.0.0.1:{}", etcd.port));
    let _mirror = Process::spawn(mirror, old.dir.path(), "mirror");
    let contents = async |port| -> Vec<_> {
        range(port, 0).await.unwrap().1.into_iter().map(|kv| (kv.key, kv.value)).collect()
    };
    until("etcd has the keys", LIMIT, async || contents(etcd.port).await == contents(port).await).await;
    put(port, "c", "3", 0).await;
    output_of(etcdctl(port, "del a"));
    until("etcd has the changes", LIMIT, async || contents(etcd.port).await == contents(port).await).await;
}
