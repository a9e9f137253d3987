//! The table of open groups, and the dispatch of incoming traffic to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak},
};

use bytes::Bytes;
use quorate_core::{GroupId, Message, NodeId};
use tracing::debug;

use super::{GroupHandle, Shared};
use crate::transport::{BoxFuture, BoxStream, ForwardError, Handshake, Inbound};

/// The groups that are open, or being opened or removed, and the reachability of peers.
#[derive(Default)]
pub(crate) struct GroupTable {
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    /// A group has no handle while it is being opened or removed.
    groups: BTreeMap<GroupId, Option<Arc<dyn GroupHandle>>>,
    /// Peers that the transport reported as reachable or delivered a message from, and has not lost since.
    reachable: BTreeSet<NodeId>,
    /// Whether the host has stopped opening groups.
    closed: bool,
}

impl State {
    fn handles(&self) -> Vec<Arc<dyn GroupHandle>> {
        self.groups.values().flatten().cloned().collect()
    }

    fn handle(&self, group: GroupId) -> Option<Arc<dyn GroupHandle>> {
        self.groups.get(&group).cloned().flatten()
    }
}

impl GroupTable {
    /// Returns the open groups, sorted by id.
    pub(super) fn open(&self) -> Vec<GroupId> {
        let state = self.read();
        state.groups.iter().filter(|(_, handle)| handle.is_some()).map(|(group, _)| *group).collect()
    }

    /// Returns the open groups with their handles.
    pub(crate) fn all(&self) -> Vec<(GroupId, Arc<dyn GroupHandle>)> {
        self.read().groups.iter().filter_map(|(group, handle)| Some((*group, handle.clone()?))).collect()
    }

    /// Returns whether the host has more than one group.
    pub(crate) fn many(&self) -> bool {
        self.read().groups.len() > 1
    }

    /// Prevents further groups from opening, and returns those that are open.
    pub(super) fn close(&self) -> Vec<Arc<dyn GroupHandle>> {
        let mut state = self.write();
        state.closed = true;
        state.handles()
    }

    /// Returns those of `nodes` that are unreachable. Later changes reach a group through its handle.
    pub(crate) fn unreachable_among(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let state = self.read();
        nodes.filter(|node| !state.reachable.contains(node)).collect()
    }

    /// Returns the handle for a message from `from`, and marks that peer as reachable. Some transports report
    /// reachability in no other way.
    fn route_from(&self, from: NodeId, group: GroupId) -> Option<Arc<dyn GroupHandle>> {
        let state = self.read();
        let handle = state.handle(group);
        let is_known_reachable = state.reachable.contains(&from);
        drop(state);

        if !is_known_reachable {
            self.write().reachable.insert(from);
        }
        handle
    }

    /// Records that a peer is reachable, and returns the groups to notify.
    fn mark_reachable(&self, peer: NodeId) -> Vec<Arc<dyn GroupHandle>> {
        let mut state = self.write();
        state.reachable.insert(peer);
        state.handles()
    }

