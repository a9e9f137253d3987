//! Background tasks that keep the member list, Raft's membership and the transport in step.
//!
//! | Module | Job | Runs on |
//! | --- | --- | --- |
//! | `view` | Samples the list for the other tasks when it changes | Every node |
//! | `register` | Registers a new store under its configured id | Every node |
//! | `publish` | Publishes this node's record | Every node |
//! | `reconcile` | Initializes the list and carries out membership requests | The leader |
//! | `policy` | Decides how to handle a request | |
//! | `standbys`, `liveness` | Decides which members vote, from how long each has been silent | The leader |
//! | `peers` | Syncs the transport with the list, and detects this node's removal | Every node |
//! | `client` | Reads the list, submits updates and waits for their outcome | The caller |
//! | `clock` | The time with which a timeline begins | |
//! | `erased` | Hides the state machine's type from all of these | |

mod client;
mod clock;
mod erased;
mod liveness;
mod peers;
mod policy;
mod publish;
mod reconcile;
mod register;
mod standbys;
pub(crate) mod view;

use std::{collections::BTreeMap, fmt, io, sync::Arc, time::Duration};

use quorate_runtime_tokio::{BoxFuture, Node};
use tokio::{sync::watch, task::JoinSet};

use super::{Record, Registry};
use crate::problem::{Problems, Supervisor};

pub use client::outcome;
pub(crate) use client::{Client, UpdateError};
pub use clock::Clock;
pub(crate) use clock::{SystemClock, micros};
pub(crate) use erased::RegistryType;
pub use peers::{Link, PeerControl, addresses};
pub(crate) use reconcile::without_address;
pub use register::NewStore;
pub(crate) use standbys::StandbyRule;

/// Delay before retrying after a failure.
const RETRY: Duration = Duration::from_millis(500);

/// Stores the members' records locally. A restarted node needs their addresses to reach a quorum before it can
/// apply the entries that contain them.
pub type SaveMembers = Arc<dyn Fn(Vec<Record>) -> BoxFuture<io::Result<()>> + Send + Sync>;

/// Returns whether the member with this id may be dialled at this URL.
pub(crate) type MayDial = Arc<dyn Fn(u64, &str) -> bool + Send + Sync>;

/// Configuration for [`Controllers`].
#[non_exhaustive]
pub struct Options {
    /// The cluster's id.
    pub cluster: u64,
    /// The members according to this node's configuration. The node publishes its own record, if there is one.
    pub configured: Vec<Record>,
    /// How this node reaches its peers.
    pub peers: Peers,
    /// The records that `save` last stored.
    pub cached: Vec<Record>,
    /// Called whenever the current records change.
    pub save: Option<SaveMembers>,
    /// Maximum number of learners, excluding new voters that are still catching up. Default 1.
    pub max_learners: usize,
    /// Delays the publication of this node's record until the future completes.
    pub publish_after: Option<BoxFuture<()>>,
    /// Registers the store before the publication, for a node whose id was configured.
    #[doc(hidden)]
    pub new_store: Option<NewStore>,
    pub(crate) may_dial: Option<MayDial>,
    /// The cluster has assigned this node's id, so it is never [`Expelled::Unknown`].
    pub(crate) is_admitted: bool,
    /// Lets the leader demote and promote members by itself.
    pub(crate) standby_rule: Option<StandbyRule>,
    pub(crate) clock: Option<Arc<dyn Clock>>,
}

impl Options {
    /// Returns the defaults.
    #[must_use]
    pub const fn new(cluster: u64, configured: Vec<Record>, peers: Peers) -> Self {
        Self {
            cluster,
            configured,
            peers,
            cached: Vec::new(),
            save: None,
            max_learners: 1,
            publish_after: None,
            new_store: None,
            may_dial: None,
            is_admitted: false,
            standby_rule: None,
            clock: None,
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("cluster", &self.cluster)
            .field("configured", &self.configured)
            .field("peers", &self.peers)
            .finish_non_exhaustive()
    }
}

/// How a node reaches its peers.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Peers {
    /// There is no transport, so no member can be added.
    None,
    /// The caller manages the transport's addresses.
    External,
    /// The transport's addresses and allow list follow the member list.
    Managed(Arc<dyn PeerControl>),
}

