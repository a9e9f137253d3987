//! A node of any application.

use std::{any::Any, ops::Deref, pin::Pin, sync::Arc};

use quorate::{Error, Node, NodeId, ProblemKind, Stopped, Typed};
use quorate_core::{Frozen, Snapshot};
use quorate_runtime_tokio::{Leadership, NodeStatus};
use tokio::sync::watch;

pub(crate) type Call<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

#[derive(Clone)]
pub(crate) struct AnyNode(Arc<dyn Handle>);

impl AnyNode {
    pub(crate) fn new(node: impl Handle) -> Self {
        Self(Arc::new(node))
    }

    pub(crate) fn is<S: Typed>(&self) -> bool {
        (&*self.0 as &dyn Any).is::<Node<S>>()
    }

    pub(crate) fn typed<S: Typed>(&self) -> &Node<S> {
        self.downcast()
    }

    pub(crate) fn downcast<T: Handle>(&self) -> &T {
        (&*self.0 as &dyn Any).downcast_ref().expect("the caller knows the node's release")
    }
}

impl Deref for AnyNode {
    type Target = dyn Handle;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

/// An entry of the member list.
#[derive(Debug)]
pub(crate) struct Listed {
    pub(crate) id: NodeId,
    pub(crate) address: Option<String>,
    pub(crate) is_voter: bool,
}

/// The calls that do not depend on the application.
pub(crate) trait Handle: Any + Send + Sync {
    fn id(&self) -> NodeId;
    fn leader(&self) -> Option<NodeId>;
    fn leadership(&self) -> watch::Receiver<Leadership>;
    fn version(&self) -> u32;
    fn status(&self) -> Call<'_, Option<NodeStatus>>;
    fn freeze(&self) -> Call<'_, Option<(Snapshot, Box<dyn Frozen>)>>;
    fn members(&self) -> Call<'_, Result<Vec<Listed>, Error>>;
    fn remove_member(&self, id: NodeId) -> Call<'_, Result<(), Error>>;
    fn problems(&self) -> Call<'_, Vec<ProblemKind>>;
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

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.raft().leadership()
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

    fn members(&self) -> Call<'_, Result<Vec<Listed>, Error>> {
        Box::pin(async {
            let members = self.members().await?.into_iter();
            Ok(members.map(|it| Listed { id: it.id, address: it.address, is_voter: it.is_voter }).collect())
        })
    }

    fn remove_member(&self, id: NodeId) -> Call<'_, Result<(), Error>> {
        Box::pin(self.remove_member(id))
    }

    fn problems(&self) -> Call<'_, Vec<ProblemKind>> {
        Box::pin(async { self.status().await.problems.iter().map(|problem| problem.kind).collect() })
    }

    fn stopped(&self) -> Call<'_, Stopped> {
        Box::pin(self.stopped())
    }

    fn shutdown(&self) -> Call<'_, ()> {
        Box::pin(self.shutdown())
    }
}
