//! Health endpoints while the leader has a quorum for heartbeats but not for writes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use http::StatusCode;
use quorate_coord::{
    machine::{Command, Machine},
    server::Cluster,
};
use quorate_core::{GroupId, Membership, NodeId, Recovered, Store, Write};
use quorate_runtime_tokio::{MemoryNetwork, MemoryStore, Node};
use tokio::sync::Mutex;

use crate::support::{Served, Setup, leader, put, stop, until};

/// A store whose commits hang while the test holds `gate`.
struct GatedStore {
    inner: MemoryStore,
    gate: Arc<Mutex<()>>,
}

impl Store for GatedStore {
    type Error = <MemoryStore as Store>::Error;
    type Reader = <MemoryStore as Store>::Reader;
    type Snapshots = <MemoryStore as Store>::Snapshots;

    fn groups(&self) -> Result<Vec<GroupId>, Self::Error> {
        self.inner.groups()
    }

    fn create(&mut self, group: GroupId, membership: &Membership) -> Result<(), Self::Error> {
        self.inner.create(group, membership)
    }

    fn remove(&mut self, group: GroupId) -> Result<(), Self::Error> {
        self.inner.remove(group)
    }

    fn recover(&mut self, group: GroupId) -> Result<Recovered, Self::Error> {
        self.inner.recover(group)
    }

    fn commit(&mut self, writes: &[Write]) -> Result<(), Self::Error> {
        let _open = self.gate.blocking_lock();
        self.inner.commit(writes)
    }

    fn set_commit_hint(&mut self, group: GroupId, index: quorate_core::Index) {
        self.inner.set_commit_hint(group, index);
    }

    fn commit_hint(&self, group: GroupId) -> quorate_core::Index {
        self.inner.commit_hint(group)
    }

    fn metadata(&self) -> Option<Vec<u8>> {
        self.inner.metadata()
    }

    fn set_metadata(&mut self, metadata: &[u8]) -> Result<(), Self::Error> {
        self.inner.set_metadata(metadata)
    }

    fn reader(&self) -> Self::Reader {
        self.inner.reader()
    }

    fn snapshots(&self) -> Self::Snapshots {
        self.inner.snapshots()
    }
}

async fn wait_for_status(nodes: &BTreeMap<u64, Served>, status: StatusCode) {
    for served in nodes.values() {
        for path in ["/health", "/readyz"] {
            until(path, async || served.get(path).await.0 == status).await;
        }
    }
}

/// Starts a healthy cluster, and returns its nodes and the gates of their stores.
pub(crate) async fn start_gated(count: u64) -> (BTreeMap<u64, Served>, BTreeMap<u64, Arc<Mutex<()>>>) {
    let network = MemoryNetwork::new();
    let (mut nodes, mut gates) = (BTreeMap::new(), BTreeMap::new());
    for id in 1..=count {
        let gate = Arc::new(Mutex::new(()));
        gates.insert(id, gate.clone());
        let store =
            GatedStore { inner: MemoryStore::new(Membership::of_voters((1..=count).map(NodeId))), gate };
        let builder = Node::builder(NodeId(id)).store(store).transport(network.transport(NodeId(id)));
        let node = builder.election_timeout(Duration::from_secs(2)).start(Machine::new()).await.unwrap();
        let cluster = Cluster { id: 1, members: vec![], quota_bytes: u64::MAX };
        nodes.insert(id, Served::start(node, cluster, Setup::default()).await);
    }
    wait_for_status(&nodes, StatusCode::OK).await;
    (nodes, gates)
}

#[tokio::test]
async fn every_node_is_unhealthy_until_commits_resume() {
    let (nodes, gates) = start_gated(5).await;
    let leader = leader(&nodes).await;

    // The leader and one follower keep a working disk.
    let mut hung = Vec::new();
    for (_, gate) in gates.iter().filter(|(id, _)| **id != leader).take(3) {
        hung.push(gate.lock().await);
    }
    let node = nodes[&leader].node.clone();
    tokio::spawn(async move { node.propose(Command::Put(put("a", "1")).encode()).await });
    wait_for_status(&nodes, StatusCode::SERVICE_UNAVAILABLE).await;
    for served in nodes.values() {
        assert_eq!(served.node.read(Machine::revision).await.unwrap(), 1, "reads still succeed");
        for path in ["/health", "/readyz"] {
            let (_, body) = served.get(path).await;
            assert!(body.contains("RAFT COMMITS STUCK"), "{path}: {body}");
        }
        for path in ["/livez", "/health?serializable=true", "/readyz?exclude=linearizable_read"] {
            assert_eq!(served.get(path).await.0, StatusCode::OK, "{path}");
        }
    }

    drop(hung);
    wait_for_status(&nodes, StatusCode::OK).await;
    stop(nodes).await;
}
