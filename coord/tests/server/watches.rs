//! Watches: every change is delivered once, in order, in whole revisions.

use std::time::Duration;

use prost::Message as _;
use quorate_coord::{
    pb::{
        etcdserverpb::{
            CompactionRequest, DeleteRangeRequest, WatchCancelRequest, WatchCreateRequest,
            WatchProgressRequest, WatchRequest, WatchResponse, lease_client::LeaseClient,
            watch_client::WatchClient, watch_create_request::FilterType, watch_request::RequestUnion,
        },
        mvccpb::{Event, event::EventType},
        v3electionpb::{LeaderRequest, election_client::ElectionClient},
    },
    server::MAX_MESSAGE_BYTES,
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming, transport::Channel};

use crate::support::{Served, alone, bytes, get, leader, limited, op, put, start, txn, within};

/// A stream of watches.
#[derive(Debug)]
pub(crate) struct Stream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Stream {
    pub(crate) async fn open(served: &Served) -> Self {
        Self::try_open(served.channel().await, false).await.unwrap()
    }

    pub(crate) async fn try_open(channel: Channel, wants_leader: bool) -> Result<Self, Status> {
        let (requests, receiver) = mpsc::channel(8);
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut request = Request::new(ReceiverStream::new(receiver));
        if wants_leader {
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        }
        Ok(Self { requests, responses: within(client.watch(request)).await?.into_inner() })
    }

    pub(crate) async fn ask(&mut self, request: RequestUnion) {
        self.requests.send(WatchRequest { request_union: Some(request) }).await.unwrap();
    }

    pub(crate) async fn next(&mut self) -> WatchResponse {
        within(self.responses.message()).await.unwrap().expect("the stream goes on")
    }

    /// Asks for a watch, and returns the response.
    pub(crate) async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.ask(RequestUnion::CreateRequest(request)).await;
        self.next().await
    }

    /// Creates a watch, and returns its id and starting revision.
    pub(crate) async fn watch(&mut self, request: WatchCreateRequest) -> (i64, i64) {
        let created = self.create(request).await;
        assert!(created.created && !created.canceled && created.events.is_empty(), "{created:?}");
        (created.watch_id, created.header.unwrap().revision)
    }

    /// Receives this many events, and checks that no revision was split.
    async fn events(&mut self, count: usize) -> Vec<Event> {
        let mut events: Vec<Event> = Vec::new();
        while events.len() < count {
            let response = self.next().await;
            let revision = |event: &Event| event.kv.as_ref().unwrap().mod_revision;
            let (first, last) = (response.events.first().unwrap(), response.events.last().unwrap());
            assert!(events.last().is_none_or(|event| revision(event) < revision(first)));
            assert!(response.header.unwrap().revision >= revision(last));
            events.extend(response.events);
        }
        assert_eq!(events.len(), count);
        events
    }
}

pub(crate) fn on(key: &str, range_end: &str) -> WatchCreateRequest {
    WatchCreateRequest { key: bytes(key), range_end: bytes(range_end), ..WatchCreateRequest::default() }
}

fn from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { start_revision, ..on("\0", "\0") }
}

