//! Resource limits, and what happens to clients that exceed them.

use std::time::Duration;

use http::Version;
use http_body_util::BodyExt as _;
use quorate_coord::{
    machine::KvError,
    pb::{
        etcdserverpb::{
            Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
            PutRequest, RangeRequest, RangeResponse, RequestOp, SnapshotRequest, TxnRequest, TxnResponse,
            WatchCancelRequest, kv_client::KvClient, lease_client::LeaseClient, watch_request::RequestUnion,
        },
        v3electionpb::{LeaderRequest, election_client::ElectionClient},
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    task::JoinSet,
};
use tokio_stream::StreamExt as _;
use tonic::{Code, Streaming, client::Grpc, transport::Channel};

use crate::{
    http::{ask, request},
    support::{
        Served, Setup, all, bytes, get, is, leader, limited, op, put, start_patient, stop, txn, within,
    },
    watches::{Stream, on},
};

#[tokio::test]
async fn connections_over_the_limit_are_closed() {
    let served = limited(|limits| limits.connections = 2).await;
    let mut kv = served.kv().await;
    kv.put(put("a", "1")).await.unwrap();
    let silent = served.tcp().await;
    // The third connection is closed without a response.
    assert_eq!(within(served.tcp().await.read(&mut [0])).await.unwrap_or(0), 0);
    kv.put(put("a", "2")).await.unwrap();
    drop(silent);
    // The slot is free again once the server notices the disconnect.
    let health = async {
        loop {
            let mut client = served.tcp().await;
            let mut answer = String::new();
            let asked = client
                .write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
                .await;
            if asked.is_ok() && client.read_to_string(&mut answer).await.is_ok() && !answer.is_empty() {
                return answer;
            }
        }
    };
    assert!(within(health).await.starts_with("HTTP/1.1 200"));
    served.stop().await;
}

#[tokio::test]
async fn the_request_size_limit_is_configurable() {
    let served = limited(|limits| (limits.request_bytes, limits.txn_ops) = (2 << 20, 1)).await;
    let mut kv = served.kv().await;
    kv.put(put("a", &"x".repeat((2 << 20) - 64))).await.unwrap();
    let refused = kv.put(put("a", &"x".repeat(2 << 20))).await.unwrap_err();
    assert_eq!(refused.message(), KvError::TooLarge.to_string());
    served.stop().await;
}

#[tokio::test]
async fn an_unfinished_request_times_out() {
    let served = limited(|limits| limits.request_seconds = 1).await;
    let mut grpc = Grpc::new(served.channel().await);
    grpc.ready().await.unwrap();
    let path = "/etcdserverpb.KV/Txn".parse().unwrap();
    // The message is complete, but the request has not ended.
    let endless = tokio_stream::once(TxnRequest::default()).chain(tokio_stream::pending());
    let codec = tonic_prost::ProstCodec::<TxnRequest, TxnResponse>::default();
    let refused = within(grpc.client_streaming(tonic::Request::new(endless), path, codec)).await.unwrap_err();
    assert_eq!(refused.code(), Code::DeadlineExceeded, "{refused}");

    let mut client = served.tcp().await;
    let cut_off = b"POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{";
    client.write_all(cut_off).await.unwrap();
    let mut answer = [0; 12];
    within(client.read_exact(&mut answer)).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 504");
    served.stop().await;
}

#[tokio::test]
async fn a_transactions_total_read_bytes_are_limited() {
    let served = limited(|limits| limits.answer_bytes = 1 << 20).await;
    let mut kv = served.kv().await;
    for n in 0..8 {
        kv.txn(txn((0..128).map(|m| op(put(&format!("{n} {m}"), ""))))).await.unwrap();
    }
    let read = |times| vec![op(all()); times];
    let write = op(put("written", ""));
    for too_much in [read(127), [vec![write.clone()], read(127)].concat()] {
        let refused = kv.txn(txn(too_much)).await.unwrap_err();
        let words = KvError::AnswerTooLarge.to_string();
        assert_eq!((refused.code(), refused.message()), (Code::InvalidArgument, words.as_str()));
    }
    assert_eq!(kv.range(get("written")).await.unwrap().into_inner().count, 0);
    let done = kv.txn(txn([vec![write], read(3)].concat())).await.unwrap().into_inner();
    assert_eq!(done.responses.len(), 4);
    served.stop().await;
}

/// None of these keys is in the response, but every replica has to scan them.
#[tokio::test]
async fn a_transactions_total_scanned_keys_are_limited() {
    let served = limited(|limits| limits.txn_keys = 2048).await;
    let mut kv = served.kv().await;
    for n in 0..8 {
        kv.txn(txn((0..128).map(|m| op(put(&format!("{n} {m}"), ""))))).await.unwrap();
    }
    let compare = Compare { key: bytes("\0"), range_end: bytes("\0"), ..Compare::default() };
    let count = op(RangeRequest { count_only: true, ..all() });
    let write = op(put("written", ""));
    let txn = |compares: usize, ops: Vec<RequestOp>| TxnRequest {
        compare: vec![compare.clone(); compares],
        ..txn(ops)
    };
    for too_much in [txn(4, vec![]), txn(4, vec![write.clone()]), txn(0, vec![count; 4])] {
        let refused = kv.txn(too_much).await.unwrap_err();
        assert_eq!(refused.message(), KvError::TooManyOps.to_string());
    }
    kv.txn(txn(2, vec![write])).await.unwrap();
    served.stop().await;
}

#[tokio::test]
async fn blocked_calls_are_limited_and_do_not_block_their_connection() {
    let served = limited(|limits| limits.streams = 300).await;
    let channel = served.channel().await;
    let mut waiting = Vec::new();
    for _ in 0..300 {
        waiting.push(Stream::try_open(channel.clone(), false).await.unwrap());
    }
    within(KvClient::new(channel.clone()).put(put("a", "1"))).await.unwrap();
    let refused = Stream::try_open(channel, false).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    served.stop().await;
}

#[tokio::test]
async fn leases_are_limited() {
    let served = limited(|limits| limits.leases = 2).await;
    let mut leases = LeaseClient::new(served.channel().await);
    let grant = |id| LeaseGrantRequest { id, ttl: 60 };
    for id in [1, 2] {
        leases.lease_grant(grant(id)).await.unwrap();
    }
    let refused = leases.lease_grant(grant(3)).await.unwrap_err();
    is(&refused, Code::ResourceExhausted, "etcdserver: too many requests");
    leases.lease_revoke(LeaseRevokeRequest { id: 1 }).await.unwrap();
    leases.lease_grant(grant(3)).await.unwrap();
    served.stop().await;
}

#[tokio::test]
async fn watches_are_limited() {
    // The stream counts as one watch.
    let served = limited(|limits| limits.watches = 3).await;
    let mut stream = Stream::open(&served).await;
    for id in [0, 1] {
        let created = stream.create(on("a", "")).await;
        assert_eq!((created.watch_id, created.canceled), (id, false));
    }
    let refused = stream.create(on("a", "")).await;
    assert!(refused.created && refused.canceled, "{refused:?}");
    assert!(refused.cancel_reason.contains("too many requests"), "{refused:?}");
    let refused = Stream::try_open(served.channel().await, false).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);

    stream.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 })).await;
    assert!(stream.next().await.canceled);
    assert!(!stream.create(on("a", "")).await.canceled);
    served.stop().await;
}

