//! A copy of a cluster's directory, which has the same id and the same archive.

use std::{fs, time::Duration};

use quorate::{Node, ProblemKind, archive::Archive, history::Moment};

use super::{Place, count_at, until_archived, until_problem};
use crate::{
    history::{assert_fails, contents},
    support::{Counter, copy_dir, has_problem, until, within},
};

/// Returns two places with the same data and the same objects.
async fn twins() -> (Place, Place) {
    let (place, other) = (Place::new(), Place::new());
    let node = place.counter(place.archive()).await;
    until_archived(&place.archive(), &node).await;
    node.shutdown().await;

    copy_dir(&place.path("data"), &other.path("data"));
    place.add_objects_to(&other);
    (place, other)
}

/// Returns the index of the last of these writes, once the status names it.
async fn write(node: &Node<Counter>, amounts: &[u64]) -> u64 {
    // A full backup that is due could otherwise begin its range after them.
    until_named(node).await;
    for amount in amounts {
        node.propose(*amount).await.unwrap();
    }
    until_named(node).await
}

/// Waits until the status names the commit index, or a later one. Returns the former.
async fn until_named(node: &Node<Counter>) -> u64 {
    let index = node.raft().progress().borrow().commit.0;
    until(async || node.status().await.restorable.last().is_some_and(|it| it.last_index >= index)).await;
    index
}

fn ends(archive: &Archive) -> Vec<u64> {
    archive.ranges().unwrap().iter().map(|range| range.last_index).collect()
}

#[tokio::test]
async fn an_older_copy_of_the_cluster_does_not_write_to_its_archive() {
    let place = Place::new();
    let node = place.counter(place.archive()).await;
    until_archived(&place.archive(), &node).await;
    node.shutdown().await;
    copy_dir(&place.path("data"), &place.path("copy"));

    let node = place.counter(place.archive()).await;
    for _ in 0..30 {
        node.propose(1).await.unwrap();
    }
    node.shutdown().await;
    let before = contents(&place.path("archive"));

    // The log of one copy is shorter than the archive. That of the other has grown longer before it sees the archive.
    copy_dir(&place.path("copy"), &place.path("longer"));
    let longer = within(quorate::builder(place.path("longer")).start(Counter::default())).await.unwrap();
    for _ in 0..60 {
        longer.propose(100).await.unwrap();
    }
    longer.shutdown().await;

    for dir in ["copy", "longer"] {
        let builder = quorate::builder(place.path(dir)).archive(place.archive());
        let copy = within(builder.start(Counter::default())).await.unwrap();
        until_problem(&copy, "is a copy").await;
        for _ in 0..60 {
            copy.propose(100).await.unwrap();
        }
        copy.shutdown().await;
    }
    assert!(contents(&place.path("archive")) == before);
}

#[tokio::test]
async fn a_copy_that_was_refused_stays_refused_without_its_log() {
    let place = Place::new();

    // The original keeps its leader, so the inventory cannot tell its segments from the copy's.
    let node = place.counter(place.archive()).await;
    until_named(&node).await;
    copy_dir(&place.path("data"), &place.path("copy"));
    for _ in 0..30 {
        node.propose(1).await.unwrap();
    }
    node.shutdown().await;

    let start = async || {
        let builder = quorate::builder(place.path("copy")).archive(place.archive());
        within(builder.config(|config| config.snapshots.keep_entries = 0).start(Counter::default()))
            .await
            .unwrap()
    };
    let copy = start().await;
    until_problem(&copy, "is a copy").await;
    until(async || {
        copy.propose(100).await.unwrap();
        let _may_be_too_soon = copy.raft().snapshot().await;
        copy.raft().status().await.unwrap().raft.base.index.0 > 100
    })
    .await;
    copy.shutdown().await;

    let copy = start().await;
    until_problem(&copy, "is a copy").await;
    assert_eq!(count_at(&place.archive(), Moment::End).unwrap(), 30);

    // An archive that has been emptied is nobody's.
    fs::rename(place.path("archive"), place.path("moved")).unwrap();
    fs::create_dir(place.path("archive")).unwrap();
    copy.reset_backups().await.unwrap();
    until_archived(&place.archive(), &copy).await;
}

#[tokio::test]
async fn of_two_copies_the_one_that_writes_second_stops_before_its_upload() {
    let place = Place::new();

    // The original neither uploads nor checks the archive again before its shutdown.
    let original = place.counter(place.archive().interval(Duration::from_secs(3600))).await;
    until(async || !original.status().await.restorable.is_empty()).await;
    original.propose(1).await.unwrap();

    let other = Place::new();
    copy_dir(&place.path("data"), &other.path("data"));
    let copy = other.counter(place.archive()).await;
    let index = write(&copy, &[1000, 1000]).await;

    for _ in 0..10 {
        original.propose(1).await.unwrap();
    }
    original.shutdown().await;
    assert!(!has_problem(&copy, ProblemKind::Backup).await);

    place.archive().verify().unwrap();
    assert_eq!(count_at(&place.archive(), Moment::Index(index)).unwrap(), 2001);
}

#[tokio::test]
async fn after_uploads_that_have_crossed_one_copy_stops_and_both_say_so() {
    let (place, other) = twins().await;
    let fast = place.counter(place.archive()).await;
    let slow = other.counter(other.archive()).await;
    write(&slow, &[1000]).await;
    write(&fast, &[1; 50]).await;

    // Each gets the other's segments only now.
    place.add_objects_to(&other);
    other.add_objects_to(&place);
    until_problem(&slow, "nothing is uploaded").await;
    until_problem(&fast, "a copy of this cluster has written").await;

    let index = write(&fast, &[1]).await;
    assert_eq!(count_at(&place.archive(), Moment::Index(index)).unwrap(), 51);
    for range in fast.status().await.restorable {
        assert!(count_at(&place.archive(), Moment::Index(range.last_index)).unwrap() <= 51);
    }
}