    /// Records that a peer is unreachable, and returns the groups to notify.
    fn mark_unreachable(&self, peer: NodeId) -> Vec<Arc<dyn GroupHandle>> {
        let mut state = self.write();
        state.reachable.remove(&peer);
        state.handles()
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why a group's slot can't be taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SlotError {
    /// The slot is in use.
    Taken,
    /// The host is being shut down.
    Closed,
}

/// The exclusive right to open or remove a group on its host. Released on drop.
pub(crate) struct GroupSlot {
    host: Weak<Shared>,
    group: GroupId,
}

impl GroupSlot {
    /// Takes the slot if it is free.
    pub(crate) fn take(host: &Arc<Shared>, group: GroupId) -> Result<Self, SlotError> {
        let mut state = host.groups.write();
        if state.closed {
            return Err(SlotError::Closed);
        }
        if state.groups.contains_key(&group) {
            return Err(SlotError::Taken);
        }

        state.groups.insert(group, None);
        Ok(Self { host: Arc::downgrade(host), group })
    }

    /// Starts routing the group's traffic to `handle`. Fails during shutdown, which does not know about this
    /// group and would wait for it forever.
    pub(crate) fn open(&self, handle: Arc<dyn GroupHandle>) -> Result<(), SlotError> {
        let host = self.host.upgrade().ok_or(SlotError::Closed)?;
        let mut state = host.groups.write();
        if state.closed {
            return Err(SlotError::Closed);
        }

        state.groups.insert(self.group, Some(handle));
        Ok(())
    }
}

impl Drop for GroupSlot {
    fn drop(&mut self) {
        if let Some(host) = self.host.upgrade() {
            let handle = host.groups.write().groups.remove(&self.group);
            // Drop outside the lock, because this may be the last reference to the group.
            drop(handle);
        }
    }
}

/// Receives from the transport for all groups.
pub(super) struct Dispatcher(Weak<Shared>);

impl Dispatcher {
    pub(super) fn new(host: &Arc<Shared>) -> Self {
        Self(Arc::downgrade(host))
    }

    /// Returns the host, if it runs and may use what the transport delivers.
    fn receiver(&self) -> Option<Arc<Shared>> {
        self.0.upgrade().filter(|host| host.verifier.has_admitted_a_peer())
    }

    fn handle(&self, group: GroupId) -> Option<Arc<dyn GroupHandle>> {
        self.receiver()?.groups.read().handle(group)
    }
}

impl Inbound for Dispatcher {
    fn receive(&self, group: GroupId, from: NodeId, message: Message) {
        let Some(host) = self.receiver() else { return };
        match host.groups.route_from(from, group) {
            Some(handle) => handle.receive(from, message),
            None => {
                host.meters.message_unroutable();
                debug!(%group, %from, "message dropped: its group is not open on this host");
            }
        }
    }

    fn unreachable(&self, peer: NodeId) {
        let Some(host) = self.0.upgrade() else { return };
        for handle in host.groups.mark_unreachable(peer) {
            handle.unreachable(peer);
        }
    }

    fn ended(&self, peer: NodeId) {
        let Some(host) = self.0.upgrade() else { return };
        for handle in host.groups.mark_unreachable(peer) {
            handle.ended(peer);
        }
    }

    fn silent(&self, peer: NodeId) {
        let Some(host) = self.0.upgrade() else { return };
        for (_, handle) in host.groups.all() {
            handle.silent(peer);
        }
    }

    fn reachable(&self, peer: NodeId) {
        let Some(host) = self.0.upgrade() else { return };
        for handle in host.groups.mark_reachable(peer) {
            handle.reachable(peer);
        }
    }

    fn forwarded(
        &self,
        group: GroupId,
        from: NodeId,
        request: Bytes,
    ) -> BoxFuture<Result<Bytes, ForwardError>> {
        // A peer's run position is meant for the host, whichever group the request names.
        let record = self.receiver().and_then(|host| host.verifier.receive_position(from, &request));
        if let Some(record) = record {
            return Box::pin(async move {
                record.await;
                Ok(Bytes::new())
            });
        }

        if let Some(handle) = self.handle(group) {
            return handle.forwarded(from, request);
        }

        let to = self.0.upgrade().map_or(NodeId(0), |host| host.id);
        let why = format!("group {group} is not open on that node");
        Box::pin(async move { Err(ForwardError::NotDelivered { to, why }) })
    }

    fn handshake(&self) -> Option<Arc<dyn Handshake>> {
        Some(Arc::new(self.0.upgrade()?.verifier.clone()))
    }

    fn opened(&self, group: GroupId, from: NodeId, stream: BoxStream) {
        match self.handle(group) {
            Some(handle) => handle.opened(from, stream),
            None => debug!(%group, %from, "stream dropped: its group is not open on this host"),
        }
    }
}
