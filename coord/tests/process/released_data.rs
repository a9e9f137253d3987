//! Data directories and backups written by released binaries open with all their contents.
//!
//! `../fixtures/generate` wrote them. Everything named `snapshot` is in the store's snapshot, and everything
//! named `log` is in the entries after it.

mod clusters;
mod defaults;

use std::{collections::BTreeMap, fs, path::Path, process::Command, time::Duration};

use quorate_coord::{
    client::{
        Client, Error, Get, KeyValue, Options,
        messaging::{Delivery, Entry, EntryId, Message, Queue, Receive},
    },
    pb::etcdserverpb::{AuthUserListRequest, LeaseTimeToLiveRequest, MemberListRequest},
};
use serde_json::Value;

use crate::{
    common::{CLUSTER, Cluster, Process, free_ports, quorate},
    program::output_of,
    server::command,
    sqs::signed_request_error,
};

// The archives are named after the releases' commits.

/// Its server was configured by hand, and had no queues or streams.
const V0_1_0: &str = "2a930b5";
/// From this release on, the server is started with `--advertise` and `--peers`.
const V0_1_1: &str = "e683e6d6";
/// It added size limits and the expiry of streams.
const V0_1_2: &str = "a63b787e";
/// It added standbys and archives.
const V0_1_3: &str = "0562dcce";

const PARTS: [&str; 2] = ["log", "snapshot"];
const HOUR: Duration = Duration::from_secs(3600);
const COMPACTED: i64 = 3;

/// The key, value and lease written at each revision from 2 on. `None` is a deletion.
const HISTORY: [(&str, Option<&str>, i64); 12] = [
    ("compacted", Some("first"), 0),
    ("compacted", Some("second"), 0),
    ("snapshot/key", Some("first"), 0),
    ("snapshot/key", Some("second"), 0),
    ("snapshot/deleted", Some("gone"), 0),
    ("snapshot/deleted", None, 0),
    ("snapshot/leased", Some("held"), 1),
    ("log/key", Some("first"), 0),
    ("log/key", Some("second"), 0),
    ("log/deleted", Some("gone"), 0),
    ("log/deleted", None, 0),
    ("log/leased", Some("held"), 2),
];

#[tokio::test]
async fn the_directory_of_a_stopped_node_opens() {
    check_directory("stopped").await;
}

#[tokio::test]
async fn the_directory_of_a_killed_node_opens() {
    check_directory("killed").await;
}

#[tokio::test]
async fn the_backup_restores() {
    let cluster = Cluster::manual_as(CLUSTER + 1, 1);
    extract(V0_1_0, cluster.dir.path());
    let backup = cluster.dir.path().join("backup");
    let config = cluster.nodes[0].config();
    output_of(quorate().arg("restore").arg(backup).arg("--config").arg(config));
    check(cluster, true).await;
}

#[tokio::test]
async fn the_directory_of_a_stopped_one_command_node_opens() {
    check_one_command(V0_1_1, "stopped").await;
    check_one_command(V0_1_2, "stopped").await;
    check_one_command(V0_1_3, "stopped").await;
}

#[tokio::test]
async fn the_directory_of_a_killed_one_command_node_opens() {
    check_one_command(V0_1_1, "killed").await;
    check_one_command(V0_1_2, "killed").await;
    check_one_command(V0_1_3, "killed").await;
}

#[tokio::test]
async fn the_backup_of_a_one_command_node_restores() {
    check_one_command(V0_1_1, "restored").await;
    check_one_command(V0_1_2, "restored").await;
    check_one_command(V0_1_3, "restored").await;
}

fn extract(release: &str, dir: &Path) {
    let archive = format!("{}/tests/fixtures/{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    output_of(Command::new("tar").args(["-xzof", &archive]).current_dir(dir));
}

async fn check_directory(name: &str) {
    let cluster = Cluster::manual(1);
    extract(V0_1_0, cluster.dir.path());
    fs::rename(cluster.dir.path().join(name), cluster.nodes[0].data()).unwrap();
    check(cluster, false).await;
}

/// Checks the contents twice, because the first start may convert the store.
async fn check(mut cluster: Cluster, is_restored: bool) {
    let node = &mut cluster.nodes[0];
    node.bootstrap = false;
    for start in 1..=2 {
        node.start();
        check_keys_and_users(&node.endpoint(), start, is_restored).await;
        node.kill();
    }
}

/// Like [`check`], for the directory `data` of 0.1.1 or newer, or for its backup if that is `restored`.
async fn check_one_command(release: &str, data: &str) {
    println!("opening {data} of {release}");
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    extract(release, dir);
    let is_restored = data == "restored";
    if is_restored {
        output_of(command(quorate(), dir, "restore backup --data restored"));
    }
    let port = free_ports(1);
    let endpoint = format!("127.0.0.1:{port}");
    let peer = format!("127.0.0.1:{}", port + 1);
    let sqs_port = port + 2;
    let line = format!(
        "serve --data {data} --advertise {peer} --peers {peer} --secret-file printed/secret \
         --listen-client {endpoint} --listen-sqs 127.0.0.1:{sqs_port}"
    );
    for start in 1..=2 {
        let mut server = Process::start(dir, "node", &line);
        check_keys_and_users(&endpoint, start, is_restored).await;
        let root = log_in(&endpoint, "root");
        check_identity(&root, dir, is_restored).await;
        check_names(&root).await;
        for part in PARTS {
            check_queues(&root, dir, part, start).await;
            check_stream(&root, part).await;
            check_access_key(&root, dir, part, sqs_port).await;
            if release != V0_1_1 {
                check_limits(&root, part).await;
            }
            if start == 2 {
                check_hidden_contents(&root, dir, part).await;
            }
        }
        server.kill();
    }
}

/// Returns the output of a command that the generator ran.
fn printed(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join("printed").join(name)).unwrap().trim_end().to_owned()
}

