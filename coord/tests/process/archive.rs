//! `serve --archive`, `quorate archive` and restores to a moment.

use std::{
    collections::BTreeSet,
    env, fs,
    path::PathBuf,
    process::{Command, Output},
    time::{Duration, Instant, SystemTime},
};

use quorate_coord::{
    client::Client,
    pb::etcdserverpb::{
        DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
        lease_client::LeaseClient, request_op::Request,
    },
};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    common::{Cluster, Node, has_line, quorate, until},
    metrics::scrape,
    program::{assert_exit, json, ok, output_of},
};

const LIMIT: Duration = Duration::from_secs(60);

/// An archive's location, and a file with its key.
struct Archive {
    root: TempDir,
    location: String,
}

impl Archive {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("key"), output_of(quorate().args(["archive", "key"]))).unwrap();
        Self { location: root.path().join("archive").display().to_string(), root }
    }

    fn key_flag(&self) -> String {
        format!("--archive-key-file={}", self.root.path().join("key").display())
    }

    fn serve(&self, node: &mut Node, flags: &[&str]) {
        let metrics = format!("--metrics=127.0.0.1:{}", node.port + 2);
        node.start_with(&[&["--archive", &self.location, &self.key_flag(), &metrics], flags].concat());
    }

    async fn cluster(&self, nodes: u16, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::make(nodes);
        cluster.nodes.iter_mut().for_each(|node| self.serve(node, flags));
        cluster.wait_for_leader().await;
        cluster
    }

    /// Returns `quorate WORDS LOCATION`, with the key.
    fn command(&self, words: &str) -> Command {
        let mut command = quorate();
        command.args(words.split(' ')).args([&self.location, &self.key_flag()]);
        command
    }

    fn run(&self, words: &str) -> Output {
        self.command(words).output().unwrap()
    }

    fn restore(&self, node: &Node, flags: &[&str]) -> Output {
        self.command("restore --json").arg("--config").arg(node.config()).args(flags).output().unwrap()
    }

    /// Waits until all that `node` has committed can be restored.
    async fn until_current(&self, node: &Node) {
        let index = node.status().await.unwrap().raft_index;
        until("the archive has caught up", LIMIT, async || {
            let listed =
                serde_json::from_slice::<Value>(&self.run("archive check --list-only --json").stdout);
            listed.is_ok_and(|it| it["ranges"][0]["last_index"].as_u64() >= Some(index))
        })
        .await;
    }

    /// Returns the oldest first.
    fn segments(&self) -> Vec<PathBuf> {
        let paths = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let log = paths(self.location.clone().into()).map(|dir| dir.join("log")).find(|dir| dir.is_dir());
        Vec::from_iter(BTreeSet::from_iter(paths(log.unwrap())))
    }
}

fn now() -> String {
    humantime::format_rfc3339_micros(SystemTime::now()).to_string()
}

async fn keys(node: &Node) -> Vec<String> {
    let all = node.kv().range(RangeRequest::all()).await.unwrap().into_inner().kvs;
    all.iter().map(|it| String::from_utf8_lossy(&it.key).into_owned()).collect()
}

