//! The messaging service on a cluster: long polls, and what they write to the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use quorate_coord::pb::messaging::{
    Append, Content, EntryId, ExecuteRequest, Field, Operation, QueueChange, QueueMessage, QueueOperation,
    Read, Receive, Send, StreamOperation, messaging_client::MessagingClient, operation::Target,
    outcome::Result as Done, queue_operation::Action, stream_operation::Action as Stream,
};
use tokio::task::JoinSet;
use tonic::{Status, transport::Channel};

use crate::support::{LONG, Served, Setup, alone, bytes, leader, limited, start_patient, within};

async fn run(channel: Channel, action: Action, wait: Duration) -> Result<Vec<QueueMessage>, Status> {
    let target = Some(Target::Queue(QueueOperation { queue: "q".into(), action: Some(action) }));
    let (operations, wait_ms) = (vec![Operation { target }], wait.as_millis() as u64);
    let request = ExecuteRequest { operations, wait_ms, ..ExecuteRequest::default() };
    match MessagingClient::new(channel).execute(request).await?.into_inner().outcomes.remove(0).result {
        Some(Done::Queue(result)) => Ok(result.messages),
        other => panic!("{other:?}"),
    }
}

fn send(body: &str) -> Action {
    Action::Send(Send {
        content: Some(Content { body: bytes(body), ..Content::default() }),
        ..Send::default()
    })
}

fn receive(seconds: u32) -> Action {
    Action::Receive(Receive { limit: 1, visibility_seconds: Some(seconds), attempt: 0 })
}

/// Starts three nodes with a queue. Returns them with a channel to each.
async fn cluster() -> (BTreeMap<u64, Served>, Vec<Channel>) {
    let (_network, mut nodes) = start_patient(3, Setup::default(), Duration::from_secs(2)).await;
    let mut channels = Vec::new();
    for served in nodes.values_mut() {
        served.keep();
        channels.push(served.channel().await);
    }
    let create = || run(channels[0].clone(), Action::Create(QueueChange::default()), Duration::ZERO);
    within(async { while create().await.is_err() {} }).await;
    (nodes, channels)
}

async fn applied(served: &Served) -> u64 {
    served.node.read(|_| ()).await.unwrap();
    served.node.progress().borrow().applied.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_polls_propose_nothing_and_each_message_wakes_one_consumer() {
    const POLLS: usize = 30;
    let (nodes, channels) = cluster().await;
    let polls =
        |wait| (0..POLLS).map(|n| run(channels[n % 3].clone(), receive(600), wait)).collect::<JoinSet<_>>();
    let (before, waiting) = (applied(&nodes[&1]).await, polls(LONG));
    for wait in [Duration::ZERO, Duration::from_millis(200)] {
        assert!(polls(wait).join_all().await.into_iter().all(|messages| messages.unwrap().is_empty()));
    }
    // The cluster may write a few entries of its own.
    assert!(applied(&nodes[&1]).await - before < POLLS as u64 / 2);

    for n in 0..POLLS {
        run(channels[n % 2].clone(), send("task"), Duration::ZERO).await.unwrap();
    }
    let received = within(waiting.join_all()).await.into_iter().flat_map(Result::unwrap);
    assert_eq!(received.map(|message| message.id).collect::<BTreeSet<_>>().len(), POLLS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_visibility_timeout_outlasts_its_leader() {
    let (mut nodes, channels) = cluster().await;
    let old = leader(&nodes).await;
    let survivor = &channels[old as usize % 3];
    run(survivor.clone(), send("task"), Duration::ZERO).await.unwrap();
    let asked = Instant::now();
    let first = run(survivor.clone(), receive(2), LONG).await.unwrap().remove(0);
    nodes.remove(&old).unwrap().stop().await;
    let second = within(async {
        loop {
            if let Some(message) = run(survivor.clone(), receive(1), LONG).await.unwrap_or_default().pop() {
                return message;
            }
        }
    });
    assert_eq!(second.await.id, first.id);
    assert!(asked.elapsed() >= Duration::from_secs(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_may_wake_more_readers_than_the_node_runs_requests() {
    let mut served = limited(|limits| limits.requests = 4).await;
    served.keep();
    let client = MessagingClient::new(served.channel().await);
    let run = |action, wait_ms| {
        let target = Some(Target::Stream(StreamOperation { stream: "s".into(), action: Some(action) }));
        let request =
            ExecuteRequest { operations: vec![Operation { target }], wait_ms, ..ExecuteRequest::default() };
        let mut client = client.clone();
        async move { client.execute(request).await }
    };
    let mut readers = JoinSet::new();
    let read = Stream::Read(Read { after: Some(EntryId::default()), limit: 0 });
    within(async { while run(read.clone(), 0).await.is_err() {} }).await;
    for _ in 0..100 {
        readers.spawn(run(read.clone(), 60_000));
        // One read at a time gives the reader time to start waiting.
        within(async { while run(read.clone(), 2).await.is_err() {} }).await;
    }
    let append = Stream::Append(Append { fields: vec![Field::default()], ..Append::default() });
    within(async { while run(append.clone(), 0).await.is_err() {} }).await;
    // A few may have been refused when they arrived.
    let answered = within(readers.join_all()).await.into_iter().flatten().count();
    assert!(answered >= 75, "{answered}");
}

#[tokio::test]
async fn queues_work_before_any_member_has_published_its_version() {
    // Without its controllers, the node never publishes it.
    let served = alone().await;
    for action in [Action::Create(QueueChange::default()), send("task")] {
        run(served.channel().await, action, Duration::ZERO).await.unwrap();
    }
    assert_eq!(run(served.channel().await, receive(30), Duration::ZERO).await.unwrap().len(), 1);
}
