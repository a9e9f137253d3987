//! Continuous backup to a directory. The simulator tests a bucket that fails.

mod copies;
mod s3;

use std::{
    fs,
    path::PathBuf,
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use quorate::{
    Builder, Node, ProblemKind, Replicate,
    archive::{Archive, Reader},
    history::{Cause, History, Moment},
};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::{
    history::{assert_fails, bank::*, contents, files},
    support::{Counter, Site, has_problem, leader, stop_all, until, within},
};

static KEY: LazyLock<String> = LazyLock::new(Archive::generate_key);

struct Place {
    root: TempDir,
    location: String,
}

impl Place {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        Self { location: root.path().join("archive").display().to_string(), root }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn with_keys(&self, keys: &str) -> Archive {
        Archive::open(&self.location, keys).unwrap().interval(Duration::from_millis(100))
    }

    fn archive(&self) -> Archive {
        self.with_keys(&KEY)
    }

    fn builder(&self) -> Builder {
        quorate::builder(self.path("data")).archive(self.archive())
    }

    async fn counter(&self, archive: Archive) -> Node<Counter> {
        within(self.builder().archive(archive).start(Counter::default())).await.unwrap()
    }

    fn add_objects_to(&self, other: &Self) {
        for object in files(&self.path("archive")) {
            let target = other.root.path().join(object.strip_prefix(&self.root).unwrap());
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            let _exists = fs::hard_link(object, target);
        }
    }

    /// Returns the files of one kind, oldest first.
    fn objects(&self, kind: &str) -> Vec<PathBuf> {
        let is_chosen = |path: &PathBuf| path.components().any(|part| part.as_os_str() == kind);
        files(&self.path("archive")).into_iter().filter(is_chosen).collect()
    }
}

/// Waits until all that `node` has applied can be restored.
async fn until_archived<S: Replicate>(archive: &Archive, node: &Node<S>) {
    let applied = node.raft().progress().borrow().commit.0;
    until(async || {
        archive.ranges().is_ok_and(|all| all.last().is_some_and(|range| range.last_index >= applied))
    })
    .await;
}

async fn until_problem<S: Replicate>(node: &Node<S>, expected: &str) {
    until(async || {
        let problems = node.status().await.problems;
        problems.iter().any(|problem| problem.kind == ProblemKind::Backup && problem.what.contains(expected))
    })
    .await;
}

fn count_at(archive: &Archive, moment: Moment) -> quorate::Result<u64> {
    Ok(History::from_archive(archive)?.start_at(moment).replay(Counter::default())?.state().0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_to_just_before_a_mistake_after_a_failover() {
    let (place, site) = (Place::new(), Site::new(3));
    let archive = place.archive();
    let mut nodes =
        site.start_each(|builder| builder.archive(archive.clone()), |_| Bank::<FIRST>::default()).await;
    until_archived(&archive, &nodes[0]).await;

    nodes[0].propose(deposit("top-secret", 10)).await.unwrap();
    drop(nodes.remove(leader(&nodes).await));
    nodes[0].propose(deposit("top-secret", 5)).await.unwrap();
    let before = SystemTime::now();
    nodes[1].propose(Command::Wipe).await.unwrap();
    nodes[1].propose(deposit("eve", 1)).await.unwrap();
    until_archived(&archive, &nodes[1]).await;
    assert!(nodes[leader(&nodes).await].status().await.archive_lag.is_some());
    stop_all(&nodes).await;

    archive.verify().unwrap();
    for (path, bytes) in contents(&place.path("archive")) {
        assert!(bytes.starts_with(b"age-encryption.org/v1"), "{path:?}");
        assert!(!bytes.windows(10).any(|window| window == b"top-secret"), "{path:?}");
    }

    let at =
        |moment| History::from_archive(&archive).unwrap().start_at(moment).replay(Bank::<FIRST>::default());
    assert_eq!(Vec::from_iter(at(Moment::End).unwrap().state().accounts.keys()), ["eve"]);
    assert_fails(at(Moment::Time(before - Duration::from_secs(3600))), "cannot be restored");
    assert_fails(at(Moment::Time(before + Duration::from_secs(3600))), "choose no time");
    at(Moment::Time(before)).unwrap().write_backup(place.path("backup")).unwrap();

    // The restored cluster writes to the same place, so a reader must choose.
    let old = archive.ranges().unwrap().remove(0).cluster;
    let node =
        within(place.builder().restore(place.path("backup")).start(Bank::<FIRST>::default())).await.unwrap();
    assert_eq!(node.propose(deposit("top-secret", 0)).await.unwrap(), 15);
    until(async || archive.ranges().unwrap().len() == 2).await;
    assert_fails(History::from_archive(&archive), &old);
    assert!(History::from_archive(&archive.clone().cluster(old)).is_ok());
}

#[tokio::test]
async fn tables_are_archived_through_an_upgrade_and_up_to_a_shutdown() {
    let place = Place::new();
    let slow = place.archive().interval(Duration::from_secs(3600));
    let node = within(place.builder().archive(slow).start_tables::<TableBank>()).await.unwrap();
    until_archived(&place.archive(), &node).await;
    for amount in [1, 2] {
        node.propose(deposit("ada", amount)).await.unwrap().unwrap();
    }
    node.shutdown().await;

    let history = || History::from_archive(&place.archive()).unwrap();
    let last = history().start_at(Moment::End).replay_tables::<TableBank>().unwrap();
    assert_eq!(last.read(|view| view.get(ACCOUNTS, "ada")).unwrap(), Some(3));

    // A later release need not be able to replay the migration, so the states before and after it are archived.
    let node = within(place.builder().start_tables::<TableBank<SECOND_VERSION>>()).await.unwrap();
    until(async || place.objects("full").len() == 3).await;
    until_archived(&place.archive(), &node).await;
    node.shutdown().await;

    let mut replay = history().replay_tables::<TableBank<SECOND_VERSION>>().unwrap();
    let migrated =
        replay.find_map(|step| matches!(step.cause, Cause::Migration(2)).then(|| step.state.len(ACCOUNTS)));
    assert_eq!(migrated.unwrap(), Some(2));
}

#[tokio::test]
async fn a_missing_damaged_or_swapped_object_and_a_wrong_key_are_errors() {
    let place = Place::new();
    let archive = place.archive();
    assert_fails(archive.verify(), "check the path");
    let node = place.counter(archive.clone()).await;
    for _ in 0..4 {
        until_archived(&archive, &node).await;
        node.propose(1).await.unwrap();
    }
    node.shutdown().await;
    assert_eq!(count_at(&archive, Moment::End).unwrap(), 4);

    let segments = place.objects("log");
    for object in [&segments[segments.len() - 2], &place.objects("parts")[0], &place.objects("full")[0]] {
        let intact = fs::read(object).unwrap();
        let mut flipped = intact.clone();
        *flipped.last_mut().unwrap() ^= 1;
        let other = fs::read(segments.last().unwrap()).unwrap();

        for damaged in [flipped, intact[..intact.len() - 1].to_vec(), Vec::new(), other] {
            fs::write(object, damaged).unwrap();
            let expected = format!("{} is damaged", object.display());
            assert_fails(count_at(&archive, Moment::End), &expected);

            // What a verification has found is left out of the ranges.
            let mut reader = Reader::open(&archive).unwrap();
            assert_fails(reader.verify(&mut |_| {}), &expected);
            assert!(reader.ranges().unwrap().iter().all(|range| range.last_index < reader.last_index()));
        }

        fs::remove_file(object).unwrap();
        assert_fails(count_at(&archive, Moment::End), "cannot be restored");
        assert!(archive.verify().is_err());
        fs::write(object, intact).unwrap();
    }

    // A scan goes on after damage, and shows it even at the end.
    for object in &segments[segments.len() - 2..] {
        let intact = fs::read(object).unwrap();
        fs::write(object, &intact[1..]).unwrap();
        let mut scan = Reader::open(&archive).unwrap().scan_since(SystemTime::UNIX_EPOCH).unwrap();
        let last = scan.by_ref().last().unwrap().unwrap().runs.last().unwrap().last().0;

        assert_eq!(scan.gaps.len(), 1);
        assert_eq!(last < *scan.gaps[0].start(), object == segments.last().unwrap());
        assert!(scan.cause.unwrap().contains("is damaged"));
        fs::write(object, intact).unwrap();
    }

    // Other programs leave files and folders there.
    for folder in [place.path("archive"), segments[0].parent().unwrap().to_owned()] {
        fs::create_dir(folder.join("@eaDir")).unwrap();
        for name in [".DS_Store", "0123456789abcdef", "0 (copy)"] {
            fs::write(folder.join(name), "").unwrap();
        }
    }
    archive.verify().unwrap();

    let other_key = Archive::generate_key();
    assert_fails(count_at(&place.with_keys(&other_key), Moment::End), "another key");
    assert_eq!(count_at(&place.with_keys(&format!("{other_key},{}", *KEY)), Moment::End).unwrap(), 4);
}

#[tokio::test]
async fn an_unusable_archive_is_reported_and_delays_nothing() {
    let place = Place::new();
    fs::write(place.path("archive"), "").unwrap();

    // Only an empty node waits for it, because it may hold the cluster that this node has lost.
    let builder = place.builder();
    let health = builder.health();
    let is_waiting = async || format!("{:?}", health.status().await.problem).contains("can't create");
    tokio::select! {
        _ = builder.start(Counter::default()) => panic!("the node has not looked at its archive"),
        () = until(is_waiting) => {}
    }
    within(quorate::builder(place.path("data")).start(Counter::default())).await.unwrap().shutdown().await;

    let node = place.counter(place.archive()).await;
    node.propose(1).await.unwrap();
    until_problem(&node, "can't create").await;

    fs::remove_file(place.path("archive")).unwrap();
    until(async || !has_problem(&node, ProblemKind::Backup).await).await;
    until_archived(&place.archive(), &node).await;

    // A directory that has disappeared is not created again.
    fs::rename(place.path("archive"), place.path("unmounted")).unwrap();
    node.propose(1).await.unwrap();
    until_problem(&node, "mount or create").await;
    assert!(node.status().await.archive_lag > Some(Duration::ZERO));

    // Nor is anything written to an empty mount point, before or after a restart.
    fs::create_dir(place.path("archive")).unwrap();
    until_problem(&node, "has none of the objects").await;
    node.shutdown().await;
    let node = place.counter(place.archive()).await;
    until_problem(&node, "has none of the objects").await;
    assert!(node.status().await.restorable.is_empty());
    assert_eq!(fs::read_dir(place.path("archive")).unwrap().count(), 0);

    fs::rename(place.path("unmounted"), place.path("archive")).unwrap();
    until(async || !has_problem(&node, ProblemKind::Backup).await).await;
    until_archived(&place.archive(), &node).await;
    assert_eq!(count_at(&place.archive(), Moment::End).unwrap(), 2);
}

#[tokio::test]
async fn a_volume_that_goes_before_the_first_full_backup_is_awaited() {
    let place = Place::new();

    // This file is in the way of every upload.
    fs::create_dir(place.path("archive")).unwrap();
    fs::write(place.path("archive/incoming"), "").unwrap();
    let node = place.counter(place.archive()).await;
    node.propose(1).await.unwrap();
    until_problem(&node, "can't create").await;

    fs::rename(place.path("archive"), place.path("unmounted")).unwrap();
    until_problem(&node, "mount or create").await;
    fs::create_dir(place.path("archive")).unwrap();
    until_problem(&node, "volume is mounted").await;
    assert_eq!(fs::read_dir(place.path("archive")).unwrap().count(), 0);

    fs::remove_file(place.path("unmounted/incoming")).unwrap();
    fs::rename(place.path("unmounted"), place.path("archive")).unwrap();
    until_archived(&place.archive(), &node).await;
    assert_eq!(count_at(&place.archive(), Moment::End).unwrap(), 1);
}

#[tokio::test]
async fn a_deleted_archive_begins_again_after_a_reset_without_a_restart() {
    let place = Place::new();
    let node = place.counter(place.archive()).await;
    node.propose(1).await.unwrap();
    until(async || !node.status().await.restorable.is_empty()).await;

    fs::rename(place.path("archive"), place.path("deleted")).unwrap();
    node.reset_backups().await.unwrap();
    until_archived(&place.archive(), &node).await;
    assert_eq!(count_at(&place.archive(), Moment::End).unwrap(), 1);
}

#[tokio::test]
async fn an_archive_moves_with_its_objects_or_after_a_reset() {
    let (place, copied, empty) = (Place::new(), Place::new(), Place::new());
    let node = place.counter(place.archive()).await;
    node.propose(1).await.unwrap();
    node.shutdown().await;

    place.add_objects_to(&copied);
    let node = place.counter(copied.archive()).await;
    node.propose(1).await.unwrap();
    until_archived(&copied.archive(), &node).await;
    assert!(!has_problem(&node, ProblemKind::Backup).await);
    node.shutdown().await;

    fs::create_dir(empty.path("archive")).unwrap();
    let node = place.counter(empty.archive()).await;
    until_problem(&node, &format!("has archived to {}", place.location)).await;
    node.reset_backups().await.unwrap();
    until(async || !node.status().await.restorable.is_empty()).await;
    until_archived(&empty.archive(), &node).await;
    assert_eq!(count_at(&empty.archive(), Moment::End).unwrap(), 2);
}

#[tokio::test]
async fn a_node_that_has_lost_its_key_or_its_setting_says_so_until_it_has_it_again() {
    let place = Place::new();
    place.counter(place.archive()).await.shutdown().await;
    let before = contents(&place.path("archive"));

    let other_key = Archive::generate_key();
    let node = place.counter(place.with_keys(&other_key)).await;
    until_problem(&node, "a key that this node lacks").await;
    node.propose(1).await.unwrap();
    node.shutdown().await;
    assert!(contents(&place.path("archive")) == before);

    let node = within(quorate::builder(place.path("data")).start(Counter::default())).await.unwrap();
    until_problem(&node, "has no archive in its settings").await;
    node.shutdown().await;

    let node = place.counter(place.with_keys(&format!("{other_key},{}", *KEY))).await;
    until_archived(&place.archive(), &node).await;
    assert!(!has_problem(&node, ProblemKind::Backup).await);
}

#[tokio::test]
async fn an_earlier_full_backup_takes_the_place_of_a_damaged_one() {
    async fn with_two_backups<S: Replicate>(place: &Place, node: Node<S>) {
        until(async || place.objects("full").len() >= 2).await;
        node.shutdown().await;

        let manifest = place.objects("full").pop().unwrap();
        let name = manifest.file_name().unwrap().to_str().unwrap().rsplit_once('-').unwrap().0;
        let part = place.objects(name).pop().unwrap();
        fs::write(&part, &fs::read(&part).unwrap()[1..]).unwrap();
        assert_fails(place.archive().verify(), "is damaged");
    }
    let often = |place: &Place| place.builder().archive(place.archive().retention(Duration::from_secs(14)));

    let place = Place::new();
    let node = within(often(&place).start(Counter::default())).await.unwrap();
    node.propose(5).await.unwrap();
    with_two_backups(&place, node).await;
    assert_eq!(count_at(&place.archive(), Moment::End).unwrap(), 5);

    let place = Place::new();
    let node = within(often(&place).start_tables::<TableBank>()).await.unwrap();
    node.propose(deposit("ada", 5)).await.unwrap().unwrap();
    with_two_backups(&place, node).await;
    let history = History::from_archive(&place.archive()).unwrap().start_at(Moment::End);
    assert_eq!(
        history.replay_tables::<TableBank>().unwrap().read(|it| it.get(ACCOUNTS, "ada")).unwrap(),
        Some(5)
    );
}

#[tokio::test]
async fn old_objects_are_deleted_and_an_old_key_can_go() {
    rotate_the_key(Place::new()).await;
}

async fn rotate_the_key(place: Place) {
    let retention = Duration::from_secs(1);
    let node = place.counter(place.archive().retention(retention)).await;
    until_archived(&place.archive(), &node).await;
    node.shutdown().await;

    let new_key = Archive::generate_key();
    let node = place.counter(place.with_keys(&format!("{new_key}\n{}", *KEY)).retention(retention)).await;
    until(async || {
        node.propose(1).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        place.with_keys(&new_key).verify().is_ok()
    })
    .await;
    let total = node.propose(0).await.unwrap();
    node.shutdown().await;

    let archive = place.with_keys(&new_key);
    assert!(archive.ranges().unwrap()[0].first_time <= SystemTime::now() - retention);
    assert_eq!(count_at(&archive, Moment::End).unwrap(), total);
}

#[tokio::test]
async fn pruning_during_a_verification_is_no_damage() {
    let place = Place::new();
    let archive = place.archive().retention(Duration::from_secs(1));
    let node = place.counter(archive.clone()).await;
    until_archived(&archive, &node).await;

    let mut reader = Reader::open(&archive).unwrap();
    let oldest = place.objects("parts").remove(0);
    until(async || node.propose(1).await.is_ok() && !oldest.exists()).await;
    node.shutdown().await;
    reader.verify(&mut |_| {}).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_report_a_leader_that_does_not_write_their_archive() {
    let (place, site) = (Place::new(), Site::new(3));
    let nodes = site.start_all().await;
    let follower = (leader(&nodes).await + 1) % 3;
    nodes[follower].shutdown().await;

    let node =
        within(site.builder(follower).archive(place.archive()).start(Counter::default())).await.unwrap();
    until_problem(&node, "has no full backup").await;
}

#[tokio::test]
async fn a_shutdown_waits_for_the_first_full_backup() {
    let place = Place::new();
    let node = within(quorate::builder(place.path("data")).start(Bank::<FIRST>::default())).await.unwrap();
    for number in 0..20 {
        node.propose(deposit(&number.to_string().repeat(10_000), 1)).await.unwrap();
    }
    let expected = node.read(|bank| bank.accounts.clone()).await.unwrap();
    node.shutdown().await;

    within(place.builder().start(Bank::<FIRST>::default())).await.unwrap().shutdown().await;

    let history = History::from_archive(&place.archive()).unwrap();
    let replay = history.start_at(Moment::End).replay(Bank::<FIRST>::default()).unwrap();
    assert!(replay.state().accounts == expected);
}

#[tokio::test]
async fn a_new_full_backup_leaves_no_gap_until_the_next_interval() {
    let place = Place::new();
    let slow = place.archive().interval(Duration::from_secs(3600));
    let node = within(place.builder().archive(slow.clone()).start(Bank::<FIRST>::default())).await.unwrap();
    until(async || place.objects("full").len() == 1).await;
    node.shutdown().await;

    // The migration comes after the first segment of this run, and causes a full backup on each side.
    let segments = place.objects("log").len();
    let builder = place.builder().archive(slow).switch_manually(true);
    let node = within(builder.start(Bank::<SECOND_VERSION>::default())).await.unwrap();
    until(async || place.objects("log").len() > segments).await;
    node.propose(deposit("ada", 1)).await.unwrap();
    node.switch_version().await.unwrap();
    until(async || place.objects("full").len() == 3).await;
    place.archive().verify().unwrap();
}

#[tokio::test]
async fn invalid_settings_are_refused() {
    let place = Place::new();
    for (archive, expected) in [
        (Archive::open(place.root.path().to_str().unwrap(), &KEY).unwrap(), "must not contain each other"),
        (place.archive().interval(Duration::ZERO), "from 100 ms to 1 h"),
        (place.archive().retention(Duration::from_millis(999)), "ten times its interval"),
    ] {
        assert_fails(place.builder().archive(archive).start(Counter::default()).await, expected);
    }
    assert!(!format!("{:?}", place.builder()).contains(&KEY[20..]));
}
