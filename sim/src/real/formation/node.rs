//! A node of any application.

use std::{any::Any, ops::Deref, pin::Pin, sync::Arc};

use quorate::{Error, MemberInfo, Node, NodeId, Stopped, Typed};
use quorate_core::{Frozen, Snapshot};
use quorate_runtime_tokio::NodeStatus;

type Call<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

#[derive(Clone)]
pub(super) struct AnyNode(Arc<dyn Handle>);

impl AnyNode {
    pub(super) fn new<S: Typed>(node: Node<S>) -> Self {
        Self(Arc::new(node))
    }

    pub(super) fn is<S: Typed>(&self) -> bool {
        (&*self.0 as &dyn Any).is::<Node<S>>()
    }

    pub(super) fn typed<S: Typed>(&self) -> &Node<S> {
        (&*self.0 as &dyn Any).downcast_ref().expect("the caller knows the node's release")
    }
}

impl Deref for AnyNode {
    type Target = dyn Handle;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

/// The calls that do not depend on the application.
pub(super) trait Handle: Any + Send + Sync {
    fn id(&self) -> NodeId;
    fn leader(&self) -> Option<NodeId>;
    fn version(&self) -> u32;
    fn status(&self) -> Call<'_, Option<NodeStatus>>;
    fn freeze(&self) -> Call<'_, Option<(Snapshot, Box<dyn Frozen>)>>;
    fn members(&self) -> Call<'_, Result<Vec<MemberInfo>, Error>>;
    fn remove_member(&self, id: NodeId) -> Call<'_, Result<(), Error>>;
    fn stopped(&self) -> Call<'_, Stopped>;
    fn shutdown(&self) -> Call<'_, ()>;
}

impl<S: Typed> Handle for Node<S> {
    fn id(&self) -> NodeId {
        self.id()
    }

    fn leader(&self) -> Option<NodeId> {
        self.leader()
    }

    fn version(&self) -> u32 {
        self.version()
    }

    fn status(&self) -> Call<'_, Option<NodeStatus>> {
        Box::pin(async { self.raft().status().await.ok() })
    }

    fn freeze(&self) -> Call<'_, Option<(Snapshot, Box<dyn Frozen>)>> {
        Box::pin(async { self.raft().freeze().await.ok() })
    }

    fn members(&self) -> Call<'_, Result<Vec<MemberInfo>, Error>> {
        Box::pin(self.members())
    }

    fn remove_member(&self, id: NodeId) -> Call<'_, Result<(), Error>> {
        Box::pin(self.remove_member(id))
    }

    fn stopped(&self) -> Call<'_, Stopped> {
        Box::pin(self.stopped())
    }

    fn shutdown(&self) -> Call<'_, ()> {
        Box::pin(self.shutdown())
    }
}
