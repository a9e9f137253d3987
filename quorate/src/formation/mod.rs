//! Forming a cluster, joining one, and replacing a node that has lost its state (decision 37).
//!
//! The modules use these terms:
//!
//! | Term | Meaning |
//! | --- | --- |
//! | Node file | What a node knows about itself and its cluster, apart from Raft's state, which is in the store |
//! | Empty node | A node whose directory has never been part of a cluster |
//! | Token | A random number that identifies an empty node's directory |
//! | Founder | One of the nodes that formed a cluster |
//! | Listed peer | An address in this node's configured peer list |
//! | Contact | A listed peer, or a last known member that this node may call |
//! | Probe | A request for a node's status, sent to its address outside Raft |
//! | Sponsor | The member that admits a joining node |
//! | Caller | A node of another cluster that has recently probed this one, as one of its contacts |
//! | Pending | Restored or recovered, and yet to begin its [timeline](crate::members::Timeline) |
//! | Origin | The fingerprint of the backup that a cluster was restored from |
//!
//! | Module | Job |
//! | --- | --- |
//! | `start` | Obtains a store and an identity, and starts Raft |
//! | `upgrade` | Leaves the data untouched while peers run a release that this one cannot talk to |
//! | `store` | Opens or creates the store, and tells whether it is lost |
//! | `decide` | The rules by which a node without a store forms or joins a cluster. No I/O |
//! | `enter` | Probes the peers and carries out those decisions |
//! | `restore` | Creates the store from a backup instead |
//! | `manual` | Starts a member whose id the operator assigns instead |
//! | `admission` | Admits a joining node, on any member |
//! | `moved` | Keeps a directory at a new address, which may be a copy, from harming the original (decision 42) |
//! | `pending` | Keeps a restored or recovered node from serving beside another cluster (decision 66) |
//! | `other_cluster` | Decides whether a member stops for another cluster |
//! | `local_node`, `respond` | This node's durable state and phase, and its answers to peers |
//! | `admin` | Its answers to operators, and their calls |
//! | `running`, `watchdog` | The running node's tasks, and its checks on its peers |
//! | `credentials` | Loads the credentials again when their files change |
//! | `survey` | Asks the other members for their clocks and commit indexes |
//! | `wall_clock`, `reading` | Confirm the time with those clocks (decision 48) |
//! | `protocol`, `state`, `address` | Messages, the node file, and peer addresses |
//! | `system` | The real network and disk |

pub(crate) mod address;
pub(crate) mod admin;
mod admission;
mod credentials;
mod decide;
mod enter;
mod local_node;
pub(crate) mod manual;
mod moved;
mod other_cluster;
mod pending;
mod protocol;
mod reading;
mod respond;
mod restore;
mod running;
mod start;
pub(crate) mod state;
mod store;
mod survey;
pub(crate) mod system;
mod upgrade;
mod wall_clock;
mod watchdog;

use std::{fmt::Debug, path::PathBuf, sync::Arc, time::Duration};

use quorate_runtime_tokio::NodeConfig;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::{
    env::{BoxedFuture, Health},
    error::{Error, Result},
    members::{Record, control::StandbyRule},
    settings::Trust,
};
use address::Address;

pub use manual::{FirstStart, Manual};
pub(crate) use protocol::JOIN_TIMEOUT;
pub(crate) use reading::{CLOCK_TOLERANCE, Estimate};
pub(crate) use running::{AnyMember, REMINDER};
pub(crate) use start::{RaftBuilder, Start};
pub use survey::Survey;
pub use wall_clock::WallClock;

/// The advice for a node that waits for a quorum.
const LOST_QUORUM: &str = "If a majority of the members is lost for good, see `quorate cluster recover --help`, or \
    `quorate::backup::Recovery` in your own program";

/// Repeats `attempt` for as long as it fails because its node [has lost its state](crate::Stopped::is_lost_state). An
/// attempt starts a [`Member`](crate::cluster::Member), and must shut it down before it returns an error.
///
/// # Errors
/// Any other error of `attempt`.
pub async fn restarting<T, F: Future<Output = Result<T>>>(mut attempt: impl FnMut() -> F) -> Result<T> {
    loop {
        match attempt().await {
            Err(Error::Stopped(stopped)) if stopped.is_lost_state() => {}
            result => return result,
        }
    }
}

/// A node's backup directory and archive.
pub(crate) trait Backups: Debug + Send + Sync {
    /// Returns the place that holds a cluster's data, if one does. An error says why that is unknown.
    fn find(&self) -> BoxedFuture<'_, Result<Option<String>, String>>;
}

