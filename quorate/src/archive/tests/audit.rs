//! What the audit finds, and what it costs.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use quorate_core::{Index, Run};
use tokio::time::sleep;

use super::{Brittle, Memory, Outage, Plaintext, SECOND, Site};
use crate::{
    Builder,
    archive::{
        Archive, Extent, Moment, Reader,
        names::{Name, SegmentName},
    },
    env::Status,
    testing::Cluster,
};

/// A check is then due every 6 s, and a full backup every 30 s.
const INTERVAL: Duration = Duration::from_millis(100);
const RETENTION: Duration = Duration::from_secs(210);

impl Site {
    async fn busy() -> Self {
        Self::start_with(|archive| archive.interval(INTERVAL).retention(RETENTION)).await
    }

    /// Writes in every interval.
    async fn write_for(&self, seconds: u32) {
        let node = self.cluster.node(self.cluster.leader().await);
        for _ in 0..seconds * 10 {
            node.propose(false).await.unwrap();
            sleep(INTERVAL).await;
        }
    }

    fn names(&self, folder: &str) -> Vec<String> {
        self.bucket.objects.lock().unwrap().keys().filter(|name| name.contains(folder)).cloned().collect()
    }

    async fn statuses(&self) -> Vec<Status> {
        let mut statuses = Vec::new();
        for position in 0..self.nodes {
            statuses.push(self.cluster.node(position).status().await);
        }
        statuses
    }

    /// Checks what every node says against the bucket. Returns the number of ranges.
    async fn check_claims(&self) -> usize {
        let statuses = self.statuses().await;
        let held = self.archive.ranges().unwrap();
        for range in statuses.iter().flat_map(|status| &status.restorable) {
            let is_held = held
                .iter()
                .any(|it| it.first_index <= range.first_index && range.last_index <= it.last_index);
            assert!(is_held, "{range} is not in {held:?}");
        }
        statuses[self.cluster.leader().await].restorable.len()
    }
}

