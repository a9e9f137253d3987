//! Requests forwarded to another node.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::NodeId;
use quorate_runtime_tokio::{ForwardError, Transport as _};

use crate::common::{BUSY, Cluster, GROUP, REFUSING, SILENT, UNSURE, WORDY, eventually, met, pair, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwards_requests_in_both_directions() {
    let (a, b) = pair(|_| {}).await;
    for (from, to) in [(&a, &b), (&b, &a)] {
        let answer = from.transport.forward(GROUP, to.id, "abc".into()).await;
        assert_eq!(answer, Ok(Bytes::from("cba")));
        let empty = from.transport.forward(GROUP, to.id, Bytes::new()).await;
        assert_eq!(empty, Ok(Bytes::new()));
    }
    let big: Bytes = (0..3_000_000_u32).map(|n| n as u8).collect();
    let answer = within("it is answered", a.transport.forward(GROUP, b.id, big.clone())).await.unwrap();
    assert!(answer.iter().rev().eq(big.iter()));
    assert_eq!((a.peer(b.id).forwarded, b.peer(a.id).served), (3, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_requests_at_once_are_all_answered() {
    let (a, b) = pair(|limits| {
        limits.forwards = 4;
        limits.forward_timeout = Duration::from_secs(60);
    })
    .await;
    let asked: Vec<_> = (0..500_u32)
        .map(|n| tokio::spawn(a.transport.forward(GROUP, b.id, n.to_le_bytes().to_vec().into())))
        .collect();
    for (n, answer) in (0_u32..).zip(asked) {
        assert_eq!(answer.await.unwrap(), Ok(n.to_be_bytes().to_vec().into()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_errors_keep_their_kind() {
    let (a, b) = pair(|_| {}).await;
    let refused = a.transport.forward(REFUSING, b.id, "x".into()).await;
    assert_eq!(refused, Err(ForwardError::NotDelivered { to: b.id, why: "not for node 1".into() }));
    let busy = a.transport.forward(BUSY, b.id, "x".into()).await;
    assert!(matches!(busy, Err(ForwardError::Busy { to, .. }) if to == b.id), "{busy:?}");
    let unsure = a.transport.forward(UNSURE, b.id, "x".into()).await;
    assert_eq!(unsure, Err(ForwardError::Unknown { to: b.id, why: "leadership was lost".into() }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsent_requests_and_streams_are_not_delivered() {
    let cluster = Cluster::of(2);
    let a = cluster.start(1);
    for to in [NodeId(2), NodeId(9)] {
        let request = a.transport.forward(GROUP, to, "x".into()).await.map(drop);
        let stream = a.transport.open(GROUP, to).await.map(drop);
        for result in [request, stream] {
            assert!(
                matches!(result, Err(ForwardError::NotDelivered { to: said, .. }) if said == to),
                "{result:?}"
            );
        }
    }
    let b = cluster.start(2);
    met(&[&a, &b]).await;
    let too_long = Bytes::from(vec![0; cluster.options(1).limits.forward_bytes + 1]);
    let result = a.transport.forward(GROUP, b.id, too_long).await;
    assert!(matches!(result, Err(ForwardError::NotDelivered { .. })), "{result:?}");
    assert_eq!(*b.inbox.requests.borrow(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_response_is_not_a_protocol_violation() {
    let cluster = Cluster::of(2);
    let (a, b) = (cluster.start_with(1, |options| options.limits.answer_bytes = 50_000), cluster.start(2));
    met(&[&a, &b]).await;
    let connections = || (a.peer(b.id).connections, b.peer(a.id).connections);
    let before = connections();
    // On a stream with others, and on one of its own.
    for length in [1, 40_000] {
        let result = a.transport.forward(WORDY, b.id, vec![0; length].into()).await;
        let why = "the response is longer than 50000 bytes".into();
        assert_eq!(result, Err(ForwardError::Unknown { to: b.id, why }));
    }
    assert_eq!((a.peer(b.id).violations, connections()), (0, before));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_request_is_not_a_protocol_violation() {
    let cluster = Cluster::of(2);
    let (a, b) = (cluster.start(1), cluster.start_with(2, |options| options.limits.forward_bytes = 50_000));
    met(&[&a, &b]).await;
    for length in [50_001, 4 << 20] {
        let result = a.transport.forward(GROUP, b.id, vec![0; length].into()).await;
        let why = format!("a request of {length} bytes exceeds the peer's size limit");
        assert_eq!(result, Err(ForwardError::Busy { to: b.id, why }));
    }
    assert_eq!(
        a.transport.forward(GROUP, b.id, vec![0; 50_000].into()).await.map(|all| all.len()),
        Ok(50_000)
    );
    assert_eq!(b.peer(a.id).violations, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_may_be_longer_than_a_request() {
    let (a, b) = pair(|limits| limits.forward_bytes = 50_000).await;
    for length in [1, 40_000] {
        let answer = a.transport.forward(WORDY, b.id, vec![0; length].into()).await.unwrap();
        assert_eq!(answer.len(), 100_000);
    }
    // All that are held for a peer have only so much room.
    let (a, b) = pair(|limits| limits.answer_bytes = 100_000).await;
    let ask = || a.transport.forward(WORDY, b.id, "x".into());
    let answers = within("all are answered", futures_util::future::join_all((0..32).map(|_| ask()))).await;
    let (whole, none): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
    assert!(!whole.is_empty());
    for error in none {
        let Err(ForwardError::Unknown { why, .. }) = error else { panic!("{error:?}") };
        assert_eq!(why, "not enough memory budget for a response of 100000 bytes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeout_gives_an_unknown_outcome() {
    let (a, b) = pair(|limits| limits.forward_timeout = Duration::from_millis(700)).await;
    let result = within("it ends", a.transport.forward(SILENT, b.id, "x".into())).await;
    assert!(matches!(result, Err(ForwardError::Unknown { to, .. }) if to == b.id), "{result:?}");
    assert_eq!(*b.inbox.requests.borrow(), 1, "it did arrive");
    // The connection is none the worse for it.
    assert_eq!(a.transport.forward(GROUP, b.id, "ab".into()).await, Ok("ba".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_exit_during_a_request_gives_an_unknown_outcome() {
    let (a, b) = pair(|_| {}).await;
    let asked = tokio::spawn(a.transport.forward(SILENT, b.id, "x".into()));
    eventually("the request arrives", || *b.inbox.requests.borrow() == 1).await;
    drop(b);
    let result = within("it ends", asked).await.unwrap();
    assert!(matches!(result, Err(ForwardError::Unknown { to: NodeId(2), .. })), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_a_partly_sent_request_is_not_a_violation() {
    let (a, b) = pair(|limits| limits.stream_window = 16 << 10).await;
    let connections = b.peer(a.id).connections;
    for _ in 0..20 {
        // Polled once: the window is full, and most of the request is still here.
        let asking = a.transport.forward(GROUP, b.id, vec![1; 3 << 20].into());
        assert!(tokio::time::timeout(Duration::ZERO, asking).await.is_err());
    }
    assert_eq!(a.transport.forward(GROUP, b.id, "ab".into()).await, Ok("ba".into()));
    assert_eq!((b.peer(a.id).violations, b.peer(a.id).connections), (0, connections));
    assert_eq!(*b.inbox.requests.borrow(), 1, "no other came whole");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_request_queue_fails_as_busy() {
    let (a, b) = pair(|limits| {
        (limits.forwards, limits.forwards_waiting) = (1, 1);
        limits.forward_timeout = Duration::from_secs(3600);
    })
    .await;
    let held = tokio::spawn(a.transport.forward(SILENT, b.id, "x".into()));
    eventually("the first request arrives", || *b.inbox.requests.borrow() == 1).await;
    let [mut one, mut other] = ["ab", "ab"].map(|text| a.transport.forward(GROUP, b.id, text.into()));
    let (refused, waits) = within("one of two is refused", async {
        tokio::select! { refused = &mut one => (refused, other), refused = &mut other => (refused, one) }
    })
    .await;
    assert!(matches!(refused, Err(ForwardError::Busy { to, .. }) if to == b.id), "{refused:?}");
    held.abort();
    assert_eq!(within("it is the other's turn", waits).await, Ok("ba".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeout_in_the_request_queue_fails_as_busy() {
    let (a, b) = pair(|limits| (limits.forwards, limits.forward_timeout) = (1, Duration::from_secs(4))).await;
    let held = tokio::spawn(a.transport.forward(SILENT, b.id, "x".into()));
    eventually("the first request arrives", || *b.inbox.requests.borrow() == 1).await;
    let result = within("it ends", a.transport.forward(GROUP, b.id, "ab".into())).await;
    assert!(matches!(result, Err(ForwardError::Busy { .. })), "{result:?}");
    assert_eq!(*b.inbox.requests.borrow(), 1, "it never left");
    let first = within("it ends", held).await.unwrap();
    assert!(matches!(first, Err(ForwardError::Unknown { .. })), "{first:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_beyond_the_memory_budget_fails_as_busy() {
    // Refused when all of it is on its way, and while most of it is still here.
    for window in [4 << 20, 16 << 10] {
        let (a, b) = pair(|limits| {
            (limits.forward_memory, limits.stream_window) = (1_500_000, window);
            limits.forward_timeout = Duration::from_secs(3600);
        })
        .await;
        let request = Bytes::from(vec![1; 1_000_000]);
        let held = tokio::spawn(a.transport.forward(SILENT, b.id, request.clone()));
        eventually("the first request arrives", || *b.inbox.requests.borrow() == 1).await;
        let result = within("it ends", a.transport.forward(GROUP, b.id, request.clone())).await;
        assert!(matches!(result, Err(ForwardError::Busy { .. })), "{result:?}");
        assert_eq!(*b.inbox.requests.borrow(), 1);
        // Whoever asked goes away; what it held is free again.
        held.abort();
        let ask = || a.transport.forward(GROUP, b.id, request.clone());
        within("there is room again", async { while ask().await.is_err() {} }).await;
    }
}
