//! The fast path and tonic apply the same policy: each table of requests runs through both.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use prost::Message;
use quorate_coord::{
    pb::etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, lease_client::LeaseClient,
    },
    server::MAX_MESSAGE_BYTES,
};
use quorate_core::NodeId;
use tokio::time::sleep;
use tonic::{Code, Status, codec::CompressionEncoding::Gzip};

use crate::{
    auth::enable_for_root,
    support::{Served, alone, delete, get, limited, op, put, start, txn, within},
};

const REQUIRE_LEADER: (&str, &str) = ("hasleader", "true");

/// A request to a method of the KV service.
#[derive(Clone)]
struct Call {
    method: &'static str,
    header: Option<(&'static str, &'static str)>,
    body: Vec<u8>,
    /// Whether the client ends the request after the body.
    ends: bool,
}

impl Call {
    fn raw(method: &'static str, body: &[u8]) -> Self {
        Self { method, header: None, body: body.into(), ends: true }
    }

    fn new(method: &'static str, message: &impl Message) -> Self {
        let len = message.encoded_len() as u32;
        Self::raw(method, &[&[0][..], &len.to_be_bytes(), &message.encode_to_vec()].concat())
    }

    fn with(self, header: (&'static str, &'static str)) -> Self {
        Self { header: Some(header), ..self }
    }

    /// A request with a `grpc-encoding` header does not take the fast path.
    async fn send(&self, served: &Served, through_tonic: bool) -> Status {
        let (mut client, connection) = h2::client::handshake(served.tcp().await).await.unwrap();
        tokio::spawn(connection);
        let mut request = Request::post(format!("{}/etcdserverpb.KV/{}", served.url, self.method))
            .header("content-type", "application/grpc");
        for (name, value) in
            through_tonic.then_some(("grpc-encoding", "identity")).into_iter().chain(self.header)
        {
            request = request.header(name, value);
        }
        let (response, mut body) = client.send_request(request.body(()).unwrap(), false).unwrap();
        // A server that refuses the headers may have answered and closed the stream already.
        let _ = body.send_data(Bytes::from(self.body.clone()), self.ends);
        let mut response = response.await.unwrap();
        if let Some(status) = Status::from_header_map(response.headers()) {
            return status;
        }
        while response.body_mut().data().await.transpose().unwrap().is_some() {}
        Status::from_header_map(&response.body_mut().trailers().await.unwrap().unwrap()).unwrap()
    }
}

