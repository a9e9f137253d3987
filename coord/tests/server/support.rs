//! In-process nodes, each with a server on loopback.

#[path = "../common/requests.rs"]
mod requests;

use std::{collections::BTreeMap, num::NonZeroU64, time::Duration};

use quorate_coord::{
    machine::Machine,
    pb::etcdserverpb::{
        auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
        maintenance_client::MaintenanceClient,
    },
    server::{self, Cluster, Limits, Listener, Member, QUOTA_BYTES, ServeError, Tls, serve},
    upkeep::{self, Network, Upkeep},
};
use quorate_core::{Membership, NodeId};
use quorate_runtime_tokio::{MemoryNetwork, MemoryStore, Node};
use tokio::{
    net::TcpListener,
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};
use tonic::{Code, Status, transport::Channel};

pub(crate) use self::requests::*;

/// Long enough for any operation that terminates, even on a busy machine.
pub(crate) const LONG: Duration = Duration::from_secs(60);

pub(crate) const CLUSTER_ID: u64 = 0xc1;

const ELECTION: Duration = Duration::from_millis(400);

/// The number of entries between divergence checks.
const COMPARE: NonZeroU64 = NonZeroU64::new(8).unwrap();

/// What the tests vary of a server.
#[derive(Clone, Default)]
pub(crate) struct Setup {
    pub(crate) limits: Limits,
    pub(crate) tls: Option<Tls>,
}

/// A node with its server.
pub(crate) struct Served {
    pub(crate) node: Node<Machine>,
    pub(crate) url: String,
    /// Its configuration of the cluster.
    cluster: Cluster,
    upkeep: Option<Upkeep>,
    stop: Option<oneshot::Sender<()>>,
    server: JoinHandle<Result<(), ServeError>>,
}

impl Served {
    /// Serves a node on a new port.
    pub(crate) async fn start(node: Node<Machine>, cluster: Cluster, options: Setup) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self::start_at(listener, node, cluster, options)
    }

    pub(crate) fn start_at(
        listener: TcpListener,
        node: Node<Machine>,
        cluster: Cluster,
        setup: Setup,
    ) -> Self {
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (stop, stopped) = oneshot::channel::<()>();
        let mut options = server::Options::new(vec![Listener::Tcp(listener, setup.tls)]);
        options.limits = setup.limits;
        let server = tokio::spawn(serve(node.clone(), cluster.clone(), options, async {
            let _dropped = stopped.await;
        }));
        Self { node, url, cluster, upkeep: None, stop: Some(stop), server }
    }

    pub(crate) async fn channel(&self) -> Channel {
        Channel::from_shared(self.url.clone()).unwrap().connect().await.unwrap()
    }

    pub(crate) async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await).max_decoding_message_size(usize::MAX)
    }

    pub(crate) async fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel().await)
    }

    pub(crate) async fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel().await)
    }

    pub(crate) async fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel().await)
    }

    /// Starts the node's background controllers.
    pub(crate) fn keep(&mut self) {
        self.keep_with(|_| {});
    }

    /// Starts the background controllers with other options.
    pub(crate) fn keep_with(&mut self, change: impl FnOnce(&mut upkeep::Options)) {
        let mut options = upkeep::Options::new(self.cluster.clone(), Network::Kept);
        change(&mut options);
        self.upkeep = Some(Upkeep::start(&self.node, options));
    }

    /// Stops the background controllers. The node keeps serving.
    pub(crate) fn neglect(&mut self) {
        drop(self.upkeep.take());
    }

    pub(crate) fn upkeep(&self) -> &Upkeep {
        self.upkeep.as_ref().unwrap()
    }

    /// Stops the server, then the node.
    pub(crate) async fn stop(mut self) {
        drop(self.upkeep.take());
        drop(self.stop.take());
        within(self.server).await.unwrap().unwrap();
        within(self.node.shutdown()).await;
    }
}

/// Starts a cluster of this many nodes, and waits for a leader.
pub(crate) async fn start(count: u64) -> (MemoryNetwork, BTreeMap<u64, Served>) {
    let (network, nodes) = start_patient(count, Setup::default(), ELECTION).await;
    leader(&nodes).await;
    (network, nodes)
}

