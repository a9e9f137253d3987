//! The data of three servers that were killed under load opens whole, as do their backup and their archive.
//!
//! `../../fixtures/generate-cluster` wrote it, and recorded the load that the release itself finds in each source.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    time::Duration,
};

use quorate_coord::{
    client::{Client, Get, messaging::Receive},
    pb::etcdserverpb::MemberListRequest,
};
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use super::{
    HISTORY, PARTS, V0_1_0, V0_1_1, V0_1_2, V0_1_3, check_access_key, check_hidden_contents, check_history,
    check_leases, check_limits, check_queues, check_stream, check_users,
    defaults::{check_default_retention, check_idempotent_appends, check_sent_total, check_sqs_attributes},
    extract, log_in, printed_field,
};
use crate::{
    common::{Cluster, Process, free_ports, quorate, until_some},
    program::{json, output_of},
    server::{LIMIT, command},
};

const ROLES: [&str; 3] = ["deposed", "leader", "follower"];

/// The revisions after the part named `snapshot`, and after both parts.
const SNAPSHOT_REVISION: i64 = 8;
const POPULATED_REVISION: i64 = 1 + HISTORY.len() as i64;

/// The revision of each key of the load. Its value is the key in upper case.
type Load = BTreeMap<String, i64>;

/// Defines a module with these tests for each archive.
macro_rules! tests {
    ($($module:ident: $first:ident => $last:ident, [$($test:ident),*];)*) => {$(
        mod $module {
            tests!(@each $first, $last, each_directory_opens_alone, the_nodes_start_together, the_backup_restores $(, $test)*);
        }
    )*};
    (@each $first:ident, $last:ident, $($test:ident),*) => {$(
        #[tokio::test]
        async fn $test() {
            super::$test(&super::Fixture::extract(super::$first, super::$last)).await;
        }
    )*};
}

tests! {
    of_0_1_0: V0_1_0 => V0_1_0, [];
    of_0_1_1: V0_1_1 => V0_1_1, [];
    of_0_1_2: V0_1_2 => V0_1_2, [];
    of_0_1_3: V0_1_3 => V0_1_3, [the_archive_restores];
    // Its log has the switch from cluster version 3 to 6.
    of_0_1_3_after_0_1_1: V0_1_1 => V0_1_3, [];
}

async fn each_directory_opens_alone(fixture: &Fixture) {
    check_loads_differ(&fixture.recorded);
    let [deposed, leader, follower] = ROLES.map(|role| inspect(fixture, role));
    assert!(deposed.0 < follower.0 && follower.0 == leader.0 && follower.1 < leader.1);

    for role in ROLES {
        println!("opening {role}");
        let recovered = json(fixture.run(&format!("recover --force-single --yes --json {role}")));
        let [id, cluster] = ["node", "cluster"].map(|field| recovered[field].as_str().unwrap().to_owned());
        let identity =
            if fixture.has_messaging() { String::new() } else { format!("--id {id} --cluster {cluster}") };
        check_single(fixture, role, &identity, &fixture.recorded.found[role], true).await;
    }
}

async fn the_nodes_start_together(fixture: &Fixture) {
    let Recorded { acknowledged, found, .. } = &fixture.recorded;
    let mut cluster = if fixture.has_messaging() { Cluster::make(3) } else { Cluster::manual(3) };
    for role in ROLES {
        let id =
            json(fixture.run(&format!("inspect --json {role}")))["node"].as_str().unwrap().parse().unwrap();
        let node = cluster.node(id);
        node.bootstrap = false;
        fs::rename(fixture.dir().join(role), node.data()).unwrap();
    }
    let ports = Vec::from_iter(cluster.nodes.iter().map(|node| Ports::beside(node.port)));

    // Either of the last two nodes can be elected, and its log then prevails.
    let mut possible = vec![found["leader"].clone(), found["follower"].clone()];
    for start in 1..=2 {
        for (node, ports) in cluster.nodes.iter_mut().zip(&ports) {
            node.start_with(&Vec::from_iter(ports.flags().split_whitespace()));
        }
        let roots = Vec::from_iter(ports.iter().map(|ports| log_in(&ports.endpoint(), "root")));

        let mut load = read_load(&roots[0]).await;
        assert!(possible.contains(&load), "start {start}: {load:?}");
        assert!(acknowledged.iter().all(|round| includes(&load, round)));
        for root in &roots {
            check_members(fixture, root).await;
            assert_eq!(read_load(root).await, load);
        }

        let node = start as usize;
        check_reads(fixture, &roots[node], &ports[node], &load, true).await;
        if fixture.has_messaging() {
            check_deliveries(fixture, &roots[0], start, start == 2).await;
            check_delay_ends(&roots[1], start).await;
        }
        add_key(&roots[2], &mut load).await;
        possible = vec![load];
        for node in &mut cluster.nodes {
            node.kill();
        }
    }
}