/// A node's validated settings.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) advertise: Option<Address>,
    /// Sorted, without duplicates.
    pub(crate) peers: Vec<Address>,
    pub(crate) name: Option<String>,
    pub(crate) client_urls: Vec<String>,
    pub(crate) join_only: bool,
    pub(crate) max_learners: usize,
    pub(crate) standby_rule: StandbyRule,
    pub(crate) config: NodeConfig,
    /// The [`Record::protocol`] and the [`Record::app_version`] of this node's release.
    pub(crate) protocol: u32,
    pub(crate) app_version: u32,
    /// The backup that the node's data must come from.
    pub(crate) restore: Option<PathBuf>,
    /// Where a cluster that has run with these settings has left backups.
    pub(crate) backups: Option<Arc<dyn Backups>>,
    /// The files that the credentials come from, if any.
    pub(crate) trust: Option<Trust>,
    pub(crate) health: Health,
}

impl Settings {
    /// Returns the record that this node publishes as member `id`.
    fn record(&self, id: u64) -> Record {
        Record {
            id,
            name: self.name.clone().unwrap_or_else(|| format!("node-{id}")),
            peer_urls: self.advertise.iter().map(|address| address.url().to_owned()).collect(),
            client_urls: self.client_urls.clone(),
            protocol: self.protocol,
            app_version: self.app_version,
        }
    }

    /// Returns the advertised `host:port`, or nothing if there is none.
    fn address(&self) -> String {
        self.advertise.as_ref().map(ToString::to_string).unwrap_or_default()
    }

    fn peer_list(&self) -> Vec<String> {
        self.peers.iter().map(ToString::to_string).collect()
    }

    /// Returns the listed peers other than this node.
    fn others(&self) -> impl Iterator<Item = &Address> {
        self.peers.iter().filter(|peer| Some(*peer) != self.advertise.as_ref())
    }
}

/// Paces the retries of a starting node, and reports why it waits.
#[derive(Debug)]
struct Waiting {
    health: Health,
    began: Instant,
    pause: Duration,
    /// Limits the log messages before [`Self::PATIENCE`] has passed.
    early: Reminder,
    /// Limits the warnings after that.
    late: Reminder,
}

impl Waiting {
    /// The pause between two attempts starts at this value, and grows up to [`Self::MAX_PAUSE`].
    const MIN_PAUSE: Duration = Duration::from_millis(50);
    const MAX_PAUSE: Duration = Duration::from_millis(500);

    /// Waiting is normal while the other nodes start. After this long it is logged as a warning.
    const PATIENCE: Duration = Duration::from_secs(5);

    fn begin(settings: &Settings) -> Self {
        Self {
            health: settings.health.clone(),
            began: Instant::now(),
            pause: Self::MIN_PAUSE,
            early: Reminder::every(Self::PATIENCE),
            late: Reminder::every(Duration::from_secs(30)),
        }
    }

    /// Reports why the node waits, and sleeps until its next attempt.
    async fn because(&mut self, why: &str) {
        self.health.waiting(why);

        let is_early = self.began.elapsed() < Self::PATIENCE;
        let reminder = if is_early { &mut self.early } else { &mut self.late };
        if reminder.is_due(why) {
            if is_early {
                info!("this node is waiting: {why}");
            } else {
                warn!("this node is waiting: {why}");
            }
        }

        sleep(self.pause).await;
        self.pause = (self.pause * 3 / 2).min(Self::MAX_PAUSE);
    }
}

/// Limits the logging of a lasting condition: a message is due when its text changes, and again after each interval.
#[derive(Debug)]
struct Reminder {
    interval: Duration,
    /// The last message that was due, and when.
    last: Option<(String, Instant)>,
}

impl Reminder {
    const fn every(interval: Duration) -> Self {
        Self { interval, last: None }
    }

    /// Returns whether `text` should be logged now. If so, it counts as logged.
    fn is_due(&mut self, text: &str) -> bool {
        let is_due =
            self.last.as_ref().is_none_or(|(last, at)| last != text || at.elapsed() >= self.interval);
        if is_due {
            self.last = Some((text.to_owned(), Instant::now()));
        }
        is_due
    }
}

#[cfg(test)]
impl Settings {
    fn for_test(own: &str, peers: &str) -> Self {
        Self {
            advertise: Address::parse(own).ok(),
            peers: Address::parse_list(&[peers.to_owned()]).unwrap(),
            name: None,
            client_urls: Vec::new(),
            join_only: false,
            max_learners: 1,
            standby_rule: StandbyRule {
                voters: usize::MAX,
                forget_after: None,
                election_timeout: NodeConfig::default().election_timeout,
            },
            config: NodeConfig::default(),
            protocol: 2,
            app_version: 0,
            restore: None,
            backups: None,
            trust: None,
            health: Health::new(),
        }
    }
}
