//! Backups, restores and recovery.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, SystemTime},
};

use quorate::{
    Builder, Error, Node,
    backup::{Partial, Recovery},
    testing::Cluster,
};

use crate::{
    diary::{Diary, later, note, numbers},
    support::{Counter, Site, open, stop_all, until, within},
};

async fn start(builder: Builder) -> quorate::Result<Node<Diary>> {
    within(builder.start(Diary::default())).await
}

async fn refusal(builder: Builder) -> String {
    match start(builder).await {
        Err(Error::Backup(why)) => why,
        other => panic!("{other:?}"),
    }
}

/// Writes a backup with one note, and with a timer for note 0 that is due after a second.
async fn backup_of(root: &Path, number: u32) -> PathBuf {
    let node = open(root.join(format!("source-{number}")), Diary::default()).await.unwrap();
    note(&node, number).await;
    later(&node, 1, 0).await;
    let file = root.join(format!("{number}.backup"));
    node.backup(&file).await.unwrap();
    node.shutdown().await;
    file
}

#[tokio::test]
async fn a_backup_is_private_and_replaces_no_file() {
    let root = tempfile::tempdir().unwrap();
    let file = backup_of(root.path(), 1).await;
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let before = fs::read(&file).unwrap();
    let node = open(root.path().join("other"), Diary::default()).await.unwrap();
    for (path, expected) in [(file.clone(), "already exists"), (root.path().join("no/such"), "can't write")] {
        assert!(
            matches!(node.backup(path).await, Err(Error::Backup(why)) if why.contains(expected)),
            "{expected}"
        );
    }
    assert_eq!(fs::read(&file).unwrap(), before);
}

#[tokio::test]
async fn restore_on_all_nodes_forms_one_cluster_and_survives_restarts() {
    let site = Site::new(3);
    let file = backup_of(site.root.path(), 7).await;
    let start_all = || site.start_each(|builder| builder.restore(&file), |_| Diary::default());
    let nodes = start_all().await;
    until(async || numbers(&nodes[0]).await == [7, 0]).await;
    note(&nodes[1], 8).await;
    assert_eq!(nodes[2].members().await.unwrap().len(), 3);
    stop_all(&nodes).await;

    let nodes = start_all().await;
    assert_eq!(numbers(&nodes[2]).await, [7, 0, 8]);
    nodes[0].shutdown().await;
    fs::remove_dir_all(site.dir(0)).unwrap();
    let other = backup_of(site.root.path(), 9).await;
    assert!(refusal(site.builder(0).restore(other)).await.contains("which has other data"));
    assert_eq!(numbers(&start(site.builder(0).restore(&file)).await.unwrap()).await, [7, 0, 8]);
}

#[tokio::test]
async fn a_restore_that_would_lose_data_or_cannot_work_changes_nothing() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let file = backup_of(root.path(), 1).await;
    let into = |dir: &str, file: &Path| quorate::builder(path(dir)).restore(file);
    assert!(refusal(into("source-1", &file)).await.contains("already holds other data"));
    assert_eq!(numbers(&start(quorate::builder(path("source-1"))).await.unwrap()).await[0], 1);

    let mut bytes = fs::read(&file).unwrap();
    fs::write(path("short"), &bytes[..bytes.len() - 1]).unwrap();
    let in_state = bytes.len() - 40;
    bytes[in_state] ^= 1;
    fs::write(path("flipped"), bytes).unwrap();
    let foreign = open(path("counter"), Counter::default()).await.unwrap();
    foreign.backup(path("foreign")).await.unwrap();
    for (name, advice) in [
        ("missing", "use another backup"),
        ("short", "use another backup"),
        ("flipped", "use another backup"),
        ("foreign", "the application that wrote it"),
    ] {
        let why = refusal(into("new", &path(name))).await;
        assert!(why.contains(name) && why.contains(advice), "{why}");
    }
    assert_eq!(numbers(&start(into("new", &file)).await.unwrap()).await[0], 1);
}

