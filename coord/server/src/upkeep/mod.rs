//! Background controllers that run alongside the client API.
//!
//! [`quorate::members`] keeps the member list, Raft's membership and the transport in step. This module starts
//! those controllers for a node with a configured id, and adds the following. All cluster changes go through the
//! log, so one node can finish what another started.
//!
//! | Module | Job | Runs on |
//! | --- | --- | --- |
//! | `view` | Samples the state for `alarms` when it changes | Every node |
//! | `address_cache` | Stores the last known member addresses in a file | |
//! | `alarms` | Raises NOSPACE and CORRUPT | Any node |
//! | `guard` | Refuses to store or send a state that may be corrupt | Every node |
//! | `compaction` | Compacts old revisions | The leader |
//! | `expired` | Logs and counts the messages that queues discard | Every node |

mod address_cache;
mod alarms;
mod compaction;
mod expired;
mod guard;
#[cfg(test)]
mod tests;
mod view;

use std::{future::pending, num::NonZeroU64, path::PathBuf, sync::Arc, time::Duration};

use quorate::members::{self, Controllers, NewStore, Peers, Record};
use quorate_coord_machine::{Command, Machine};
use quorate_core::NodeId;
use quorate_runtime_tokio::{Node, SnapshotGuard, StateMismatch};
use quorate_transport_quic::QuicTransport;
use tokio::{sync::watch, task::JoinSet, time::sleep};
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

impl Network {
    /// Returns the options of the member controllers for a node that reaches `cluster` in this way.
    fn into_options(self, cluster: &Cluster) -> members::Options {
        let (peers, book) = match self {
            Self::None => (Peers::None, None),
            Self::Kept => (Peers::External, None),
            Self::Quic(transport, book) => (Peers::Managed(transport), book),
        };
        let mut options =
            members::Options::new(cluster.id, cluster.members.iter().map(record).collect(), peers);
        if let Some((cached, save)) = book.map(cache) {
            options.cached = cached;
            options.save = Some(save);
        }
        options
    }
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
    #[error("{}", quorate::Stopped::NotAMember(*.id))]
    Unknown {
        /// The node's id.
        id: NodeId,
    },
    /// The node has run as a member before, but its store is now empty.
    #[error("{}", quorate::Stopped::IdReused(*.id))]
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
    expelled: watch::Sender<Option<Expelled>>,
}

impl Upkeep {
    /// Starts the controllers.
    #[must_use]
    pub fn start(node: &Node<Machine>, options: Options) -> Self {
        let Options { cluster, network, fresh, max_learners, auto_compaction } = options;
        let mut upkeep =
            Self::for_state(node, cluster.quota_bytes, auto_compaction, |guard| node.guard_snapshots(guard));
        let mut options = network.into_options(&cluster);
        options.max_learners = max_learners;
        let is_fresh = fresh.is_some();
        options.new_store = fresh.map(|Fresh { again, mark }| {
            let mut store = NewStore::default();
            (store.may_be_registered, store.marker) = (again, mark);
            store
        });
        let (controllers, node, id) = (Controllers::start(node, options), node.clone(), node.id());
        let expel = upkeep.expelled.clone();
        upkeep.tasks.spawn(async move {
            let why = tokio::select! {
                biased;
                expelled = controllers.expelled() => Some(match expelled {
                    members::Expelled::Unknown => Expelled::Unknown { id },
                    members::Expelled::IdReused => Expelled::Reborn { id },
                    _ => Expelled::Removed { id },
                }),
                // The runtime stops a new store whose node has had another one.
                _ = node.stopped(), if is_fresh => {
                    matches!(node.state_mismatch(), Some(StateMismatch::Lost { .. })).then_some(Expelled::Reborn { id })
                }
            };
            expel.send_replace(why);
            // The controllers run until the caller stops the node.
            pending::<()>().await;
        });
        upkeep
    }

    /// Starts the controllers for alarms and compaction on a node that the `quorate` crate manages. Such a node
    /// reports its removal itself, so [`Upkeep::expelled`] never returns.
    #[must_use]
    pub(crate) fn for_member(
        member: &quorate::cluster::Member<Machine>,
        quota_bytes: u64,
        auto_compaction: Option<AutoCompaction>,
    ) -> Self {
        Self::for_state(member.raft(), quota_bytes, auto_compaction, |guard| member.guard_snapshots(guard))
    }

    fn for_state(
        node: &Node<Machine>,
        quota_bytes: u64,
        auto_compaction: Option<AutoCompaction>,
        install: impl FnOnce(Arc<dyn SnapshotGuard>),
    ) -> Self {
        let ctx = Context { node: node.clone() };
        let mut tasks = JoinSet::new();
        let (views, view) = watch::channel(None);
        tasks.spawn(view::observe(ctx.clone(), views));

        let guard = guard::Guard::new(node, view.clone());
        install(guard.clone());
        tasks.spawn(guard.follow_alarms());

        tasks.spawn(alarms::watch_space(ctx.clone(), quota_bytes, view));
        tasks.spawn(alarms::watch_replicas(ctx.clone()));
        tasks.spawn(expired::report(ctx.clone()));
        if let Some(compaction) = auto_compaction {
            tasks.spawn(compaction::run(ctx, compaction));
        }
        Self { tasks, expelled: watch::Sender::default() }
    }

    /// Waits until this node is found not to be a valid member, and returns the reason.
    pub async fn expelled(&self) -> Expelled {
        let why = self.expelled.subscribe().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        why.expect("the sender is alive")
    }
}

/// State shared by all controllers.
#[derive(Clone, Debug)]
struct Context {
    node: Node<Machine>,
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
                biased;
                _why = self.node.stopped() => return,
                () = sleep(RETRY) => {}
            }
        }
    }

    fn leads(&self) -> bool {
        let leadership = *self.node.leadership().borrow();
        leadership.leader == Some(self.node.id())
    }
}

pub(crate) fn record(member: &Member) -> Record {
    let Member { id, name, peer_urls, client_urls } = member.clone();
    Record { id, name, peer_urls, client_urls, ..Record::default() }
}

/// Returns the members in `book`, and the function that stores them there.
pub(crate) fn cache(book: Book) -> (Vec<Record>, members::SaveMembers) {
    let cached = book.members().iter().map(record).collect();
    let save: members::SaveMembers = Arc::new(move |members| {
        let book = book.clone();
        Box::pin(async move { book.save(&members).await })
    });
    (cached, save)
}
