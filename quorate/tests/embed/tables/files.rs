//! Tables whose files are lost, damaged, outdated or another node's.

use std::{fs, path::Path, time::Duration};

use quorate::{
    Error, ProblemKind,
    backup::Recovery,
    tables::{AnyTable, Table, TableApp, Tx},
    testing::Cluster,
};
use tokio::time::{Instant, sleep};

use super::{Journal, ROWS, append, cluster, count, eager, open, until_compacted};
use crate::support::{Counter, Site, copy_dir, has_problem, until, within};

fn damage_rows(dir: &Path) {
    damage(dir, b'x');
}

/// Flips a bit in every copy of the text that repeats `letter`.
fn damage(dir: &Path, letter: u8) {
    let path = dir.join("state/tables");
    let mut bytes = fs::read(&path).unwrap();
    bytes.chunks_mut(64).filter(|chunk| *chunk == [letter; 64]).for_each(|chunk| chunk[0] ^= 1);
    fs::write(path, bytes).unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_idle_cluster_replaces_a_state_that_is_missing_outdated_or_truncated() {
    let mut cluster = cluster(3).await;
    let (id, state, old) = (cluster.node(0).id(), cluster.dir(0).join("state"), tempfile::tempdir().unwrap());
    until_compacted(cluster.node(0)).await;
    cluster.stop(0).await;
    copy_dir(&state, old.path());
    cluster.restart([0]).await.unwrap();
    let truncate =
        |len| fs::File::options().write(true).open(state.join("tables")).unwrap().set_len(len).unwrap();
    let mishaps: [&dyn Fn(); 4] =
        [&|| fs::remove_dir_all(&state).unwrap(), &|| copy_dir(old.path(), &state), &|| truncate(0), &|| {
            truncate(12 << 10);
        }];
    for (rows, mishap) in (1..).zip(mishaps) {
        append(cluster.node(0), 1).await;
        for position in [1, 2, 0] {
            until_compacted(cluster.node(position)).await;
        }
        // Every node's newest snapshot is then a marker, which leaves one entry for a full snapshot.
        sleep(Duration::from_secs(30)).await;
        for position in 0..3 {
            let status = cluster.node(position).raft().status().await.unwrap().raft;
            assert_eq!(status.snapshot.index.0 + 1, status.last.index.0);
        }
        cluster.stop(0).await;
        mishap();
        cluster.restart([0]).await.unwrap();
        assert_eq!((cluster.node(0).id(), cluster.node(0).read(count).await.unwrap()), (id, rows));
    }
    assert!(cluster.dir(0).join("state.damaged/tables").exists());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_row_reaches_no_caller_and_is_repaired_without_a_restart() {
    let mut cluster = cluster(3).await;
    append(cluster.node(0), 50).await;
    for is_read in [true, false] {
        until_compacted(cluster.node(0)).await;
        cluster.node(0).read(|_| ()).await.unwrap();
        damage_rows(&cluster.dir(0));

        let node = cluster.node(0);
        let received = node.raft().snapshot_counts().received;
        if is_read {
            assert!(matches!(node.read(count).await, Err(Error::Unavailable(_))));
        } else {
            assert_eq!(append(node, 0).await, 50, "the reply of a sound replica");
        }
        until(async || node.raft().snapshot_counts().received > received && node.is_ready().await).await;
        assert!(has_problem(node, ProblemKind::Diverged).await);
        assert_eq!(node.read(count).await.unwrap(), 50);

        cluster.restart([0]).await.unwrap();
        assert_eq!(cluster.node(0).read(count).await.unwrap(), 50);
        assert!(!cluster.dir(0).join("state.damaged").exists());
    }
}

#[tokio::test(start_paused = true)]
async fn damage_that_nothing_reads_is_repaired_before_the_next_node_has_some() {
    let start = |builder, _| eager(builder).table_cache_bytes(8 << 20).start_tables::<Journal>();
    let cluster = Cluster::start_with(3, start).await.unwrap();
    append(cluster.node(0), 50).await;
    for position in 0..3 {
        until_compacted(cluster.node(position)).await;
    }

    // The last two are damaged at once, so the sound one is no majority.
    for positions in [&[0][..], &[1, 2]] {
        positions.iter().for_each(|position| damage_rows(&cluster.dir(*position)));
        for node in positions.iter().map(|position| cluster.node(*position)) {
            until(async || node.raft().snapshot_counts().received > 0 && node.is_ready().await).await;
        }
    }
    for position in 0..3 {
        assert_eq!(cluster.node(position).read(count).await.unwrap(), 50);
        assert!(!cluster.node(position).status().await.is_diverged);
    }
}

#[tokio::test(start_paused = true)]
async fn two_nodes_that_cannot_apply_a_command_recover_from_the_third() {
    let cluster = cluster(3).await;
    append(cluster.node(0), 50).await;
    for position in 0..3 {
        until_compacted(cluster.node(position)).await;
        cluster.node(position).read(|_| ()).await.unwrap();
    }

    // No majority can confirm the state after this command, unless the damaged nodes stand aside.
    (0..2).for_each(|position| damage_rows(&cluster.dir(position)));
    let began = Instant::now();
    assert_eq!(append(cluster.node(2), 1).await, 51);

    for node in (0..2).map(|position| cluster.node(position)) {
        until(async || node.raft().snapshot_counts().received > 0 && node.is_ready().await).await;
        assert_eq!(node.read(count).await.unwrap(), 51);
    }

    // After ten election timeouts, the third node would send its state without a confirmation.
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_node_and_one_without_a_state_both_recover_from_the_third() {
    let mut cluster = cluster(3).await;
    append(cluster.node(0), 50).await;
    for position in 0..3 {
        until_compacted(cluster.node(position)).await;
    }
    cluster.stop(1).await;
    fs::remove_dir_all(cluster.dir(1).join("state")).unwrap();

    // Only the sound node applies this, so no majority can confirm it.
    damage_rows(&cluster.dir(0));
    assert_eq!(append(cluster.node(2), 1).await, 51);

    cluster.restart([1]).await.unwrap();
    for node in (0..3).map(|position| cluster.node(position)) {
        until(async || node.is_ready().await).await;
        assert_eq!(node.read(count).await.unwrap(), 51);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_damage_on_all_nodes_leaves_the_other_rows_available() {
    let cluster = cluster(3).await;
    append(cluster.node(0), 50).await;
    for position in 0..3 {
        until_compacted(cluster.node(position)).await;
    }
    (0..3).for_each(|position| damage_rows(&cluster.dir(position)));

    for node in (0..3).map(|position| cluster.node(position)) {
        until(async || has_problem(node, ProblemKind::Diverged).await).await;
    }
    sleep(Duration::from_secs(60)).await;

    for node in (0..3).map(|position| cluster.node(position)) {
        assert_eq!(node.read(|view| view.len(ROWS)).await.unwrap(), 50);
        assert!(has_problem(node, ProblemKind::Diverged).await);
    }

    let dir = tempfile::tempdir().unwrap();
    let backup = cluster.node(0).backup(dir.path().join("backup")).await;
    assert!(matches!(&backup, Err(Error::Unavailable(why)) if why.contains("damaged")), "{backup:?}");
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_row_that_is_damaged_on_one_node_can_be_read_on_the_others_although_all_are_damaged() {
    const TEXTS: Table<u8, String> = Table::new("texts");

    struct Texts;

    impl TableApp for Texts {
        type Command = u8;
        type Reply = ();
        type Error = ();
        const TABLES: &'static [&'static dyn AnyTable] = &[&TEXTS];

        fn apply(tx: &mut Tx, key: u8) -> Result<(), ()> {
            tx.insert(TEXTS, key, char::from(key).to_string().repeat(10_000));
            Ok(())
        }
    }

    let cluster = Cluster::start_with(3, |builder, _| eager(builder).start_tables::<Texts>()).await.unwrap();
    let damaged_keys = [b'b', b'f', b'j'];
    for key in b'a'..=b'z' {
        cluster.node(0).propose(key).await.unwrap().unwrap();
    }

    // The file keeps the last commands too, and the next checkpoint would meet damage there.
    for _ in 0..30 {
        cluster.node(0).propose(b'z').await.unwrap().unwrap();
    }
    sleep(Duration::from_secs(10)).await;
    (0..3).for_each(|position| damage(&cluster.dir(position), damaged_keys[position]));

    for _ in 0..3 {
        for position in 0..3 {
            for key in damaged_keys {
                let read = cluster.node(position).read(move |view| view.get(TEXTS, key).unwrap().len()).await;
                if key == damaged_keys[position] {
                    assert!(matches!(read, Err(Error::Unavailable(_))), "{read:?}");
                } else {
                    assert_eq!(read.unwrap(), 10_000);
                }
            }
            cluster.node(position).propose(b'z').await.unwrap().unwrap();
        }
        sleep(Duration::from_secs(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_truncated_while_its_node_runs_is_replaced() {
    let start = |builder, _| eager(builder).table_cache_bytes(8 << 20).start_tables::<Journal>();
    let cluster = Cluster::start_with(3, start).await.unwrap();
    let node = cluster.node(0);
    append(node, 50).await;
    until_compacted(node).await;
    sleep(Duration::from_secs(30)).await;

    let file = fs::File::options().write(true).open(cluster.dir(0).join("state/tables")).unwrap();
    file.set_len(12 << 10).unwrap();
    until(async || node.raft().snapshot_counts().received > 0 && node.is_ready().await).await;
    assert_eq!(node.read(count).await.unwrap(), 50);
}

#[tokio::test]
async fn a_learner_repairs_itself_from_a_sole_voter() {
    let site = Site::new(2);
    let voter = eager(site.builder(0)).peers([&site.addresses[0]]).start_tables::<Journal>();
    let voter = within(voter).await.unwrap();
    voter.add_learner(&site.addresses[1]).await.unwrap();
    let learner = within(eager(site.builder(1)).start_tables::<Journal>()).await.unwrap();
    append(&voter, 50).await;
    until_compacted(&learner).await;

    let received = learner.raft().snapshot_counts().received;
    damage_rows(&site.dir(1));
    until(async || learner.read(count).await.is_ok() && learner.raft().snapshot_counts().received > received)
        .await;
    assert_eq!(learner.read(count).await.unwrap(), 50);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_peers_reports_idle_damage_and_serves_its_other_rows() {
    let cluster = cluster(1).await;
    let node = cluster.node(0);
    append(node, 50).await;
    until_compacted(node).await;

    damage_rows(&cluster.dir(0));
    until(async || has_problem(node, ProblemKind::Diverged).await).await;
    assert_eq!(node.read(|view| view.len(ROWS)).await.unwrap(), 50);
}

#[tokio::test(start_paused = true)]
async fn a_state_that_is_a_link_stays_on_its_volume() {
    let mut cluster = cluster(3).await;
    let volume = tempfile::tempdir().unwrap();
    let state = cluster.dir(0).join("state");
    let target = volume.path().join("tables of node 0");
    append(cluster.node(0), 3).await;
    until_compacted(cluster.node(0)).await;
    cluster.stop(0).await;

    copy_dir(&state, &target);
    fs::remove_dir_all(&state).unwrap();
    std::os::unix::fs::symlink(volume.path().join("unmounted"), &state).unwrap();
    let error = cluster.restart([0]).await.unwrap_err().to_string();
    assert!(error.contains("unmounted, which does not exist"), "{error}");

    assert!(quorate::backup::verify_state(&cluster.dir(0), &[]).unwrap_err().contains("does not exist"));

    fs::remove_file(&state).unwrap();
    std::os::unix::fs::symlink(&target, &state).unwrap();
    fs::write(target.join("notes.txt"), "not the node's").unwrap();
    let mishaps: [&dyn Fn(); 2] = [&|| fs::write(target.join("tables"), [7; 16 << 10]).unwrap(), &|| {
        fs::remove_file(state.with_file_name("quorate.store")).unwrap();
    }];
    for (kept, mishap) in (1..).zip(mishaps) {
        mishap();
        cluster.restart([0]).await.unwrap();
        assert_eq!(cluster.node(0).read(count).await.unwrap(), 3);
        // A state without a checkpoint is not kept.
        until_compacted(cluster.node(0)).await;
        cluster.stop(0).await;

        let with_tables =
            fs::read_dir(&target).unwrap().filter(|it| it.as_ref().unwrap().path().join("tables").exists());
        assert_eq!((state.is_symlink(), with_tables.count()), (true, kept));
        assert!(target.join("notes.txt").exists());
    }

    // A crash has left the mark of a damaged state behind, after its file was moved.
    let kept = target.join("quorate.kept.damaged/tables");
    fs::rename(target.join("tables"), &kept).unwrap();
    fs::write(target.join("quorate.damaged"), "").unwrap();
    cluster.restart([0]).await.unwrap();
    assert_eq!(cluster.node(0).read(count).await.unwrap(), 3);
    assert!(kept.exists());
}

#[tokio::test]
async fn a_node_without_peers_needs_a_backup() {
    let root = tempfile::tempdir().unwrap();
    let [dir, restored, backup] = ["data", "restored", "backup"].map(|name| root.path().join(name));
    let node = open::<Journal>(&dir).await.unwrap();
    append(&node, 50).await;
    node.backup(&backup).await.unwrap();
    until_compacted(&node).await;
    damage_rows(&dir);
    let error = node.backup(root.path().join("bad")).await.unwrap_err().to_string();
    assert!(error.contains("is damaged"), "{error}");
    node.stopped().await;
    node.shutdown().await;
    for _ in 0..2 {
        let error = open::<Journal>(&dir).await.unwrap_err().to_string();
        assert!(error.contains("own storage is missing") && error.contains("restore a backup"), "{error}");
        assert!(fs::metadata(dir.join("state.damaged/tables")).unwrap().len() > 50_000);
    }
    assert_eq!(fs::read_dir(dir.join("state.damaged")).unwrap().count(), 1, "it cannot be moved back");
    for rows in [51, 52] {
        let node =
            eager(quorate::builder(&restored)).restore(&backup).start_tables::<Journal>().await.unwrap();
        assert_eq!(append(&node, 1).await, rows);
        until_compacted(&node).await;
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_backup_of_tables_is_refused_by_a_service_in_memory() {
    let root = tempfile::tempdir().unwrap();
    let [dir, restored, backup] = ["data", "restored", "backup"].map(|name| root.path().join(name));
    let node = open::<Journal>(&dir).await.unwrap();
    append(&node, 1).await;
    node.backup(&backup).await.unwrap();
    node.shutdown().await;

    let start = quorate::builder(&restored).restore(&backup).start(crate::support::Counter::default());
    let error = start.await.unwrap_err().to_string();
    assert!(error.contains("start the node with `start_tables`"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_state_without_its_store_joins_a_cluster_but_forms_none() {
    let (mut cluster, alone) = (cluster(3).await, tempfile::tempdir().unwrap());
    append(cluster.node(0), 3).await;
    until_compacted(cluster.node(0)).await;
    cluster.stop(0).await;
    copy_dir(&cluster.dir(0).join("state"), &alone.path().join("state"));
    fs::remove_dir_all(cluster.dir(0)).unwrap();
    fs::create_dir(cluster.dir(0)).unwrap();
    copy_dir(&alone.path().join("state"), &cluster.dir(0).join("state"));
    cluster.restart([0]).await.unwrap();
    assert_eq!(cluster.node(0).read(count).await.unwrap(), 3);

    let error = open::<Journal>(alone.path()).await.unwrap_err().to_string();
    assert!(error.contains("only the subdirectory `state`"), "{error}");
    // For a state in memory, it is a directory of the application.
    quorate::open(alone.path(), Counter(7)).await.unwrap().shutdown().await;
    assert!(alone.path().join("state/tables").exists());
}

#[tokio::test(start_paused = true)]
async fn the_state_of_another_node_is_refused() {
    let mut cluster = cluster(3).await;
    until_compacted(cluster.node(1)).await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    copy_dir(&cluster.dir(1).join("state"), &cluster.dir(0).join("state"));
    let error = cluster.restart([0]).await.unwrap_err().to_string();
    assert!(error.contains("the state of another node"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_log_is_older_than_its_state_replaces_itself() {
    let mut cluster = cluster(3).await;
    let (id, dir, old) = (cluster.node(0).id(), cluster.dir(0), tempfile::tempdir().unwrap());
    cluster.stop(0).await;
    copy_dir(&dir, old.path());
    cluster.restart([0]).await.unwrap();
    append(cluster.node(0), 3).await;
    until_compacted(cluster.node(0)).await;
    cluster.stop(0).await;
    fs::rename(dir.join("state"), cluster.dir(9)).unwrap();
    copy_dir(old.path(), &dir);
    fs::rename(cluster.dir(9), dir.join("state")).unwrap();
    cluster.restart([0]).await.unwrap();
    let node = cluster.node(0);
    assert_ne!(node.id(), id);
    assert_eq!(node.read(count).await.unwrap(), 3);
    assert!(dir.join(format!("before-node-{}/state/tables", node.id())).exists());
}

#[tokio::test(start_paused = true)]
async fn a_survivor_is_recovered_with_what_is_intact_of_its_state() {
    let mut cluster = cluster(3).await;
    append(cluster.node(0), 500).await;
    for position in 0..3 {
        until_compacted(cluster.node(position)).await;
    }
    for position in 0..3 {
        cluster.stop(position).await;
    }
    fs::remove_dir_all(cluster.dir(1).join("state")).unwrap();
    let error = Recovery::inspect(cluster.dir(1)).unwrap_err().to_string();
    assert!(error.contains("state on disk is missing"), "{error}");

    tokio::time::resume();

    // Intact tables need no store.
    fs::write(cluster.dir(0).join("quorate.store"), [7; 20_000]).unwrap();
    Recovery::inspect(cluster.dir(0)).unwrap().force_single().unwrap();
    assert_eq!(append(&open(&cluster.dir(0)).await.unwrap(), 1).await, 501);

    let path = cluster.dir(2).join("state/tables");
    let mut bytes = fs::read(&path).unwrap();
    bytes.chunks_mut(64).filter(|chunk| *chunk == [b'x'; 64]).step_by(2_000).for_each(|chunk| chunk[0] ^= 1);
    fs::write(&path, &bytes).unwrap();

    let recovery = Recovery::inspect(cluster.dir(2)).unwrap();
    let warning = recovery.to_string();
    recovery.force_single().unwrap();
    assert_eq!(fs::read(cluster.dir(2).join("before-recovery-1/state/tables")).unwrap(), bytes);

    for _ in 0..2 {
        let node: super::JournalNode = open(&cluster.dir(2)).await.unwrap();
        let kept = node.read(count).await.unwrap();
        assert!((250..500).contains(&kept), "{kept}");
        assert!(
            warning.contains(&format!("{} of the 500 rows of the table `rows` are lost", 500 - kept)),
            "{warning}"
        );
        node.shutdown().await;
    }
}