#[tokio::test]
async fn scheduled_backups_rotate_and_report_failures() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("backups");
    let builder = |interval, keep| quorate::builder(root.path().join("data")).backups(&dir, interval, keep);
    let second = Duration::from_secs(1);
    for invalid in [builder(second / 2, 2), builder(second, 0), builder(second, 2).event_buffer(0)] {
        assert!(matches!(start(invalid).await, Err(Error::Config(_))));
    }
    fs::write(&dir, "").unwrap();
    assert!(refusal(builder(second, 2)).await.contains("can't create the backup directory"));
    fs::remove_file(&dir).unwrap();

    let node = start(builder(second, 2)).await.unwrap();
    let files = || {
        let all = fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
        let mut files: Vec<_> = all.filter(|file| file.extension().unwrap() == "backup").collect();
        files.sort();
        files
    };
    until(async || !files().is_empty()).await;
    let first = files().remove(0);
    note(&node, 1).await;
    until(async || !first.exists() && files().len() == 2).await;

    let moved = root.path().join("moved");
    fs::rename(&dir, &moved).unwrap();
    until(async || node.status().await.problem.is_some_and(|why| why.contains("backup failed"))).await;
    fs::rename(&moved, &dir).unwrap();
    until(async || node.status().await.problem.is_none()).await;
    node.shutdown().await;
    let restored =
        start(quorate::builder(root.path().join("new")).restore(files().pop().unwrap())).await.unwrap();
    assert_eq!(numbers(&restored).await, [1]);
}

#[tokio::test]
async fn no_backup_is_written_to_an_empty_mount_point() {
    let root = tempfile::tempdir().unwrap();
    let [data, dir, volume] = ["data", "backups", "volume"].map(|name| root.path().join(name));
    let builder = || quorate::builder(&data).backups(&dir, Duration::from_secs(1), 2);
    let all = || fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    let backups = || Vec::from_iter(all().filter(|file| file.extension().unwrap() == "backup"));

    // Backups that are merely deleted do not end the schedule.
    let node = start(builder()).await.unwrap();
    until(async || !backups().is_empty()).await;
    backups().iter().for_each(|file| _ = fs::remove_file(file));
    until(async || !backups().is_empty()).await;

    fs::rename(&dir, &volume).unwrap();
    fs::create_dir(&dir).unwrap();
    until(async || node.status().await.problem.is_some_and(|why| why.contains("Mount its volume"))).await;
    node.shutdown().await;

    let node = start(builder()).await.unwrap();
    until(async || node.status().await.problem.is_some_and(|why| why.contains("Mount its volume"))).await;
    assert_eq!(all().count(), 0);

    node.reset_backups().await.unwrap();
    until(async || !backups().is_empty() && node.status().await.problem.is_none()).await;
}

#[tokio::test]
async fn a_node_restarts_without_its_backup_directory_and_reports_the_overdue_backup() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let node = start(quorate::builder(&data)).await.unwrap();
    assert!(!node.status().await.is_backup_overdue);
    node.shutdown().await;

    let share = root.path().join("share");
    fs::write(&share, "not a directory").unwrap();
    let builder = quorate::builder(&data).backups(share.join("backups"), Duration::from_secs(1), 1);
    let node = start(builder).await.unwrap();
    note(&node, 1).await;
    until(async || node.status().await.problem.is_some_and(|why| why.contains("can't create"))).await;
    until(async || node.status().await.is_backup_overdue).await;

    fs::remove_file(&share).unwrap();
    until(async || {
        let status = node.status().await;
        !status.is_backup_overdue && status.problem.is_none()
    })
    .await;
}

#[tokio::test]
async fn a_hung_backup_file_does_not_block_the_shutdown_of_the_runtime() {
    let root = tempfile::tempdir().unwrap();
    // Opening a pipe without a writer blocks, like any call on a hung mount.
    let pipe = root.path().join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());

    let builder = quorate::builder(root.path().join("data")).restore(pipe);
    let program = thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime
            .block_on(async { tokio::time::timeout(Duration::from_secs(1), start(builder)).await.is_err() })
    });
    until(async || program.is_finished()).await;
    assert!(program.join().unwrap(), "the start did not hang");
}

#[test]
fn concurrent_backups_to_one_file_neither_mix_nor_replace_each_other() {
    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("a");
    let first = Partial::create(&file).unwrap();
    let second = Partial::create(&file).unwrap();
    first.write(b"first").unwrap();
    second.write(b"second").unwrap();

    first.finish().unwrap().publish_new(&file).unwrap();
    let refused = second.finish().unwrap().publish_new(&file).unwrap_err();
    assert!(refused.to_string().contains("already exists"), "{refused}");
    assert_eq!(fs::read(&file).unwrap(), b"first");
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
}