#[tokio::test]
async fn a_delete_is_found_in_the_log_and_undone() {
    let archive = Archive::new();
    let mut old = archive.cluster(1, &["--archive-interval=100ms"]).await;
    let node = &mut old.nodes[0];
    archive.until_current(node).await;

    for key in ["a", "b\x1b[2J"] {
        node.kv().put(PutRequest::new(key, "top-secret")).await.unwrap();
    }
    let before = now();
    let everything = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    node.kv().delete_range(everything).await.unwrap();
    node.kv().put(PutRequest::new("later", "")).await.unwrap();
    node.stop("TERM");

    let log = ok(archive.run("archive log"));
    assert!(!log.contains("top-secret") && !log.contains('\x1b'), "{log}");
    let mistake = log.lines().find(|line| line.ends_with("del from a before z")).expect(&log);
    let index = (mistake.split(' ').next().unwrap().parse::<u64>().unwrap() - 1).to_string();
    assert_eq!(ok(archive.run(&format!("archive log --since {before}"))).lines().count(), 2);
    assert!(has_line(&ok(archive.run("archive check")), &["objects", "OK"]));

    // The usual rules for revisions hold, and an empty node joins.
    let mut new = Cluster::make(2);
    let by_index = json(archive.restore(&Cluster::make(1).nodes[0], &["--until-index", &index]));
    let by_time = ["--until", &before, "--bump-revision", "1000", "--mark-compacted"];
    let by_time = json(archive.restore(&new.nodes[0], &by_time));
    assert_eq!(by_time["backup"]["revision"], 3, "{by_time}");
    assert_eq!(by_time["backup"]["revision"], by_index["backup"]["revision"]);

    new.nodes.iter_mut().for_each(|node| archive.serve(node, &[]));
    new.wait_for_leader().await;
    assert_eq!(keys(&new.nodes[1]).await, ["a", "b\x1b[2J"]);
    assert!(new.nodes[1].status().await.unwrap().header.unwrap().revision > crate::backup::FLOOR);

    // The new cluster writes to the same place, so a second restore must choose.
    until("both are listed", LIMIT, async || {
        String::from_utf8_lossy(&archive.run("archive check --json").stdout).lines().count() == 2
    })
    .await;
    let third = Cluster::make(1);
    assert_exit(&archive.restore(&third.nodes[0], &[]), 1, "--from-cluster");
    let cluster = by_time["backup"]["cluster"].as_str().unwrap();
    assert_eq!(json(archive.restore(&third.nodes[0], &["--from-cluster", cluster]))["backup"]["revision"], 5);
}

#[tokio::test]
async fn the_name_of_a_lost_key_leads_to_the_entry_that_has_deleted_it() {
    let archive = Archive::new();
    let mut cluster = archive.cluster(1, &["--archive-interval=100ms"]).await;
    let node = &mut cluster.nodes[0];
    archive.until_current(node).await;

    LeaseClient::new(node.channel()).lease_grant(LeaseGrantRequest { id: 0xabc, ttl: 2 }).await.unwrap();
    node.kv().put(PutRequest { lease: 0xabc, ..PutRequest::new("leased", "") }).await.unwrap();
    for key in ["in-range", "9"] {
        node.kv().put(PutRequest::new(key, "")).await.unwrap();
    }
    let delete = |key: String, range_end: &'static str| DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    };
    let deletes = (0..10)
        .map(|key| RequestOp { request: Some(Request::RequestDeleteRange(delete(key.to_string(), ""))) });
    node.kv().txn(TxnRequest { success: deletes.collect(), ..TxnRequest::default() }).await.unwrap();
    node.kv().delete_range(delete("i".into(), "j")).await.unwrap();
    until("the lease has expired", LIMIT, async || keys(node).await.is_empty()).await;
    node.stop("TERM");

    let log = ok(archive.run("archive log"));
    assert!(log.contains("del 8, del 9]") && log.contains("put leased with lease 0000000000000abc"), "{log}");

    for (key, cause) in
        [("leased", "its lease expires"), ("in-range", "del from i before j"), ("9", "txn [del 0")]
    {
        let log = ok(archive.run(&format!("archive log --key {key}")));
        let [written, deleted] = Vec::from_iter(log.lines())[..] else { panic!("{log}") };
        assert!(
            written.contains("is written: put") && deleted.contains(&format!("is deleted: {cause}")),
            "{log}"
        );
    }
}