#[tokio::test]
async fn arbitrary_range_watches_have_a_lower_limit() {
    let served = limited(|_| {}).await;
    let mut stream = Stream::open(&served).await;
    let mut create = async |range_end: &str| stream.create(on("a", range_end)).await.canceled;
    for _ in 0..4096 {
        assert!(!create("c").await);
    }
    assert!(create("c").await);
    assert!(!create("b").await, "a prefix");
    served.stop().await;
}

/// Requests all keys without reading the response.
async fn unread(channel: Channel) -> Streaming<RangeResponse> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
    grpc.ready().await.unwrap();
    let path = "/etcdserverpb.KV/Range".parse().unwrap();
    let request = tonic::Request::new(tokio_stream::once(all()));
    grpc.streaming(request, path, tonic_prost::ProstCodec::default()).await.unwrap().into_inner()
}

/// A node with budget for one large response, and twelve values that each make one.
async fn with_long_values() -> Served {
    let served = limited(|limits| limits.answer_bytes = 1 << 20).await;
    let mut kv = served.kv().await;
    for n in 0..12 {
        kv.put(put(&format!("long {n}"), &"x".repeat(1 << 20))).await.unwrap();
    }
    served
}

#[tokio::test]
async fn a_large_response_waits_until_an_unread_one_is_dropped() {
    let served = with_long_values().await;
    let mut kv = served.kv().await;
    kv.put(put("short", "1")).await.unwrap();
    let mut first = unread(served.channel().await).await;
    assert_eq!(kv.range(get("short")).await.unwrap().into_inner().count, 1);
    assert_eq!(within(first.message()).await.unwrap().unwrap().kvs.len(), 13, "small responses do not wait");
    drop(first);

    let mut stalled = unread(served.channel().await).await;
    assert_eq!(kv.range(get("long 1")).await.unwrap().into_inner().count, 1);
    assert!(within(stalled.message()).await.is_err());
    served.stop().await;
}

#[tokio::test]
async fn election_and_lease_responses_wait_for_budget() {
    let served = with_long_values().await;
    let mut kv = served.kv().await;
    let (mut leases, mut elections) =
        (LeaseClient::new(served.channel().await), ElectionClient::new(served.channel().await));
    kv.put(put("e/1", &"x".repeat(1 << 20))).await.unwrap();
    let id = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner().id;
    for n in 0..80 {
        kv.put(PutRequest { lease: id, ..put(&format!("{n:01024}"), "") }).await.unwrap();
    }
    let mut stalled = unread(served.channel().await).await;
    elections.leader(LeaderRequest { name: bytes("e") }).await.unwrap();
    assert!(within(stalled.message()).await.is_err());
    let mut stalled = unread(served.channel().await).await;
    leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await.unwrap();
    assert!(within(stalled.message()).await.is_err());
    served.stop().await;
}