/// Each row has the expected code and a part of the expected message.
async fn check(served: &Served, table: impl IntoIterator<Item = (Call, Code, &'static str)>) {
    for (row, (call, code, text)) in table.into_iter().enumerate() {
        for through_tonic in [false, true] {
            let status = within(call.send(served, through_tonic)).await;
            assert!(
                status.code() == code && status.message().contains(text),
                "row {row}, through tonic: {through_tonic}: {status:?}"
            );
        }
    }
}

/// One valid request to each method of the fast path.
fn valid() -> [Call; 4] {
    [
        Call::new("Range", &RangeRequest { serializable: true, ..get("a") }),
        Call::new("Put", &put("a", "1")),
        Call::new("DeleteRange", &delete("a", "")),
        Call::new("Txn", &txn([op(put("a", "1"))])),
    ]
}

#[tokio::test]
async fn both_paths_check_framing_sizes_and_deadlines() {
    let served = limited(|limits| limits.request_seconds = 1).await;
    let one = Call::new("Put", &put("refused", "1"));
    let endless = Call { ends: false, ..one.clone() };
    let table = [
        (Call::raw("Put", &[]), Code::Internal, "message"),
        (Call::raw("Put", &one.body[..3]), Code::Internal, "incomplete message prefix"),
        (Call::raw("Put", &one.body[..7]), Code::OutOfRange, "ends before its message"),
        (Call::raw("Put", &one.body.repeat(2)), Code::Internal, "more than one message"),
        (Call::raw("Put", &[&[1], &one.body[1..]].concat()), Code::Internal, "grpc-encoding"),
        (Call::raw("Put", &[0, 0, 0, 0, 1, 0xff]), Code::Internal, "failed to decode"),
        (Call::raw("Put", &[0; 5]), Code::InvalidArgument, "key is not provided"),
        (Call::new("Put", &put("", "1")), Code::InvalidArgument, "key is not provided"),
        (endless.clone().with(("grpc-timeout", "10m")), Code::DeadlineExceeded, "context deadline exceeded"),
        (endless, Code::DeadlineExceeded, "timed out receiving the request"),
    ];
    check(&served, table).await;
    let claims_2_gib = Call::raw("Put", &[0, 0x7f, 0xff, 0xff, 0xff]);
    assert_eq!(within(claims_2_gib.send(&served, false)).await.code(), Code::ResourceExhausted);
    assert_eq!(served.kv().await.range(get("refused")).await.unwrap().into_inner().count, 0);
    served.stop().await;

    let served = alone().await;
    let of_size = |size: usize| Call::new("Put", &put("a", &"x".repeat(size)));
    let table = [
        (of_size(1 << 20), Code::Ok, ""),
        (of_size(3 << 19), Code::InvalidArgument, "request is too large"),
        (of_size(MAX_MESSAGE_BYTES), Code::ResourceExhausted, "2097152 bytes"),
    ];
    check(&served, table).await;
    served.stop().await;
}

#[tokio::test]
async fn both_paths_authenticate() {
    let served = alone().await;
    check(&served, valid().map(|call| (call, Code::Ok, ""))).await;
    enable_for_root(served.channel().await).await;
    check(&served, valid().map(|call| (call, Code::InvalidArgument, "user name is empty"))).await;
    check(
        &served,
        valid().map(|call| (call.with(("token", "x")), Code::Unauthenticated, "invalid auth token")),
    )
    .await;
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_require_a_leader_fail_without_one() {
    let served = alone().await;
    within(served.node.until_led()).await.unwrap();
    check(&served, valid().map(|call| (call.with(REQUIRE_LEADER), Code::Ok, ""))).await;
    served.stop().await;

    let (network, nodes) = start(3).await;
    let served = &nodes[&1];
    // A node serves stale reads once it has served a linearizable one.
    served.kv().await.range(get("a")).await.unwrap();
    network.isolate(NodeId(1));
    within(served.node.until(|progress| progress.leadership.leader.is_none())).await.unwrap();

    let refused = |call: Call| (call.with(REQUIRE_LEADER), Code::Unavailable, "etcdserver: no leader");
    // The requests never end, so the answer cannot come from a proposal that timed out. The first waits for an election.
    check(served, valid().map(|call| refused(Call { ends: false, ..call }))).await;
    let [stale_read, ..] = valid();
    check(served, [refused(stale_read.clone()), (stale_read.with(("hasleader", "false")), Code::Ok, "")])
        .await;
}

#[tokio::test]
async fn a_call_that_requires_a_leader_waits_for_an_election() {
    let (network, nodes) = start(3).await;
    let served = &nodes[&1];
    served.kv().await.range(get("a")).await.unwrap();
    network.isolate(NodeId(1));
    within(served.node.until(|progress| progress.leadership.leader.is_none())).await.unwrap();

    let write = Call::new("Put", &put("a", "b")).with(REQUIRE_LEADER);
    let heal = async {
        sleep(Duration::from_millis(100)).await;
        network.heal();
    };
    let (fast, through_tonic, ()) = tokio::join!(write.send(served, false), write.send(served, true), heal);
    assert_eq!([fast.code(), through_tonic.code()], [Code::Ok; 2], "{fast:?}, {through_tonic:?}");
}

#[tokio::test]
async fn gzip_requests_are_served_within_the_size_limit() {
    let served = alone().await;
    let mut kv = served.kv().await.send_compressed(Gzip);
    let value = "x".repeat(1 << 20);
    kv.put(put("a", &value)).await.unwrap();
    assert_eq!(kv.range(get("a")).await.unwrap().into_inner().kvs[0].value, value);
    for (size, code, text) in [
        (3 << 19, Code::InvalidArgument, "request is too large"),
        (MAX_MESSAGE_BYTES, Code::ResourceExhausted, "while decompressing"),
    ] {
        let refused = kv.put(PutRequest { value: vec![0; size].into(), ..put("a", "") }).await.unwrap_err();
        assert!(refused.code() == code && refused.message().contains(text), "{refused:?}");
    }
    let mut leases = LeaseClient::new(served.channel().await).send_compressed(Gzip);
    leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 7 }).await.unwrap();
    let renewals = leases.lease_keep_alive(tokio_stream::once(LeaseKeepAliveRequest { id: 7 })).await;
    assert_eq!(renewals.unwrap().into_inner().message().await.unwrap().unwrap().ttl, 600);
    served.stop().await;
}