#[tokio::test]
async fn nothing_is_restored_unless_it_is_exactly_the_moment() {
    let archive = Archive::new();
    let mut old = archive.cluster(1, &["--archive-interval=100ms"]).await;
    for key in ["first", "second", "last"] {
        archive.until_current(&old.nodes[0]).await;
        old.nodes[0].kv().put(PutRequest::new(key, "")).await.unwrap();
    }
    old.nodes[0].stop("TERM");

    let new = Cluster::make(1);
    let refused = |flags: &[&str], code, expected: &str| {
        assert_exit(&archive.restore(&new.nodes[0], flags), code, expected);
        assert!(fs::read_dir(new.nodes[0].data()).map_or(true, |mut entries| entries.next().is_none()));
    };
    refused(&["--until", "1h ago"], 1, "cannot be restored");
    refused(&["--until", "2999-01-01T00:00:00Z"], 1, "cannot be restored");
    refused(&["--until", "2027-01-04T09:30:00"], 2, "with its zone");
    refused(&["--until-index", "1000000"], 1, "cannot be restored");

    let oldest = json(archive.run("archive check --json"))["ranges"][0]["first_index"].clone();
    let segment = archive.segments().pop().unwrap();
    let intact = fs::read(&segment).unwrap();
    fs::write(&segment, &intact[1..]).unwrap();
    refused(&[], 1, &format!("{} is damaged", segment.display()));
    assert_exit(&archive.run("archive check"), 1, "is damaged");
    assert_exit(&archive.run("archive check"), 1, "reset-backups");
    assert_exit(&archive.run("archive log"), 1, "is damaged");

    // The command that a restore prints must run as it stands.
    let data = archive.root.path().join("two words");
    let restore = ok(archive
        .command(&format!("restore --until-index {oldest}"))
        .arg("--data")
        .arg(&data)
        .output()
        .unwrap());
    assert!(restore.contains(&format!("serve --data '{}'\n", data.display())), "{restore}");

    // A list of the writes must not look complete either.
    fs::remove_file(archive.segments().iter().nth_back(1).unwrap()).unwrap();
    fs::write(&segment, intact).unwrap();
    let log = archive.run("archive log");
    assert_exit(&log, 1, "this list is incomplete");
    assert!(String::from_utf8_lossy(&log.stdout).contains("put last"));

    fs::copy(Archive::new().root.path().join("key"), archive.root.path().join("key")).unwrap();
    refused(&["--until-index", &oldest.to_string()], 1, "another key");
}

#[tokio::test]
async fn a_failing_archive_shows_in_the_metrics_and_in_doctor() {
    let archive = Archive::new();
    let mut cluster = archive.cluster(1, &["--archive-interval=100ms"]).await;
    let node = &cluster.nodes[0];
    let until_failing = async |value: f64, finding: &[&str]| {
        let series = "quorate_archive_failing{node=\"1\"}";
        until(series, LIMIT, async || scrape(node.port + 2).get(series) == Some(&value)).await;

        // The first full backup may still be read back, and then that fails before the upload does.
        until(&format!("doctor finds {finding:?}"), LIMIT, async || {
            let doctor = quorate().args(["doctor", "--endpoints", &node.endpoint()]).output().unwrap();
            has_line(&String::from_utf8(doctor.stdout).unwrap(), finding)
        })
        .await;
    };
    archive.until_current(node).await;

    let unmounted = archive.root.path().join("unmounted");
    fs::rename(&archive.location, &unmounted).unwrap();
    node.kv().put(PutRequest::new("key", "")).await.unwrap();
    until_failing(1.0, &["PROBLEM", "member 1 (Backup)", "mount or create"]).await;
    assert!(scrape(node.port + 2)["quorate_archive_lag_seconds{node=\"1\"}"] > 0.0);

    fs::rename(&unmounted, &archive.location).unwrap();
    until_failing(0.0, &["no node reports a problem with the archive"]).await;
    archive.until_current(node).await;

    fs::rename(&archive.location, &unmounted).unwrap();
    node.kv().put(PutRequest::new("key", "")).await.unwrap();
    cluster.nodes[0].stop("TERM");
    cluster.nodes[0].logged(&["WARN", "the archive cannot restore the last entries"]).await;
}

#[test]
fn invalid_settings_are_refused_before_a_store_is_created() {
    let archive = Archive::new();
    let data = archive.root.path().join("data");
    let key = archive.key_flag();

    for (flags, expected) in [
        (&["--archive", "dir"][..], "always encrypted"),
        (&[&key], "--archive"),
        (&["--archive", "dir", "--archive-key-file", "absent"], "can't read the archive's keys"),
        (&["--archive", "data/archive", &key], "must not contain each other"),
        (&["--archive", "AGE-SECRET-KEY-PQ-1", &key], "it is a secret key"),
        (&["--archive", "gs://backups", &key], "s3://BUCKET/PREFIX"),
        (&["--archive", "dir", &key, "--archive-retention", "7s"], "ten times its interval"),
    ] {
        let mut serve = quorate();
        serve.current_dir(archive.root.path()).args(["serve", "--data"]).arg(&data).args(flags);
        assert_exit(&serve.output().unwrap(), 2, expected);
        assert!(!data.exists());
    }
}

