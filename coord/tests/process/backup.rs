//! Backup, restore and recovery from quorum loss, with real processes.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use quorate_coord::client::{Client, Error, Get, Watch};
use quorate_coord::pb::{
    etcdserverpb::{
        CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest, PutRequest, RangeRequest,
        lease_client::LeaseClient, maintenance_client::MaintenanceClient,
    },
    mvccpb::KeyValue,
};
use quorate_core::NodeId;
use quorate_transport_quic::{ClusterId, pki::Ca};
use serde_json::Value;

use crate::{
    common::{CLUSTER, Cluster, Node, quorate, quorate_with, until},
    program::{assert_exit, failed, json, ok},
    server::members,
};

const NEW: u64 = 0x7e57_0000_0000_0002;

/// A time in the past, in µs. The revisions of a restored or recovered cluster are above it.
pub(crate) const FLOOR: i64 = 1_700_000_000_000_000;

/// Runs the program with a path or two among what it is told.
fn run(args: &[&str], paths: &[&Path]) -> Output {
    quorate().args(args).args(paths).output().unwrap()
}

fn restore(backup: &Path, node: &Node) -> Output {
    run(&["restore", "--config"], &[&node.config(), backup])
}

async fn put(node: &Node, key: &str, value: &str) -> i64 {
    node.kv().put(PutRequest::new(key, value)).await.unwrap().into_inner().header.unwrap().revision
}

/// Everything there is at a revision; 0 is the newest.
async fn all(node: &Node, revision: i64) -> Vec<KeyValue> {
    node.kv().range(RangeRequest::all().revision(revision)).await.unwrap().into_inner().kvs
}

async fn hash_kv(node: &Node, revision: i64) -> (u32, i64, i64) {
    let mut client = MaintenanceClient::new(node.channel());
    let hash = client.hash_kv(HashKvRequest { revision }).await.unwrap().into_inner();
    (hash.hash, hash.compact_revision, hash.hash_revision)
}

