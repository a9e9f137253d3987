//! Requests of the largest size that can be configured.

use quorate_coord::pb::etcdserverpb::{PutRequest, RangeRequest};
use tonic::Code;

use crate::{
    common::{Cluster, until_some},
    server::LIMIT,
};

/// With its key and framing, a put of this many bytes has exactly 10 MiB.
const VALUE_BYTES: usize = (10 << 20) - 8;

fn put(bytes: usize) -> PutRequest {
    PutRequest { key: "k".into(), value: vec![7; bytes].into(), ..PutRequest::default() }
}

/// Only the follower that takes the request has a raised limit.
async fn write_through_a_follower(mut cluster: Cluster) {
    cluster = cluster.run(&["--election-timeout", "2s"]).await;
    let leader = cluster.wait_for_leader().await;
    let follower = cluster.node(leader % 3 + 1);
    follower.kill();
    follower.start_with(&["--limit-request-bytes", "10MiB", "--election-timeout", "1m"]);

    // An unoptimized build may time out on a busy machine. While that attempt is uncommitted, the log has no room
    // for a second one.
    let written =
        until_some("the put is answered", LIMIT, async || match follower.kv().put(put(VALUE_BYTES)).await {
            Err(status) if status.code() == Code::Unavailable => None,
            Err(status) if status.message() == "etcdserver: too many requests" => None,
            answer => Some(answer),
        });
    written.await.unwrap();
    let refused = follower.kv().put(put(VALUE_BYTES + 1)).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: request is too large");

    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster = cluster.run(&[]).await;
    for node in &cluster.nodes {
        let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        let found =
            until_some("the node answers", LIMIT, async || node.kv().range(range.clone()).await.ok()).await;
        assert!(found.get_ref().kvs[0].value == put(VALUE_BYTES).value, "node {}", node.id);
    }
}

#[tokio::test]
async fn ten_mib_are_forwarded_and_survive_a_restart() {
    write_through_a_follower(Cluster::make(3)).await;
}

#[tokio::test]
async fn ten_mib_are_forwarded_between_nodes_with_manual_ids() {
    write_through_a_follower(Cluster::manual(3)).await;
}

#[tokio::test]
async fn a_json_request_over_the_limit_is_refused_at_once_and_for_good() {
    use std::io::{BufRead as _, BufReader, Write as _};

    let cluster = crate::common::Cluster::start(1).await;
    let status = |headers: &str, body: &[u8]| {
        let mut stream = std::net::TcpStream::connect(("127.0.0.1", cluster.nodes[0].port)).unwrap();
        write!(stream, "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n").unwrap();
        // Like most clients, this one reads only once it has sent everything.
        stream.write_all(body).unwrap();
        BufReader::new(stream).lines().next().unwrap().unwrap()
    };
    let large = vec![b' '; 20 << 20];
    let chunked = [format!("{:x}\r\n", large.len()).as_bytes(), &large, b"\r\n0\r\n\r\n"].concat();
    for (headers, body) in [
        ("Content-Length: 10000000000", &[][..]),
        ("Content-Length: 10000000000\r\nExpect: 100-continue", &[]),
        (&format!("Content-Length: {}", large.len()), &large),
        ("Transfer-Encoding: chunked", &chunked),
    ] {
        assert_eq!(status(headers, body), "HTTP/1.1 413 Payload Too Large", "{headers}");
    }
}