/// Revision, key and value. A deletion has no value.
fn told(events: &[Event]) -> Vec<(i64, String, Option<String>)> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let tell = |event: &Event| {
        let kv = event.kv.as_ref().unwrap();
        (kv.mod_revision, text(&kv.key), (event.r#type() == EventType::Put).then(|| text(&kv.value)))
    };
    events.iter().map(tell).collect()
}

fn is(revision: i64, key: &str, value: &str) -> (i64, String, Option<String>) {
    (revision, key.into(), Some(value.into()))
}

fn gone(revision: i64, key: &str) -> (i64, String, Option<String>) {
    (revision, key.into(), None)
}

async fn delete(served: &Served, key: &str) {
    let delete = DeleteRangeRequest { key: bytes(key), ..DeleteRangeRequest::default() };
    served.kv().await.delete_range(delete).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_delivers_each_change_once_and_in_order() {
    let (_network, nodes) = start(3).await;
    let mut streams = Vec::new();
    for served in nodes.values() {
        let mut stream = Stream::open(served).await;
        assert_eq!(stream.watch(WatchCreateRequest { prev_kv: true, ..on("a", "b") }).await.0, 0);
        streams.push(stream);
    }
    let mut kv = nodes[&1].kv().await;
    let ops = [put("a3", "z"), put("a2", "y"), put("c", "no"), put("a1", "x")];
    kv.txn(txn(ops.map(op))).await.unwrap();
    kv.put(put("b", "not in the range")).await.unwrap();
    kv.put(put("a1", "again")).await.unwrap();
    delete(&nodes[&2], "a1").await;
    for stream in &mut streams {
        let events = stream.events(5).await;
        let expected =
            [is(2, "a3", "z"), is(2, "a2", "y"), is(2, "a1", "x"), is(4, "a1", "again"), gone(5, "a1")];
        assert_eq!(told(&events), expected);
        let before: Vec<_> =
            events.iter().map(|event| event.prev_kv.as_ref().map(|kv| kv.value.clone())).collect();
        assert_eq!(before, [None, None, None, Some(bytes("x")), Some(bytes("again"))]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_starts_at_any_uncompacted_revision() {
    let served = alone().await;
    let mut kv = served.kv().await;
    for n in 2..=9 {
        kv.put(put("k", &n.to_string())).await.unwrap();
    }
    delete(&served, "k").await;
    let mut stream = Stream::open(&served).await;
    assert_eq!(stream.watch(from(8)).await, (0, 10));
    assert_eq!(told(&stream.events(3).await), [is(8, "k", "8"), is(9, "k", "9"), gone(10, "k")]);
    // A future start revision skips earlier events.
    assert_eq!(stream.watch(from(12)).await, (1, 10));
    kv.put(put("k", "11")).await.unwrap();
    assert_eq!((stream.next().await.watch_id, stream.watch(on("x", "")).await), (0, (2, 11)));
    kv.put(put("k", "12")).await.unwrap();
    assert_eq!((stream.next().await.watch_id, stream.next().await.watch_id), (0, 1));

    kv.compact(CompactionRequest { revision: 10, physical: true }).await.unwrap();
    // The deletion happened at exactly the compaction revision.
    let mut stream = Stream::open(&served).await;
    stream.watch(from(10)).await;
    assert_eq!(told(&stream.events(3).await), [gone(10, "k"), is(11, "k", "11"), is(12, "k", "12")]);
    let (id, _) = stream.watch(from(9)).await;
    let ended = stream.next().await;
    assert!(ended.canceled && !ended.created, "{ended:?}");
    assert_eq!((ended.watch_id, ended.compact_revision, ended.header.unwrap().revision), (id, 10, 0));
    served.stop().await;
}

/// The watch starts before the recent changes, so its events come from the history of the keys.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_from_an_old_revision_misses_no_events() {
    let served = alone().await;
    let mut kv = served.kv().await;
    let per_txn = 128;
    let txns = 70_000 / per_txn;
    for txn in 0..txns {
        let put = |n| op(put(&format!("{:05}", (txn * 31 + n * 7) % 4000), &txn.to_string()));
        kv.txn(crate::support::txn((0..per_txn).map(put))).await.unwrap();
    }
    let mut stream = Stream::open(&served).await;
    stream.watch(from(2)).await;
    // More writes arrive while it catches up.
    let more = tokio::spawn(async move {
        for n in 0..200 {
            kv.put(put("00000", &format!("more {n}"))).await.unwrap();
        }
    });
    let events = stream.events(txns * per_txn + 200).await;
    let revision = |event: &Event| event.kv.as_ref().unwrap().mod_revision;
    for (txn, events) in events.chunks(per_txn).take(txns).enumerate() {
        assert!(events.iter().all(|event| revision(event) == txn as i64 + 2));
        let first = format!("{:05}", txn * 31 % 4000);
        assert_eq!(events[0].kv.as_ref().unwrap().key, first);
    }
    let rest = told(&events[txns * per_txn..]);
    let expected: Vec<_> = (0..200).map(|n| is(txns as i64 + 2 + n, "00000", &format!("more {n}"))).collect();
    assert_eq!(rest, expected);
    more.await.unwrap();
    served.stop().await;
}

/// The server never waits for a slow client, and the client misses nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_client_catches_up_later() {
    let served = alone().await;
    let mut kv = served.kv().await;
    let (mut slow, mut quick) = (Stream::open(&served).await, Stream::open(&served).await);
    slow.watch(on("k", "")).await;
    quick.watch(on("k", "")).await;
    let value = "v".repeat(64 << 10);
    let count = 400;
    for n in 0..count {
        kv.put(put("k", &format!("{n} {value}"))).await.unwrap();
        quick.next().await;
    }
    for (n, event) in slow.events(count).await.iter().enumerate() {
        let kv = event.kv.as_ref().unwrap();
        assert_eq!(kv.mod_revision, n as i64 + 2);
        assert!(kv.value.starts_with(format!("{n} ").as_bytes()));
    }
    served.stop().await;
}

/// The budget fits one large response.
#[tokio::test(flavor = "multi_thread")]
async fn an_unread_large_response_blocks_others_until_its_client_leaves() {
    let served = limited(|limits| limits.answer_bytes = 1 << 20).await;
    let mut kv = served.kv().await;
    let mut slow = Stream::open(&served).await;
    slow.watch(on("k", "")).await;
    for _ in 0..8 {
        kv.put(put("k", &"v".repeat(1 << 20))).await.unwrap();
    }
    // Some responses fit in the transport's buffers.
    let mut other = within(async {
        loop {
            let mut other = Stream::open(&served).await;
            other.watch(WatchCreateRequest { start_revision: 9, ..on("k", "") }).await;
            if timeout(Duration::from_millis(500), other.next()).await.is_err() {
                return other;
            }
        }
    })
    .await;
    drop(slow);
    assert_eq!(other.events(1).await.len(), 1);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_stream_creates_and_cancels_several_watches() {
    let served = alone().await;
    let mut kv = served.kv().await;
    let mut stream = Stream::open(&served).await;
    assert_eq!(stream.watch(on("a", "")).await.0, 0);
    assert_eq!(stream.watch(WatchCreateRequest { watch_id: 1, ..on("b", "") }).await.0, 1);
    let no_puts = WatchCreateRequest { filters: vec![FilterType::Noput.into()], ..on("", "\0") };
    assert_eq!(stream.watch(no_puts).await.0, 2, "1 is taken");
    kv.put(put("b", "1")).await.unwrap();
    assert_eq!(stream.next().await.watch_id, 1);
    // Duplicate ids and empty ranges are refused, and the other watches continue.
    for (request, why) in [
        (WatchCreateRequest { watch_id: 1, ..on("b", "") }, "duplicate watch ID"),
        (on("b", "a"), "watcher range is empty"),
        (from(-1), "etcdserver: mvcc: required revision has been compacted"),
    ] {
        let refused = stream.create(request).await;
        assert!(refused.created && refused.canceled && refused.cancel_reason.contains(why), "{refused:?}");
        assert_eq!(refused.watch_id, -1);
    }
    stream.ask(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 1 })).await;
    let canceled = stream.next().await;
    assert!(canceled.canceled && canceled.watch_id == 1);
    kv.put(put("b", "2")).await.unwrap();
    delete(&served, "b").await;
    let response = stream.next().await;
    assert_eq!((response.watch_id, told(&response.events)), (2, vec![gone(4, "b")]));
    // A progress request.
    stream.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    let progress = stream.next().await;
    assert_eq!((progress.watch_id, progress.header.unwrap().revision), (-1, 4));
    assert!(progress.events.is_empty() && !progress.canceled);
    served.stop().await;
}

#[tokio::test]
async fn no_progress_is_reported_below_the_start_revision() {
    let served = alone().await;
    let mut kv = served.kv().await;
    let mut stream = Stream::open(&served).await;
    let reporting =
        |start_revision| WatchCreateRequest { start_revision, progress_notify: true, ..on("quiet", "") };
    let (future, _) = stream.watch(reporting(3)).await;
    let (current, _) = stream.watch(reporting(0)).await;
    let progress = |response: WatchResponse| (response.watch_id, response.header.unwrap().revision);

    stream.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    stream.watch(on("other", "")).await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(600)).await;
    tokio::time::resume();
    assert_eq!(progress(stream.next().await), (current, 1), "watch {future} has not started");

    kv.put(put("a", "1")).await.unwrap();
    kv.put(put("a", "2")).await.unwrap();
    stream.ask(RequestUnion::ProgressRequest(WatchProgressRequest {})).await;
    assert_eq!(progress(stream.next().await), (-1, 3));
    served.stop().await;
}

#[tokio::test]
async fn a_recreated_key_and_a_compacted_value_have_no_prev_kv() {
    let served = alone().await;
    let mut kv = served.kv().await;
    let mut live = Stream::open(&served).await;
    live.watch(WatchCreateRequest { prev_kv: true, ..from(0) }).await;
    for value in ["1", "2", "3"] {
        kv.put(put("a", value)).await.unwrap();
    }
    let all = DeleteRangeRequest { key: bytes("a"), range_end: bytes("\0"), prev_kv: false };
    kv.txn(txn([op(all), op(put("a", "4"))])).await.unwrap();
    kv.compact(CompactionRequest { revision: 3, physical: false }).await.unwrap();
    let previous = |events: Vec<Event>| -> Vec<_> {
        events.into_iter().map(|event| event.prev_kv.map(|kv| kv.value)).collect()
    };
    let was = |value| Some(bytes(value));
    assert_eq!(previous(live.events(5).await), [None, was("1"), was("2"), was("3"), None]);
    let mut late = Stream::open(&served).await;
    late.watch(WatchCreateRequest { prev_kv: true, ..from(3) }).await;
    assert_eq!(previous(late.events(4).await), [None, was("2"), was("3"), None]);
    served.stop().await;
}

#[tokio::test]
async fn an_oversized_request_ends_the_stream_with_an_error() {
    let served = alone().await;
    let mut stream = Stream::open(&served).await;
    stream.ask(RequestUnion::CreateRequest(on(&"k".repeat(MAX_MESSAGE_BYTES), ""))).await;
    assert_eq!(within(stream.responses.message()).await.unwrap_err().code(), Code::ResourceExhausted);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_and_cancellations_carry_the_current_revision() {
    let served = alone().await;
    let mut kv = served.kv().await;
    let mut stream = Stream::open(&served).await;
    let (watch_id, _) = stream.watch(on("a", "")).await;
    for request in [
        RequestUnion::CreateRequest(on("b", "a")),
        RequestUnion::CancelRequest(WatchCancelRequest { watch_id }),
    ] {
        let revision = kv.put(put("unwatched", "")).await.unwrap().into_inner().header.unwrap().revision;
        stream.ask(request).await;
        let response = stream.next().await;
        assert_eq!((response.canceled, response.header.unwrap().revision), (true, revision));
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_revision_is_fragmented_on_request() {
    let served = alone().await;
    let mut kv = served.kv().await;
    let mut stream = Stream::open(&served).await;
    let (pieces, _) =
        stream.watch(WatchCreateRequest { fragment: true, prev_kv: true, ..on("", "\0") }).await;
    let (whole, _) = stream.watch(WatchCreateRequest { prev_kv: true, ..on("", "\0") }).await;
    let value = "v".repeat(1 << 20);
    for key in ["a", "b", "c", "d"] {
        kv.put(put(key, &value)).await.unwrap();
        assert_eq!((stream.next().await.watch_id, stream.next().await.watch_id), (pieces, whole));
    }
    let all = DeleteRangeRequest { key: bytes("a"), range_end: bytes("z"), prev_kv: false };
    kv.delete_range(all).await.unwrap();
    let mut events = Vec::new();
    loop {
        let response = stream.next().await;
        assert_eq!(response.watch_id, pieces);
        assert!(prost::Message::encoded_len(&response) <= MAX_MESSAGE_BYTES);
        events.extend(response.events);
        if !response.fragment {
            break;
        }
        assert!(events.len() < 4);
    }
    let together = stream.next().await;
    assert_eq!((together.watch_id, together.fragment), (whole, false));
    assert_eq!(told(&events), told(&together.events));
    assert_eq!(events.len(), 4);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_on_shutdown_or_on_losing_a_required_leader() {
    let (network, mut nodes) = start(3).await;
    let mut stream = Stream::try_open(nodes[&1].channel().await, true).await.unwrap();
    let mut other = Stream::open(&nodes[&1]).await;
    stream.watch(on("a", "")).await;
    other.watch(on("a", "")).await;
    network.isolate(quorate_core::NodeId(1));
    let status = within(stream.responses.message()).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    let status = Stream::try_open(nodes[&1].channel().await, true).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: no leader");
    let stopped = nodes.remove(&1).unwrap();
    let stopping = tokio::spawn(stopped.stop());
    let status = within(other.responses.message()).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: server stopped"));
    stopping.await.unwrap();
    assert!(nodes[&2].kv().await.range(get("a")).await.is_ok());
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_that_require_a_leader_can_be_opened_during_an_election() {
    fn requiring_leader<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        request
    }
    let (network, nodes) = start(3).await;
    let served = &nodes[&1];
    served.kv().await.put(put("a", "before")).await.unwrap();
    let channel = served.channel().await;
    network.isolate(quorate_core::NodeId(1));
    within(served.node.until(|progress| progress.leadership.leader.is_none())).await.unwrap();

    let mut stream = Stream::try_open(channel.clone(), true).await.unwrap();
    let (_renewals, receiver) = mpsc::channel(1);
    let mut leases = LeaseClient::new(channel.clone());
    leases.lease_keep_alive(requiring_leader(ReceiverStream::new(receiver))).await.unwrap();
    let mut elections = ElectionClient::new(channel);
    let observe = elections.observe(requiring_leader(LeaderRequest { name: "name".into() }));
    within(observe).await.unwrap();
    network.heal();
    leader(&nodes).await;

    stream.watch(on("a", "")).await;
    served.kv().await.put(put("a", "after")).await.unwrap();
    assert_eq!(stream.next().await.events.len(), 1);
}

/// The small responses are batched, and the large ones between them are not.
#[tokio::test(flavor = "multi_thread")]
async fn batched_and_large_responses_keep_their_order() {
    let served = alone().await;
    let (mut kv, mut stream) = (served.kv().await, Stream::open(&served).await);
    kv.put(put("k", &"v".repeat(100_000))).await.unwrap();
    for n in 0..100 {
        stream.watch(WatchCreateRequest { prev_kv: n % 40 == 39, ..on("k", "") }).await;
    }
    let value = "w".repeat(2_000);
    kv.put(put("k", &value)).await.unwrap();
    for n in 0..100 {
        let response = stream.next().await;
        let [event] = &response.events[..] else { panic!("{response:?}") };
        assert_eq!((response.watch_id, event.prev_kv.is_some()), (n, n % 40 == 39));
        assert_eq!(event.kv.as_ref().unwrap().value, value);
    }
    served.stop().await;
}

#[tokio::test]
async fn one_change_reaches_many_watches_in_few_frames() {
    const WATCHES: usize = 400;
    let served = alone().await;
    let (mut client, connection) = h2::client::handshake(served.tcp().await).await.unwrap();
    let connection = tokio::spawn(connection);
    let request = http::Request::post(format!("{}/etcdserverpb.Watch/Watch", served.url));
    let request = request.header("content-type", "application/grpc").body(()).unwrap();
    let (response, mut requests) = client.send_request(request, false).unwrap();
    let create =
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(on("k", ""))) }.encode_to_vec();
    let create = [&[0, 0, 0, 0, create.len() as u8], &create[..]].concat();
    requests.send_data(create.repeat(WATCHES).into(), false).unwrap();
    let mut body = within(response).await.unwrap().into_body();
    // Receives a response for every watch, and returns the number of HTTP/2 frames that carried them.
    let mut frames = async |events: usize| {
        let (mut buffer, mut frames, mut responses) = (Vec::new(), 0, 0);
        while responses < WATCHES {
            let frame = within(body.data()).await.unwrap().unwrap();
            body.flow_control().release_capacity(frame.len()).unwrap();
            buffer.extend_from_slice(&frame);
            frames += 1;
            while let Some(([_, len @ ..], rest)) = buffer.split_first_chunk::<5>()
                && let Some((message, rest)) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)
            {
                assert_eq!(WatchResponse::decode(message).unwrap().events.len(), events);
                (buffer, responses) = (rest.to_vec(), responses + 1);
            }
        }
        frames
    };
    frames(0).await;
    served.kv().await.put(put("k", "v")).await.unwrap();
    let frames = frames(1).await;
    assert!(frames <= 10, "{frames} frames");
    connection.abort();
    served.stop().await;
}