/// Starts a cluster with these options and this election timeout. It may have no leader yet.
pub(crate) async fn start_patient(
    count: u64,
    options: Setup,
    election: Duration,
) -> (MemoryNetwork, BTreeMap<u64, Served>) {
    let network = MemoryNetwork::new();
    let ids = (1..=count).map(NodeId);
    let mut listeners = Vec::new();
    let mut members = Vec::new();
    for id in 1..=count {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        members.push(member(id, &listener));
        listeners.push(listener);
    }
    let mut all = BTreeMap::new();
    for (id, listener) in (1..=count).zip(listeners) {
        let node = node_at(&network, id, ids.clone(), Machine::new(), election).await;
        let cluster = Cluster { id: CLUSTER_ID, members: members.clone(), quota_bytes: QUOTA_BYTES };
        all.insert(id, Served::start_at(listener, node, cluster, options.clone()));
    }
    (network, all)
}

/// Describes the member that serves clients on `listener`.
pub(crate) fn member(id: u64, listener: &TcpListener) -> Member {
    Member {
        id,
        name: format!("n{id}"),
        peer_urls: vec![format!("https://127.0.0.1:{id}")],
        client_urls: vec![format!("http://{}", listener.local_addr().unwrap())],
    }
}

/// Starts one node with these initial voters and configured members.
pub(crate) async fn serve_at(
    network: &MemoryNetwork,
    id: u64,
    voters: impl Iterator<Item = NodeId>,
    members: Vec<Member>,
    listener: TcpListener,
    machine: Machine,
) -> Served {
    let node = node_at(network, id, voters, machine, ELECTION).await;
    let cluster = Cluster { id: CLUSTER_ID, members, quota_bytes: QUOTA_BYTES };
    Served::start_at(listener, node, cluster, Setup::default())
}

async fn node_at(
    network: &MemoryNetwork,
    id: u64,
    voters: impl Iterator<Item = NodeId>,
    machine: Machine,
    election: Duration,
) -> Node<Machine> {
    Node::builder(NodeId(id))
        .election_timeout(election)
        .request_timeout(Duration::from_secs(20))
        .compare_state_every(COMPARE)
        .store(MemoryStore::new(Membership::of_voters(voters)))
        .transport(network.transport(NodeId(id)))
        .start(machine)
        .await
        .unwrap()
}

pub(crate) async fn alone() -> Served {
    alone_with(Setup::default()).await
}

pub(crate) async fn alone_with(options: Setup) -> Served {
    start_patient(1, options, ELECTION).await.1.remove(&1).unwrap()
}

/// Starts one node with other limits.
pub(crate) async fn limited(change: impl FnOnce(&mut server::Limits)) -> Served {
    let mut options = Setup::default();
    change(&mut options.limits);
    alone_with(options).await
}

/// Starts one node of three, which never reaches the others.
pub(crate) async fn leaderless_node() -> Node<Machine> {
    Node::builder(NodeId(1))
        .election_timeout(Duration::from_millis(100))
        .request_timeout(Duration::from_millis(300))
        .store(MemoryStore::new(Membership::of_voters([1, 2, 3].map(NodeId))))
        .transport(MemoryNetwork::new().transport(NodeId(1)))
        .start(Machine::new())
        .await
        .unwrap()
}

pub(crate) async fn stop(nodes: BTreeMap<u64, Served>) {
    for served in nodes.into_values() {
        served.stop().await;
    }
}

#[track_caller]
pub(crate) fn is(status: &Status, code: Code, words: &str) {
    assert_eq!((status.code(), status.message()), (code, words));
}

/// Waits until all these nodes know a leader, and returns it.
pub(crate) async fn leader(nodes: &BTreeMap<u64, Served>) -> u64 {
    until_some("all nodes know the same leader", async || {
        let seen: Vec<_> = nodes.values().map(|served| served.node.leadership().borrow().leader).collect();
        let leader = (*seen.first()?)?;
        seen.iter().all(|known| *known == Some(leader)).then_some(leader.0)
    })
    .await
}

/// Polls until there is an answer, and returns it.
pub(crate) async fn until_some<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let wait = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(LONG, wait).await.expect(what)
}

pub(crate) async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    until_some(what, async || holds().await.then_some(())).await;
}

/// Fails instead of hanging.
pub(crate) async fn within<T>(future: impl Future<Output = T>) -> T {
    timeout(LONG, future).await.expect("it must end, but didn't")
}
