//! Backups to a directory that behaves like an SMB, NFS or FUSE mount. `mounts.c` has the behaviors.

use std::{
    fs,
    path::PathBuf,
    process::{Command, Output},
    time::{Duration, SystemTime},
};

use crate::{
    common::{CLUSTER, Cluster, Node, has_line, quorate, until},
    metrics::scrape,
    program::{admin, assert_exit, ok, output_of},
    scheduled_backups::{name, names},
};

const LIMIT: Duration = Duration::from_secs(60);

/// One node that backs up to a share, and keeps one backup.
struct Fixture {
    cluster: Cluster,
    share: PathBuf,
    /// A backup from a minute before the start.
    old: PathBuf,
}

impl Fixture {
    async fn start(interval: &str, behaviors: &[&str]) -> Self {
        let mut cluster = Cluster::manual(1);
        let root = cluster.dir.path().canonicalize().unwrap();
        let library = root.join("mounts.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/mounts.c");
        output_of(Command::new("cc").args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(&library));

        let share = root.join("share");
        let old = share.join(name(1, SystemTime::now() - Duration::from_secs(60)));
        fs::create_dir(&share).unwrap();
        fs::write(&old, "").unwrap();
        for behavior in behaviors {
            fs::write(root.join(behavior), "").unwrap();
        }

        let node = &mut cluster.nodes[0];
        node.env = vec![("LD_PRELOAD", library), ("SHARE", share.clone()), ("BEHAVIORS", root)];
        node.start_with(&[
            &format!("--metrics=127.0.0.1:{}", node.port + 2),
            &format!("--backup-dir={}", share.display()),
            &format!("--backup-interval={interval}"),
            "--backup-keep=1",
        ]);
        cluster.wait_for_leader().await;
        Self { cluster, share, old }
    }

    fn node(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    fn enable(&self, behavior: &str) {
        fs::write(self.cluster.dir.path().join(behavior), "").unwrap();
    }

    fn disable(&self, behavior: &str) {
        fs::remove_file(self.cluster.dir.path().join(behavior)).unwrap();
    }

    fn run(&self, args: &[&str]) -> Output {
        let mut command = quorate();
        command.args(args).args(["--timeout=60s", "--endpoints", &self.node().endpoint()]);
        command.envs(self.node().env.clone()).output().unwrap()
    }

    fn back_up(&self) -> Output {
        self.run(&["backup", self.share.join("manual").to_str().unwrap()])
    }

    async fn until_metric(&self, state: &str, value: f64) {
        let series = format!("quorate_backup_{state}{{node=\"1\"}}");
        until(&series, LIMIT, async || scrape(self.node().port + 2).get(&series) == Some(&value)).await;
    }

    /// Waits until the metrics report `state`, and checks that `doctor` says `what`.
    async fn until_reported(&self, state: &str, what: &str) {
        self.until_metric(state, 1.0).await;
        let findings = String::from_utf8(self.run(&["doctor"]).stdout).unwrap();
        assert!(has_line(&findings, &["PROBLEM", "member 1 (Backup)", what]), "{findings}");
    }
}

#[tokio::test]
async fn backups_are_written_and_pruned_on_a_limited_file_system() {
    let behaviors = ["exclusive-open", "basic-calls-only", "repeats-requests", "delete-fails"];
    let fixture = Fixture::start("1s", &behaviors).await;
    ok(fixture.back_up());
    output_of(quorate().arg("inspect").arg(fixture.share.join("manual")));
    fixture.node().logged(&["wrote a scheduled backup"]).await;
    assert!(fixture.old.exists());

    let leftover =
        |node| fixture.share.join(format!("quorate-{CLUSTER:016x}-{node}.0123456789abcdef.partial"));
    fs::write(leftover(11), "").unwrap();
    fs::write(leftover(1), "").unwrap();
    fixture.disable("delete-fails");
    until("old files are deleted", LIMIT, async || !fixture.old.exists() && !leftover(1).exists()).await;
    assert!(leftover(11).exists(), "another node's file was deleted");

    // With hard links, a backup gets its name in another way.
    fixture.disable("basic-calls-only");
    fs::remove_file(fixture.share.join("manual")).unwrap();
    ok(fixture.back_up());
}

#[tokio::test]
async fn a_late_write_error_publishes_and_deletes_nothing() {
    let fixture = Fixture::start("1s", &["exclusive-open"]).await;
    fixture.node().logged(&["wrote a scheduled backup"]).await;
    let files = || {
        let mut names = names(&fixture.share);
        names.retain(|name| name.starts_with("manual") || name.ends_with(".backup"));
        names
    };

    fixture.enable("close-fails");
    assert_exit(&fixture.back_up(), 1, "quota exceeded");
    fixture.node().logged(&["scheduled backup failed", "quota exceeded"]).await;
    let before = files();
    assert_eq!(before.len(), 1, "{before:?}");

    fixture.enable("sync-fails");
    assert_exit(&fixture.back_up(), 1, "Input/output error");
    fixture.node().logged(&["scheduled backup failed", "Input/output error"]).await;
    assert_eq!(files(), before);
}

#[tokio::test]
async fn an_unusable_directory_is_reported_before_a_backup_is_due() {
    let fixture = Fixture::start("1h", &["rename-fails"]).await;
    fixture.until_reported("failing", "backup failed").await;
    fixture.node().logged(&["can't rename"]).await;
    assert_eq!(names(&fixture.share).len(), 1);
}

#[tokio::test]
async fn a_hung_mount_is_reported_while_the_node_starts_serves_and_stops() {
    let mut fixture = Fixture::start("1s", &["hangs"]).await;
    admin(fixture.node(), &["put key value"]);
    fixture.until_reported("overdue", "backup").await;
    fixture.node().logged(&["does not respond"]).await;

    fixture.disable("hangs");
    fixture.node().logged(&["wrote a scheduled backup"]).await;
    fixture.until_metric("overdue", 0.0).await;
    fixture.until_metric("failing", 0.0).await;

    fixture.enable("hangs");
    let is_writing = async || names(&fixture.share).iter().any(|name| name.ends_with(".partial"));
    until("a backup hangs", LIMIT, is_writing).await;
    fixture.cluster.nodes[0].stop("TERM");
}
