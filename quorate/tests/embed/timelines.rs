//! A restore or a recovery begins a timeline. The simulator's `timelines` workload adds faults.

use std::{
    convert::Infallible,
    fs,
    future::ready,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use quorate::{
    Builder, Error, Node, ProblemKind, Stopped,
    archive::Archive,
    backup::Recovery,
    outbox::Outbox,
    service::{Context, Service, TimerId},
    testing::Cluster,
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::support::{Site, has_problem, open, until, within};

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Office(Outbox<()>);

#[derive(Serialize, Deserialize)]
enum Command {
    Issue,
    Delivered(Vec<u64>),
}

/// The index, the id of a letter, and a timer.
type Ticket = (u64, u64, TimerId);

impl Service for Office {
    type Command = Command;
    type Reply = Option<Ticket>;
    type Event = Infallible;

    fn apply(&mut self, command: Command, cx: &mut Context<Self>) -> Option<Ticket> {
        match command {
            Command::Issue => {
                Some((cx.index(), self.0.push(()), cx.schedule(HOUR, Command::Delivered(Vec::new()))))
            }
            Command::Delivered(ids) => {
                self.0.remove(ids);
                None
            }
        }
    }
}

async fn issue(node: &Node<Office>) -> Ticket {
    node.propose(Command::Issue).await.unwrap().unwrap()
}

async fn letters(node: &Node<Office>) -> usize {
    node.read(|office| office.0.len()).await.unwrap()
}

async fn start(builder: Builder) -> quorate::Result<Node<Office>> {
    within(builder.start(Office::default())).await
}

#[track_caller]
fn assert_above(later: Ticket, earlier: Ticket) {
    assert!(
        later.0 > earlier.0 && later.1 > earlier.1 && later.2 != earlier.2,
        "{later:?} after {earlier:?}"
    );
}

/// Returns a backup with one letter, and the last of the tickets that were issued after it.
async fn backup_and_lost_ticket(root: &Path) -> (PathBuf, Ticket) {
    let (node, file) = (open(root.join("original"), Office::default()).await.unwrap(), root.join("backup"));
    issue(&node).await;
    node.backup(&file).await.unwrap();
    for _ in 0..20 {
        issue(&node).await;
    }
    let lost = issue(&node).await;
    node.shutdown().await;
    (file, lost)
}

/// Returns three stopped nodes. The first has one letter, and the others two.
async fn stopped_cluster() -> (Cluster<Office>, Ticket) {
    let mut cluster = Cluster::start(Office::default).await.unwrap();
    issue(cluster.node(0)).await;
    letters(cluster.node(0)).await;
    cluster.stop(0).await;

    let lost = issue(cluster.node(cluster.leader().await)).await;
    for position in 1..3 {
        letters(cluster.node(position)).await;
    }
    for position in 1..3 {
        cluster.stop(position).await;
    }
    (cluster, lost)
}

fn recover(dir: PathBuf) {
    Recovery::inspect(dir).unwrap().force_single().unwrap();
}

#[tokio::test]
async fn each_restore_of_one_backup_issues_higher_numbers_also_after_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let (file, mut last) = backup_and_lost_ticket(root.path()).await;

    for dir in ["first", "first", "second"] {
        let node = start(quorate::builder(root.path().join(dir)).restore(&file)).await.unwrap();
        let ticket = issue(&node).await;
        assert_above(ticket, last);
        assert!(ticket.0 < 1 << 53);
        last = ticket;
        node.raft().snapshot().await.unwrap();
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_restored_node_has_no_effects_until_it_is_resumed() {
    let root = tempfile::tempdir().unwrap();
    let (file, _) = backup_and_lost_ticket(root.path()).await;
    let builder = |dir: &str| quorate::builder(root.path().join(dir)).restore(&file);

    let effects = Arc::new(Mutex::new(Vec::new()));
    let run = async |builder| {
        let node = start(builder).await.unwrap();
        let (sent, led) = (effects.clone(), effects.clone());
        let send = move |_, ()| {
            sent.lock().unwrap().push("sent");
            ready(Ok::<(), Infallible>(()))
        };
        tokio::spawn(node.deliver(|office| office.0.pending(), Command::Delivered, send));
        tokio::spawn(node.while_leader(move |_| {
            led.lock().unwrap().push("led");
            ready(Ok::<(), Infallible>(()))
        }));
        node
    };
    let stays_paused = async |node: &Node<Office>| {
        until(async || has_problem(node, ProblemKind::Timeline).await).await;
        for _ in 0..20 {
            issue(node).await;
        }
        assert!(effects.lock().unwrap().is_empty());
    };
    let is_resumed = async |node: &Node<Office>| {
        until(async || letters(node).await == 0 && effects.lock().unwrap().contains(&"led")).await;
        assert!(!has_problem(node, ProblemKind::Timeline).await);
        node.shutdown().await;
        effects.lock().unwrap().clear();
    };

    let node = run(builder("first")).await;
    stays_paused(&node).await;
    let advice = node.status().await.problems.remove(0).advice;
    let id = advice.split("QUORATE_RESUME=").nth(1).unwrap()[..16].to_owned();
    node.shutdown().await;

    // A setting that was left in place resumes no later restore.
    let other = run(builder("second").resume(&id)).await;
    stays_paused(&other).await;
    other.resume().await.unwrap();
    is_resumed(&other).await;

    let node = run(builder("first")).await;
    stays_paused(&node).await;
    node.shutdown().await;
    is_resumed(&run(builder("first").resume(&id)).await).await;
    is_resumed(&run(builder("first")).await).await;
}

#[tokio::test(start_paused = true)]
async fn old_nodes_that_return_stop_and_keep_their_data() {
    let (mut cluster, lost) = stopped_cluster().await;
    recover(cluster.dir(0));
    cluster.restart([0]).await.unwrap();
    assert_above(issue(cluster.node(0)).await, lost);

    // They stay stopped when the recovered node is down.
    for _ in 0..2 {
        for position in 1..3 {
            let error = cluster.restart([position]).await.unwrap_err();
            assert!(
                matches!(error, Error::Stopped(Stopped::Superseded { lost_entries: 1.., .. })),
                "{error}"
            );
        }
        cluster.stop(0).await;
    }

    // The operator prefers their data after all.
    recover(cluster.dir(1));
    for position in [0, 2] {
        fs::remove_dir_all(cluster.dir(position)).unwrap();
    }
    cluster.restart(0..3).await.unwrap();
    assert_eq!(letters(cluster.node(0)).await, 2);
}

#[tokio::test(start_paused = true)]
async fn an_old_quorum_that_was_cut_off_stops_when_it_meets_the_recovered_node() {
    let (mut cluster, _) = stopped_cluster().await;
    recover(cluster.dir(0));
    cluster.partition([0]);
    cluster.restart(0..3).await.unwrap();

    cluster.heal();
    for position in 1..3 {
        assert!(matches!(within(cluster.node(position).stopped()).await, Stopped::Superseded { .. }));
    }
    issue(cluster.node(0)).await;
}

#[tokio::test(start_paused = true)]
async fn a_recovery_beside_a_quorum_never_serves_and_can_be_undone() {
    let (mut cluster, _) = stopped_cluster().await;
    cluster.restart(1..3).await.unwrap();
    recover(cluster.dir(0));
    let error = cluster.restart([0]).await.unwrap_err();
    assert!(error.to_string().contains("which has a quorum"), "{error}");
    issue(cluster.node(1)).await;

    // A partition is no reason to take over.
    cluster.partition([0]);
    sleep(Duration::from_secs(10)).await;
    let error = cluster.restart([0]).await.unwrap_err();
    assert!(error.to_string().contains("does not answer now"), "{error}");

    cluster.heal();
    sleep(Duration::from_secs(10)).await;
    Recovery::undo(cluster.dir(0)).unwrap();
    assert!(Recovery::undo(cluster.dir(0)).unwrap_err().to_string().contains("no copy"));
    cluster.restart([0]).await.unwrap();
    assert!(cluster.node(0).id().0 <= 3);
    assert_eq!(letters(cluster.node(0)).await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_recovery_that_has_served_is_not_undone() {
    let (mut cluster, _) = stopped_cluster().await;
    recover(cluster.dir(0));
    cluster.restart([0]).await.unwrap();
    cluster.stop(0).await;

    let error = Recovery::undo(cluster.dir(0)).unwrap_err();
    assert!(error.to_string().contains("has served"), "{error}");
    assert!(Recovery::inspect(cluster.dir(0).join("before-recovery-1")).is_ok());
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_recovery_starts_no_node_until_it_is_undone() {
    let (mut cluster, _) = stopped_cluster().await;
    recover(cluster.dir(1));
    fs::write(cluster.dir(1).join("quorate.recovering"), "").unwrap();
    fs::write(cluster.dir(1).join("quorate.store"), "torn").unwrap();

    assert!(cluster.restart([1]).await.unwrap_err().to_string().contains("interrupted"));
    Recovery::undo(cluster.dir(1)).unwrap();
    cluster.restart(0..2).await.unwrap();
    assert_eq!(letters(cluster.node(0)).await, 2);
}

#[tokio::test]
async fn a_damaged_node_without_peers_is_recovered_from_what_is_intact() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let node = open(&dir, Office::default()).await.unwrap();
    issue(&node).await;
    node.raft().snapshot().await.unwrap();
    let lost = issue(&node).await;
    node.shutdown().await;

    // Without its node file too, the directory does not count as empty.
    let (store, aside) = (dir.join("quorate.store"), root.path().join("aside"));
    fs::rename(&store, &aside).unwrap();
    fs::remove_file(dir.join("quorate.node")).unwrap();
    let error = open(&dir, Office::default()).await.unwrap_err();
    assert!(error.to_string().contains("only a snapshot is left"), "{error}");
    fs::rename(&aside, &store).unwrap();

    fs::write(&store, vec![7; fs::metadata(&store).unwrap().len() as usize]).unwrap();
    let error = open(&dir, Office::default()).await.unwrap_err();
    assert!(error.to_string().contains("recover"), "{error}");

    let recovery = Recovery::inspect(&dir).unwrap();
    assert!(recovery.to_string().contains("goes on from the snapshot"), "{recovery}");
    assert!(recovery.to_string().contains("the end of the log is gone"), "{recovery}");
    recovery.force_single().unwrap();

    let node = open(&dir, Office::default()).await.unwrap();
    assert_eq!(letters(&node).await, 1);
    assert_above(issue(&node).await, lost);
}

#[tokio::test]
async fn a_recovery_keeps_the_log_around_the_damage() {
    let root = tempfile::tempdir().unwrap();
    let [closed, killed] = ["closed", "killed"].map(|name| root.path().join(name));

    // A restart moves the entries from the journal to the database.
    for _ in 0..2 {
        let node = open(&closed, Office::default()).await.unwrap();
        issue(&node).await;
        node.shutdown().await;
    }
    let node = open(&closed, Office::default()).await.unwrap();
    issue(&node).await;
    fs::create_dir(&killed).unwrap();
    fs::copy(closed.join("quorate.store"), killed.join("quorate.store")).unwrap();
    node.shutdown().await;

    for dir in [closed, killed] {
        let store = fs::File::options().write(true).open(dir.join("quorate.store")).unwrap();
        store.write_all_at(b"damaged!", 0).unwrap();

        let recovery = Recovery::inspect(&dir).unwrap();
        assert!(!recovery.to_string().contains("is gone"), "{recovery}");
        recovery.force_single().unwrap();
        assert_eq!(letters(&open(&dir, Office::default()).await.unwrap()).await, 3);
    }
}

#[tokio::test]
async fn an_empty_node_forms_no_cluster_beside_its_backups() {
    let key = Archive::generate_key();
    let is_used = |dir: &Path| {
        fs::read_dir(dir)
            .is_ok_and(|mut all| all.any(|it| it.unwrap().path().extension().is_none_or(|it| it == "backup")))
    };
    for has_archive in [false, true] {
        let site = Site::new(1);
        let place = site.root.path().join("place");
        let builder = || match quorate::builder(site.dir(0)) {
            builder if has_archive => builder.archive(Archive::open(place.to_str().unwrap(), &key).unwrap()),
            builder => builder.backups(&place, Duration::from_secs(1), 1),
        };

        let node = start(builder()).await.unwrap();
        issue(&node).await;
        until(async || is_used(&place)).await;
        node.shutdown().await;

        fs::remove_dir_all(site.dir(0)).unwrap();
        let error = start(builder()).await.unwrap_err();
        assert!(error.to_string().contains("holds the data of a cluster"), "{error}");

        fs::remove_dir_all(&place).unwrap();
        assert_eq!(letters(&start(builder()).await.unwrap()).await, 0);
    }
}
