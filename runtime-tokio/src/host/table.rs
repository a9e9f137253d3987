//! Which groups are open, and how what arrives finds them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak},
};

use bytes::Bytes;
use quorate_core::{GroupId, Message, NodeId};
use tracing::debug;

use super::{GroupHandle, Shared};
use crate::transport::{BoxFuture, BoxStream, ForwardError, Handshake, Inbound};

/// The open groups, and those that are being opened or removed; and who is in touch with them.
#[derive(Default)]
pub(crate) struct GroupTable {
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    groups: BTreeMap<GroupId, Option<Arc<dyn GroupHandle>>>,
    /// The nodes with which there is touch: the transport has said so, or they were heard, and it has not lost them since.
    reachable: BTreeSet<NodeId>,
    /// No group is opened any more.
    closed: bool,
}

impl State {
    fn handles(&self) -> Vec<Arc<dyn GroupHandle>> {
        self.groups.values().flatten().cloned().collect()
    }

    fn of(&self, group: GroupId) -> Option<Arc<dyn GroupHandle>> {
        self.groups.get(&group).cloned().flatten()
    }
}

impl GroupTable {
    /// Those that are open, in order.
    pub(super) fn open(&self) -> Vec<GroupId> {
        let state = self.read();
        state.groups.iter().filter(|(_, handle)| handle.is_some()).map(|(group, _)| *group).collect()
    }

    /// The same, with their ports.
    pub(crate) fn all(&self) -> Vec<(GroupId, Arc<dyn GroupHandle>)> {
        self.read().groups.iter().filter_map(|(group, handle)| Some((*group, handle.clone()?))).collect()
    }

    /// More than one group is here.
    pub(crate) fn many(&self) -> bool {
        self.read().groups.len() > 1
    }

    /// Opens none any more. Says which are open: no other will be.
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

    /// Whom to give what has come from this node. Of transports that say nothing of touch this is how it is known.
    fn route_from(&self, from: NodeId, group: GroupId) -> Option<Arc<dyn GroupHandle>> {
        let state = self.read();
        let (handle, known) = (state.of(group), state.reachable.contains(&from));
        drop(state);
        if !known {
            self.write().reachable.insert(from);
        }
        handle
    }

    /// There is touch with a node, or none any more: says who is to be told.
    fn set_unreachable(&self, peer: NodeId, lost: bool) -> Vec<Arc<dyn GroupHandle>> {
        let mut state = self.write();
        if lost {
            state.reachable.remove(&peer);
        } else {
            state.reachable.insert(peer);
        }
        state.handles()
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why a group has no place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SlotError {
    /// Somebody has it.
    Taken,
    /// The host is being shut down.
    Closed,
}

/// A group's place at its host: nobody else opens or removes it meanwhile. Given back when dropped.
pub(crate) struct GroupSlot {
    host: Weak<Shared>,
    group: GroupId,
}

impl GroupSlot {
    /// Takes it, if it is to be had.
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

    /// What arrives for the group goes there from now on, unless the host is being shut down: then whoever does that doesn't
    /// know of this group, and waits for it in vain.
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
            // Outside of the lock: it may be the last that knows the group.
            drop(handle);
        }
    }
}

/// Where the transport delivers, for all groups.
pub(super) struct Dispatcher(Weak<Shared>);

impl Dispatcher {
    pub(super) fn new(host: &Arc<Shared>) -> Self {
        Self(Arc::downgrade(host))
    }

    fn handle(&self, group: GroupId) -> Option<Arc<dyn GroupHandle>> {
        self.0.upgrade()?.groups.read().of(group)
    }
}

impl Inbound for Dispatcher {
    fn receive(&self, group: GroupId, from: NodeId, message: Message) {
        let Some(host) = self.0.upgrade() else { return };
        match host.groups.route_from(from, group) {
            Some(handle) => handle.receive(from, message),
            None => {
                host.meters.message_unroutable();
                debug!(%group, %from, "message dropped: its group is not open here");
            }
        }
    }

    fn unreachable(&self, peer: NodeId) {
        let Some(host) = self.0.upgrade() else { return };
        for handle in host.groups.set_unreachable(peer, true) {
            handle.unreachable(peer);
        }
    }

    fn reachable(&self, peer: NodeId) {
        let Some(host) = self.0.upgrade() else { return };
        for handle in host.groups.set_unreachable(peer, false) {
            handle.reachable(peer);
        }
    }

    fn forwarded(
        &self,
        group: GroupId,
        from: NodeId,
        request: Bytes,
    ) -> BoxFuture<Result<Bytes, ForwardError>> {
        if let Some(record) =
            self.0.upgrade().and_then(|host| host.verifier.receive_checkpoint(from, &request))
        {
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
        self.0.upgrade()?.verifier.handshake()
    }

    fn opened(&self, group: GroupId, from: NodeId, stream: BoxStream) {
        match self.handle(group) {
            Some(handle) => handle.opened(from, stream),
            None => debug!(%group, %from, "stream dropped: its group is not open here"),
        }
    }
}
