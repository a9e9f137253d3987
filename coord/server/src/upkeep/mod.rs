//! Background controllers that run alongside the client API.
//!
//! [`quorate::members`] keeps the member list, Raft's membership and the transport in step. This module starts
//! those controllers for a node with a configured id, and adds the following. All cluster changes go through the
//! log, so one node can finish what another started.
//!
//! | Module | Job | Runs on |
//! | --- | --- | --- |
//! | `view` | Samples the state for the other controllers when it changes | Every node |
//! | `register` | Registers a new store under its configured id | Every node |
//! | `address_cache` | Stores the last known member addresses in a file | |
//! | `alarms` | Raises NOSPACE and CORRUPT | Any node |
//! | `compaction` | Compacts old revisions | The leader |

mod address_cache;
mod alarms;
mod compaction;
mod register;
#[cfg(test)]
mod tests;
mod view;

use std::{num::NonZeroU64, path::PathBuf, sync::Arc, time::Duration};

use quorate::members::{self, Controllers, Peers, Record};
use quorate_coord_api::pb::command::MemberRecord;
use quorate_coord_machine::{Command, Machine, NEWEST_VERSION};
use quorate_core::NodeId;
use quorate_runtime_tokio::Node;
use quorate_transport_quic::QuicTransport;
use tokio::{
    sync::{oneshot, watch},
    task::JoinSet,
    time::sleep,
};
use tracing::debug;

use crate::{Cluster, Member};
pub use address_cache::Book;
pub use compaction::{AutoCompaction, AutoCompactionError};

/// Default maximum number of learners, as in etcd. New voters that are still catching up are not counted.
pub const MAX_LEARNERS: usize = 1;

/// Recommended number of log entries between replica comparisons ([`Builder::compare_state_every`]). It must
/// be the same on all nodes. At 10,000 writes per second, that is one comparison per second.
///
/// [`Builder::compare_state_every`]: quorate_runtime_tokio::Builder::compare_state_every
pub const COMPARE_EVERY: NonZeroU64 = NonZeroU64::new(10_000).unwrap();

/// Delay before retrying after a failure.
const RETRY: Duration = Duration::from_millis(500);

/// Configuration for [`Upkeep`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster and its members according to this node's configuration. The node publishes its own entry.
    pub cluster: Cluster,
    /// How this node reaches its peers.
    pub network: Network,
    /// Set if the store is new or not yet registered with the cluster. The node must then never have run as a
    /// member before.
    pub fresh: Option<Fresh>,
    /// Maximum number of learners.
    pub max_learners: usize,
    /// The automatic compaction policy, or `None` to disable it.
    pub auto_compaction: Option<AutoCompaction>,
}

impl Options {
    /// Returns the defaults for a node that has run before.
    #[must_use]
    pub const fn new(cluster: Cluster, network: Network) -> Self {
        Self { cluster, network, fresh: None, max_learners: MAX_LEARNERS, auto_compaction: None }
    }
}

/// Marks a store that, as far as its node knows, is not yet registered with the cluster.
#[derive(Clone, Default, Debug)]
pub struct Fresh {
    /// An earlier run of the process may already have registered this store.
    pub again: bool,
    /// A marker file that exists until registration is confirmed. The node writes to it before registering
    /// and removes it afterwards.
    pub mark: Option<PathBuf>,
}

/// How a node reaches its peers.
#[derive(Clone, Debug)]
pub enum Network {
    /// There is no peer transport, so no member can be added.
    None,
    /// The caller manages the transport's peer addresses.
    Kept,
    /// The transport's peer addresses and allow list follow the member list, which is also saved to the
    /// address cache if one is given.
    Quic(Arc<QuicTransport>, Option<Book>),
}

/// The reason why a node must stop: it is not a valid member of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Expelled {
    /// The node was removed from the cluster.
    #[error(
        "node {id} was removed from the cluster: its data directory is obsolete and its id cannot be reused. \
         To rejoin, it needs a new id (`quorate member add`) and an empty directory"
    )]
    Removed {
        /// The node's id.
        id: NodeId,
    },
    /// The other members do not know the node.
    #[error(
        "node {id} is not a member of the cluster, and its peers reject it: add it first \
         (`quorate member add`) and start it with the assigned id. A removed id cannot be reused"
    )]
    Unknown {
        /// The node's id.
        id: NodeId,
    },
    /// The node has run as a member before, but its store is now empty.
    #[error(
        "node {id} has run before with different data, so it has lost its votes and acknowledged entries. \
         Remove it (`quorate member remove {id}`) and add it again under a new id"
    )]
    Reborn {
        /// The node's id.
        id: NodeId,
    },
}

/// A handle to a node's background controllers. Dropping it stops them.
#[doc(alias = "controllers")]
#[derive(Debug)]
pub struct Upkeep {
    tasks: JoinSet<()>,
    expelled: watch::Receiver<Option<Expelled>>,
}