#[tokio::test]
async fn a_restore_chooses_neither_side_of_a_fork() {
    let (place, other) = twins().await;
    let mut indexes = Vec::new();
    for (place, amounts) in [(&place, &[1; 5][..]), (&other, &[1000])] {
        let node = place.counter(place.archive()).await;
        indexes.push(write(&node, amounts).await);
        node.shutdown().await;
    }
    let own = place.objects("log");
    other.add_objects_to(&place);

    let archive = place.archive();
    for moment in [Moment::Index(indexes[0]), Moment::Index(indexes[1]), Moment::End] {
        assert_fails(count_at(&archive, moment), "Two copies of one cluster");
    }
    assert_fails(archive.verify(), "Two copies of one cluster");
    assert_eq!(count_at(&archive, Moment::Index(ends(&archive)[0])).unwrap(), 0);

    for object in place.objects("log").iter().filter(|object| !own.contains(object)) {
        fs::remove_file(object).unwrap();
    }
    assert_eq!(count_at(&archive, Moment::End).unwrap(), 5);
}

/// Starts a node that keeps no entry from before its snapshot.
async fn forgetful(place: &Place, archive: Archive) -> Node<Counter> {
    let builder = place.builder().archive(archive).config(|config| config.snapshots.keep_entries = 0);
    within(builder.start(Counter::default())).await.unwrap()
}

/// Empties the log.
async fn compact(node: &Node<Counter>) {
    let last = node.raft().progress().borrow().last.0;
    until(async || {
        let _may_be_too_soon = node.raft().snapshot().await;
        node.raft().status().await.unwrap().raft.base.index.0 >= last
    })
    .await;
}

/// Lets the copy in `other` run with an archive of its own up to `index`, and starts it with that of `place`.
async fn compacted_copy(other: &Place, index: u64, place: &Place) -> Node<Counter> {
    let copy = forgetful(other, other.archive()).await;
    until_named(&copy).await;
    while copy.raft().progress().borrow().last.0 < index {
        copy.propose(1000).await.unwrap();
    }
    compact(&copy).await;
    copy.shutdown().await;
    forgetful(other, place.archive()).await
}

#[tokio::test]
async fn a_copy_without_its_log_knows_that_another_leader_has_written() {
    // The copy's snapshot is at the archive's last entry, or beyond it.
    for lead in [0, 20] {
        let (place, other) = twins().await;
        let original = place.counter(place.archive()).await;
        write(&original, &[1; 3]).await;
        original.shutdown().await;
        let before = contents(&place.path("archive"));

        let copy = compacted_copy(&other, ends(&place.archive())[0] + lead, &place).await;
        until_problem(&copy, "nothing is uploaded").await;
        copy.shutdown().await;
        assert!(contents(&place.path("archive")) == before);
    }
}

#[tokio::test]
async fn a_copy_of_a_running_leader_neither_names_nor_continues_what_it_cannot_compare() {
    for lead in [0, 20] {
        let (place, other) = (Place::new(), Place::new());
        let original = place.counter(place.archive()).await;
        write(&original, &[0]).await;

        // The objects come first, so that they have no entry that the directory lacks.
        place.add_objects_to(&other);
        copy_dir(&place.path("data"), &other.path("data"));

        let index = write(&original, &[1; 9]).await;
        original.shutdown().await;

        let copy = compacted_copy(&other, ends(&place.archive())[0] + lead, &place).await;
        until_problem(&copy, "before this node could compare them").await;
        let last = write(&copy, &[1000]).await;

        let named = copy.status().await.restorable;
        for index in named.iter().flat_map(|range| range.first_index..=range.last_index) {
            assert_eq!(count_at(&place.archive(), Moment::Index(index)).unwrap() % 1000, 0, "{index}");
        }
        assert_eq!(count_at(&place.archive(), Moment::Index(index)).unwrap(), 9);
        for count in (index..=last).flat_map(|index| count_at(&place.archive(), Moment::Index(index))) {
            assert!(count == 9 || count % 1000 == 0, "{count}");
        }
    }
}

#[tokio::test]
async fn a_full_backup_of_a_copy_is_passed_over() {
    let (place, other) = twins().await;
    let node = place.counter(place.archive()).await;
    write(&node, &[1; 50]).await;
    node.shutdown().await;

    // The copy's segments never arrive. Its full backup has the same term as the original's entries.
    let copy = other.counter(other.archive()).await;
    write(&copy, &[1000]).await;
    copy.reset_backups().await.unwrap();
    until(async || other.objects("full").len() == 2).await;
    copy.shutdown().await;
    other.objects("log").iter().for_each(|object| fs::remove_file(object).unwrap());
    other.add_objects_to(&place);

    assert_eq!(count_at(&place.archive(), Moment::End).unwrap(), 50);
    assert_fails(place.archive().verify(), "two copies of one cluster");

    // The copy's status has named that index too.
    let name = other.objects("full").pop().unwrap();
    let index = name.file_name().unwrap().to_str().unwrap()[..20].parse().unwrap();
    assert_fails(count_at(&place.archive(), Moment::Index(index)), "two copies of one cluster");
}
