//! Clusters of several nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{GroupId, Index, Message, NodeId, StateError};
use quorate_runtime_tokio::{
    BoxFuture, Builder, ForwardError, Handshake, Inbound, ProposeError, ReadError, Transport,
};

use crate::support::{Cluster, ELECTION, GROUP, Place, Words, spawn_propose, until, until_status, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_accepts_proposals_and_reads_acknowledged_writes() {
    let cluster = Cluster::start(3).await;
    let mut place = 0;
    for round in 0..20 {
        for writer in cluster.nodes.values() {
            let word = format!("{round} by {}", writer.id());
            place += 1;
            assert_eq!(writer.propose(word.clone()).await, Ok(Place(place)));
            for reader in cluster.nodes.values() {
                let latest = reader.read(|words| words.texts().last().cloned()).await.unwrap();
                assert_eq!(latest.as_ref(), Some(&word), "node {} reads", reader.id());
            }
        }
    }
    assert_eq!(cluster.converged().await.len(), 60);
    let leader = cluster.leader().await;
    for other in cluster.others(leader) {
        assert!(cluster.node(other).status().await.unwrap().counts.forwarded > 0);
    }
}

/// In real time, two nodes can split the vote before the third has started, and then wait for the timeout.
#[tokio::test(start_paused = true)]
async fn starting_cluster_elects_without_an_election_timeout() {
    let never = |config: &mut quorate_core::Config| config.election_timeout = Duration::from_secs(3_600);
    let mut cluster = Cluster::in_virtual_time(3);
    for (word, place) in [("first start", 1), ("second start", 2)] {
        cluster = cluster.started(|builder| builder.config(never)).await;
        cluster.leader().await;
        assert_eq!(within(cluster.node(NodeId(1)).propose(word)).await, Ok(Place(place)));
        cluster.shutdown().await;
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_is_replaced_and_rejoins() {
    let cluster = Cluster::in_virtual_time(3).started(|builder| builder.request_timeout(ELECTION * 5)).await;
    let old = cluster.leader().await;
    within(propose(&cluster, old, "before")).await;
    cluster.network.isolate(old);

    let lost = cluster.node(old).propose("lost").await;
    assert!(matches!(lost, Err(ProposeError::Unknown { .. } | ProposeError::NoLeader { .. })), "{lost:?}");
    let others = cluster.others(old);
    let new = cluster.leader_of(&others).await;
    assert_ne!(new, old);
    for id in &others {
        within(propose(&cluster, *id, &format!("meanwhile on {id}"))).await;
    }
    // Whoever can't ask a quorum can't know of that, and must not answer.
    let stale = cluster.node(old).read(Words::texts).await;
    assert!(matches!(stale, Err(ReadError::NoLeader { .. })), "{stale:?}");
    assert_eq!(cluster.node(old).read_stale(Words::texts).await.unwrap(), ["before"]);

    cluster.network.heal();
    within(propose(&cluster, old, "after")).await;
    let words = cluster.converged().await;
    let [a, b] = others[..] else { panic!() };
    assert_eq!(words, ["before", &format!("meanwhile on {a}"), &format!("meanwhile on {b}"), "after"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_survives_rolling_and_full_restarts() {
    let mut cluster = Cluster::start(3).await;
    for n in 0..50 {
        cluster.node(NodeId(n % 3 + 1)).propose(format!("{n}")).await.unwrap();
    }
    for id in cluster.ids() {
        let node = cluster.nodes.remove(&id).unwrap();
        within(node.shutdown()).await;
        let other = cluster.others(id)[0];
        within(propose(&cluster, other, &format!("without {id}"))).await;
        cluster.start_node(id, |builder| builder).await;
        within(propose(&cluster, id, &format!("with {id}"))).await;
    }
    let words = cluster.converged().await;
    assert_eq!(words.len(), 56);
    cluster.shutdown().await;
    let cluster = cluster.started(|builder| builder).await;
    assert_eq!(within(cluster.converged()).await, words);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_fail_without_a_quorum() {
    let mut cluster = Cluster::of(3);
    let lone = NodeId(1);
    cluster.start_node(lone, |builder| builder.request_timeout(ELECTION)).await;
    let node = cluster.node(lone);
    let refused = within(node.propose("nobody hears")).await;
    assert!(
        matches!(&refused, Err(ProposeError::NoLeader { waited, .. }) if *waited == ELECTION),
        "{refused:?}"
    );
    assert!(matches!(within(node.read(Words::texts)).await, Err(ReadError::NoLeader { .. })));
    assert_eq!(node.read_stale(Words::texts).await.unwrap(), Vec::<String>::new());
    for id in cluster.others(lone) {
        cluster.start_node(id, |builder| builder).await;
    }
    cluster.leader().await;
    assert_eq!(cluster.converged().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_wait_for_the_first_leader() {
    let cluster = Cluster::start(3).await;
    let proposals: Vec<_> = cluster.nodes.values().map(|node| spawn_propose(node, "early")).collect();
    let mut places = Vec::new();
    for proposal in proposals {
        places.push(within(proposal).await.unwrap().unwrap().0);
    }
    places.sort_unstable();
    assert_eq!(places, [1, 2, 3]);
}

/// What happens to a forwarded request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Nothing,
    /// It is refused without being delivered.
    Busy,
    /// It is delivered, but the answer is lost.
    LoseAnswer,
    /// It is delivered twice, and both answers are lost.
    Duplicate,
}

/// Applies `faults` to forwarded requests in rotation, and limits them to 1,000 bytes.
#[derive(Debug)]
pub(crate) struct Unreliable {
    pub(crate) inner: Arc<dyn Transport>,
    pub(crate) faults: &'static [Fault],
    pub(crate) requests: Arc<AtomicUsize>,
}

impl Transport for Unreliable {
    fn start(&self, inbound: Arc<dyn Inbound>) {
        self.inner.start(inbound);
    }

    fn send(&self, group: GroupId, to: NodeId, message: Message) {
        self.inner.send(group, to, message);
    }

    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        let fault = self.faults[self.requests.fetch_add(1, Relaxed) % self.faults.len()];
        let inner = self.inner.clone();
        Box::pin(async move {
            match fault {
                Fault::Nothing => return inner.forward(group, to, request).await,
                Fault::Busy => return Err(ForwardError::Busy { to, why: "much to do".to_owned() }),
                Fault::LoseAnswer => {}
                Fault::Duplicate => drop(inner.forward(group, to, request.clone()).await?),
            }
            let _answer = inner.forward(group, to, request).await?;
            Err(ForwardError::Unknown { to, why: "the connection was lost".to_owned() })
        })
    }

    fn open(
        &self,
        group: GroupId,
        to: NodeId,
    ) -> BoxFuture<Result<quorate_runtime_tokio::BoxStream, ForwardError>> {
        self.inner.open(group, to)
    }

    fn longest_request(&self) -> usize {
        1000
    }

    fn shutdown(&self) -> BoxFuture<()> {
        self.inner.shutdown()
    }
}

/// Starts three nodes with [`Unreliable`] transports. Also returns their count of forwarded requests.
async fn start_unreliable(
    faults: &'static [Fault],
    change: impl Fn(Builder<Words>) -> Builder<Words>,
) -> (Cluster, Arc<AtomicUsize>) {
    let mut cluster = Cluster::of(3);
    let requests: Arc<AtomicUsize> = Arc::default();
    for id in cluster.ids() {
        let transport =
            Unreliable { inner: cluster.network.transport(id), faults, requests: requests.clone() };
        cluster.start_over(id, Arc::new(transport), &change).await;
    }
    (cluster, requests)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposal_with_an_unknown_outcome_is_not_retried() {
    let (cluster, _) = start_unreliable(&[Fault::LoseAnswer], |builder| builder).await;
    let leader = cluster.leader().await;
    for id in cluster.others(leader) {
        match within(cluster.node(id).propose(format!("once from {id}"))).await {
            Err(ProposeError::Unknown { why }) => assert!(why.contains("the connection was lost"), "{why}"),
            // An election came between: then this one proposed it itself.
            Ok(_) => assert_ne!(cluster.leader().await, leader),
            other => panic!("{other:?}"),
        }
    }
    let words = cluster.converged().await;
    assert_eq!(words, cluster.others(leader).iter().map(|id| format!("once from {id}")).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn busy_leader_is_reported_as_overload_without_a_retry() {
    let (cluster, asked) = start_unreliable(&[Fault::Busy], |builder| builder).await;
    let leader = cluster.leader().await;
    for id in cluster.others(leader) {
        let before = asked.load(Relaxed);
        match within(cluster.node(id).propose(format!("from {id}"))).await {
            Err(ProposeError::Overloaded { what }) => {
                assert!(what.contains("much to do"), "{what}");
                assert_eq!(cluster.node(id).status().await.unwrap().counts.overloaded, 1);
            }
            // An election came between: then this one proposed it itself.
            Ok(_) => assert_ne!(cluster.leader().await, leader),
            other => panic!("{other:?}"),
        }
        assert!(asked.load(Relaxed) - before <= 1, "it was tried again");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_waits_for_forwarded_proposals() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let [stops, stays] = cluster.others(leader)[..] else { panic!() };
    // Whoever stops has nothing to apply meanwhile.
    for id in [leader, stays] {
        cluster.stores[&id].set_commit_time(Duration::from_millis(200));
    }
    let node = cluster.node(stops);
    let last = node.progress().borrow().last;
    let asked = spawn_propose(node, "a");
    until(|| (node.progress().borrow().last > last).then_some(())).await;
    within(node.shutdown()).await;
    asked.await.unwrap().unwrap();
}

/// Followers reject it too, without forwarding it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_rejects_an_oversized_proposal() {
    let limit = |config: &mut quorate_core::Config| config.max_uncommitted_bytes = 1000;
    let cluster = Cluster::start_with(3, |builder| builder.config(limit)).await;
    cluster.leader().await;
    for node in cluster.nodes.values() {
        let proposed = within(node.propose("x".repeat(2000))).await;
        assert_eq!(proposed, Err(ProposeError::TooBig { bytes: 2005, bound: 1000 }), "by {}", node.id());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_a_proposal_above_the_transport_limit() {
    let never = |config: &mut quorate_core::Config| config.election_timeout = Duration::from_secs(3_600);
    let (cluster, asked) = start_unreliable(&[Fault::Busy], |builder| builder.config(never)).await;
    let leader = cluster.first_leader().await;
    for id in cluster.others(leader) {
        let proposed = within(cluster.node(id).propose("x".repeat(2000))).await;
        assert!(matches!(proposed, Err(ProposeError::TooBig { bound: 1000, .. })), "{proposed:?}");
    }
    assert_eq!(asked.load(Relaxed), 0, "it was not even tried");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undecodable_reply_is_reported_as_applied() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let other = cluster.others(leader)[0];
    let proposed = within(cluster.node(other).propose("unreadable")).await;
    assert_eq!(proposed, Err(ProposeError::Reply { why: "places begin at 1".to_owned() }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_invalid_requests_and_messages_from_peers() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let stranger = connect_stranger(&cluster.network, NodeId(99), leader).await;
    let answer = within(stranger.forward(GROUP, leader, Bytes::from_static(&[9, 1, 2]))).await.unwrap();
    let text = String::from_utf8_lossy(&answer).into_owned();
    assert!(
        text.ends_with("unknown version 9 of the forwarded request format; this node supports version 1"),
        "{text}"
    );
    let wrong_group = within(stranger.forward(GroupId(5), leader, Bytes::new())).await;
    assert!(matches!(wrong_group, Err(ForwardError::NotDelivered { .. })), "{wrong_group:?}");
    stranger.send(GroupId(5), leader, message(7));
    stranger.send(GROUP, leader, message(0));
    // Of a term that no node is in, from nobody: refused, and nothing comes of it.
    let node = cluster.node(leader);
    until_status(node, |status| status.counts.messages_refused >= 1).await;
    within(propose(&cluster, leader, "unharmed")).await;
}

/// Returns the transport of a node that does not run, once it has been through the handshake with `to`.
pub(crate) async fn connect_stranger(
    network: &quorate_runtime_tokio::MemoryNetwork,
    id: NodeId,
    to: NodeId,
) -> Arc<dyn quorate_runtime_tokio::Transport> {
    let transport = network.transport(id);
    transport.start(Arc::new(Deaf));

    let is_early = |error: ForwardError| error.to_string().contains("handshake");
    while within(transport.forward(GroupId(404), to, Bytes::new())).await.is_err_and(is_early) {
        tokio::task::yield_now().await;
    }
    transport
}

/// Takes nothing in.
pub(crate) struct Deaf;

impl Inbound for Deaf {
    fn receive(&self, _: GroupId, _: NodeId, _: Message) {}

    fn forwarded(&self, _: GroupId, to: NodeId, _: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        Box::pin(async move { Err(ForwardError::NotDelivered { to, why: "deaf".to_owned() }) })
    }

    fn handshake(&self) -> Option<Arc<dyn Handshake>> {
        Some(Arc::new(Self))
    }
}

impl Handshake for Deaf {
    fn greeting(&self, _: NodeId) -> BoxFuture<Result<Bytes, StateError>> {
        Box::pin(async { Ok(Bytes::new()) })
    }

    fn admit(&self, _: NodeId, _: Bytes) -> BoxFuture<Result<(), StateError>> {
        Box::pin(async { Ok(()) })
    }
}

fn message(term: u64) -> Message {
    let commit = quorate_core::Index(3);
    Message { term: quorate_core::Term(term), body: quorate_core::Body::Commit { commit } }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_can_be_watched() {
    let mut cluster = Cluster::start(3).await;
    let old = cluster.leader().await;
    let watcher = cluster.others(old)[0];
    let mut leadership = cluster.node(watcher).leadership();
    let before = *leadership.borrow_and_update();
    assert_eq!(before.leader, Some(old));
    within(cluster.nodes.remove(&old).unwrap().shutdown()).await;
    let after = *within(leadership.wait_for(|now| now.leader.is_some_and(|new| new != old))).await.unwrap();
    assert!(after.term > before.term);
    until(|| cluster.nodes.values().any(|node| node.id() == after.leader.unwrap()).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_for_a_leader_and_for_an_applied_index() {
    let mut cluster = Cluster::start(3).await;
    let leader = within(cluster.node(NodeId(1)).until_led()).await.unwrap();
    let other = cluster.others(leader)[0];
    let waiting = {
        let node = cluster.node(other).clone();
        tokio::spawn(async move { node.until_applied(Index(3)).await })
    };
    for word in ["one", "two"] {
        propose(&cluster, other, word).await;
    }
    within(waiting).await.unwrap().unwrap();
    let there = *cluster.node(other).progress().borrow();
    assert!(there.applied >= Index(3) && there.commit >= there.applied && there.last >= there.commit);
    within(cluster.node(leader).transfer_leadership(Some(other))).await.unwrap();
    within(cluster.node(leader).until_led_by(other)).await.unwrap();
    // One that has stopped comes to nothing any more; what it had come to stays true.
    let node = cluster.nodes.remove(&leader).unwrap();
    within(node.shutdown()).await;
    let stopped = within(node.stopped()).await;
    assert_eq!(within(node.until_applied(Index(u64::MAX))).await, Err(stopped));
    assert_eq!(within(node.until_applied(Index(3))).await, Ok(()));
}

async fn propose(cluster: &Cluster, id: NodeId, word: &str) -> Place {
    cluster.node(id).propose(word.to_owned()).await.unwrap()
}
