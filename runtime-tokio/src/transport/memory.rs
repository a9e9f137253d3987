//! An in-memory network with injectable faults, for tests and examples.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::{GroupId, Message, NodeId};

use super::{BoxFuture, BoxStream, ForwardError, Inbound, Transport};

/// How many messages may wait for a link's handshake.
const MAX_HELD: usize = 4096;

/// The pause before a handshake is tried again on a link that is cut or was refused.
const RETRY: Duration = Duration::from_millis(20);

/// An in-memory network that connects nodes in one process, with links that can be [cut](MemoryNetwork::cut).
/// Messages go straight to the receiver's inbox, except that they are held during the
/// [handshake](crate::Handshake) of two nodes.
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    nodes: BTreeMap<NodeId, Arc<dyn Inbound>>,
    /// The nodes that have a handshake.
    verifying: BTreeSet<NodeId>,
    /// Cut links, as (from, to).
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Links (from, to) whose handshake has not succeeded, with the messages that wait for it.
    unverified: BTreeMap<(NodeId, NodeId), Vec<(GroupId, Message)>>,
}

impl Inner {
    /// Returns the nodes that notice when `id` stops. A node behind a cut link does not.
    fn in_touch_with(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &Arc<dyn Inbound>)> {
        let cut = move |other: NodeId| self.cut.contains(&(id, other));
        let others = self.nodes.iter().map(|(other, node)| (*other, node));
        others.filter(move |(other, _)| *other != id && !cut(*other))
    }
}

impl MemoryNetwork {
    /// Creates an empty network.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a transport for node `id`. A transport started later for the same node replaces it.
    #[must_use]
    pub fn transport(&self, id: NodeId) -> Arc<dyn Transport> {
        Arc::new(Endpoint { id, network: self.clone(), started: Mutex::new(None) })
    }

    /// Cuts the link between two nodes in both directions.
    #[doc(alias = "partition")]
    pub fn cut(&self, a: NodeId, b: NodeId) {
        self.lock().cut.extend([(a, b), (b, a)]);
    }

    /// Cuts the link from `from` to `to`, leaving the other direction unchanged.
    pub fn cut_one_way(&self, from: NodeId, to: NodeId) {
        self.lock().cut.insert((from, to));
    }

    /// Cuts the links between `id` and every started node.
    pub fn isolate(&self, id: NodeId) {
        let mut inner = self.lock();
        let others: Vec<NodeId> = inner.nodes.keys().copied().filter(|other| *other != id).collect();
        inner.cut.extend(others.into_iter().flat_map(|other| [(id, other), (other, id)]));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.lock().cut.clear();
    }

    fn route(&self, from: NodeId, to: NodeId) -> Result<Arc<dyn Inbound>, &'static str> {
        let inner = self.lock();
        if inner.cut.contains(&(from, to)) {
            return Err("the link is cut");
        }
        if inner.unverified.contains_key(&(from, to)) {
            return Err("the handshake has not succeeded");
        }
        inner.nodes.get(&to).cloned().ok_or("the node isn't running")
    }

    /// Repeats the handshake of two nodes until it succeeds or one of them stops.
    async fn verify(self, ends: [End; 2]) {
        let [a, b] = &ends;
        let mut admitted = false;
        let held = loop {
            let cut = {
                let mut inner = self.lock();
                let runs = |(id, node): &End| inner.nodes.get(id).is_some_and(|now| Arc::ptr_eq(now, node));
                if !ends.iter().all(runs) {
                    return;
                }
                if admitted {
                    break [(a, b), (b, a)].map(|(from, to)| {
                        let link = (from.0, to.0);
                        (from.0, &to.1, inner.unverified.remove(&link).filter(|_| !inner.cut.contains(&link)))
                    });
                }
                inner.cut.contains(&(a.0, b.0)) && inner.cut.contains(&(b.0, a.0))
            };
            admitted = !cut && handshake(a, b).await.is_some();
            if !admitted {
                tokio::time::sleep(RETRY).await;
            }
        };
        for (from, node, messages) in held {
            let Some(messages) = messages else { continue };
            node.reachable(from);
            for (group, message) in messages {
                node.receive(group, from, message);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One end of a link.
type End = (NodeId, Arc<dyn Inbound>);

/// Returns `Some` if both ends admit each other.
async fn handshake((a, at_a): &End, (b, at_b): &End) -> Option<()> {
    let (at_a, at_b) = (at_a.handshake()?, at_b.handshake()?);
    let from_a = at_a.greeting(*b).await.ok()?;
    let from_b = at_b.greeting(*a).await.ok()?;
    let first = at_a.admit(*b, from_b).await.ok();
    first.and(at_b.admit(*a, from_a).await.ok())
}

impl fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.lock();
        f.debug_struct("MemoryNetwork")
            .field("nodes", &inner.nodes.keys().collect::<Vec<_>>())
            .field("cut", &inner.cut)
            .finish()
    }
}

#[derive(Debug)]
struct Endpoint {
    id: NodeId,
    network: MemoryNetwork,
    started: Mutex<Option<Started>>,
}

/// The receiver that an endpoint was started with. On shutdown, the endpoint removes only this one.
struct Started(Arc<dyn Inbound>);

impl fmt::Debug for Started {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Started")
    }
}

