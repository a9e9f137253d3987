//! What a node does by itself, beside answering clients: it tells the cluster of itself, watches over the quota and over replicas
//! that differ, and keeps its book of peers. And what whoever leads does for all: carrying out changes of the membership, and
//! compacting old revisions.
//!
//! All of it goes through the log: what one node has begun, another one finishes.
//!
//! | file | what it does | who |
//! | --- | --- | --- |
//! | `view` | looks at the state when it has changed, for all the others | every node |
//! | `record` | has the members' list say what this node is | every node |
//! | `lead` | tells the state of raft's membership; carries out wishes for another | the leader |
//! | `judge` | what to do about such a wish | |
//! | `peers` | carries the members' list over to the transport, and notices that this node is no member any more | every node |
//! | `book` | where the members were last, in a file | |
//! | `alarms` | raises NOSPACE and CORRUPT | whoever notices |
//! | `compaction` | forgets old revisions | the leader |

mod alarms;
mod book;
mod compaction;
mod judge;
mod lead;
mod peers;
mod record;
#[cfg(test)]
mod tests;
mod view;

use std::{num::NonZeroU64, path::PathBuf, sync::Arc, time::Duration};

use quorate_core::NodeId;
use quorate_runtime_tokio::Node;
use quorate_transport_quic::QuicTransport;
use tokio::{sync::watch, task::JoinSet, time::sleep};
use tracing::debug;

use crate::{
    machine::{Command, FORMAT, KvError, Machine},
    pb::command::{MemberRecord, MembersChange, members_change::Change},
    server::{Cluster, Member},
};

pub use book::Book;
pub use compaction::{AutoCompaction, AutoCompactionError};

/// How many members without a vote there may be, unless told otherwise, beside those that are to be given one: etcd's default.
pub const MAX_LEARNERS: usize = 1;

/// After so many log entries replicas should be compared ([`Builder::compare_state_every`]), on all nodes the same: with 10,000
/// writes a second, once a second.
///
/// [`Builder::compare_state_every`]: quorate_runtime_tokio::Builder::compare_state_every
pub const COMPARE_EVERY: NonZeroU64 = NonZeroU64::new(10_000).unwrap();

/// How long to wait before what has failed is tried again.
const RETRY: Duration = Duration::from_millis(500);

/// What a node is told for it.
#[derive(Clone, Debug)]
pub struct Options {
    /// The cluster, and who is in it by this node's configuration. This node among them is what the others are told.
    pub cluster: Cluster,
    /// How the others are reached.
    pub network: Network,
    /// Says that the node's store was made just now, or that nobody has heard of it yet. The node has never been a member then, or something is
    /// wrong.
    pub fresh: Option<Fresh>,
    /// How many members without a vote there may be.
    pub max_learners: usize,
    /// Which revisions are forgotten by themselves; `None`: none.
    pub auto_compaction: Option<AutoCompaction>,
}

impl Options {
    /// The defaults, for a node that has run before.
    #[must_use]
    pub const fn new(cluster: Cluster, network: Network) -> Self {
        Self { cluster, network, fresh: None, max_learners: MAX_LEARNERS, auto_compaction: None }
    }
}

/// A store that the cluster hasn't heard of, as far as its node knows.
#[derive(Clone, Default, Debug)]
pub struct Fresh {
    /// An earlier life may have told of it.
    pub again: bool,
    /// A file for as long as the cluster may not know: something is written into it before the cluster is told, and it is removed after that.
    pub mark: Option<PathBuf>,
}

/// How a node reaches the others.
#[derive(Clone, Debug)]
pub enum Network {
    /// It can't: it is alone, and nobody can be added.
    None,
    /// By a transport whose book is kept by somebody else.
    Kept,
    /// By this one: its book, and the list of those that it lets in, follow the members' list. What was in that is
    /// remembered in the file.
    Quic(Arc<QuicTransport>, Option<Book>),
}