impl Upkeep {
    /// Starts the controllers.
    #[must_use]
    pub fn start(node: &Node<Machine>, options: Options) -> Self {
        let Options { cluster, network, fresh, max_learners, auto_compaction } = options;
        let (mut upkeep, ctx) = Self::for_state(node, cluster.id, cluster.quota_bytes, auto_compaction);
        let (peers, book) = match network {
            Network::None => (Peers::None, None),
            Network::Kept => (Peers::External, None),
            Network::Quic(transport, book) => (Peers::Managed(transport), book),
        };
        let mut options =
            members::Options::new(cluster.id, cluster.members.iter().map(record).collect(), peers);
        options.max_learners = max_learners;
        if let Some(book) = book {
            options.cached = book.members().iter().map(record).collect();
            options.save = Some(Arc::new(move |members| {
                let book = book.clone();
                Box::pin(async move { book.save(&members).await })
            }));
        }
        if fresh.is_some() {
            upkeep.tasks.spawn(register::watch_fence(ctx.clone()));
        }
        let own = cluster.members.into_iter().find(|member| member.id == node.id().0);
        if let (Some(fresh), Some(Member { id, name, peer_urls, client_urls })) = (fresh, own) {
            let (done, registered) = oneshot::channel();
            let own = MemberRecord { id, name, peer_urls, client_urls, format: NEWEST_VERSION };
            upkeep.tasks.spawn(register::run(ctx.clone(), own, fresh, done));
            options.publish_after = Some(Box::pin(async {
                if registered.await.is_err() {
                    std::future::pending::<()>().await;
                }
            }));
        }
        let (controllers, id) = (Controllers::start(node, options), node.id());
        upkeep.tasks.spawn(async move {
            ctx.expel(match controllers.expelled().await {
                members::Expelled::Unknown => Expelled::Unknown { id },
                _ => Expelled::Removed { id },
            });
            // The controllers run until the caller stops the node.
            std::future::pending::<()>().await;
        });
        upkeep
    }

    /// Starts the controllers for alarms and compaction on a node that the `quorate` crate manages. Such a node
    /// reports its removal itself, so [`Upkeep::expelled`] never returns.
    #[must_use]
    pub fn for_member(
        member: &quorate::cluster::Member<Machine>,
        quota_bytes: u64,
        auto_compaction: Option<AutoCompaction>,
    ) -> Self {
        Self::for_state(member.raft(), member.cluster_id(), quota_bytes, auto_compaction).0
    }

    fn for_state(
        node: &Node<Machine>,
        cluster: u64,
        quota_bytes: u64,
        auto_compaction: Option<AutoCompaction>,
    ) -> (Self, Context) {
        let (expel, expelled) = watch::channel(None);
        let ctx = Context { node: node.clone(), cluster, expelled: expel.into() };
        let mut tasks = JoinSet::new();
        let (views, view) = watch::channel(None);
        tasks.spawn(view::observe(ctx.clone(), views));
        tasks.spawn(alarms::watch_space(ctx.clone(), quota_bytes, view.clone()));
        tasks.spawn(alarms::watch_replicas(ctx.clone()));
        if let Some(compaction) = auto_compaction {
            tasks.spawn(compaction::run(ctx.clone(), compaction, view));
        }
        (Self { tasks, expelled }, ctx)
    }

    /// Waits until this node is found not to be a valid member, and returns the reason.
    pub async fn expelled(&self) -> Expelled {
        let mut expelled = self.expelled.clone();
        let why = expelled.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        match why {
            Some(why) => why,
            // The tasks ended because the node stopped, and the node reports that reason itself.
            None => std::future::pending().await,
        }
    }
}

/// State shared by all controllers.
#[derive(Clone, Debug)]
struct Context {
    node: Node<Machine>,
    cluster: u64,
    expelled: Arc<watch::Sender<Option<Expelled>>>,
}

impl Context {
    /// Proposes a command and returns whether it was applied.
    async fn propose(&self, command: Command) -> bool {
        let reply = self.node.propose(command.encode()).await;
        let why = match reply.map(|reply| reply.result) {
            Ok(Ok(_)) => return true,
            Ok(Err(refused)) => refused.to_string(),
            Err(error) => error.to_string(),
        };
        debug!(node = %self.node.id(), why, "background proposal failed");
        false
    }

    /// Waits until the state includes everything committed before this node started, or the node stops.
    async fn until_current(&self) {
        while self.node.read(|_machine| ()).await.is_err() {
            tokio::select! {
                _why = self.node.stopped() => return,
                () = sleep(RETRY) => {}
            }
        }
    }

    fn leads(&self) -> bool {
        let leadership = *self.node.leadership().borrow();
        leadership.leader == Some(self.node.id())
    }

    fn expel(&self, why: Expelled) {
        self.expelled.send_replace(Some(why));
    }
}

fn record(member: &Member) -> Record {
    let Member { id, name, peer_urls, client_urls } = member.clone();
    Record { id, name, peer_urls, client_urls, ..Record::default() }
}