impl Transport for Endpoint {
    fn start(&self, inbound: Arc<dyn Inbound>) {
        *self.started.lock().unwrap_or_else(PoisonError::into_inner) = Some(Started(inbound.clone()));
        let verifies = inbound.handshake().is_some();
        let mut inner = self.network.lock();
        let Inner { nodes, verifying, unverified, .. } = &mut *inner;
        nodes.insert(self.id, inbound.clone());
        verifying.remove(&self.id);
        unverified.retain(|(from, to), _| *from != self.id && *to != self.id);
        if verifies {
            for (&id, other) in nodes.iter().filter(|(id, _)| verifying.contains(id)) {
                unverified.extend([((self.id, id), Vec::new()), ((id, self.id), Vec::new())]);
                tokio::spawn(self.network.clone().verify([(self.id, inbound.clone()), (id, other.clone())]));
            }
            verifying.insert(self.id);
        }
        let ready =
            inner.in_touch_with(self.id).filter(|(id, _)| !inner.unverified.contains_key(&(self.id, *id)));
        let others: Vec<_> = ready.map(|(id, other)| (id, other.clone())).collect();
        drop(inner);
        for (id, other) in others {
            other.reachable(self.id);
            inbound.reachable(id);
        }
    }

    fn send(&self, group: GroupId, to: NodeId, message: Message) {
        let mut inner = self.network.lock();
        if inner.cut.contains(&(self.id, to)) {
            return;
        }
        if let Some(held) = inner.unverified.get_mut(&(self.id, to)) {
            if held.len() < MAX_HELD {
                held.push((group, message));
            }
        } else if let Some(inbound) = inner.nodes.get(&to).cloned() {
            drop(inner);
            inbound.receive(group, self.id, message);
        }
    }

    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        let (network, from) = (self.network.clone(), self.id);
        Box::pin(async move {
            let inbound = network
                .route(from, to)
                .map_err(|why| ForwardError::NotDelivered { to, why: why.to_owned() })?;
            let answer = inbound.forwarded(group, from, request).await?;
            match network.route(to, from) {
                Ok(_) => Ok(answer),
                Err(why) => Err(ForwardError::Unknown { to, why: why.to_owned() }),
            }
        })
    }

    fn open(&self, group: GroupId, to: NodeId) -> BoxFuture<Result<BoxStream, ForwardError>> {
        let inbound = self.network.route(self.id, to);
        let from = self.id;
        Box::pin(async move {
            let inbound = inbound.map_err(|why| ForwardError::NotDelivered { to, why: why.to_owned() })?;
            let (mine, theirs) = tokio::io::duplex(64 << 10);
            inbound.opened(group, from, Box::new(theirs));
            Ok(Box::new(mine) as BoxStream)
        })
    }

    fn shutdown(&self) -> BoxFuture<()> {
        let started = self.started.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(Started(mine)) = started {
            let mut inner = self.network.lock();
            if inner.nodes.get(&self.id).is_some_and(|current| Arc::ptr_eq(current, &mine)) {
                inner.nodes.remove(&self.id);
                let others: Vec<_> = inner.in_touch_with(self.id).map(|(_, other)| other.clone()).collect();
                drop(inner);
                for other in others {
                    other.unreachable(self.id);
                }
            }
        }
        Box::pin(async {})
    }
}
