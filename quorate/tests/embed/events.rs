//! Subscriptions.

use quorate::{service::Gap, testing::Cluster};
use tokio::task::JoinSet;

use crate::{
    diary::{Diary, note, numbers},
    support::within,
};

#[tokio::test(start_paused = true)]
async fn subscription_continues_from_its_read_and_ends_with_the_node() {
    let mut cluster = Cluster::start(Diary::default).await.unwrap();
    let mut writers = JoinSet::new();
    for position in 0..3 {
        let node = cluster.node(position).clone();
        writers.spawn(async move {
            for number in 0..50 {
                note(&node, 100 * position as u32 + number).await;
            }
        });
    }
    let mut views = Vec::new();
    for position in (0..3).cycle().take(12) {
        let read = |diary: &Diary| diary.notes.iter().map(|note| note.number).collect::<Vec<_>>();
        views.push(cluster.node(position).subscribe_from(read).await.unwrap());
    }
    assert!(views.iter().any(|(view, _)| (1..150).contains(&view.len())), "no read met the writes");
    writers.join_all().await;
    let all = numbers(cluster.node(0)).await;
    for position in 0..3 {
        assert_eq!(numbers(cluster.node(position)).await, all);
    }
    let stopped = cluster.node(0).clone();
    for position in 0..3 {
        cluster.stop(position).await;
    }
    for (mut view, mut events) in views {
        while let Some(event) = within(events.next()).await {
            view.push(event.unwrap());
        }
        assert_eq!(view, all);
    }
    assert_eq!(within(stopped.subscribe().next()).await, None);
}

#[tokio::test(start_paused = true)]
async fn slow_subscriber_gets_a_gap_and_blocks_nothing() {
    let cluster =
        Cluster::start_with(1, |builder, _| builder.event_buffer(4).start(Diary::default())).await.unwrap();
    let mut events = cluster.node(0).subscribe();
    for number in 0..10 {
        note(cluster.node(0), number).await;
    }
    for expected in [Err(Gap::Lagged), Ok(6), Ok(7), Ok(8), Ok(9)] {
        assert_eq!(within(events.next()).await, Some(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_from_the_leader_is_a_gap() {
    let start = |builder: quorate::Builder, _| {
        builder.config(|config| config.snapshots.keep_entries = 0).start(Diary::default())
    };
    let cluster = Cluster::start_with(3, start).await.unwrap();
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut events = cluster.node(follower).subscribe();
    cluster.partition([follower]);
    for number in 0..5 {
        note(cluster.node(leader), number).await;
    }
    // The leader keeps its log for a follower that has answered recently.
    tokio::time::sleep(std::time::Duration::from_secs(30)).await;
    cluster.node(leader).raft().snapshot().await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(30)).await;
    cluster.heal();
    assert_eq!(within(events.next()).await, Some(Err(Gap::Snapshot)));
    note(cluster.node(leader), 5).await;
    assert_eq!(within(events.next()).await, Some(Ok(5)));
}
