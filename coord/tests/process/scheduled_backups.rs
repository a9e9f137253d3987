//! `serve --backup-dir`.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    time::{Duration, SystemTime},
};

use crate::{
    common::{CLUSTER, Cluster, quorate, until, until_some},
    metrics::scrape,
    program::output_of,
};

const LIMIT: Duration = Duration::from_secs(60);
const AGE: &str = "quorate_backup_age_seconds{node=\"1\"}";

pub(crate) fn name(node: u64, time: SystemTime) -> String {
    let time = humantime::format_rfc3339_seconds(time).to_string().replace(':', ".");
    format!("quorate-{CLUSTER:016x}-{node}-{time}.backup")
}

pub(crate) fn names(dir: &Path) -> Vec<String> {
    let files = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    names.retain(|name| !name.starts_with('.'));
    names.sort();
    names
}

#[tokio::test]
async fn the_schedule_continues_across_restarts_and_deletes_only_its_own_oldest_files() {
    let mut cluster = Cluster::manual(1);
    let (dir, port) = (cluster.dir.path().join("backups"), cluster.nodes[0].port + 2);
    let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
    let own = [name(1, now - 4 * hour), name(1, now - 3 * hour), name(1, now - 2 * hour)];
    let others = [name(1, now + 9 * hour), name(11, now - 9 * hour), format!("{}.saved", own[0])];
    fs::create_dir(&dir).unwrap();
    own.iter().chain(&others).for_each(|name| fs::write(dir.join(name), "").unwrap());
    let metrics = format!("--metrics=127.0.0.1:{port}");
    let flags = |more| [metrics.as_str(), "--backup-keep=2", "--backup-dir", dir.to_str().unwrap(), more];
    let age = || scrape(port).get(AGE).copied().unwrap_or(f64::NAN);

    // The newest backup is two hours old, so none is due.
    cluster.nodes[0].start_with(&flags("--backup-interval=3h"));
    cluster.wait_for_leader().await;
    let first = until_some("the age is exported", LIMIT, async || scrape(port).remove(AGE)).await;
    assert!(first >= 7200.0, "a restart reset the age to {first} s");
    until("the age grows", LIMIT, async || age() > first).await;
    cluster.nodes[0].logged(&["the backup directory is usable"]).await;
    cluster.nodes[0].stop("TERM");
    assert_eq!(names(&dir).len(), 6);

    cluster.nodes[0].start_with(&flags("--backup-interval=1h"));
    cluster.wait_for_leader().await;
    until("the overdue backup is taken", LIMIT, async || age() < 3600.0).await;
    let mut left = names(&dir);
    for kept in others.iter().chain([&own[2]]) {
        left.remove(left.iter().position(|name| name == kept).expect(kept));
    }
    let [new] = &left[..] else { panic!("{left:?}") };
    assert_eq!(fs::metadata(dir.join(new)).unwrap().permissions().mode() & 0o777, 0o600);
    output_of(quorate().arg("inspect").arg(dir.join(new)));
}

#[tokio::test]
async fn the_age_counts_from_the_start_if_no_backup_can_be_taken() {
    let mut cluster = Cluster::manual(3);
    let (dir, port) = (cluster.dir.path().join("backups"), cluster.nodes[0].port + 2);
    let node = &mut cluster.nodes[0];
    node.start_with(&[&format!("--metrics=127.0.0.1:{port}"), "--backup-dir", dir.to_str().unwrap()]);
    node.logged(&["serving metrics"]).await;
    until("the age grows", LIMIT, async || scrape(port).remove(AGE).is_some_and(|age| age >= 1.0)).await;
    assert!(names(&dir).is_empty());
}

#[tokio::test]
async fn backups_resume_when_their_directory_returns() {
    let mut cluster = Cluster::manual(1);
    let [dir, moved] = ["backups", "moved"].map(|name| cluster.dir.path().join(name));
    fs::write(&dir, "not a directory").unwrap();
    let node = &mut cluster.nodes[0];

    // Only a first start fails for it.
    node.start();
    node.logged(&["serving clients"]).await;
    node.stop("TERM");

    node.start_with(&["--backup-interval=1s", "--backup-keep=1", "--backup-dir", dir.to_str().unwrap()]);
    node.logged(&["can't create the backup directory"]).await;
    fs::remove_file(&dir).unwrap();
    node.logged(&["wrote a scheduled backup"]).await;

    fs::rename(&dir, &moved).unwrap();
    node.logged(&["scheduled backup failed", "Mount its volume"]).await;
    assert!(!dir.exists() && node.status().await.is_some());

    let old = names(&moved);
    fs::rename(&moved, &dir).unwrap();
    until("the old files are replaced", LIMIT, async || old.iter().all(|name| !dir.join(name).exists()))
        .await;
}

#[tokio::test]
async fn a_first_start_fails_without_its_backup_directory() {
    let mut cluster = Cluster::manual(1);
    let dir = cluster.dir.path().join("backups");
    fs::write(&dir, "not a directory").unwrap();

    let node = &mut cluster.nodes[0];
    node.start_with(&["--backup-dir", dir.to_str().unwrap()]);
    assert_eq!(node.ended().await, Some(1));
    node.logged(&["can't create the backup directory"]).await;
}

#[test]
fn invalid_schedules_are_refused() {
    let cluster = Cluster::make(1);
    for flags in [
        &["--backup-interval=1h"][..],
        &["--backup-keep=3"],
        &["--backup-dir=d", "--backup-keep=0"],
        &["--backup-dir=d", "--backup-interval=500ms"],
        &["--backup-dir=d", "--backup-interval=60"],
    ] {
        let mut command = quorate();
        let output = command.args(["serve", "--config"]).arg(cluster.nodes[0].config()).args(flags).output();
        assert_eq!(output.unwrap().status.code(), Some(2), "{flags:?}");
    }
}
