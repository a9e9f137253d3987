//! Membership changes, requested on any node.

use std::collections::BTreeMap;

use prost::Message as _;
use quorate_coord::{
    machine::{Command, Machine, OLDEST_VERSION},
    pb::{
        command::{
            self, MemberRecord, MembersChange, MembershipWish, command::Op, members_change::Change,
            membership_wish::Kind,
        },
        etcdserverpb::{
            Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberPromoteRequest,
            MemberRemoveRequest, MemberUpdateRequest,
        },
    },
    upkeep::{Expelled, Fresh},
};
use quorate_core::NodeId;
use quorate_runtime_tokio::MemoryNetwork;
use tokio::{net::TcpListener, task::JoinSet};
use tonic::{Code, Status};

use crate::support::{
    CLUSTER_ID, Served, get, is, leader, member, put, serve_at, start, stop, until, within,
};

type Nodes = BTreeMap<u64, Served>;

/// Starts a cluster with its background controllers, and waits for a leader.
async fn kept(count: u64) -> (MemoryNetwork, Nodes) {
    let (network, mut nodes) = start(count).await;
    nodes.values_mut().for_each(Served::keep);
    for id in 1..=count {
        until_started(&nodes, id, false).await;
    }
    (network, nodes)
}

async fn list(served: &Served) -> Vec<Member> {
    let list = served.cluster().await.member_list(MemberListRequest { linearizable: true }).await;
    list.unwrap().into_inner().members
}

async fn add(served: &Served, peer: &str, is_learner: bool) -> Result<MemberAddResponse, Status> {
    let request = MemberAddRequest { peer_ur_ls: vec![peer.into()], is_learner };
    Ok(within(served.cluster().await.member_add(request)).await?.into_inner())
}

async fn remove(served: &Served, id: u64) -> Result<Vec<Member>, Status> {
    let removed = within(served.cluster().await.member_remove(MemberRemoveRequest { id })).await;
    Ok(removed?.into_inner().members)
}

async fn promote(served: &Served, id: u64) -> Result<Vec<Member>, Status> {
    let promoted = within(served.cluster().await.member_promote(MemberPromoteRequest { id })).await;
    Ok(promoted?.into_inner().members)
}

/// Starts an added node as a joining member. Its list of peers may be incomplete.
async fn join(network: &MemoryNetwork, nodes: &mut Nodes, id: u64) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let members = vec![member(id, &listener)];
    // Any member other than itself.
    let voters = [NodeId(if id == 1 { 2 } else { 1 })].into_iter();
    let mut served = serve_at(network, id, voters, members, listener, Machine::new()).await;
    served.keep_with(|options| options.fresh = Some(Fresh::default()));
    nodes.insert(id, served);
}

/// Waits until the node has published its details and, if it is to be a voter, has been promoted.
async fn until_started(nodes: &Nodes, id: u64, is_learner: bool) {
    let asked = nodes.values().next().unwrap();
    let started =
        |member: &Member| (member.id, member.name.is_empty(), member.is_learner) == (id, false, is_learner);
    until("the member has started", async || list(asked).await.iter().any(started)).await;
}