/// These run against the S3 server that `.ci/archive` starts, with default settings.
mod s3 {
    use super::*;

    fn archive(path: &str) -> Archive {
        let endpoint = env::var("S3_ENDPOINT").expect("run .ci/archive");
        Archive { location: format!("s3://{path}?endpoint={endpoint}"), ..Archive::new() }
    }

    /// The script looks for the first part in the bucket.
    fn key(number: usize) -> String {
        format!("top-secret-{number:08}")
    }

    /// Writes for each of these times, and then kills and restarts the leader. Adds when each write was acknowledged.
    async fn write_under_kills(
        archive: &Archive,
        cluster: &mut Cluster,
        seconds: &[u64],
        acknowledged: &mut Vec<Instant>,
    ) {
        let client = Client::connect(cluster.nodes.iter().map(Node::endpoint)).await.unwrap();
        for seconds in seconds {
            let leader = cluster.wait_for_leader().await;
            let began = Instant::now();
            let mut is_killed = false;

            while began.elapsed() < Duration::from_secs(seconds + 1) {
                let kill = async {
                    if !is_killed && began.elapsed() > Duration::from_secs(*seconds) {
                        cluster.node(leader).kill();
                        is_killed = true;
                    }
                };
                let put = async { while client.put(key(acknowledged.len()), "").await.is_err() {} };
                tokio::join!(put, kill);
                acknowledged.push(Instant::now());
            }
            assert!(is_killed);
            archive.serve(cluster.node(leader), &[]);
        }
    }

    #[tokio::test]
    #[ignore = "needs the S3 server of .ci/archive"]
    async fn every_node_is_lost() {
        let archive = archive("backups/server");
        let mut old = archive.cluster(3, &[]).await;
        let mut acknowledged = Vec::new();
        write_under_kills(&archive, &mut old, &[2, 7, 1, 4], &mut acknowledged).await;

        old.wait_for_leader().await;
        let earlier = old.nodes[0].kv().range(RangeRequest::all()).await.unwrap().into_inner().kvs;
        let before = now();
        let everything = DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
        old.nodes[0].kv().delete_range(everything).await.unwrap();
        write_under_kills(&archive, &mut old, &[8, 4, 3], &mut acknowledged).await;

        old.nodes.iter_mut().for_each(Node::kill);
        let ages = Vec::from_iter(acknowledged.iter().map(Instant::elapsed));
        drop(old);
        ok(archive.run("archive check"));

        let restored = async |flags: &[&str]| {
            let new = Cluster::make(3);
            ok(archive.restore(&new.nodes[0], flags));
            new.run(&[]).await
        };
        let last = keys(&restored(&[]).await.nodes[1]).await;
        let first_lost = earlier.len() + last.len();
        assert!(last.into_iter().eq((earlier.len()..first_lost).map(key)));
        let loss = ages.get(first_lost).copied().unwrap_or_default();
        eprintln!("server: {} writes, of which the last {loss:?} are lost", ages.len());
        assert!(loss <= Duration::from_secs(10));

        let undone = restored(&["--until", &before]).await;
        assert!(undone.nodes[2].kv().range(RangeRequest::all()).await.unwrap().into_inner().kvs == earlier);
    }

    #[test]
    #[ignore = "needs the S3 server of .ci/archive"]
    fn a_wrong_bucket_or_secret_is_explained() {
        assert_exit(&archive("absent/server").run("archive check"), 1, "NoSuchBucket");

        // Secrets often end with a line break.
        let absent = archive("backups/absent");
        let mut check = absent.command("archive check");
        check.env("AWS_ACCESS_KEY_ID", env::var("AWS_ACCESS_KEY_ID").unwrap() + "\r\n");
        assert_exit(&check.output().unwrap(), 1, "holds no archive");

        let refused =
            absent.command("archive check").env("AWS_SECRET_ACCESS_KEY", "hunter2").output().unwrap();
        assert_exit(&refused, 1, "SignatureDoesNotMatch");
        assert!(!String::from_utf8_lossy(&refused.stderr).contains("hunter2"));
    }
}