fn printed_field(dir: &Path, name: &str, pointer: &str) -> String {
    let output: Value = serde_json::from_str(&printed(dir, name)).unwrap();
    output.pointer(pointer).and_then(Value::as_str).unwrap().to_owned()
}

fn log_in(endpoint: &str, user: &str) -> Client {
    let options = Options::new().timeout(Duration::from_secs(60)).user(user, format!("{user}-password"));
    options.connect_lazy([endpoint]).unwrap()
}

/// Checks what every release wrote, and writes one key. `start` counts from 1.
async fn check_keys_and_users(endpoint: &str, start: u32, is_restored: bool) {
    let root = log_in(endpoint, "root");
    check_history(&root).await;
    check_leases(&root).await;
    check_users(endpoint, &root).await;
    let last_released_revision = 1 + HISTORY.len() as i64;
    let revision = root.put("new", "value").await.unwrap();
    if is_restored {
        check_jump(&root, last_released_revision, revision).await;
    } else {
        assert_eq!(revision, last_released_revision + i64::from(start));
    }
}

/// Checks that a restored state has ended at the revision `last`.
async fn check_jump(root: &Client, last: i64, current: i64) {
    assert!(current > crate::backup::FLOOR);
    root.run(Get::all().revision(last)).await.unwrap();
    let lost = root.run(Get::all().revision(last + 1)).await;
    assert!(matches!(lost, Err(Error::Compacted { .. })), "{lost:?}");
}

async fn check_history(root: &Client) {
    let mut expected = BTreeMap::new();
    for (revision, (key, value, lease)) in (2..).zip(HISTORY) {
        if let Some(value) = value {
            let created = KeyValue { key: key.into(), create_revision: revision, ..KeyValue::default() };
            let kv = expected.entry(key).or_insert(created);
            (kv.value, kv.lease, kv.mod_revision) = (value.into(), lease, revision);
            kv.version += 1;
        } else {
            expected.remove(key);
        }
        let found = root.run(Get::all().revision(revision)).await;
        if revision < COMPACTED {
            assert!(matches!(found, Err(Error::Compacted { .. })), "{found:?}");
        } else {
            assert_eq!(found.unwrap().kvs, Vec::from_iter(expected.values().cloned()), "revision {revision}");
        }
    }
}

