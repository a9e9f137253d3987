//! The peer ports of a test cluster, in memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use quorate_core::{GroupId, Message, NodeId};
use quorate_runtime_tokio::{BoxFuture, BoxStream, ForwardError, Inbound, MemoryNetwork, Transport};
use quorate_transport_quic::PeerAddress;

use crate::{
    env::{Handler, Network},
    members::{Link, PeerControl},
};

/// Returns the address of the node at `position`.
pub(super) fn address(position: usize) -> String {
    format!("node{position}.invalid:1")
}

/// Connects all ports.
#[derive(Clone, Default)]
pub(super) struct Switch(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The open ports, by position.
    ports: BTreeMap<usize, OpenPort>,
    /// Carries the Raft traffic of each cluster.
    clusters: BTreeMap<u64, MemoryNetwork>,
    /// The positions on one side of the partition.
    apart: BTreeSet<usize>,
}

struct OpenPort {
    handler: Handler,
    member: Option<Member>,
    allowed: Option<BTreeSet<NodeId>>,
}

/// The cluster and id of a port's transport.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Member {
    cluster: u64,
    id: NodeId,
}

impl State {
    fn are_linked(&self, a: usize, b: usize) -> bool {
        self.apart.contains(&a) == self.apart.contains(&b)
    }

    /// Returns the position, id and port of each member of `cluster`.
    fn members(&self, cluster: u64) -> impl Iterator<Item = (usize, NodeId, &OpenPort)> {
        self.ports.iter().filter_map(move |(position, port)| {
            let member = port.member?;
            (member.cluster == cluster).then_some((*position, member.id, port))
        })
    }

    /// Translates the partition from positions to ids, which change when a node replaces itself.
    fn cut_links(&self) {
        for (cluster, network) in &self.clusters {
            network.heal();

            for (from_position, from, _) in self.members(*cluster) {
                for (to_position, to, _) in self.members(*cluster) {
                    if !self.are_linked(from_position, to_position) {
                        network.cut(from, to);
                    }
                }
            }
        }
    }
}

impl Switch {
    pub(super) fn port(&self, position: usize) -> Arc<dyn Network> {
        Arc::new(Port { switch: self.clone(), position })
    }

    /// Replaces the partition.
    pub(super) fn separate(&self, positions: BTreeSet<usize>) {
        let mut state = self.lock();
        state.apart = positions;
        state.cut_links();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone)]
struct Port {
    switch: Switch,
    position: usize,
}

impl fmt::Debug for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&address(self.position))
    }
}

impl Network for Port {
    fn serve(&self, handler: Handler) {
        self.switch.lock().ports.insert(self.position, OpenPort { handler, member: None, allowed: None });
    }

    fn call(&self, to: &PeerAddress, request: Bytes) -> BoxFuture<Result<Bytes, String>> {
        let state = self.switch.lock();
        let is_reached =
            |position| address(position) == to.to_string() && state.are_linked(self.position, position);
        let port = state.ports.iter().find(|(position, _)| is_reached(**position));
        let handler = port.map(|(_, port)| port.handler.clone());

        Box::pin(async move {
            let handler = handler.ok_or("no connection")?;
            Ok(handler(request).await)
        })
    }

    fn transport(&self, cluster: u64, id: NodeId) -> Arc<dyn PeerControl> {
        let mut state = self.switch.lock();
        if let Some(port) = state.ports.get_mut(&self.position) {
            port.member = Some(Member { cluster, id });
            port.allowed = None;
        }

        let inner = state.clusters.entry(cluster).or_default().transport(id);
        state.cut_links();
        Arc::new(Endpoint { inner, port: self.clone(), cluster, id })
    }

    fn close(&self) -> BoxFuture<()> {
        self.switch.lock().ports.remove(&self.position);
        Box::pin(async {})
    }
}

/// A Raft transport that finds its peers by their ids.
#[derive(Debug)]
struct Endpoint {
    inner: Arc<dyn Transport>,
    port: Port,
    cluster: u64,
    id: NodeId,
}

impl PeerControl for Endpoint {
    fn set_peer(&self, _: NodeId, _: PeerAddress) -> bool {
        true
    }

    fn remove_peer(&self, _: NodeId) {}

    fn set_allowed(&self, allowed: Option<BTreeSet<NodeId>>) {
        if let Some(port) = self.port.switch.lock().ports.get_mut(&self.port.position) {
            port.allowed = allowed;
        }
    }

    fn links(&self) -> Vec<(NodeId, Link)> {
        let state = self.port.switch.lock();
        let link = |position, peer: &OpenPort| {
            if !state.are_linked(self.port.position, position) {
                return Link::Down;
            }

            let is_allowed = peer.allowed.as_ref().is_none_or(|allowed| allowed.contains(&self.id));
            if is_allowed { Link::Up } else { Link::Refused }
        };

        let peers = state.members(self.cluster).filter(|(_, id, _)| *id != self.id);
        peers.map(|(position, id, peer)| (id, link(position, peer))).collect()
    }
}

impl Transport for Endpoint {
    fn start(&self, inbound: Arc<dyn Inbound>) {
        self.inner.start(inbound);
    }

    fn send(&self, group: GroupId, to: NodeId, message: Message) {
        self.inner.send(group, to, message);
    }

    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        self.inner.forward(group, to, request)
    }

    fn open(&self, group: GroupId, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>> {
        self.inner.open(group, to)
    }

    fn shutdown(&self) -> BoxFuture<()> {
        // The port may already have a newer transport.
        let own = Member { cluster: self.cluster, id: self.id };
        if let Some(port) = self.port.switch.lock().ports.get_mut(&self.port.position)
            && port.member == Some(own)
        {
            port.member = None;
        }

        self.inner.shutdown()
    }
}