async fn the_backup_restores(fixture: &Fixture) {
    output_of(command(quorate(), fixture.dir(), "restore backup --data restored"));
    check_single(fixture, "restored", "", &Load::new(), false).await;
}

async fn the_archive_restores(fixture: &Fixture) {
    let Recorded { acknowledged, found, backup_time } = &fixture.recorded;
    let archive = "archive --archive-key-file archive.key";
    output_of(command(quorate(), fixture.dir(), &format!("archive check {archive}")));

    assert!(includes(&found["archive"], &acknowledged[0]));
    output_of(command(quorate(), fixture.dir(), &format!("restore {archive} --data end")));
    check_single(fixture, "end", "", &found["archive"], true).await;

    output_of(command(
        quorate(),
        fixture.dir(),
        &format!("restore {archive} --data earlier --until {backup_time}"),
    ));
    check_single(fixture, "earlier", "", &Load::new(), false).await;
}

/// A copy of one archive.
struct Fixture {
    root: TempDir,
    /// The release that wrote each of the [`PARTS`].
    releases: [&'static str; 2],
    recorded: Recorded,
}

#[derive(Deserialize)]
struct Recorded {
    /// What was acknowledged in each of the two rounds of the load.
    acknowledged: [Load; 2],
    /// What each directory holds with all of its log applied, and the archive at its end.
    found: BTreeMap<String, Load>,
    /// A time at which the state was that of the backup.
    backup_time: String,
}

impl Fixture {
    /// The release `first` wrote the snapshot, and `last` all that follows it.
    fn extract(first: &'static str, last: &'static str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let upgrade = if first == last { String::new() } else { format!("-after-{first}") };
        extract(&format!("{last}-cluster{upgrade}"), root.path());
        let recorded = serde_json::from_slice(&fs::read(root.path().join("recorded.json")).unwrap()).unwrap();
        Self { root, releases: [last, first], recorded }
    }

    fn dir(&self) -> &Path {
        self.root.path()
    }

    fn has_messaging(&self) -> bool {
        self.releases[0] != V0_1_0
    }

    fn run(&self, line: &str) -> std::process::Output {
        command(quorate(), self.dir(), line).output().unwrap()
    }
}

struct Ports {
    client: u16,
    sqs: u16,
    resp: u16,
}

impl Ports {
    fn beside(client: u16) -> Self {
        Self { client, sqs: client + 2, resp: free_ports(1) }
    }

    fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client)
    }

    fn flags(&self) -> String {
        format!("--listen-sqs 127.0.0.1:{} --listen-resp 127.0.0.1:{}", self.sqs, self.resp)
    }
}

fn includes(load: &Load, part: &Load) -> bool {
    part.iter().all(|(key, revision)| load.get(key) == Some(revision))
}

/// Checks that the three logs end as the names of their directories say.
fn check_loads_differ(Recorded { acknowledged: [first, second], found, .. }: &Recorded) {
    let [deposed, leader, follower] = ROLES.map(|role| &found[role]);
    assert!(!first.is_empty() && !second.is_empty());

    assert!(includes(deposed, first) && !includes(leader, deposed));
    assert!(second.keys().all(|key| !deposed.contains_key(key)));
    assert!(includes(follower, first) && includes(follower, second));
    assert!(includes(leader, follower) && leader != follower);
}

/// Checks that a snapshot has replaced the first part of the log. Returns the term and the index of the last entry.
fn inspect(fixture: &Fixture, role: &str) -> (u64, u64) {
    let group = &json(fixture.run(&format!("inspect --json {role}")))["groups"][0];
    let number = |pointer| group.pointer(pointer).and_then(Value::as_u64).unwrap();
    assert_eq!(group["state"]["revision"], SNAPSHOT_REVISION, "{role}");
    assert!(number("/base/index") > 0, "{role}: {group}");
    (number("/last/term"), number("/last/index"))
}