/// A change of the state of every kind.
async fn fill(node: &Node) {
    for n in 0..200 {
        put(node, &format!("key/{:03}", n % 120), &format!("value {n}").repeat(20)).await;
    }
    let delete = DeleteRangeRequest { key: "key/01".into(), range_end: "key/02".into(), prev_kv: false };
    node.kv().delete_range(delete).await.unwrap();
    node.kv().compact(CompactionRequest { revision: 50, physical: false }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_taken_under_load_restores_to_three_nodes() {
    let mut old = Cluster::manual(1).run(&[]).await;
    fill(&old.nodes[0]).await;
    // Somebody goes on writing all the time.
    let stop = Arc::new(AtomicBool::new(false));
    let (mut kv, stopped) = (old.nodes[0].kv(), stop.clone());
    let writer = tokio::spawn(async move {
        let mut n = 0_u64;
        while !stopped.load(Relaxed) {
            kv.put(PutRequest::new("busy", n.to_string())).await.unwrap();
            n += 1;
        }
        n
    });
    let acknowledged = put(&old.nodes[0], "last", "before the backup").await;
    let backup = old.dir.path().join("coord.backup");
    let args = ["backup", "--json", "--endpoints", &old.nodes[0].endpoint()];
    let told = json(run(&args, &[&backup]));
    let revision = told["revision"].as_i64().unwrap();
    assert!(revision >= acknowledged, "{told}");
    assert_eq!((&told["cluster"], &told["kind"]), (&format!("{CLUSTER:016x}").into(), &"backup".into()));
    assert_eq!(told["file_bytes"], fs::metadata(&backup).unwrap().len());
    assert_eq!(told["compacted"], 50);
    assert!(!has_partial_file(old.dir.path()));
    stop.store(true, Relaxed);
    assert!(writer.await.unwrap() > 0);
    let (expected, hash) = (all(&old.nodes[0], revision).await, hash_kv(&old.nodes[0], revision).await);
    let before = all(&old.nodes[0], 60).await;

    // It isn't overwritten unless that is asked for; the same bytes are told of it by `inspect`.
    assert!(failed(&run(&args, &[&backup])).contains("already exists"));
    assert_eq!(json(run(&["inspect", "--json"], &[&backup])), told);
    let text = ok(run(&["inspect"], &[&backup]));
    assert!(text.contains(&format!("revision   {revision}, compacted at 50")), "{text}");
    ok(run(&["backup", "--force", "--endpoints", &old.nodes[0].endpoint()], &[&old.dir.path().join("2")]));
    // Of two at a time at least one is made, and what is there is whole.
    for _ in 0..3 {
        let both = old.dir.path().join("both");
        let start = || {
            let mut command = quorate();
            command.args(["backup", "--force", "--endpoints", &old.nodes[0].endpoint()]).arg(&both);
            command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
        };
        let made = [start(), start()].map(|mut child| child.wait().unwrap().success());
        assert!(made.contains(&true));
        ok(run(&["inspect"], &[&both]));
    }
    old.nodes[0].kill();

    let mut new = Cluster::manual_as(NEW, 3);
    for node in &mut new.nodes {
        let text = ok(restore(&backup, node));
        assert!(text.contains("without --bootstrap"), "{text}");
        assert!(failed(&restore(&backup, node)).contains("already holds a store"));
        node.bootstrap = false;
        node.start();
    }
    new.wait_for_leader().await;
    // Its members are its own, and not those whom the state was of.
    let peers: Vec<String> =
        new.nodes.iter().map(|node| format!("quic://127.0.0.1:{}", node.port + 1)).collect();
    until("the members are the new ones", Duration::from_secs(30), async || {
        let members = members(new.nodes[0].port).await;
        members.iter().all(|member| !member.name.is_empty())
            && members.iter().flat_map(|member| &member.peer_ur_ls).eq(&peers)
    })
    .await;
    for round in 0..2 {
        for node in &new.nodes {
            // A linearizable read, so it has caught up.
            assert_eq!(all(node, revision).await, expected, "node {} in round {round}", node.id);
            assert_eq!(all(node, 60).await, before, "history is there, too");
            assert_eq!(hash_kv(node, revision).await, hash, "node {} in round {round}", node.id);
        }
        let next = put(&new.nodes[round], "new", "cluster").await;
        assert!(next > FLOOR, "revisions go on above those that are lost");
        let mut hashes = Vec::new();
        for node in &new.nodes {
            assert_eq!(all(node, 0).await.len(), expected.len() + 1);
            hashes.push(hash_kv(node, 0).await);
        }
        assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
        for node in &mut new.nodes {
            if round == 0 {
                node.kill();
            } else {
                node.stop("TERM");
            }
            let told = json(run(&["inspect", "--json"], &[&node.data()]));
            assert_eq!((&told["sound"], &told["cluster"]), (&true.into(), &format!("{NEW:016x}").into()));
            assert_eq!(told["groups"][0]["state"]["revision"], revision, "{told}");
            assert_eq!(told["groups"][0]["membership"]["voters"], serde_json::json!(["1", "2", "3"]));
        }
        for node in &mut new.nodes {
            node.start();
        }
        new.wait_for_leader().await;
    }
}

#[tokio::test]
async fn restore_rejects_a_damaged_backup_and_a_reused_cluster_id() {
    let mut old = Cluster::manual(1).run(&[]).await;
    fill(&old.nodes[0]).await;
    let backup = old.dir.path().join("coord.backup");
    ok(run(&["backup", "--endpoints", &old.nodes[0].endpoint()], &[&backup]));
    let good = fs::read(&backup).unwrap();
    let new = Cluster::manual_as(NEW, 1);
    let bad = old.dir.path().join("bad.backup");
    for at in [3, 40, good.len() / 3, good.len() / 2, good.len() - 30, good.len() - 1] {
        let mut bytes = good.clone();
        bytes[at] ^= 0x10;
        fs::write(&bad, bytes).unwrap();
        for output in [restore(&bad, &new.nodes[0]), run(&["inspect"], &[&bad])] {
            let message = failed(&output);
            assert!(message.contains("bad.backup"), "byte {at}: {message}");
            assert!(message.contains("Take another backup"), "byte {at}: {message}");
        }
    }
    for len in [0, 10, good.len() / 2, good.len() - 1] {
        fs::write(&bad, &good[..len]).unwrap();
        assert!(failed(&restore(&bad, &new.nodes[0])).contains("bad.backup"), "{len} bytes");
    }
    fs::write(&bad, [&good[..], b"more"].concat()).unwrap();
    assert!(failed(&restore(&bad, &new.nodes[0])).contains("bad.backup"));
    assert!(!new.nodes[0].data().join("quorate.store").exists());

    // The very cluster, in an empty directory.
    let same = Cluster::manual(1);
    let message = failed(&restore(&backup, &same.nodes[0]));
    assert!(message.contains("is the id of the backup's cluster"), "{message}");
    assert!(message.contains("set another `cluster` in"), "{message}");
    // By flags an id is made up and told.
    let data = new.dir.path().join("flags");
    let told = json(run(&["restore", "--json", "--id", "7", "--data"], &[&data, &backup]));
    let cluster = told["cluster"].as_str().unwrap();
    assert!(cluster.len() == 16 && cluster != format!("{CLUSTER:016x}"), "{told}");
    assert_eq!(json(run(&["inspect", "--json"], &[&data]))["cluster"], cluster);
    assert!(failed(&run(&["inspect"], &[&old.nodes[0].data()])).contains("in use"));

    // A node that stops sending is noticed, and nothing is left behind.
    old.nodes[0].kill();
    let none = old.dir.path().join("none");
    let args = ["backup", "--timeout", "0.5", "--endpoints", &old.nodes[0].endpoint()];
    assert!(failed(&run(&args, &[&none])).contains("refused"));
    assert!(!none.exists() && !has_partial_file(old.dir.path()));
}

#[tokio::test]
async fn a_bumped_restore_has_no_history_and_grants_no_lease_until_it_is_resumed() {
    let old = Cluster::start(1).await;
    fill(&old.nodes[0]).await;
    let backup = old.dir.path().join("coord.backup");
    let saved = json(run(&["backup", "--json", "--endpoints", &old.nodes[0].endpoint()], &[&backup]));
    let bumped = saved["revision"].as_i64().unwrap() + 1000;
    let expected = all(&old.nodes[0], 0).await;
    let lost = put(&old.nodes[0], "after", "the backup").await;

    let mut snapshots = Vec::new();
    for count in [1, 3, 5] {
        let mut new = Cluster::manual_as(NEW, count);
        for node in &mut new.nodes {
            let args = ["restore", "--json", "--bump-revision=1000", "--mark-compacted", "--config"];
            let output = run(&args, &[&node.config(), &backup]);
            assert!(output.stderr.is_empty(), "{output:?}");
            assert_eq!(json(output)["revision"], bumped);
            let mut files = fs::read_dir(node.data()).unwrap().map(|file| file.unwrap().path());
            let snapshot = files.find(|file| file.extension().is_some_and(|it| it == "snapshot")).unwrap();
            let info = quorate_storage_redb::ArchiveReader::open(snapshot).unwrap().verify().unwrap();
            snapshots.push((info.snapshot.last, info.bytes, info.checksum));
            node.bootstrap = false;
            node.start();
        }
        new.wait_for_leader().await;
        for node in &new.nodes {
            let client = Client::connect([node.endpoint()]).await.unwrap();
            assert!(client.run(Get::key("after")).await.unwrap().revision() > FLOOR);
            assert_eq!(all(node, bumped).await, expected);
            let read = client.run(Get::key("after").revision(bumped - 1)).await;
            assert!(matches!(read, Err(Error::Compacted { .. })), "{read:?}");
            // This is how an etcd client resumes a watch.
            let mut watcher = client.watch(Watch::key("after").from_revision(lost + 1)).await.unwrap();
            assert_eq!(watcher.next().await, Some(Err(Error::Compacted { revision: bumped })));
        }
        let mut leases = LeaseClient::new(new.nodes[0].channel());
        let refusal = leases.lease_grant(LeaseGrantRequest { ttl: 10, id: 0 }).await.unwrap_err();
        assert!(refusal.message().contains("no lease is granted"), "{refusal}");

        new.nodes[0].kill();
        new.nodes[0].start_with(&["--resume", &format!("{NEW:016x}")]);
        let client = Client::connect([new.nodes[0].endpoint()]).await.unwrap();
        assert!(client.lock("job").await.unwrap().token() > FLOOR);
    }
    assert!(snapshots.windows(2).all(|pair| pair[0] == pair[1]), "{snapshots:?}");
}

#[tokio::test]
async fn restore_refuses_invalid_bumps() {
    let old = Cluster::start(1).await;
    let (backup, data) = (old.dir.path().join("coord.backup"), old.dir.path().join("new"));
    ok(run(&["backup", "--endpoints", &old.nodes[0].endpoint()], &[&backup]));
    let restore =
        |flags: &[&str]| run(&[&["restore"], flags, &["--id=1", "--data"]].concat(), &[&data, &backup]);
    for (flags, code, message) in [
        (&["--bump-revision=1"][..], 2, "requires --mark-compacted"),
        (&["--mark-compacted"], 2, "above 0"),
        (&["--mark-compacted", "--bump-revision=0"], 2, "above 0"),
        (&["--mark-compacted", "--bump-revision", "-1"], 2, "invalid value"),
        (&["--mark-compacted", "--bump-revision=1e9"], 2, "invalid value"),
        (&["--mark-compacted", "--bump-revision=4611686018427387904"], 1, "above 2^62"),
        (&["--mark-compacted", "--bump-revision=18446744073709551615"], 1, "above 2^62"),
    ] {
        assert_exit(&restore(flags), code, message);
        assert!(!data.exists(), "{flags:?}");
    }
    let output = restore(&["--json"]);
    assert!(output.stderr.is_empty(), "{output:?}");
    assert_eq!(json(output)["revision"], 1);

    // The largest bump, in a directory that an interrupted restore left behind.
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    fs::write(data.join("restore.tmp"), "partial").unwrap();
    let text = ok(restore(&["--mark-compacted", "--bump-revision=4611686018427387903"]));
    assert!(text.contains("revision 4611686018427387904, marked compacted"), "{text}");
    assert!(!data.join("restore.tmp").exists());
}

#[test]
fn inspect_and_recover_reject_unrelated_files() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("text");
    fs::write(&file, "not a backup, but long enough to have a header and an end, were it one").unwrap();
    assert!(failed(&run(&["inspect"], &[&file])).contains("start with a snapshot header"));
    assert!(failed(&run(&["inspect"], &[dir.path()])).contains("holds no store"));
    assert!(failed(&run(&["inspect"], &[&dir.path().join("nowhere")])).contains("nowhere"));
    assert!(failed(&run(&["recover", "--force-single", "--yes"], &[dir.path()])).contains("holds no store"));
    assert_eq!(run(&["recover", "--yes"], &[dir.path()]).status.code(), Some(2), "it has to be said");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_recovery_keeps_the_data_and_rejects_former_members() {
    let mut cluster = Cluster::manual(3).run(&[]).await;
    let mut acknowledged = BTreeMap::new();
    for n in 0..50 {
        let key = format!("key/{n}");
        let revision = put(&cluster.nodes[n % 3], &key, &n.to_string()).await;
        acknowledged.insert(key, revision);
    }
    let third = cluster.nodes[2].data();
    assert!(failed(&run(&["recover", "--force-single", "--yes"], &[&third])).contains("in use"));
    // It may be behind by what was acknowledged last: then another one would be the one to take.
    until("node 3 has all", Duration::from_secs(30), async || {
        let range = RangeRequest { key: "key/49".into(), serializable: true, ..Default::default() };
        cluster.nodes[2].kv().range(range).await.is_ok_and(|found| found.into_inner().count == 1)
    })
    .await;
    for node in &mut cluster.nodes {
        node.kill();
    }
    let before = json(run(&["inspect", "--json"], &[&third]));
    assert_eq!((&before["sound"], &before["formerly"]), (&true.into(), &Value::Null));
    assert_eq!(before["groups"][0]["recoveries"], serde_json::json!([]));

    // Nobody is there to ask.
    let message = failed(&run(&["recover", "--force-single"], &[&third]));
    assert!(message.contains("confirm with --yes"), "{message}");
    let refused = quorate::backup::Recovery::inspect(&third).unwrap().force_single().unwrap_err();
    assert!(refused.to_string().contains("run `quorate cluster recover`"), "{refused}");
    assert_eq!(json(run(&["inspect", "--json"], &[&third])), before, "nothing was changed");
    let output = run(&["recover", "--force-single", "--yes", "--json"], &[&third]);
    let warning = String::from_utf8(output.stderr.clone()).unwrap();
    assert!(warning.contains("other nodes have acknowledged are lost"), "{warning}");
    let told = json(output);
    let new = told["cluster"].as_str().unwrap().to_owned();
    assert_eq!(
        (&told["destroy"], &told["last"]),
        (&serde_json::json!(["1", "2"]), &before["groups"][0]["last"])
    );
    let record = |told: &Value| {
        let record = told["groups"][0]["recoveries"][0].clone();
        assert_eq!(record["old_cluster"], format!("{CLUSTER:016x}"));
        assert_eq!((&record["new_cluster"], &record["node"]), (&new.as_str().into(), &"3".into()));
        assert_eq!(record["voters"], serde_json::json!(["1", "2", "3"]));
        assert_eq!(record["last"], before["groups"][0]["last"]);
        record
    };
    let after = json(run(&["inspect", "--json"], &[&third]));
    assert_eq!((&after["cluster"], &after["formerly"]), (&new.as_str().into(), &before["cluster"]));
    assert_eq!(record(&after)["at"], told["record_at"]);
    assert!(ok(run(&["inspect"], &[&third])).contains("RECOVERED  node 3 was force-recovered"));
    assert!(
        failed(&run(&["recover", "--force-single", "--yes"], &[&third]))
            .contains("is already the only member")
    );

    // With the old configuration it doesn't start; with what it was told to change it does, and has everything.
    let config = cluster.nodes[2].config();
    let serve = || run(&["serve", "--config"], &[&config]);
    assert!(failed(&serve()).contains("not cluster"));
    let old = fs::read_to_string(&config).unwrap();
    let member = |id: u64| {
        let from = old.find(&format!("[[members]]\nid = {id}\n")).unwrap();
        old[from..].find("\n[[").map_or(&old[from..], |len| &old[from..=from + len])
    };
    let id = u64::from_str_radix(&new, 16).unwrap();
    // It keeps a transport, so that the others may knock.
    let ca = Ca::generate(ClusterId(id)).unwrap();
    ca.issue(NodeId(3)).unwrap().save(&cluster.nodes[2].dir).unwrap();
    let text = old.replace(&format!("{CLUSTER:016x}"), &new).replace(member(1), "").replace(member(2), "");
    fs::write(&config, text).unwrap();
    cluster.nodes[2].start();
    let alone = &cluster.nodes[2];
    alone.until_led_by(3).await;
    let found: BTreeMap<String, i64> = all(alone, 0)
        .await
        .into_iter()
        .map(|kv| (String::from_utf8(kv.key.to_vec()).unwrap(), kv.mod_revision))
        .collect();
    assert_eq!(found, acknowledged);
    until("it knows that it is alone", Duration::from_secs(30), async || {
        members(alone.port).await.iter().map(|member| member.id).eq([3])
    })
    .await;
    assert!(put(alone, "alone", "1").await > FLOOR);
    let backup = cluster.dir.path().join("after");
    assert_eq!(
        json(run(&["backup", "--json", "--endpoints", &alone.endpoint()], &[&backup]))["cluster"],
        *new
    );

    // One that comes back knocks in vain: of the old cluster only it is left, and the new one knows it not.
    cluster.nodes[0].start();
    until("node 3 has refused it, or it node 3", Duration::from_secs(30), async || {
        let logs = cluster.nodes[0].log_text() + &cluster.nodes[2].log_text();
        logs.lines().any(|line| line.contains("WARN") && line.contains("refus"))
    })
    .await;
    cluster.nodes[0].until_led_by(0).await;
    cluster.nodes[2].until_led_by(3).await;
    assert_eq!(all(&cluster.nodes[2], 0).await.len(), 51);
    // Nor under the new name.
    cluster.nodes[1].bootstrap = false;
    cluster.nodes[1].edit_config(|text| text.replace(&format!("{CLUSTER:016x}"), &new));
    ca.issue(NodeId(2)).unwrap().save(&cluster.nodes[1].dir).unwrap();
    let output = run(&["serve", "--config"], &[&cluster.nodes[1].config()]);
    assert!(failed(&output).contains("not cluster"));

    // The record is in what is made of its backups, and under neither of its names.
    for (cluster, why) in
        [(new.as_str(), "the id of the backup's cluster"), (&format!("{CLUSTER:016x}"), "an earlier id")]
    {
        let data = cluster_dir(&backup, cluster);
        let args = ["restore", "--id", "1", "--cluster", cluster, "--data"];
        assert!(failed(&run(&args, &[&data, &backup])).contains(why));
    }
    let data = cluster_dir(&backup, "new");
    ok(run(&["restore", "--id", "1", "--data"], &[&data, &backup]));
    let restored = json(run(&["inspect", "--json"], &[&data]));
    assert_eq!(record(&restored)["at"], Value::Null, "it is in the snapshot");
}

fn cluster_dir(beside: &Path, name: &str) -> std::path::PathBuf {
    beside.with_file_name(format!("data-{name}"))
}

#[tokio::test]
async fn inspect_finds_damage_and_recover_asks_before_it_changes_anything() {
    let mut cluster = Cluster::start(3).await;
    fill(&cluster.nodes[0]).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    let data = cluster.nodes[0].data();
    let file = data.join("quorate.store");
    let good = fs::read(&file).unwrap();
    let mut found = 0;
    for at in (0..good.len()).step_by(good.len() / 16) {
        let mut bytes = good.clone();
        bytes[at..(at + 64).min(good.len())].iter_mut().for_each(|byte| *byte ^= 0x55);
        fs::write(&file, &bytes).unwrap();
        let output = run(&["inspect", "--json"], &[&data]);
        assert_eq!(fs::read(&file).unwrap(), bytes, "nothing is changed");
        if output.status.success() {
            continue;
        }
        found += 1;
        let message = failed(&output);
        assert!(
            message.contains("quorate.store") || message.contains(&data.display().to_string()),
            "{message}"
        );
        failed(&quorate_with("", &["recover", "--force-single", data.to_str().unwrap()]));
        assert_eq!(fs::read(&file).unwrap(), bytes, "nothing is changed");
    }
    assert!(found > 0, "some of it is in use");
    fs::write(&file, &good).unwrap();
    assert!(ok(run(&["inspect"], &[&data])).contains("checksums: OK"));
}

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Nothing;

impl quorate::App for Nothing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

#[tokio::test(start_paused = true)]
async fn recover_recognizes_the_data_of_an_application_by_its_log_or_its_snapshot() {
    let mut cluster = quorate::testing::Cluster::start(|| Nothing).await.unwrap();
    cluster.node(1).raft().snapshot().await.unwrap();
    for position in 0..3 {
        cluster.stop(position).await;
    }
    for position in 0..2 {
        let output = run(&["recover", "--force-single", "--yes"], &[&cluster.dir(position)]);
        assert!(ok(output).ends_with("the other nodes with empty directories.\n"));
    }
    for position in 1..3 {
        fs::remove_dir_all(cluster.dir(position)).unwrap();
    }
    cluster.restart(0..3).await.unwrap();
    cluster.node(2).propose(()).await.unwrap();
}

#[tokio::test]
async fn inspect_verifies_the_data_of_an_application_and_restore_refuses_it() {
    let root = tempfile::tempdir().unwrap();
    let [data, file, new] = ["data", "file", "new"].map(|name| root.path().join(name));
    let node = quorate::open(&data, Nothing).await.unwrap();
    node.raft().snapshot().await.unwrap();
    node.backup(&file).await.unwrap();
    node.shutdown().await;
    for path in [&data, &file] {
        ok(run(&["inspect"], &[path]));
    }
    assert!(failed(&run(&["restore", "--data"], &[&new, &file])).contains("a backup of an application"));
}

#[tokio::test]
async fn inspect_finds_tables_that_are_damaged_or_missing() {
    use quorate::tables::{AnyTable, Table, TableApp, Tx};

    const TEXT: Table<(), String> = Table::new("text");

    struct Text;

    impl TableApp for Text {
        type Command = ();
        type Reply = ();
        type Error = ();
        const TABLES: &'static [&'static dyn AnyTable] = &[&TEXT];

        fn apply(tx: &mut Tx, (): ()) -> Result<(), ()> {
            tx.insert(TEXT, (), "x".repeat(1000));
            Ok(())
        }
    }

    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let builder = quorate::builder(&data).config(|config| config.snapshots.keep_entries = 0);
    let node = builder.start_tables::<Text>().await.unwrap();
    loop {
        node.propose(()).await.unwrap().unwrap();
        let status = node.raft().status().await.unwrap().raft;
        if status.base.index.0 > 0 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    node.shutdown().await;
    assert!(ok(run(&["inspect"], &[&data])).contains("checksums: OK"));

    let file = data.join("state/tables");
    let mut bytes = fs::read(&file).unwrap();
    bytes.chunks_mut(64).filter(|chunk| *chunk == [b'x'; 64]).for_each(|chunk| chunk[0] ^= 1);
    fs::write(&file, &bytes).unwrap();
    assert!(failed(&run(&["inspect"], &[&data])).contains("are damaged"));
    let report: Value = serde_json::from_slice(&run(&["inspect", "--json"], &[&data]).stdout).unwrap();
    assert_eq!(report["sound"], false);
    assert!(report["problem"].as_str().unwrap().contains("are damaged"), "{report}");
    assert_eq!(fs::read(&file).unwrap(), bytes, "nothing is changed");

    fs::remove_dir_all(data.join("state")).unwrap();
    assert!(failed(&run(&["inspect"], &[&data])).contains("state on disk is missing"));
}

fn has_partial_file(dir: &Path) -> bool {
    crate::scheduled_backups::names(dir).iter().any(|name| name.ends_with(".partial"))
}
