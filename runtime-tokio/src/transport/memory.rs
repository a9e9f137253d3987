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
    /// Cut links, as (from, to).
    cut: BTreeSet<(NodeId, NodeId)>,
    /// Links (from, to) whose handshake has not succeeded, with the messages that wait for it.
    unverified: BTreeMap<(NodeId, NodeId), Vec<(GroupId, Message)>>,
}

impl Inner {
    /// Returns the nodes that notice when `id` stops. A node behind a cut link does not.
    fn in_touch_with(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &Arc<dyn Inbound>)> {
        let is_cut = move |other: NodeId| self.cut.contains(&(id, other));
        let others = self.nodes.iter().map(|(other, node)| (*other, node));
        others.filter(move |(other, _)| *other != id && !is_cut(*other))
    }

    /// Returns whether `inbound` is the receiver of node `id`, which has neither stopped nor been replaced.
    fn is_running(&self, id: NodeId, inbound: &Arc<dyn Inbound>) -> bool {
        self.nodes.get(&id).is_some_and(|current| Arc::ptr_eq(current, inbound))
    }

    /// Opens a link whose handshake has succeeded. Returns the messages that waited for it, unless the link is cut.
    fn mark_verified(&mut self, from: NodeId, to: NodeId) -> Option<Vec<(GroupId, Message)>> {
        let held = self.unverified.remove(&(from, to));
        if self.cut.contains(&(from, to)) { None } else { held }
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
        for other in others {
            inner.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.lock().cut.clear();
    }

    /// Returns the receiver of `to`, or why `from` cannot reach it.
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
    async fn verify(self, a: End, b: End) {
        let mut is_admitted = false;
        loop {
            let is_cut = {
                let mut inner = self.lock();
                let are_running = inner.is_running(a.id, &a.inbound) && inner.is_running(b.id, &b.inbound);
                if !are_running {
                    return;
                }

                if is_admitted {
                    let held_for_b = inner.mark_verified(a.id, b.id);
                    let held_for_a = inner.mark_verified(b.id, a.id);
                    drop(inner);

                    if let Some(messages) = held_for_b {
                        b.deliver_held(a.id, messages);
                    }
                    if let Some(messages) = held_for_a {
                        a.deliver_held(b.id, messages);
                    }
                    return;
                }

                inner.cut.contains(&(a.id, b.id)) && inner.cut.contains(&(b.id, a.id))
            };

            if !is_cut {
                is_admitted = handshake(&a, &b).await.is_some();
            }
            if !is_admitted {
                tokio::time::sleep(RETRY).await;
            }
        }
    }

    /// Removes node `id` and tells the nodes that notice, unless a later transport has replaced `inbound`.
    fn remove(&self, id: NodeId, inbound: &Arc<dyn Inbound>) {
        let mut inner = self.lock();
        if !inner.is_running(id, inbound) {
            return;
        }

        inner.nodes.remove(&id);
        let others: Vec<_> = inner.in_touch_with(id).map(|(_, other)| other.clone()).collect();
        drop(inner);

        for other in others {
            other.unreachable(id);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One end of a link.
struct End {
    id: NodeId,
    inbound: Arc<dyn Inbound>,
}

impl End {
    /// Reports that `from` is reachable, and delivers its messages that waited for the handshake.
    fn deliver_held(&self, from: NodeId, messages: Vec<(GroupId, Message)>) {
        self.inbound.reachable(from);
        for (group, message) in messages {
            self.inbound.receive(group, from, message);
        }
    }
}

/// Returns `Some` if both ends admit each other.
async fn handshake(a: &End, b: &End) -> Option<()> {
    let at_a = a.inbound.handshake()?;
    let at_b = b.inbound.handshake()?;

    let from_a = at_a.greeting(b.id).await.ok()?;
    let from_b = at_b.greeting(a.id).await.ok()?;

    // `b` sees the greeting even if `a` refuses it, so that it can find out that it has lost state.
    let a_admits = at_a.admit(b.id, from_b).await.is_ok();
    let b_admits = at_b.admit(a.id, from_a).await.is_ok();
    (a_admits && b_admits).then_some(())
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

        // Replace any earlier transport of this node, and forget its handshakes.
        let mut inner = self.network.lock();
        let Inner { nodes, unverified, .. } = &mut *inner;
        nodes.remove(&self.id);
        unverified.retain(|(from, to), _| *from != self.id && *to != self.id);

        for (&id, other) in nodes.iter() {
            unverified.insert((self.id, id), Vec::new());
            unverified.insert((id, self.id), Vec::new());

            let local = End { id: self.id, inbound: inbound.clone() };
            let remote = End { id, inbound: other.clone() };
            tokio::spawn(self.network.clone().verify(local, remote));
        }
        nodes.insert(self.id, inbound);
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
            return;
        }

        let Some(inbound) = inner.nodes.get(&to).cloned() else { return };
        drop(inner);
        inbound.receive(group, self.id, message);
    }

    fn forward(&self, group: GroupId, to: NodeId, request: Bytes) -> BoxFuture<Result<Bytes, ForwardError>> {
        let network = self.network.clone();
        let from = self.id;
        Box::pin(async move {
            let inbound = network
                .route(from, to)
                .map_err(|why| ForwardError::NotDelivered { to, why: why.to_owned() })?;
            let answer = inbound.forwarded(group, from, request).await?;

            // The request was delivered, so its outcome is unknown if the answer cannot return.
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
        if let Some(Started(inbound)) = started {
            self.network.remove(self.id, &inbound);
        }
        Box::pin(async {})
    }
}
