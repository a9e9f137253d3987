//! A three-node cluster, in which a client may use any node.

use quorate_coord::{
    pb::etcdserverpb::{
        CompactionRequest, Compare, HashKvRequest, HashRequest, PutRequest, RangeRequest, StatusRequest,
        TxnRequest,
    },
    server::{Cluster, Limits, MAX_STREAMS, serve},
};
use quorate_core::NodeId;
use tokio::{net::TcpListener, task::JoinSet};
use tonic::Code;

use crate::support::{bytes, get, leader, leaderless_node, op, put, start, stop, txn_if, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excess_requests_are_refused_at_once_and_admitted_ones_are_answered() {
    let (network, nodes) = start(3).await;
    let leader = leader(&nodes).await;
    // From now on every request blocks.
    let cut_off = nodes.values().find(|served| served.node.id().0 != leader).unwrap();
    let term = cut_off.node.leadership().borrow().term;
    network.isolate(cut_off.node.id());
    let more = 100;
    let mut asked = JoinSet::new();
    let mut left = Limits::default().requests + more;
    while left > 0 {
        let here = left.min(MAX_STREAMS as usize);
        left -= here;
        let kv = cut_off.kv().await;
        for n in 0..here {
            let mut kv = kv.clone();
            asked.spawn(async move {
                if n % 2 == 0 {
                    kv.range(get("a")).await.map(drop)
                } else {
                    kv.put(put("a", "1")).await.map(drop)
                }
            });
        }
    }
    for _ in 0..more {
        let refused = within(asked.join_next()).await.unwrap().unwrap().unwrap_err();
        let words = "etcdserver: too many requests";
        assert_eq!((refused.code(), refused.message()), (Code::ResourceExhausted, words));
    }
    // Compaction frees space, so it is admitted.
    let mut kv = cut_off.kv().await;
    asked
        .spawn(async move { kv.compact(CompactionRequest { revision: 1, physical: false }).await.map(drop) });
    network.heal();
    let mut failed = Vec::new();
    while let Some(answered) = within(asked.join_next()).await {
        failed.extend(answered.unwrap().err());
    }
    // On a busy machine the leader may change, which leaves the outcome of some writes unknown.
    let term_after = cut_off.node.leadership().borrow().term;
    assert!(failed.is_empty() || term_after > term, "{} in one term: {:?}", failed.len(), failed.first());
    cut_off.kv().await.range(get("a")).await.unwrap();
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_on_one_node_is_readable_on_every_other() {
    let (_network, nodes) = start(3).await;
    let leader = leader(&nodes).await;
    let mut clients = Vec::new();
    for served in nodes.values() {
        clients.push((served.node.id().0, served.kv().await));
    }
    let mut revision = 1;
    for round in 0..5 {
        for writer in 0..3 {
            let value = format!("{round} by {writer}");
            let (id, kv) = &mut clients[writer];
            let written = kv.put(put("a", &value)).await.unwrap().into_inner().header.unwrap();
            revision += 1;
            assert_eq!((written.revision, written.member_id), (revision, *id));
            for (id, kv) in &mut clients {
                let found = kv.range(get("a")).await.unwrap().into_inner();
                assert_eq!(found.kvs[0].value, value, "on node {id}; the leader is {leader}");
                assert_eq!(found.header.unwrap().member_id, *id);
            }
        }
    }
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_and_errors_reach_a_client_of_a_follower() {
    let (_network, nodes) = start(3).await;
    let leader = leader(&nodes).await;
    let follower = nodes.values().find(|served| served.node.id().0 != leader).unwrap();
    let mut kv = follower.kv().await;
    kv.put(put("a", "1")).await.unwrap();
    let with_prev = PutRequest { prev_kv: true, ..put("a", "2") };
    let response = kv.put(with_prev).await.unwrap().into_inner();
    assert_eq!(response.prev_kv.unwrap().value, "1");
    let missing = Compare { key: bytes("b"), ..Compare::default() };
    let request = txn_if(missing, vec![op(put("b", "1"))], vec![op(get("b"))]);
    assert!(kv.txn(request.clone()).await.unwrap().into_inner().succeeded);
    assert!(!kv.txn(request).await.unwrap().into_inner().succeeded);
    let missing = kv.put(PutRequest { ignore_value: true, ..put("x", "") }).await.unwrap_err();
    assert_eq!((missing.code(), missing.message()), (Code::InvalidArgument, "etcdserver: key not found"));
    kv.compact(CompactionRequest { revision: 3, physical: false }).await.unwrap();
    let old = kv.range(RangeRequest { revision: 2, ..get("a") }).await.unwrap_err();
    let words = "etcdserver: mvcc: required revision has been compacted";
    assert_eq!((old.code(), old.message()), (Code::OutOfRange, words));

    // All nodes have the same state once they have applied the same entries.
    let mut hashes = Vec::new();
    for served in nodes.values() {
        served.node.read(|_| ()).await.unwrap();
        let mut maintenance = served.maintenance().await;
        let hash = maintenance.hash(HashRequest {}).await.unwrap().into_inner();
        let kv = maintenance.hash_kv(HashKvRequest { revision: 0 }).await.unwrap().into_inner();
        let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
        assert_eq!(status.leader, leader);
        hashes.push((hash.hash, kv.hash, kv.compact_revision, kv.hash_revision));
    }
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_leader_serves_stale_reads() {
    let (network, nodes) = start(3).await;
    let mut kv = nodes[&1].kv().await;
    kv.put(put("a", "1")).await.unwrap();
    assert_eq!(kv.range(get("a")).await.unwrap().into_inner().count, 1);
    network.isolate(NodeId(1));
    let stale = kv.range(RangeRequest { serializable: true, ..get("a") }).await.unwrap().into_inner();
    assert_eq!((stale.header.unwrap().revision, stale.count), (2, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_never_had_a_leader_refuses_all_reads_and_writes() {
    let node = leaderless_node().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let stopped = node.clone();
    let server = tokio::spawn(serve(
        node.clone(),
        Cluster { id: 1, members: vec![], quota_bytes: u64::MAX },
        listener,
        async move {
            let _why = stopped.stopped().await;
        },
    ));
    let channel = tonic::transport::Channel::from_shared(url).unwrap().connect().await.unwrap();
    let mut kv = quorate_coord::pb::etcdserverpb::kv_client::KvClient::new(channel.clone());
    let mut ask = async || {
        [
            kv.put(put("a", "1")).await.unwrap_err(),
            kv.range(get("a")).await.unwrap_err(),
            kv.txn(TxnRequest::default()).await.unwrap_err(),
            // A stale read would return old or empty state.
            kv.range(RangeRequest { serializable: true, ..get("a") }).await.unwrap_err(),
        ]
        .map(|status| (status.code(), status.message().to_owned()))
    };
    let expected = [(); 4].map(|()| (Code::Unavailable, "etcdserver: no leader".to_owned()));
    // On a busy machine the timeout may expire during the leadership check, which leaves a write's outcome
    // unknown.
    let mut said = ask().await;
    for _ in 0..10 {
        if said == expected {
            break;
        }
        said = ask().await;
    }
    assert_eq!(said, expected);
    let mut maintenance =
        quorate_coord::pb::etcdserverpb::maintenance_client::MaintenanceClient::new(channel);
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.leader, status.errors), (0, vec!["etcdserver: no leader".to_owned()]));
    within(node.shutdown()).await;
    within(server).await.unwrap().unwrap();
}