/// Why a node can't go on: it is no member.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Expelled {
    /// It was one.
    #[error(
        "node {id} was removed from the cluster: what is in its data directory is of no use any more, and its id is never used again. \
         To come back it needs a new id (`quorate member add`) and an empty directory"
    )]
    Removed {
        /// Which.
        id: NodeId,
    },
    /// The others don't know it.
    #[error(
        "node {id} is no member of the cluster, and refused by the others: add it first (`quorate member add`), and start it with the \
         id that it is given. An id that was removed is never used again"
    )]
    Unknown {
        /// Which.
        id: NodeId,
    },
    /// It has an empty store, and was a member before.
    #[error(
        "node {id} has run before, with other data than it has now: it would have forgotten what it has acknowledged, and whom it \
         voted for. Remove it (`quorate member remove {id}`), and add it again under a new id"
    )]
    Reborn {
        /// Which.
        id: NodeId,
    },
}

/// The duties of a node, for as long as this lives.
#[derive(Debug)]
pub struct Upkeep {
    _tasks: JoinSet<()>,
    expelled: watch::Receiver<Option<Expelled>>,
}

impl Upkeep {
    /// Takes them up.
    #[must_use]
    pub fn start(node: &Node<Machine>, options: Options) -> Self {
        let Options { cluster, network, fresh, max_learners, auto_compaction } = options;
        let (tell, expelled) = watch::channel(None);
        let duty = Duty { node: node.clone(), cluster: cluster.id, expelled: tell.into() };
        let (me, quota) = (node.id().0, cluster.quota_bytes);
        let mut members = cluster.members;
        let own = members.iter().position(|member| member.id == me).map(|own| members.remove(own));
        let mut tasks = JoinSet::new();
        let (views, view) = watch::channel(None);
        tasks.spawn(view::observe(duty.clone(), views));
        if fresh.is_some() {
            tasks.spawn(record::watch_fence(duty.clone()));
        }
        if let Some(own) = own {
            tasks.spawn(record::keep(duty.clone(), own.record(), fresh, view.clone()));
        }
        let rules = judge::Rules { max_learners, alone: matches!(network, Network::None) };
        let known = members.iter().map(Member::record).collect();
        tasks.spawn(lead::keep(duty.clone(), rules, known, view.clone()));
        if let Network::Quic(transport, book) = network {
            tasks.spawn(peers::keep(duty.clone(), transport, book, members, view.clone()));
        }
        tasks.spawn(alarms::watch_space(duty.clone(), quota, view.clone()));
        tasks.spawn(alarms::watch_replicas(duty.clone()));
        if let Some(compaction) = auto_compaction {
            tasks.spawn(compaction::keep(duty, compaction, view));
        }
        Self { _tasks: tasks, expelled }
    }

    /// Waits until this node can't go on, for it is no member, and says why.
    pub async fn expelled(&self) -> Expelled {
        let mut expelled = self.expelled.clone();
        let why = expelled.wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        match why {
            Some(why) => why,
            // The tasks have ended with the node, which has its own reason.
            None => std::future::pending().await,
        }
    }
}

/// What all duties need.
#[derive(Clone, Debug)]
struct Duty {
    node: Node<Machine>,
    cluster: u64,
    expelled: Arc<watch::Sender<Option<Expelled>>>,
}

impl Duty {
    /// Has a change of members replicated; says whether it was carried out. What was not will be tried again by whoever
    /// finds that it is still needed.
    async fn change(&self, term: u64, change: Change) -> bool {
        let change = MembersChange { cluster: self.cluster, term, change: Some(change) };
        self.propose(Command::Members(change)).await
    }

    async fn propose(&self, command: Command) -> bool {
        let reply = self.node.propose(command.encode()).await;
        let why = match reply.map(|reply| reply.result) {
            Ok(Ok(_)) => return true,
            Ok(Err(KvError::MembersBusy)) => return false,
            Ok(Err(refused)) => refused.to_string(),
            Err(error) => error.to_string(),
        };
        debug!(node = %self.node.id(), why, "a duty of the cluster has to wait");
        false
    }

    /// Waits until the state has all that was committed when this node started, or the node has stopped.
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

impl Member {
    /// As the state has it, of a node of this release.
    fn record(&self) -> MemberRecord {
        let Self { id, name, peer_urls, client_urls } = self.clone();
        MemberRecord { id, name, peer_urls, client_urls, format: FORMAT }
    }
}
