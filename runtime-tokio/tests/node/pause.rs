//! A process that is paused: stopped by a signal, suspended with its machine, or starved.

use std::{
    sync::{Arc, Mutex, OnceLock},
    thread,
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{Body, GroupId, Index, Membership, Message, NodeId, Term};
use quorate_runtime_tokio::{BoxFuture, Builder, ForwardError, Inbound, MemoryStore, Node, Transport};
use tokio::time::sleep;

use crate::support::{GROUP, Words, until};

const ELECTION: Duration = Duration::from_millis(300);

/// Nobody is there but the test, which writes down what it hears and speaks as node 1.
#[derive(Default)]
pub(crate) struct Test {
    pub(crate) heard: Mutex<Vec<Message>>,
    pub(crate) node: OnceLock<Arc<dyn Inbound>>,
}

impl Test {
    /// Starts a node of three whose only peer is the test.
    pub(crate) async fn lead(self: &Arc<Self>, builder: Builder<Words>) -> Node<Words> {
        let store = MemoryStore::new(Membership::of_voters([1, 2, 3].map(NodeId)));
        let node = builder.store(store).transport(self.clone()).start(Words::default()).await.unwrap();
        self.node.get().unwrap().handshake().unwrap().admit(NodeId(1), Bytes::new()).await.unwrap();
        node
    }

    fn heartbeat(&self, round: u64) {
        self.say(Body::Heartbeat { commit: Index(0), round, quiesce: false });
    }

    pub(crate) fn say(&self, body: Body) {
        self.node.get().unwrap().receive(GROUP, NodeId(1), Message { term: Term(1), body });
    }

    /// Waits until the node has sent a message whose body satisfies `what`.
    pub(crate) async fn until_heard(&self, what: impl Fn(&Body) -> bool) {
        until(|| self.heard.lock().unwrap().iter().any(|message| what(&message.body)).then_some(())).await;
    }

    async fn until_answered(&self, round: u64) {
        self.until_heard(|body| *body == Body::HeartbeatReply { round, asleep: false }).await;
    }
}

impl std::fmt::Debug for Test {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Test")
    }
}

impl Transport for Test {
    fn start(&self, inbound: Arc<dyn Inbound>) {
        assert!(self.node.set(inbound).is_ok());
    }

    fn send(&self, _: GroupId, _: NodeId, message: Message) {
        self.heard.lock().unwrap().push(message);
    }

    fn forward(&self, _: GroupId, to: NodeId, _: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        Box::pin(async move { Err(ForwardError::NotDelivered { to, why: "nobody is there".to_owned() }) })
    }

    fn open(
        &self,
        _: GroupId,
        to: NodeId,
    ) -> BoxFuture<Result<quorate_runtime_tokio::BoxStream, ForwardError>> {
        Box::pin(async move { Err(ForwardError::NotDelivered { to, why: "nobody is there".to_owned() }) })
    }

    fn shutdown(&self) -> BoxFuture<()> {
        Box::pin(async {})
    }
}

#[tokio::test(start_paused = true)]
async fn a_transport_that_skips_the_handshake_is_ignored() {
    let test = Arc::new(Test::default());
    let store = MemoryStore::new(Membership::of_voters([1, 2, 3].map(NodeId)));
    let builder = Node::builder(NodeId(2)).store(store).transport(test.clone());
    let node = builder.start(Words::default()).await.unwrap();

    test.heartbeat(1);
    assert_eq!(node.status().await.unwrap().raft.leader, None);

    test.node.get().unwrap().handshake().unwrap().admit(NodeId(1), Bytes::new()).await.unwrap();
    test.heartbeat(2);
    test.until_answered(2).await;
    let is_first_reply = |message: &Message| matches!(message.body, Body::HeartbeatReply { round: 1, .. });
    assert!(!test.heard.lock().unwrap().iter().any(is_first_reply));
}

/// The leader's heartbeats arrived during the pause. One that waits in the inbox, or leaves the socket as soon as
/// the process resumes, is handled before the election timer.
#[tokio::test]
async fn paused_follower_handles_queued_heartbeats_before_its_timeout() {
    let test = Arc::new(Test::default());
    let node = test.lead(Node::builder(NodeId(2)).election_timeout(ELECTION)).await;
    test.heartbeat(1);
    test.until_answered(1).await;
    test.heard.lock().unwrap().clear();

    // All tasks of this runtime stand still, as in a paused process; other threads don't.
    test.heartbeat(2);
    thread::sleep(3 * ELECTION);
    test.until_answered(2).await;

    // This task plays the socket: it wakes up together with the driver's alarm.
    let socket = test.clone();
    let woken = tokio::spawn(async move {
        sleep(Duration::from_millis(1)).await;
        socket.heartbeat(3);
    });
    tokio::task::yield_now().await;
    thread::sleep(3 * ELECTION);
    woken.await.unwrap();
    test.until_answered(3).await;

    let heard = test.heard.lock().unwrap().clone();
    assert!(heard.iter().all(|message| matches!(message.body, Body::HeartbeatReply { .. })), "{heard:?}");
    drop(node);
}
