//! `Node::while_leader` and `Builder::priority`.

use std::{future::pending, time::Duration};

use quorate::{Error, Node, Stopped, testing::Cluster};
use tokio::{
    sync::{mpsc, oneshot},
    time::sleep,
};

use crate::{
    diary::{Command, Diary, note, numbers},
    support::within,
};

#[tokio::test(start_paused = true)]
async fn the_task_moves_with_the_leadership_and_a_deposed_one_is_fenced() {
    let mut cluster = Cluster::start(Diary::default).await.unwrap();
    let (report, mut started) = mpsc::unbounded_channel();
    let mut runs = Vec::new();
    for position in 0..3 {
        let report = report.clone();
        runs.push(tokio::spawn(cluster.node(position).while_leader(move |leader: Node<Diary>| {
            let (alive, cancelled) = oneshot::channel::<()>();
            report.send((position, leader, cancelled)).unwrap();
            async move {
                let _alive = alive;
                pending::<quorate::Result<()>>().await
            }
        })));
    }
    let (first, fenced, cancelled) = within(started.recv()).await.unwrap();
    assert_eq!(first, cluster.leader().await);
    note(&fenced, 1).await;

    // The session retries this command under the next leader.
    cluster.partition([first]);
    let clone = fenced.clone();
    let in_flight = tokio::spawn(async move { clone.propose(Command::Note(2)).await });
    let (second, successor, _running) = within(started.recv()).await.unwrap();
    assert_ne!(second, first);
    within(cancelled).await.unwrap_err();
    assert!(matches!(fenced.propose(Command::Note(3)).await, Err(Error::Deposed)));
    cluster.heal();
    assert!(matches!(in_flight.await.unwrap(), Err(Error::Deposed)));
    note(&successor, 4).await;
    note(cluster.node(first), 5).await;
    assert_eq!(numbers(&fenced).await, [1, 4, 5]);
    assert!(started.is_empty());

    cluster.stop(0).await;
    assert!(matches!(within(runs.remove(0)).await, Ok(Stopped::Runtime(_))));
}

#[tokio::test(start_paused = true)]
async fn a_task_is_repeated_until_it_succeeds() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start(Diary::default())).await.unwrap();
    let mut attempts = 0;
    tokio::spawn(cluster.node(0).while_leader(move |leader| {
        attempts += 1;
        async move {
            note(&leader, attempts).await;
            if attempts < 3 { Err("not yet") } else { Ok(()) }
        }
    }));
    sleep(Duration::from_secs(60)).await;
    assert_eq!(numbers(cluster.node(0)).await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn leadership_returns_to_the_node_with_the_highest_priority() {
    let start =
        |builder: quorate::Builder, position| builder.priority([0, 1, 2][position]).start(Diary::default());
    let mut cluster = Cluster::start_with(3, start).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.leader().await, 2);
    cluster.stop(2).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(cluster.leader().await, 1);
    cluster.restart([2]).await.unwrap();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.leader().await, 2);
}