#[tokio::test]
async fn a_json_watch_may_pause_for_longer_than_a_response() {
    let served = limited(|limits| limits.request_seconds = 1).await;
    let mut kv = served.kv().await;
    let watch = request(&served.url, "POST", "/v3/watch", r#"{"create_request":{"key":"YQ=="}}"#);
    let mut watch = ask(served.tcp().await, Version::HTTP_11, watch).await.into_body();
    within(watch.frame()).await.unwrap().unwrap();
    for _ in 0..8 {
        kv.put(put("a", &"x".repeat(1 << 20))).await.unwrap();
    }
    kv.put(put("a", "end")).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let mut text = Vec::new();
    while !text[text.len().saturating_sub(100)..].windows(6).any(|it| it == br#""ZW5k""#) {
        text.extend(within(watch.frame()).await.unwrap().unwrap().into_data().unwrap());
    }
    served.stop().await;
}

#[tokio::test]
async fn an_unread_json_response_is_dropped_too() {
    let served = with_long_values().await;
    let mut kv = served.kv().await;
    for version in [Version::HTTP_11, Version::HTTP_2] {
        let everything = request(&served.url, "POST", "/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#);
        let stalled = ask(served.tcp().await, version, everything).await;
        assert_eq!(kv.range(get("long 1")).await.unwrap().into_inner().count, 1);
        assert!(within(stalled.into_body().collect()).await.is_err());
    }
    served.stop().await;
}

/// "Too many requests" means that nothing happened, so a client would repeat the write.
#[tokio::test]
async fn an_applied_write_is_never_reported_as_too_many_requests() {
    let served = with_long_values().await;
    let mut kv = served.kv().await;
    // This client keeps the budget, because it reads a little at a time.
    let everything = request(&served.url, "POST", "/v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#);
    let mut slow = ask(served.tcp().await, Version::HTTP_2, everything).await.into_body();
    let trickle = async {
        while slow.frame().await.is_some() {
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
    };
    let delete = DeleteRangeRequest { key: bytes("long 1"), prev_kv: true, ..DeleteRangeRequest::default() };
    let unsure = tokio::select! {
        () = trickle => panic!("the whole response was read"),
        deleted = kv.delete_range(delete) => deleted.unwrap_err(),
    };
    assert_eq!((unsure.code(), unsure.message()), (Code::Unavailable, "etcdserver: request timed out"));
    assert_eq!(kv.range(get("long 1")).await.unwrap().into_inner().count, 0);
    drop(slow);
    served.stop().await;
}

/// Floods a node with idle connections, watches, full range reads and snapshots. The leader must stay, every
/// refusal must report overload, and other clients must be served.
#[tokio::test(flavor = "multi_thread")]
async fn floods_are_refused_and_the_leader_stays() {
    let mut options = Setup::default();
    let limits = &mut options.limits;
    (limits.connections, limits.watches, limits.requests) = (60, 500, 8);
    limits.answer_bytes = 4 << 20;
    let (_network, nodes) = start_patient(3, options, Duration::from_secs(4)).await;
    let led = &nodes[&leader(&nodes).await];
    let term = led.node.leadership().borrow().term;
    let mut kv = led.kv().await;
    for n in 0..8 {
        kv.put(put(&format!("long {n}"), &"x".repeat(300 << 10))).await.unwrap();
    }
    let channels = [led.channel().await, led.channel().await, led.channel().await];
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(led.tcp().await);
    }
    let mut flood = JoinSet::new();
    for n in 0..1200_usize {
        let channel = channels[n % channels.len()].clone();
        flood.spawn(async move {
            let refused = match n % 3 {
                0 => match Stream::try_open(channel, false).await {
                    Ok(mut stream) => {
                        let created = stream.create(on("a", "")).await;
                        assert!(
                            !created.canceled || created.cancel_reason.contains("too many"),
                            "{created:?}"
                        );
                        None
                    }
                    Err(refused) => Some(refused),
                },
                1 => {
                    let mut kv = KvClient::new(channel);
                    kv = kv.max_decoding_message_size(usize::MAX);
                    kv.range(all()).await.err()
                }
                _ => {
                    use quorate_coord::pb::etcdserverpb::maintenance_client::MaintenanceClient;
                    let mut maintenance = MaintenanceClient::new(channel);
                    match maintenance.snapshot(SnapshotRequest {}).await {
                        Ok(sent) => sent.into_inner().message().await.err(),
                        Err(refused) => Some(refused),
                    }
                }
            };
            if let Some(refused) = refused {
                assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
                return 1;
            }
            0
        });
    }
    // Meanwhile other clients are served by another node, which depends on the leader's replies.
    let other = nodes.values().find(|served| served.url != led.url).unwrap();
    let mut kv = other.kv().await;
    for n in 0..20 {
        kv.put(put("calm", &n.to_string())).await.unwrap();
    }
    let refused: usize = within(flood.join_all()).await.into_iter().sum();
    assert!(refused > 0, "there was no flood");
    assert_eq!(led.node.leadership().borrow().term, term);
    drop(silent);
    stop(nodes).await;
}
