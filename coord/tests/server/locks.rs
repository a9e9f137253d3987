//! Locks and elections: one holder at a time, in order, with a fencing token.

use std::time::Duration;

use quorate_coord::pb::{
    etcdserverpb::{LeaseRevokeRequest, lease_client::LeaseClient},
    v3electionpb::{
        CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
        election_client::ElectionClient,
    },
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, lock_client::LockClient},
};
use quorate_core::NodeId;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, transport::Channel};

use crate::{
    leases::grant,
    support::{Served, bytes, get, is, leader, limited, put, range, start, until, within},
};

async fn lock(served: &Served, name: &str, lease: i64) -> Result<LockResponse, Status> {
    let mut client = LockClient::new(served.channel().await);
    within(client.lock(LockRequest { name: bytes(name), lease })).await.map(tonic::Response::into_inner)
}

async fn unlock(served: &Served, lock: &LockResponse) {
    let mut client = LockClient::new(served.channel().await);
    within(client.unlock(UnlockRequest { key: lock.key.clone() })).await.unwrap();
}

async fn revoke(served: &Served, id: i64) {
    LeaseClient::new(served.channel().await).lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
}

/// Returns the length of this wait queue.
async fn waiting(served: &Served, name: &str) -> i64 {
    let all = range(&format!("{name}/"), &format!("{name}0"));
    served.kv().await.range(all).await.unwrap().into_inner().count
}

async fn until_waiting(served: &Served, name: &str, count: i64) {
    until("the queue has that length", async || waiting(served, name).await == count).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_exclusive_across_nodes_and_tokens_increase() {
    let (_network, nodes) = start(3).await;
    let nodes = std::sync::Arc::new(nodes);
    let held = std::sync::Arc::new(tokio::sync::Mutex::new(0_i64));
    let mut clients = Vec::new();
    for client in 0..9_u64 {
        let (nodes, held) = (nodes.clone(), held.clone());
        clients.push(tokio::spawn(async move {
            let served = &nodes[&(client % 3 + 1)];
            for _ in 0..5 {
                let lock = lock(served, "l", 0).await.unwrap();
                // Fails if another client holds the lock.
                let mut last = held.try_lock().expect("nobody else holds it");
                let token = lock.header.unwrap().revision;
                assert!(token > *last, "{token} after {last}");
                *last = token;
                tokio::task::yield_now().await;
                drop(last);
                unlock(served, &lock).await;
            }
        }));
    }
    for client in clients {
        within(client).await.unwrap();
    }
    assert_eq!(waiting(&nodes[&1], "l").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_ends_with_its_lease_and_a_cancelled_waiter_leaves_the_queue() {
    let (_network, nodes) = start(1).await;
    let served = &nodes[&1];
    let (one, two, three) =
        (grant(served, -5, 600).await, grant(served, 0, 600).await, grant(served, 0x2f, 600).await);
    let first = lock(served, "l", one).await.unwrap();
    assert_eq!(first.key, "l/-5", "as Go writes it");
    let again = lock(served, "l", one).await.unwrap();
    assert_eq!(again.key, first.key, "it has it already");
    // The second waiter cancels, and the third keeps waiting.
    assert!(timeout(Duration::from_millis(300), lock(served, "l", two)).await.is_err());
    until_waiting(served, "l", 1).await;
    // A cancelled repeat call also leaves the queue, but does not release a held lock.
    let [once, twice] = [(); 2].map(|()| timeout(Duration::from_millis(300), lock(served, "l", two)));
    let (once, twice) = tokio::join!(once, twice);
    assert!(once.is_err() && twice.is_err());
    until_waiting(served, "l", 1).await;
    let (third, lost) = (lock(served, "l", three), async {
        until_waiting(served, "l", 2).await;
        revoke(served, one).await;
    });
    let (third, ()) = tokio::join!(third, lost);
    assert_eq!(third.unwrap().key, "l/2f");
    // A waiter whose lease expires gets an error.
    let (fourth, lost) = (lock(served, "l", two), async {
        until_waiting(served, "l", 2).await;
        revoke(served, two).await;
        revoke(served, three).await;
    });
    let (fourth, ()) = tokio::join!(fourth, lost);
    let status = fourth.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unknown, "mutex: session is expired"));
    let status = lock(served, "l", 12345).await.unwrap_err();
    assert_eq!(status.message(), "etcdserver: requested lease not found");
}

/// A cancelled call leaves the queue as soon as its node can propose that. By then its client may have
/// rejoined through another node and hold the lock.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_rejoins_keeps_its_abandoned_key() {
    let (network, nodes) = start(3).await;
    let leads = leader(&nodes).await;
    let (far, near) = (leads % 3 + 1, &nodes[&leads]);
    let (one, two) = (grant(near, 0, 600).await, grant(near, 0, 600).await);
    let first = lock(near, "l", one).await.unwrap();
    {
        let mut gives_up = std::pin::pin!(lock(&nodes[&far], "l", two));
        tokio::select! {
            got = &mut gives_up => panic!("{got:?}"),
            () = until_waiting(near, "l", 2) => {}
        }
        network.isolate(NodeId(far));
    }
    let (second, ()) = tokio::join!(lock(near, "l", two), async {
        let mut kv = near.kv().await;
        let key = get(&format!("l/{two:x}"));
        // Rejoining rewrites the key.
        until("the client has rejoined", async || {
            kv.range(key.clone()).await.unwrap().into_inner().kvs[0].version > 1
        })
        .await;
        unlock(near, &first).await;
    });
    second.unwrap();
    network.heal();
    // By then the distant node has finished its cleanup.
    nodes[&far].kv().await.put(put("a", "1")).await.unwrap();
    sleep(Duration::from_millis(700)).await;
    assert_eq!(waiting(near, "l").await, 1);
}