/// Why a node is not a member of its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Expelled {
    /// The node was removed.
    Removed,
    /// The node has never seen itself as a member, and its peers reject it.
    Unknown,
    /// The node has a [new store](Options::new_store), but its id has had one before.
    #[doc(hidden)]
    IdReused,
}

/// The background tasks of one node. One that panics starts again. Dropping this stops them.
#[derive(Debug)]
pub struct Controllers {
    _tasks: JoinSet<()>,
    expelled: watch::Receiver<Option<Expelled>>,
    pub(crate) views: view::Views,
    /// Addresses at which members have answered, which the list may not know yet.
    pub(crate) hints: watch::Sender<BTreeMap<u64, String>>,
    pub(crate) problems: Arc<Problems>,
}

impl Controllers {
    /// Starts the tasks.
    #[must_use]
    pub fn start<M: Registry>(node: &Node<M>, options: Options) -> Self {
        Self::start_with(&Client::new(node, options.cluster), options)
    }

    /// `client` must belong to the cluster of `options`.
    pub(crate) fn start_with(client: &Client, options: Options) -> Self {
        let Options {
            cluster: _,
            mut configured,
            peers,
            cached,
            save,
            max_learners,
            publish_after,
            new_store,
            may_dial,
            is_admitted,
            standby_rule,
            clock,
        } = options;

        // From here on, `configured` lists only the other members.
        let own = match configured.iter().position(|member| member.id == client.node.id().0) {
            Some(position) => {
                let record = configured.remove(position);
                Some(Record { protocol: client.registry.protocol, ..record })
            }
            None => None,
        };

        let (expel, expelled) = watch::channel(None);
        let channels: [_; 4] = std::array::from_fn(|_| watch::Sender::new(None));
        let [views, for_publish, for_reconcile, for_peers] =
            channels.each_ref().map(watch::Sender::subscribe);
        let hints = watch::Sender::default();
        let problems = Arc::default();
        let supervisor = |name| Supervisor::new(&problems, name);
        let mut tasks = JoinSet::new();

        tasks.spawn({
            let client = client.clone();
            let mut supervisor = supervisor("samples the member list");
            async move {
                while supervisor.run(view::observe(client.clone(), channels.to_vec())).await.is_none() {}
            }
        });

        if let Some(own) = own {
            let client = client.clone();
            let expel = expel.clone();
            let mut supervisor = supervisor("publishes its record");
            tasks.spawn(async move {
                if let Some(store) = new_store
                    && let Err(why) = register::run(&client, &own, store).await
                {
                    expel.send_replace(Some(why));
                    return;
                }
                if let Some(ready) = publish_after {
                    ready.await;
                }

                let publish =
                    || publish::run(client.clone(), own.clone(), for_publish.clone(), expel.clone());
                while supervisor.run(publish()).await.is_none() {}
            });
        }

        tasks.spawn({
            let client = client.clone();
            let known = configured.clone();
            let policy = policy::Policy { max_learners, alone: matches!(peers, Peers::None) };
            let clock = clock.unwrap_or_else(|| Arc::new(SystemClock));
            let reconcile = move || {
                reconcile::run(
                    client.clone(),
                    policy,
                    standby_rule,
                    known.clone(),
                    clock.clone(),
                    for_reconcile.clone(),
                )
            };
            let mut supervisor = supervisor("changes the members");
            async move { while supervisor.run(reconcile()).await.is_none() {} }
        });

        if let Peers::Managed(transport) = peers {
            let mut sync =
                peers::PeerSync::new(client.clone(), transport, configured, &cached, save, may_dial);
            let hints = hints.subscribe();
            let mut supervisor = supervisor("follows its peers");
            tasks.spawn(async move {
                while supervisor
                    .run(sync.run(for_peers.clone(), hints.clone(), &expel, is_admitted))
                    .await
                    .is_none()
                {}
            });
        }

        Self { _tasks: tasks, expelled, views, hints, problems }
    }

    /// Waits until this node is found not to be a member.
    pub async fn expelled(&self) -> Expelled {
        let mut expelled = self.expelled.clone();
        let why = expelled.wait_for(Option::is_some).await.ok().and_then(|why| *why);
        match why {
            Some(why) => why,
            // The tasks ended because the node stopped, and the node reports that reason itself.
            None => std::future::pending().await,
        }
    }
}