/// Serves the directory `data` without peers, and checks all of its contents.
async fn check_single(fixture: &Fixture, data: &str, identity: &str, load: &Load, has_timer: bool) {
    let ports = Ports::beside(free_ports(1));
    let line =
        format!("serve --data {data} {identity} --listen-client {} {}", ports.endpoint(), ports.flags());
    let mut server = Process::start(fixture.dir(), data, &line);
    let root = log_in(&ports.endpoint(), "root");

    check_reads(fixture, &root, &ports, load, has_timer).await;
    check_users(&ports.endpoint(), &root).await;
    if fixture.has_messaging() {
        check_deliveries(fixture, &root, 1, true).await;
    }
    let revision = root.put("new", "").await.unwrap();
    super::check_jump(&root, POPULATED_REVISION + load.len() as i64, revision).await;
    server.kill();
}

/// Checks what can be read without changing it.
async fn check_reads(fixture: &Fixture, root: &Client, ports: &Ports, load: &Load, has_timer: bool) {
    assert_eq!(read_load(root).await, *load);
    check_history(root).await;
    check_leases(root).await;
    if !fixture.has_messaging() {
        return;
    }

    check_names(root, has_timer).await;
    for (part, release) in PARTS.into_iter().zip(fixture.releases) {
        check_stream(root, part).await;
        check_access_key(root, fixture.dir(), part, ports.sqs).await;
        check_default_retention(root, part).await;
        check_sent_total(root, part, release != V0_1_1).await;
        check_sqs_attributes(fixture.dir(), part, ports.sqs);
        check_idempotent_appends(root, fixture.dir(), part, ports.resp).await;
        if release != V0_1_1 {
            check_limits(root, part).await;
        }
    }
}

/// Checks the messages by receiving them. `start` counts from 1.
async fn check_deliveries(fixture: &Fixture, root: &Client, start: u32, is_last_start: bool) {
    for part in PARTS {
        check_queues(root, fixture.dir(), part, start).await;
        if is_last_start {
            check_hidden_contents(root, fixture.dir(), part).await;
        }
    }
}

async fn check_names(root: &Client, has_timer: bool) {
    let suffixes = ["-dead", "-jobs", "-plain", "-policy", ".fifo"];
    let mut expected = PARTS.map(|part| suffixes.map(|suffix| format!("{part}{suffix}"))).concat();
    expected.extend(has_timer.then(|| "timer".to_owned()));
    assert_eq!(Vec::from_iter(root.queues("").await.unwrap().into_iter().map(|queue| queue.name)), expected);

    let streams = Vec::from_iter(root.streams("").await.unwrap().into_iter().map(|stream| stream.name));
    assert_eq!(streams, ["log", "log-keyed", "snapshot", "snapshot-keyed"]);
}

/// The generator has checked that this message was still delayed in every directory.
async fn check_delay_ends(root: &Client, start: u32) {
    let queue = root.queue("timer");
    let receive = async || queue.receive(Receive::new().visibility(Duration::ZERO)).await.unwrap().pop();
    let message = until_some("the delay ends", LIMIT, receive).await;
    assert_eq!((message.body, message.receive_count), ("due".into(), start));
}

/// A node that could not read its data would have rejoined under a new id.
async fn check_members(fixture: &Fixture, root: &Client) {
    let list = root.run(MemberListRequest { linearizable: true }).await.unwrap();
    let members = BTreeSet::from_iter(list.members.iter().map(|member| (member.id, member.is_learner)));
    let standby = (fixture.releases == [V0_1_3; 2]).then_some((4, true));
    assert_eq!(members, [(1, false), (2, false), (3, false)].into_iter().chain(standby).collect());

    let cluster = format!("{:016x}", list.header.unwrap().cluster_id);
    assert_eq!(cluster, printed_field(fixture.dir(), "members", "/header/cluster_id"));
}

async fn read_load(root: &Client) -> Load {
    let kvs = root.run(Get::prefix("load/")).await.unwrap().kvs;
    let mut load = Load::new();
    for kv in kvs {
        let key = String::from_utf8(kv.key.to_vec()).unwrap();
        assert_eq!((kv.value, kv.version), (key.to_uppercase().into(), 1));
        load.insert(key, kv.mod_revision);
    }
    load
}

/// The revision of the new key shows that nothing but the history and the load was written before.
async fn add_key(root: &Client, load: &mut Load) {
    let key = format!("load/new/{}", load.len());
    let revision = root.put(&*key, key.to_uppercase()).await.unwrap();
    assert_eq!(revision, POPULATED_REVISION + load.len() as i64 + 1);
    load.insert(key, revision);
}