fn ids(members: &[Member]) -> Vec<u64> {
    members.iter().map(|member| member.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_and_shrinks_through_any_node() {
    let (network, mut nodes) = kept(3).await;
    let first = leader(&nodes).await;
    let follower = *nodes.keys().find(|id| **id != first).unwrap();
    let added = add(&nodes[&follower], "http://127.0.0.1:4", false).await.unwrap();
    let member = added.member.unwrap();
    // It is a learner until it has caught up, so the cluster never waits for a node that has not started.
    assert_eq!((member.id, member.name.as_str(), member.is_learner), (4, "", true));
    assert_eq!(
        (member.peer_ur_ls, ids(&added.members)),
        (vec!["http://127.0.0.1:4".into()], vec![1, 2, 3, 4])
    );
    nodes[&follower].kv().await.put(put("a", "1")).await.unwrap();

    join(&network, &mut nodes, 4).await;
    until_started(&nodes, 4, false).await;
    assert_eq!(nodes[&4].kv().await.range(get("a")).await.unwrap().into_inner().kvs[0].value, "1");

    // The leader is asked to remove itself.
    let left = remove(&nodes[&first], first).await.unwrap();
    assert!(!ids(&left).contains(&first));
    let expelled = within(nodes[&first].upkeep().expelled()).await;
    assert_eq!(expelled, Expelled::Removed { id: NodeId(first) });
    nodes.remove(&first).unwrap().stop().await;
    let second = leader(&nodes).await;
    assert_ne!(second, first);
    for served in nodes.values() {
        assert_eq!(list(served).await.len(), 3);
    }
    nodes[&4].kv().await.put(put("a", "2")).await.unwrap();

    // Its id is not reused.
    assert_eq!(add(&nodes[&4], "http://127.0.0.1:5", true).await.unwrap().member.unwrap().id, 5);
    let gone = remove(&nodes[&4], first).await.unwrap_err();
    is(&gone, Code::NotFound, "etcdserver: member not found");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_is_promoted_when_it_has_caught_up() {
    let (network, mut nodes) = kept(1).await;
    let added = add(&nodes[&1], "http://127.0.0.1:2", true).await.unwrap();
    assert!(added.member.unwrap().is_learner);
    let words = "etcdserver: can only promote a learner member which is in sync with leader";
    is(&promote(&nodes[&1], 2).await.unwrap_err(), Code::FailedPrecondition, words);
    let more = add(&nodes[&1], "http://127.0.0.1:3", true).await.unwrap_err();
    is(&more, Code::FailedPrecondition, "etcdserver: too many learner members in cluster");

    join(&network, &mut nodes, 2).await;
    until_started(&nodes, 2, true).await;
    let promoted = promote(&nodes[&2], 2).await.unwrap();
    assert!(promoted.iter().all(|member| !member.is_learner), "{promoted:?}");
    let words = "etcdserver: can only promote a learner member";
    is(&promote(&nodes[&2], 2).await.unwrap_err(), Code::FailedPrecondition, words);
    // Another learner can now be added.
    assert!(add(&nodes[&2], "http://127.0.0.1:3", true).await.is_ok());
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_changes_are_refused_with_etcds_messages() {
    let (network, nodes) = kept(3).await;
    let served = nodes.values().next().unwrap();
    let taken = add(served, "http://127.0.0.1:3", false).await.unwrap_err();
    is(&taken, Code::FailedPrecondition, "etcdserver: Peer URLs already exists");
    let nowhere = add(served, "nonsense", false).await.unwrap_err();
    is(&nowhere, Code::InvalidArgument, "etcdserver: given member URLs are invalid");
    for unknown in [remove(served, 9).await.unwrap_err(), promote(served, 9).await.unwrap_err()] {
        is(&unknown, Code::NotFound, "etcdserver: member not found");
    }
    let update = async |id, url: &str| {
        let request = MemberUpdateRequest { id, peer_ur_ls: vec![url.into()] };
        served.cluster().await.member_update(request).await
    };
    let unknown = update(9, "http://127.0.0.1:9").await.unwrap_err();
    is(&unknown, Code::NotFound, "etcdserver: member not found");
    let taken = update(1, "http://127.0.0.1:3").await.unwrap_err();
    is(&taken, Code::FailedPrecondition, "etcdserver: Peer URLs already exists");
    let moved = update(1, "http://127.0.0.1:8").await.unwrap().into_inner();
    assert_eq!(moved.members[0].peer_ur_ls, ["http://127.0.0.1:8"]);

    // While one member is down, only that member can be removed.
    let led = leader(&nodes).await;
    let lost = *nodes.keys().find(|id| **id != led).unwrap();
    network.isolate(NodeId(lost));
    let rest: Nodes = nodes.into_iter().filter(|(id, _)| *id != lost).collect();
    let served = &rest[&led];
    let other = *rest.keys().find(|id| **id != led).unwrap();
    let words = "etcdserver: unhealthy cluster";
    let answering = async || served.node.status().await.unwrap().answering;
    until("the leader has noticed", async || !answering().await.contains(&NodeId(lost))).await;
    is(&remove(served, other).await.unwrap_err(), Code::Unavailable, words);
    assert_eq!(remove(served, lost).await.unwrap().len(), 2);
    assert_eq!(remove(served, other).await.unwrap().len(), 1);
    let last = remove(served, led).await.unwrap_err();
    let words = "etcdserver: re-configuration failed due to not enough started members";
    is(&last, Code::FailedPrecondition, words);
    stop(rest).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_all_succeed() {
    let (_network, nodes) = kept(3).await;
    let mut clients = Vec::new();
    for served in nodes.values().cycle().take(6) {
        clients.push(served.cluster().await);
    }
    let added = clients.into_iter().zip(100_u16..).map(|(mut client, port)| async move {
        let request =
            MemberAddRequest { peer_ur_ls: vec![format!("http://127.0.0.1:{port}")], is_learner: false };
        client.member_add(request).await.unwrap().into_inner().member.unwrap().id
    });
    let mut ids = within(added.collect::<JoinSet<u64>>().join_all()).await;
    ids.sort_unstable();
    assert_eq!(ids, [4, 5, 6, 7, 8, 9]);
    stop(nodes).await;
}

/// Simulates a leader that dies after recording a request, or after changing the Raft membership without
/// recording that. The next leader must finish the change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_finishes_an_interrupted_change() {
    let (_network, mut nodes) = start(3).await;
    let first = leader(&nodes).await;
    // The first leader records the initial members and then does nothing more.
    nodes.get_mut(&first).unwrap().keep();
    let recorded = async || nodes[&first].node.read(|machine| machine.members().cluster).await.unwrap();
    until("the members are recorded", async || recorded().await == CLUSTER_ID).await;
    nodes.get_mut(&first).unwrap().neglect();
    let wish = Change::Wish(MembershipWish { kind: Kind::Remove.into(), id: first, ..Default::default() });
    let change =
        MembersChange { cluster: CLUSTER_ID, term: 0, change: Some(wish), ..MembersChange::default() };
    nodes[&first].node.propose(Command::Members(change).encode()).await.unwrap().result.unwrap();
    // Meanwhile the client waits on another node for a different change.
    let follower = *nodes.keys().find(|id| **id != first).unwrap();
    let mut client = nodes[&follower].cluster().await;
    let request = MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:4".into()], is_learner: true };
    let asked = tokio::spawn(async move { client.member_add(request).await });
    nodes.remove(&first).unwrap().stop().await;
    nodes.values_mut().for_each(Served::keep);
    let added = within(asked).await.unwrap().unwrap().into_inner();
    let left: Vec<u64> = (1..=4).filter(|id| *id != first).collect();
    assert_eq!((added.member.unwrap().id, ids(&added.members)), (4, left));
    stop(nodes).await;
}

/// A node that has lost its disk must not rejoin as if it were new.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_state_is_stopped() {
    let (network, mut nodes) = kept(3).await;
    let led = leader(&nodes).await;
    let lost = *nodes.keys().find(|id| **id != led).unwrap();
    nodes.remove(&lost).unwrap().stop().await;
    join(&network, &mut nodes, lost).await;
    let why = within(nodes[&lost].upkeep().expelled()).await;
    assert_eq!(why, Expelled::Reborn { id: NodeId(lost) });
    stop(nodes).await;
}

/// In a mixed-version cluster, even newer nodes refuse new commands until the cluster version allows them.
/// Older nodes then stop, because they cannot apply those commands.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_commands_wait_for_the_cluster_version() {
    let (network, next) = (MemoryNetwork::new(), OLDEST_VERSION + 1);
    let mut nodes = Nodes::new();
    for id in 1..=3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let machine = Machine::of_release(if id == 1 { next } else { OLDEST_VERSION });
        let served = serve_at(&network, id, (1..=3).map(NodeId), vec![], listener, machine).await;
        nodes.insert(id, served);
    }
    // The leader records the initial members.
    nodes.values_mut().for_each(Served::keep);
    let has_begun = async || nodes[&1].node.read(Machine::version).await == Ok(OLDEST_VERSION);
    until("the first command is applied", has_begun).await;
    let write = |n: u32| -> bytes::Bytes {
        let op = Some(Op::Put(put("a", &n.to_string())));
        command::Command { version: next, op, ..Default::default() }.encode_to_vec().into()
    };
    for served in nodes.values() {
        let refused =
            served.node.propose(write(served.node.id().0 as u32)).await.unwrap().result.unwrap_err();
        assert_eq!(
            refused.to_string(),
            "quorate: a command of format 8 can't be applied: all members know 1 to 7"
        );
    }
    // The members may be recorded between two reads.
    until("all have the same state, without the write", async || {
        let mut all = Vec::new();
        for served in nodes.values() {
            all.push(served.node.read(|machine| (machine.digest(), machine.revision())).await.unwrap());
        }
        all.iter().all(|digest| *digest == all[0] && digest.1 == 1)
    })
    .await;

    // Simulate a full upgrade: the last two nodes only claim the new version.
    for id in 1..=3 {
        let record = MemberRecord { id, name: "n".into(), format: next, ..MemberRecord::default() };
        let change = MembersChange {
            cluster: CLUSTER_ID,
            term: 0,
            change: Some(Change::Record(record)),
            ..MembersChange::default()
        };
        let told = async || nodes[&1].node.propose(Command::Members(change.clone()).encode()).await;
        until("the version is recorded", async || {
            told().await.is_ok_and(|reply| reply.result.is_ok()) || id == 3
        })
        .await;
    }
    for id in [2, 3] {
        let why = within(nodes[&id].node.stopped()).await.to_string();
        assert!(
            why.contains("the cluster is at version 8, but this release supports versions up to 7"),
            "{why}"
        );
    }
    stop(nodes).await;
}