#[tokio::test(start_paused = true)]
async fn the_requests_do_not_grow_with_the_archive() {
    let site = Site::busy().await;
    let pages_in_a_minute = async || {
        let before = site.bucket.pages.load(Relaxed);
        site.write_for(60).await;
        site.bucket.pages.load(Relaxed) - before
    };

    let first = pages_in_a_minute().await;
    site.write_for(60).await;
    let unpruned = pages_in_a_minute().await;
    assert_eq!(site.bucket.parts_read.load(Relaxed), site.names("/parts/").len());

    site.write_for(120).await;
    let pruned = pages_in_a_minute().await;
    assert!(site.names("/log/").len() < 2_500);

    // Each of the two prunings lists what it deletes.
    assert!(unpruned <= first + 12 && pruned <= first + 12 + 2 * 9, "{first}, {unpruned}, {pruned}");
    assert_eq!(site.check_claims().await, 1);
    assert!(site.statuses().await.iter().all(|status| status.problems.is_empty()));

    // A restore to the end lists the root, the manifests, the parts, and the segments of at most one period.
    let before = site.bucket.pages.load(Relaxed);
    let reader = Reader::open(&site.archive).unwrap();
    let last = reader.index_of(Moment::End).unwrap();
    let backup = reader.load(Some(last), Ok).unwrap();
    assert!(reader.segments_after(backup.snapshot.last.index.0, None).unwrap().all(|it| it.is_ok()));
    assert!(site.bucket.pages.load(Relaxed) - before <= 2 + 5);
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_object_that_is_lost_or_truncated_is_noticed() {
    for (folder, is_deleted) in [
        ("/log/", true),
        ("/log/", false),
        ("/parts/", true),
        ("/parts/", false),
        ("/full/", true),
        ("/full/", false),
    ] {
        let site = Site::busy().await;
        site.write_for(30).await;
        assert_eq!(site.check_claims().await, 1);

        // The segment is from before the newest full backup.
        let name = site.names(folder).swap_remove(if folder == "/log/" { 100 } else { 0 });
        let object = site.bucket.objects.lock().unwrap().remove(&name).unwrap();
        if !is_deleted {
            site.bucket.objects.lock().unwrap().insert(name.clone(), object.slice(1..));
        }

        sleep(24 * SECOND).await;
        for status in site.statuses().await {
            assert!(status.problem.is_some_and(|it| it.contains("have disappeared")), "{name}");
        }
        assert_eq!(site.check_claims().await, if folder == "/log/" { 2 } else { 1 }, "{name}");

        sleep(40 * SECOND).await;
        assert!(site.statuses().await.iter().all(|status| status.problems.is_empty()), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gap_in_the_latest_entries_is_repaired_with_a_full_backup() {
    let site = Site::start_with(|archive| archive.interval(INTERVAL)).await;
    site.write_for(20).await;
    let name = site.names("/log/").swap_remove(50);
    site.bucket.objects.lock().unwrap().remove(&name);
    assert!(Reader::open(&site.archive).unwrap().index_of(Moment::End).is_err());

    site.write_for(20).await;
    assert_eq!(site.check_claims().await, 2);
    assert_eq!(site.names("/full/").len(), 2);
    Reader::open(&site.archive).unwrap().index_of(Moment::End).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_gap_is_repaired_after_the_node_that_found_it_has_stopped() {
    let mut site = Site::start_with(|archive| archive.interval(INTERVAL)).await;
    site.write_for(20).await;
    let name = site.names("/log/").swap_remove(50);
    site.bucket.objects.lock().unwrap().remove(&name);
    *site.bucket.refused.lock().unwrap() = Some("/parts/");

    site.write_for(20).await;
    for status in site.statuses().await {
        assert!(status.problems.iter().any(|it| it.to_string().contains("have disappeared")), "{status:?}");
    }
    for position in 0..3 {
        site.cluster.stop(position).await;
    }
    assert_eq!(site.names("/full/").len(), 1);

    *site.bucket.refused.lock().unwrap() = None;
    site.cluster.restart(0..3).await.unwrap();
    site.write_for(20).await;
    assert_eq!(site.check_claims().await, 2);
    Reader::open(&site.archive).unwrap().index_of(Moment::End).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_volume_that_returns_during_a_check_has_lost_nothing() {
    // Only the leader records losses, so no follower's listing may use an outage up.
    let site = Site::of(1, |archive| archive.interval(INTERVAL)).await;
    site.write_for(1).await;

    let listings =
        [("/full", Extent::All), ("/log", Extent::All), ("/parts", Extent::All), ("/log", Extent::Page)];
    for first in listings {
        for listings_left in [1, 1, 1, 2, 2, 2] {
            *site.bucket.outage.lock().unwrap() = Outage { first: Some(first), listings_left };
            while site.bucket.outage.lock().unwrap().listings_left > 0 {
                site.cluster.node(site.cluster.leader().await).propose(false).await.unwrap();
                sleep(SECOND / 2).await;
            }
        }

        site.write_for(10).await;
        for status in site.statuses().await {
            assert_eq!(status.problem, None, "{}", first.0);
        }
        assert_eq!(site.check_claims().await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_backup_that_the_log_has_not_reached_replaces_no_other() {
    let site = Site::of(1, |archive| archive.interval(INTERVAL).retention(14 * SECOND)).await;
    site.write_for(1).await;

    *site.bucket.refused.lock().unwrap() = Some("/log/");
    site.write_for(30).await;
    assert_eq!(site.check_claims().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_full_backup_from_an_earlier_term_does_not_begin_the_archive() {
    let bucket = Arc::new(Memory { is_full: true.into(), ..Memory::default() });
    let archive = Archive::on(bucket.clone(), Arc::new(Plaintext)).interval(60 * SECOND);
    let shared = archive.clone();
    let start = move |builder: Builder, _| builder.archive(shared.clone()).start(Brittle);
    let cluster = Cluster::start_with(3, start).await.unwrap();

    // The leader gives up its segment, and leads again while it still tries to upload its full backup.
    let position = cluster.leader().await;
    let (leader, other) = (cluster.node(position), cluster.node((position + 1) % 3));
    for (from, to, pause) in [(leader, other, 12 * SECOND), (other, leader, 2 * SECOND)] {
        from.propose(false).await.unwrap();
        from.raft().transfer_leadership(Some(to.id())).await.unwrap();
        sleep(pause).await;
    }
    bucket.is_full.store(false, Relaxed);
    sleep(180 * SECOND).await;

    let named = leader.status().await.restorable;
    assert_eq!(named.len(), 1);
    assert!(named[0].first_index >= archive.ranges().unwrap().last().unwrap().first_index, "{named:?}");
}

#[tokio::test(start_paused = true)]
async fn a_segment_of_a_copy_that_arrives_late_is_found() {
    let site = Site::start_with(|archive| archive.interval(INTERVAL)).await;
    site.write_for(20).await;

    let (cluster, Name::Segment(name)) = Name::parse(&site.names("/log/")[50]).unwrap() else { panic!() };
    let objects = &site.archive.objects;
    let mut segment = objects.get_segment(cluster, name).await.unwrap();
    let commands = vec!["other"; (name.first..=name.last).count()];
    segment.runs = vec![Run::commands(segment.runs[0].term(), Index(name.first), &commands).unwrap()];

    let name = Name::Segment(SegmentName { bytes: None, ..name });
    objects
        .put(cluster, name, objects.seal(cluster, name, segment.encode()).await.unwrap(), 0)
        .await
        .unwrap();
    site.write_for(20).await;

    assert_eq!(site.check_claims().await, 2);
    for status in site.statuses().await {
        assert!(status.problem.unwrap().contains("a copy of this cluster"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_has_caught_up_by_a_snapshot_continues_the_archive() {
    let bucket = Arc::<Memory>::default();
    let archive = Archive::on(bucket.clone(), Arc::new(Plaintext));
    let shared = archive.clone();
    let start = move |builder: Builder, _| {
        builder.archive(shared.clone()).config(|config| config.snapshots.keep_entries = 0).start(Brittle)
    };
    let mut cluster = Cluster::start_with(3, start).await.unwrap();
    sleep(10 * SECOND).await;

    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    cluster.stop(follower).await;

    // A reset does not make the cluster forget who has written.
    cluster.node(leader).reset_backups().await.unwrap();
    sleep(10 * SECOND).await;
    for _ in 0..20 {
        cluster.node(leader).propose(false).await.unwrap();
    }
    sleep(60 * SECOND).await;
    cluster.node(leader).raft().snapshot().await.unwrap();
    let last = cluster.node(leader).raft().progress().borrow().last;

    // No later segment arrives, which the follower could compare with its log.
    bucket.is_full.store(true, Relaxed);
    cluster.restart([follower]).await.unwrap();
    let node = cluster.node(follower);
    assert!(node.raft().status().await.unwrap().raft.base.index >= last);
    cluster.node(leader).raft().transfer_leadership(Some(node.id())).await.unwrap();
    sleep(30 * SECOND).await;
    bucket.is_full.store(false, Relaxed);
    sleep(30 * SECOND).await;

    let status = node.status().await;
    assert_eq!((status.problem, status.restorable.len()), (None, 1));
    assert!(status.archive_lag.is_some() && status.restorable[0].last_index > last.0);
    archive.verify().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_sole_node_without_its_log_continues_the_archive() {
    let bucket = Arc::<Memory>::default();
    let archive = Archive::on(bucket.clone(), Arc::new(Plaintext));
    let shared = archive.clone();
    let start = move |builder: Builder, _| {
        builder.archive(shared.clone()).config(|config| config.snapshots.keep_entries = 0).start(Brittle)
    };
    let mut cluster = Cluster::start_with(1, start).await.unwrap();
    sleep(10 * SECOND).await;
    cluster.node(0).propose(false).await.unwrap();
    sleep(60 * SECOND).await;

    // No later segment arrives, which the next start could compare with its log.
    bucket.is_full.store(true, Relaxed);
    cluster.node(0).raft().snapshot().await.unwrap();
    cluster.stop(0).await;
    bucket.is_full.store(false, Relaxed);

    cluster.restart([0]).await.unwrap();
    sleep(30 * SECOND).await;
    let status = cluster.node(0).status().await;
    assert_eq!((status.problem, status.restorable.len()), (None, 1));
    archive.verify().unwrap();
}

#[tokio::test(start_paused = true)]
async fn followers_soon_report_a_directory_that_is_not_shared() {
    let start = |builder: Builder, _| {
        builder.archive(Archive::on(Arc::new(Memory::default()), Arc::new(Plaintext))).start(Brittle)
    };
    let cluster = Cluster::start_with(3, start).await.unwrap();
    sleep(30 * SECOND).await;

    let leader = cluster.leader().await;
    for follower in [leader + 1, leader + 2] {
        let problem = cluster.node(follower % 3).status().await.problem;
        assert!(problem.unwrap().contains("has none of the objects"));
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_bucket_is_a_problem_until_the_backups_are_reset() {
    let mut site = Site::busy().await;
    site.write_for(1).await;
    for position in 0..3 {
        site.cluster.stop(position).await;
    }
    site.bucket.objects.lock().unwrap().clear();

    site.cluster.restart(0..3).await.unwrap();
    site.write_for(10).await;
    assert!(site.names("").is_empty());
    for status in site.statuses().await {
        assert!(status.restorable.is_empty() && status.problem.unwrap().contains("has none of the objects"));
    }

    site.cluster.node(0).reset_backups().await.unwrap();
    site.write_for(10).await;
    assert_eq!(site.check_claims().await, 1);
    assert!(site.statuses().await.iter().all(|status| status.problems.is_empty()));
}
