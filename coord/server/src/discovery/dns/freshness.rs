//! Makes queries wait until the index has the writes that this node has acknowledged.

use std::time::Duration;

use quorate_coord_machine::Machine;
use quorate_core::Index;
use quorate_runtime_tokio::Node;
use tokio::{
    sync::{Notify, watch},
    time::timeout,
};

/// How long a query waits. After a failure, a resolver asks another server.
const PATIENCE: Duration = Duration::from_secs(2);

/// Whether the index has every write that this node acknowledged before a query arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OwnWrites {
    Indexed,
    Missing,
}

#[derive(Debug)]
pub(super) struct Freshness {
    node: Node<Machine>,
    /// The position in the log up to which queries need not wait.
    indexed: watch::Sender<Index>,
    /// Notified when a query waits for an update.
    pub(super) demand: Notify,
}

impl Freshness {
    pub(super) fn new(node: Node<Machine>) -> Self {
        Self { node, indexed: watch::Sender::new(Index(0)), demand: Notify::new() }
    }

    pub(super) fn advance(&self, position: Index) {
        self.indexed.send_modify(|indexed| *indexed = position.max(*indexed));
    }

    pub(super) fn now(&self) -> OwnWrites {
        if *self.indexed.borrow() >= self.node.acknowledged() {
            OwnWrites::Indexed
        } else {
            OwnWrites::Missing
        }
    }

    pub(super) async fn wait(&self) -> OwnWrites {
        let needed = self.node.acknowledged();
        let mut indexed = self.indexed.subscribe();
        let updated = async {
            while *indexed.borrow_and_update() < needed {
                self.node.until_applied(needed).await.ok()?;
                self.demand.notify_one();
                indexed.changed().await.ok()?;
            }
            Some(())
        };
        if timeout(PATIENCE, updated).await == Ok(Some(())) {
            return OwnWrites::Indexed;
        }

        // DNS must outlast the loss of a quorum. From then on, only the zone's `max_stale` limits the age of answers.
        if self.node.leadership().borrow().leader.is_none() {
            self.advance(needed);
        }
        OwnWrites::Missing
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use quorate_coord_api::pb::etcdserverpb::PutRequest;
    use quorate_coord_machine::Command;
    use quorate_core::{Membership, NodeId};
    use quorate_runtime_tokio::{MemoryNetwork, MemoryStore};
    use tokio::sync::oneshot;

    use super::*;

    const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    async fn start_cluster(network: &MemoryNetwork) -> Vec<Node<Machine>> {
        let mut nodes = Vec::new();
        for id in IDS {
            let store = MemoryStore::new(Membership::of_voters(IDS));
            let builder = Node::builder(id).store(store).transport(network.transport(id));
            let builder = builder.election_timeout(Duration::from_secs(2));
            nodes.push(builder.start(Machine::new()).await.unwrap());
        }
        nodes
    }

    /// Keeps the node from applying entries until the result is dropped.
    async fn pause_apply(node: &Node<Machine>) -> mpsc::Sender<()> {
        let (resume, resumed) = mpsc::channel();
        let (pause, paused) = oneshot::channel();
        let node = node.clone();
        let block = move |_: &Machine| {
            pause.send(()).unwrap();
            resumed.recv()
        };
        tokio::spawn(async move { node.inspect(block).await });
        paused.await.unwrap();
        resume
    }

    #[tokio::test]
    async fn an_unapplied_write_fails_queries_only_while_the_node_has_a_leader() {
        let network = MemoryNetwork::new();
        let nodes = start_cluster(&network).await;
        let leader = nodes[0].until_led().await.unwrap();
        let follower = nodes.iter().find(|node| node.id() != leader).unwrap();
        let freshness = Freshness::new(follower.clone());
        assert_eq!(freshness.now(), OwnWrites::Indexed);

        let _paused = pause_apply(follower).await;
        let put = Command::Put(PutRequest { key: "a".into(), ..PutRequest::default() });
        follower.propose(put.encode()).await.unwrap();
        assert_eq!(freshness.wait().await, OwnWrites::Missing);
        assert_eq!(freshness.now(), OwnWrites::Missing);

        network.isolate(follower.id());
        follower.leadership().wait_for(|leadership| leadership.leader.is_none()).await.unwrap();
        assert_eq!(freshness.wait().await, OwnWrites::Missing);
        assert_eq!(freshness.now(), OwnWrites::Indexed);
    }
}
