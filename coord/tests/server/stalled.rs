//! A follower whose disk hangs.

use http::StatusCode;
use quorate_coord::pb::{
    etcdserverpb::{
        StatusRequest, WatchCreateRequest, WatchRequest, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use tonic::Code;

use crate::{
    leases::grant,
    stuck_commits::start_gated,
    support::{bytes, is, leader, put, range, stop, until, within},
};

const WHY: &str =
    "quorate: this node cannot keep up, because its disk has finished no write for several seconds";

#[tokio::test]
async fn ends_its_streams_and_waits_and_says_why() {
    let (nodes, gates) = start_gated(3).await;
    let leader = leader(&nodes).await;
    let (id, follower) = nodes.iter().find(|(id, _)| **id != leader).unwrap();

    let create = WatchCreateRequest { key: bytes("a"), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watches = WatchClient::new(follower.channel().await);
    let mut watch = watches.watch(tokio_stream::once(request)).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);

    let mut locks = LockClient::new(follower.channel().await);
    let [holder, waiter] = [grant(follower, 1, 600).await, grant(follower, 2, 600).await];
    locks.lock(LockRequest { name: bytes("lock"), lease: holder }).await.unwrap();
    let waiting =
        tokio::spawn(async move { locks.lock(LockRequest { name: bytes("lock"), lease: waiter }).await });
    until("the second client waits", async || {
        follower.kv().await.range(range("lock/", "lock0")).await.unwrap().into_inner().count == 2
    })
    .await;

    let hung = gates[id].lock().await;
    nodes[&leader].kv().await.put(put("b", "1")).await.unwrap();
    is(&within(watch.message()).await.unwrap_err(), Code::Unavailable, WHY);
    is(&within(waiting).await.unwrap().unwrap_err(), Code::Unavailable, WHY);
    assert_eq!(follower.get("/livez").await.0, StatusCode::SERVICE_UNAVAILABLE);
    let status = follower.maintenance().await.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(status.errors.iter().any(|error| error == WHY), "{status:?}");

    drop(hung);
    until("it is live again", async || follower.get("/livez").await.0 == StatusCode::OK).await;
    stop(nodes).await;
}
