//! The maintenance service, which responds as etcd does.

use std::time::Duration;

use quorate_coord::{
    machine::{Command, Machine},
    pb::etcdserverpb::{
        AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DefragmentRequest, DeleteRangeRequest,
        DowngradeRequest, MoveLeaderRequest, SnapshotRequest, StatusRequest, alarm_request::AlarmAction,
        downgrade_request::DowngradeAction,
    },
    server::Member,
    upkeep::AutoCompaction,
};
use quorate_core::NodeId;
use quorate_runtime_tokio::MemoryNetwork;
use tokio::{net::TcpListener, time::sleep};
use tonic::Code;

use crate::support::{
    Served, alone, bytes, get, is, leader, op, put, serve_at, start, stop, txn, until_some, within,
};

async fn alarm(served: &Served, action: AlarmAction, member_id: u64, alarm: AlarmType) -> Vec<AlarmMember> {
    let request = AlarmRequest { action: action.into(), member_id, alarm: alarm.into() };
    served.maintenance().await.alarm(request).await.unwrap().into_inner().alarms
}

/// Waits until an alarm of this kind is raised, and returns the members that it names.
async fn raised(served: &Served, kind: AlarmType) -> Vec<u64> {
    until_some("an alarm is raised", async || {
        let alarms = alarm(served, AlarmAction::Get, 0, kind).await;
        (!alarms.is_empty()).then(|| alarms.iter().map(|alarm| alarm.member_id).collect())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn over_the_quota_only_requests_that_free_space_succeed() {
    let (_network, mut nodes) = start(3).await;
    for served in nodes.values_mut() {
        served.keep_with(|options| options.cluster.quota_bytes = 500_000);
    }
    let led = leader(&nodes).await;
    let follower = nodes.values().find(|served| served.node.id().0 != led).unwrap();
    let mut kv = follower.kv().await;
    let large = "x".repeat(100_000);
    for _ in 0..6 {
        // The last writes may be refused already.
        let _refused = kv.put(put("a", &large)).await;
    }
    let members = raised(follower, AlarmType::Nospace).await;
    assert_eq!(members.len(), 1);
    let full = "etcdserver: mvcc: database space exceeded";
    is(&kv.put(put("a", "1")).await.unwrap_err(), Code::ResourceExhausted, full);
    let status = follower.maintenance().await.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.errors, [format!("memberID:{} alarm:NOSPACE ", members[0])]);
    assert_eq!(status.db_size_quota, 2 << 30, "what the server was told, not the upkeep");
    assert_eq!(kv.range(get("a")).await.unwrap().into_inner().count, 1);

    // An alarm that is disarmed too early is raised again.
    assert_eq!(alarm(follower, AlarmAction::Deactivate, members[0], AlarmType::Nospace).await.len(), 1);
    raised(follower, AlarmType::Nospace).await;
    let delete = DeleteRangeRequest { key: bytes("a"), ..DeleteRangeRequest::default() };
    let revision = kv.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
    for id in raised(follower, AlarmType::Nospace).await {
        alarm(follower, AlarmAction::Deactivate, id, AlarmType::Nospace).await;
    }
    kv.put(put("a", "1")).await.unwrap();
    stop(nodes).await;
}

#[tokio::test]
async fn a_physical_compaction_returns_when_the_memory_is_free() {
    let served = alone().await;
    let mut kv = served.kv().await;
    let mut revision = 0;
    // Far more versions than one step frees.
    for _ in 0..200 {
        let puts = (0..128).map(|n| op(put(&format!("{n:03}"), "")));
        revision = kv.txn(txn(puts)).await.unwrap().into_inner().header.unwrap().revision;
    }
    kv.compact(CompactionRequest { revision, physical: true }).await.unwrap();
    assert_eq!(served.node.read_stale(Machine::bytes).await.unwrap(), 128 * (64 + 3));
    served.stop().await;
}

/// One node of three has applied a command that the others have not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn divergence_raises_an_alarm_for_the_minority_replica() {
    let network = MemoryNetwork::new();
    let mut nodes = std::collections::BTreeMap::new();
    for id in 1..=3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut machine = Machine::new();
        if id == 2 {
            machine.apply_command(Command::Put(put("ghost", "")));
        }
        let members = vec![Member { id, name: format!("n{id}"), peer_urls: vec![], client_urls: vec![] }];
        let voters = (1..=3).map(NodeId);
        let mut served = serve_at(&network, id, voters, members, listener, machine).await;
        served.keep();
        nodes.insert(id, served);
    }
    leader(&nodes).await;
    let mut kv = nodes[&1].kv().await;
    for n in 0..40 {
        if let Err(refused) = kv.put(put("a", &n.to_string())).await {
            is(&refused, Code::DataLoss, "etcdserver: corrupt cluster");
        }
    }
    assert_eq!(raised(&nodes[&1], AlarmType::Corrupt).await, [2]);
    is(&kv.put(put("a", "")).await.unwrap_err(), Code::DataLoss, "etcdserver: corrupt cluster");
    kv.range(get("a")).await.unwrap();

    // Only the majority's state is stored or backed up.
    assert_eq!(raised(&nodes[&2], AlarmType::Corrupt).await, [2]);
    let refused = nodes[&2].node.snapshot().await.unwrap_err();
    assert!(refused.to_string().contains("may be corrupt"), "{refused}");
    let refused = nodes[&2].maintenance().await.snapshot(SnapshotRequest {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::DataLoss);
    until_some("a snapshot", async || nodes[&1].node.snapshot().await.ok()).await;

    alarm(&nodes[&1], AlarmAction::Deactivate, 2, AlarmType::Corrupt).await;
    kv.put(put("a", "")).await.unwrap();
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_leader_accepts_move_leader() {
    let (_network, nodes) = start(3).await;
    let led = leader(&nodes).await;
    let other = *nodes.keys().find(|id| **id != led).unwrap();
    let ask = async |at: u64, target_id| {
        nodes[&at].maintenance().await.move_leader(MoveLeaderRequest { target_id }).await
    };
    is(&ask(other, other).await.unwrap_err(), Code::FailedPrecondition, "etcdserver: not leader");
    is(&ask(led, 9).await.unwrap_err(), Code::FailedPrecondition, "etcdserver: bad leader transferee");
    ask(led, led).await.unwrap();
    ask(led, other).await.unwrap();
    assert_eq!(leader(&nodes).await, other);
    stop(nodes).await;
}

#[tokio::test]
async fn downgrades_are_refused() {
    let served = alone().await;
    let mut maintenance = served.maintenance().await;
    let invalid = "etcdserver: invalid downgrade target version";
    let malformed = "etcdserver: wrong downgrade target version format";
    for (action, version, code, words) in [
        (DowngradeAction::Validate, "3.4", Code::InvalidArgument, invalid),
        (DowngradeAction::Enable, "3.4.0", Code::InvalidArgument, invalid),
        (DowngradeAction::Enable, "old", Code::InvalidArgument, malformed),
        (DowngradeAction::Cancel, "", Code::FailedPrecondition, "etcdserver: no inflight downgrade job"),
    ] {
        let request = DowngradeRequest { action: action.into(), version: version.into() };
        is(&maintenance.downgrade(request).await.unwrap_err(), code, words);
    }
    // An in-memory store has no space to release.
    assert_eq!(maintenance.defragment(DefragmentRequest {}).await.unwrap().into_inner().header, None);
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_revisions_are_compacted_automatically() {
    let (_network, mut nodes) = start(3).await;
    let second = Duration::from_secs(1);
    for served in nodes.values_mut() {
        served.keep_with(|options| options.auto_compaction = Some(AutoCompaction::Periodic(second)));
    }
    let mut kv = nodes[&1].kv().await;
    let mut written = 0;
    within(async {
        while nodes[&1].node.read(Machine::compacted).await.unwrap() < 5 {
            kv.put(put("a", &written.to_string())).await.unwrap();
            written += 1;
            sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    let kept = kv.range(get("a")).await.unwrap().into_inner();
    assert_eq!(kept.kvs[0].value, (written - 1).to_string());
    stop(nodes).await;
}