async fn election(served: &Served) -> ElectionClient<Channel> {
    ElectionClient::new(served.channel().await)
}

async fn campaign(served: &Served, value: &str) -> LeaderKey {
    let campaign =
        CampaignRequest { name: bytes("e"), lease: grant(served, 0, 600).await, value: bytes(value) };
    within(election(served).await.campaign(campaign)).await.unwrap().into_inner().leader.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_leader_and_proclamation_is_observed_in_order() {
    let (_network, nodes) = start(3).await;
    let name = || LeaderRequest { name: bytes("e") };
    let mut client = election(&nodes[&2]).await;
    let status = client.leader(name()).await.unwrap_err();
    assert_eq!((status.code(), status.message()), (Code::Unknown, "election: no leader"));
    let mut observed = election(&nodes[&3]).await.observe(name()).await.unwrap().into_inner();
    let mut observe = async || {
        let kv = within(observed.message()).await.unwrap().unwrap().kv.unwrap();
        String::from_utf8(kv.value.to_vec()).unwrap()
    };

    let first = campaign(&nodes[&1], "one").await;
    assert_eq!(observe().await, "one");
    assert_eq!(client.leader(name()).await.unwrap().into_inner().kv.unwrap().key, first.key);
    let say =
        |leader: &LeaderKey, value| ProclaimRequest { leader: Some(leader.clone()), value: bytes(value) };
    client.proclaim(say(&first, "still one")).await.unwrap();
    assert_eq!(observe().await, "still one");

    let second = campaign(&nodes[&2], "two");
    let resign = async {
        until_waiting(&nodes[&1], "e", 2).await;
        // The first leader proclaims after the second has campaigned, so the second leads with an older
        // revision.
        client.proclaim(say(&first, "for the last time")).await.unwrap();
        assert_eq!(observe().await, "for the last time");
        election(&nodes[&1]).await.resign(ResignRequest { leader: Some(first.clone()) }).await.unwrap();
    };
    let (second, ()) = tokio::join!(second, resign);
    assert!(second.rev > first.rev);
    assert_eq!(observe().await, "two");
    let status = client.proclaim(say(&first, "no")).await.unwrap_err();
    assert_eq!(status.message(), "election: not leader");
    assert_eq!(client.leader(name()).await.unwrap().into_inner().kv.unwrap().value, "two");
}

#[tokio::test]
async fn election_values_are_validated_like_any_other_write() {
    let served = limited(|limits| limits.request_bytes = 1 << 10).await;
    let mut client = election(&served).await;
    // The key "" does not exist, so its create revision compares as 0.
    let nobody = ProclaimRequest { leader: Some(LeaderKey::default()), value: bytes("1") };
    let refused = client.proclaim(nobody).await.unwrap_err();
    is(&refused, Code::InvalidArgument, "etcdserver: key is not provided");
    let long = CampaignRequest { name: bytes("e"), lease: 0, value: vec![0; 1 << 10].into() };
    let refused = within(client.campaign(long)).await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: request is too large");
    let revision = served.kv().await.range(get("a")).await.unwrap().into_inner().header.unwrap().revision;
    assert_eq!(revision, 1, "nothing was written");
    served.stop().await;
}