#[test]
fn a_backup_deletes_only_its_own_abandoned_files() {
    let root = tempfile::tempdir().unwrap();
    let names = ["a.partial", "a.0123456789abcdef.partial", "a.1.partial", "ab.partial", "a"];
    let files = names.map(|name| root.path().join(name));
    for file in &files {
        File::create(file).unwrap().set_modified(SystemTime::now() - Duration::from_secs(3600)).unwrap();
    }

    Partial::create(&root.path().join("a")).unwrap();
    assert_eq!(files.map(|file| file.exists()), [true, false, true, true, true]);
}

#[tokio::test]
async fn a_survivor_is_recovered_and_the_others_join_it() {
    let site = Site::new(3);
    let nodes = site.start_each(|builder| builder, |_| Diary::default()).await;
    note(&nodes[0], 1).await;
    numbers(&nodes[0]).await;
    assert!(matches!(Recovery::inspect(site.dir(0)), Err(Error::Backup(_))), "the node is running");
    stop_all(&nodes).await;
    for lost in 1..3 {
        fs::remove_dir_all(site.dir(lost)).unwrap();
    }

    let recovery = Recovery::inspect(site.dir(0)).unwrap();
    assert!(recovery.to_string().contains("are lost") && recovery.last_entry().index.0 > 3);
    let stale = Recovery::inspect(site.dir(0)).unwrap();
    recovery.force_single().unwrap();
    assert!(stale.force_single().unwrap_err().to_string().contains("has changed"));
    assert!(Recovery::inspect(site.dir(0)).unwrap_err().to_string().contains("already the only member"));
    let nodes = site.start_each(|builder| builder, |_| Diary::default()).await;
    note(&nodes[1], 2).await;
    assert_eq!(numbers(&nodes[2]).await, [1, 2]);
    assert_eq!(nodes[0].members().await.unwrap().len(), 3);
}

#[tokio::test]
async fn a_restore_waits_for_a_peer_that_may_have_newer_data() {
    let site = Site::new(3);
    let file = backup_of(site.root.path(), 1).await;
    stop_all(&site.start_each(|builder| builder, |_| Diary::default()).await).await;
    fs::remove_dir_all(site.dir(0)).unwrap();
    let builder = site.builder(0).peers(&site.addresses[..2]).restore(file);
    let health = builder.health();
    let until_waiting = async |why: &str| {
        let expected = format!("known to be empty, and {} {why}", site.addresses[1]);
        until(async || health.status().await.problem.is_some_and(|why| why.contains(&expected))).await;
    };
    let _waiting = tokio::spawn(start(builder));
    until_waiting("does not answer").await;
    fs::remove_file(site.dir(1).join("quorate.store")).unwrap();
    let _damaged = tokio::spawn(start(site.builder(1)));
    until_waiting("has data").await;
}

/// Returns three stopped nodes with empty directories. Each start uses what `settings` then holds.
async fn emptied_cluster(settings: &Arc<Mutex<Configure>>) -> Cluster<Diary> {
    let settings = settings.clone();
    let start = move |builder, position| settings.lock().unwrap()(builder, position).start(Diary::default());
    let mut cluster = Cluster::start_with(3, start).await.unwrap();
    for position in 0..3 {
        cluster.stop(position).await;
        fs::remove_dir_all(cluster.dir(position)).unwrap();
    }
    cluster
}

type Configure = Box<dyn Fn(Builder, usize) -> Builder + Send>;

fn unchanged() -> Configure {
    Box::new(|builder, _| builder)
}

#[tokio::test]
async fn only_one_node_restores_and_different_backups_are_refused() {
    let root = tempfile::tempdir().unwrap();
    let file = backup_of(root.path(), 1).await;
    let files = [file.clone(), file.clone(), backup_of(root.path(), 2).await];
    tokio::time::pause();
    let settings = Arc::new(Mutex::new(unchanged()));

    let mut cluster = emptied_cluster(&settings).await;
    *settings.lock().unwrap() = Box::new(move |builder, _| builder.restore(&file));
    cluster.restart(0..3).await.unwrap();
    for entry in (0..3).flat_map(|position| fs::read_dir(cluster.dir(position)).unwrap()) {
        let name = entry.unwrap().file_name();
        assert!(!name.to_str().unwrap().starts_with("before-node"), "a second node had restored the backup");
    }

    let mut cluster = emptied_cluster(&settings).await;
    *settings.lock().unwrap() = Box::new(move |builder, position| builder.restore(&files[position]));
    let error = cluster.restart(0..3).await.unwrap_err();
    assert!(error.to_string().contains("was given another backup"), "{error}");
    assert!((0..3).all(|position| !cluster.dir(position).join("quorate.store").exists()));
}
