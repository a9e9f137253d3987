//! Starts that are cancelled or race with the host's shutdown.

use std::{future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use quorate_core::{GroupId, Membership, NodeId};
use quorate_runtime_tokio::{Host, MemoryNetwork, MemoryStore, Node, StartError};
use tokio::time::sleep;

use crate::{
    failure::Faulty,
    support::{Words, alone, until, warnings, within},
};

const ONE: NodeId = NodeId(1);

/// How long a store takes to open a group here.
const OPENS_IN: Duration = Duration::from_millis(30);

/// Polls it so often, waits for what is under way then, or not, and drops it. What it has come to, if it has.
async fn given_up<T>(start: impl Future<Output = T>, polls: usize, patience: Duration) -> Option<T> {
    let mut start = pin!(start);
    let mut polled = 0;
    let outcome = poll_fn(|context| {
        if polled == polls {
            return Poll::Ready(None);
        }
        polled += 1;
        start.as_mut().poll(context).map(Some)
    })
    .await;
    sleep(patience).await;
    outcome
}

/// How patient those are who give up.
const PATIENCE: [Duration; 2] = [Duration::ZERO, Duration::from_millis(100)];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_start_releases_the_store_and_the_transport() {
    let store = alone();
    for patience in PATIENCE {
        for polls in 0.. {
            let (held, network) = (Arc::new(()), MemoryNetwork::new());
            let builder = Node::builder(ONE)
                .store(Faulty::slow(store.clone(), OPENS_IN, &held))
                .transport(network.transport(ONE));
            let node = within(given_up(builder.start(Words::default()), polls, patience)).await;
            if let Some(node) = node {
                assert!(polls > 2, "it waits for the store, and for the state machine");
                within(node.unwrap().propose("works")).await.unwrap();
                break;
            }
            until(|| (Arc::strong_count(&held) == 1).then_some(())).await;
            until(|| format!("{network:?}").contains("nodes: []").then_some(())).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_group_start_leaks_nothing_and_can_be_retried() {
    let group = GroupId(1);
    for patience in PATIENCE {
        for polls in 0.. {
            let held = Arc::new(());
            let host =
                Host::builder(ONE).start(Faulty::slow(MemoryStore::default(), OPENS_IN, &held)).unwrap();
            within(host.create(group, Membership::of_voters([ONE]))).await.unwrap();
            let start = || host.group(group).start(Words::default());
            if within(given_up(start(), polls, patience)).await.is_some() {
                break;
            }
            let node = within(start()).await.unwrap();
            within(node.propose("works")).await.unwrap();
            within(node.shutdown()).await;
            drop(node);
            // Nobody comes after this one: what it leaves behind stays.
            if within(given_up(start(), polls, patience)).await.is_none() {
                assert_eq!(host.open_groups(), []);
                drop(host);
                until(|| (Arc::strong_count(&held) == 1).then_some(())).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opening_group_does_not_block_shutdown() {
    let (held, group) = (Arc::new(()), GroupId(1));
    let slow = Faulty::slow(MemoryStore::default(), 10 * OPENS_IN, &held);
    let host = Host::builder(ONE).start(slow).unwrap();
    within(host.create(group, Membership::of_voters([ONE]))).await.unwrap();
    let start = async { host.group(group).start(Words::default()).await.map(|_| ()) };
    let shutdown = async {
        host.shutdown().await;
        assert_eq!(Arc::strong_count(&held), 1);
    };
    // The first poll of `start` queues its request to the store, before the shutdown begins.
    let (late, ()) = within(async { tokio::join!(biased; start, shutdown) }).await;
    assert!(matches!(late, Err(StartError::HostClosed)), "{late:?}");
    let later = within(host.group::<Words>(group).start(Words::default())).await.map(|_| ());
    assert!(matches!(later, Err(StartError::HostClosed)), "{later:?}");
}

#[tokio::test]
async fn failed_start_logs_no_error() {
    let logged = warnings();
    let store = MemoryStore::new(Membership::of_voters([1, 2].map(NodeId)));
    let start = within(Node::builder(ONE).store(store).start(Words::default())).await.map(|_| ());
    assert!(matches!(start, Err(StartError::NoTransport { members: 2 })), "{start:?}");
    assert_eq!(logged("ERROR"), 0);
}