async fn check_leases(root: &Client) {
    for (id, key) in [(1, "snapshot/leased"), (2, "log/leased")] {
        let lease = root.run(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap();
        assert_eq!(lease.keys, [key]);
        assert!(lease.granted_ttl == 1_000_000_000 && lease.ttl > 0, "{lease:?}");
    }
}

async fn check_users(endpoint: &str, root: &Client) {
    assert_eq!(root.run(AuthUserListRequest {}).await.unwrap().users, ["log", "root", "snapshot"]);
    for name in PARTS {
        let (user, key) = (log_in(endpoint, name), format!("{name}/key"));
        assert_eq!(user.get(&*key).await.unwrap().unwrap().value, "second");
        for error in [user.put(key, "third").await.unwrap_err(), user.get("compacted").await.unwrap_err()] {
            assert!(error.is_permission_denied(), "{error}");
        }
    }
}

/// A node keeps its ids. A restored backup founds a new cluster.
async fn check_identity(root: &Client, dir: &Path, is_restored: bool) {
    let list = root.run(MemberListRequest { linearizable: true }).await.unwrap();
    let members: Vec<_> = list.members.iter().map(|member| (member.id, member.is_learner)).collect();
    assert_eq!(members, [(1, false)]);
    let cluster = format!("{:016x}", list.header.unwrap().cluster_id);
    let is_new = cluster != printed_field(dir, "members", "/header/cluster_id");
    assert_eq!(is_new, is_restored, "cluster {cluster}");
}

async fn check_names(root: &Client) {
    let queues: Vec<_> = root.queues("").await.unwrap().into_iter().map(|queue| queue.name).collect();
    let expected = PARTS.map(|part| ["-dead", "-jobs", ".fifo"].map(|suffix| format!("{part}{suffix}")));
    assert_eq!(queues, expected.concat());
    let streams: Vec<_> = root.streams("").await.unwrap().into_iter().map(|stream| stream.name).collect();
    assert_eq!(streams, PARTS);
}

async fn check_queues(root: &Client, dir: &Path, part: &str, start: u32) {
    let jobs = root.queue(format!("{part}-jobs"));
    let info = jobs.info().await.unwrap();
    assert_eq!((info.ready, info.in_flight, info.delayed), (1, 1, 1));
    assert_eq!((info.visibility, info.retention), (12 * HOUR, 14 * 24 * HOUR));
    assert_eq!((info.dead_letter_queue, info.max_receives), (Some(format!("{part}-dead")), 1));
    jobs.extend(&printed_field(dir, &format!("{part}-held"), "/receipt"), HOUR).await.unwrap();

    let dead = peek(&root.queue(format!("{part}-dead"))).await;
    let dead: Vec<_> = dead.into_iter().map(|message| (message.id, message.body)).collect();
    assert_eq!(dead, [(printed(dir, &format!("{part}-dead")), "dead".into())]);

    // The release's deduplication window still drops this message.
    let fifo = root.queue(format!("{part}.fifo"));
    fifo.send(Message::new("first").group(part)).await.unwrap();
    let ordered = peek(&fifo).await.into_iter();
    let ordered: Vec<_> =
        ordered.map(|message| (message.body, message.group, message.receive_count)).collect();
    assert_eq!(ordered, ["first", "second"].map(|body| (body.into(), Some(part.to_owned()), start)));
}

/// Receives the ready messages without hiding them.
async fn peek(queue: &Queue) -> Vec<Delivery> {
    queue.receive(Receive::new().limit(10).visibility(Duration::ZERO)).await.unwrap()
}

/// Checks the messages whose reading changes the queue for good.
async fn check_hidden_contents(root: &Client, dir: &Path, part: &str) {
    let jobs = root.queue(format!("{part}-jobs"));
    let [ready] = &jobs.receive(Receive::new().limit(10)).await.unwrap()[..] else {
        panic!("expected one ready message")
    };
    assert_eq!(ready.id, printed(dir, &format!("{part}-ready")));
    assert_eq!(ready.body, "ready");
    assert_eq!(ready.attributes, [("part".to_owned(), part.to_owned().into())]);

    let held = format!("{part}-held");
    jobs.extend(&printed_field(dir, &held, "/receipt"), Duration::ZERO).await.unwrap();
    let dead = peek(&root.queue(format!("{part}-dead"))).await;
    let id = printed_field(dir, &held, "/id");
    assert!(dead.iter().any(|message| message.id == id && message.body == "held"), "{dead:?}");
}

async fn check_stream(root: &Client, part: &str) {
    let entry = |time, state: &'static str| (EntryId::new(time, 1), vec![("state".into(), state.into())]);
    let contents = |entries: Vec<Entry>| Vec::from_iter(entries.into_iter().map(|it| (it.id, it.fields)));
    let stream = root.stream(part);
    let entries = stream.range(.., 10).await.unwrap();
    assert_eq!(contents(entries), [entry(2, "acknowledged"), entry(3, "pending"), entry(4, "unread")]);
    let pending = stream.consumer("group", "consumer").pending(EntryId::ZERO, 10).await.unwrap();
    assert_eq!(contents(pending), [entry(3, "pending")]);
    let [group] = &stream.info().await.unwrap().groups[..] else { panic!("expected one group") };
    assert_eq!((group.consumers, group.pending, group.lag), (1, 1, 1));
    assert_eq!(group.last_delivered_id, EntryId::new(3, 1));
}

async fn check_limits(root: &Client, part: &str) {
    let queue = root.queue(format!("{part}-jobs")).info().await.unwrap();
    assert_eq!(queue.max_bytes, Some(1 << 20));
    let stream = root.stream(part).info().await.unwrap();
    assert_eq!(stream.max_bytes, Some(2 << 20));
    assert!(stream.expires.is_some(), "{stream:?}");
}

async fn check_access_key(root: &Client, dir: &Path, user: &str, sqs_port: u16) {
    let name = format!("{user}-access-key");
    let id = printed_field(dir, &name, "/id");
    assert_eq!(root.access_keys(user).await.unwrap(), [&*id]);
    let secret = printed_field(dir, &name, "/secret");
    assert_eq!(signed_request_error(sqs_port, &(id.clone(), secret)), "");
    assert_eq!(signed_request_error(sqs_port, &(id, "wrong".into())), "SignatureDoesNotMatch");
}
