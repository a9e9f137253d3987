//! A cluster inside a test, without ports.
//!
//! ```
//! # #[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # impl quorate::App for Counter {
//! #     type Command = u64;
//! #     type Reply = u64;
//! #     fn apply(&mut self, amount: u64) -> u64 { self.0 += amount; self.0 }
//! # }
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> quorate::Result<()> {
//! let mut cluster = quorate::testing::Cluster::start(Counter::default).await?;
//! cluster.node(0).propose(5).await?;
//!
//! let old = cluster.leader().await;
//! cluster.partition([old]);
//! let new = cluster.leader().await;
//! assert_eq!(cluster.node(new).propose(1).await?, 6);
//!
//! cluster.heal();
//! cluster.restart([old]).await?;
//! assert_eq!(cluster.node(old).read(|counter| counter.0).await?, 6);
//! # Ok(())
//! # }
//! ```
//!
//! The nodes run on the test's runtime and follow its clock. With `#[tokio::test(start_paused = true)]` (tokio's
//! feature `test-util`), elections and timers take no real time. For random faults from a seed, use `quorate-sim`.

mod network;

use std::{
    collections::BTreeSet,
    fmt,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use quorate_core::{NodeId, RoleKind};
use quorate_runtime_tokio::{BoxFuture, Host, HostBuilder};
use tempfile::TempDir;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    app::Service,
    apply::Replicate,
    builder::Builder,
    env::Clock,
    error::{Error, Result},
    node::Node,
};
use network::{Switch, address};

/// How long a call waits for a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

type Start<S> = Box<dyn Fn(Builder, usize) -> BoxFuture<Result<Node<S>>> + Send + Sync>;

/// Nodes that store their data in a temporary directory and talk through memory. Each has a fixed *position*, from 0.
/// Methods panic if given another one. Dropping the cluster deletes its data.
pub struct Cluster<S: Replicate> {
    /// `None` for a node that was stopped.
    nodes: Vec<Option<Node<S>>>,
    start: Start<S>,
    switch: Switch,
    clocks: Vec<Arc<TestClock>>,
    root: TempDir,
}

impl<S: Service> Cluster<S> {
    /// Starts three nodes with the default settings. `new` returns the initial state.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start(new: impl Fn() -> S + Send + Sync + 'static) -> Result<Self> {
        Self::start_with(3, move |builder, _| builder.start(new())).await
    }
}

impl<S: Replicate> Cluster<S> {
    /// Starts `nodes` nodes. At every start of one, `start` gets its position and a builder that has the directory and
    /// the addresses, as in `|builder, _| builder.event_buffer(16).start(Hall::default())`.
    ///
    /// # Errors
    /// As [`Cluster::restart`].
    pub async fn start_with<F>(
        nodes: usize,
        start: impl Fn(Builder, usize) -> F + Send + Sync + 'static,
    ) -> Result<Self>
    where
        F: Future<Output = Result<Node<S>>> + Send + 'static,
    {
        let root = tempfile::tempdir()
            .map_err(|error| Error::Start(format!("cannot create a temporary directory: {error}")))?;
        let now = ClockSetting::new(SystemTime::now());

        let mut cluster = Self {
            nodes: vec![None; nodes],
            start: Box::new(move |builder, position| Box::pin(start(builder, position))),
            switch: Switch::default(),
            clocks: (0..nodes).map(|_| Arc::new(TestClock(Mutex::new(now)))).collect(),
            root,
        };
        cluster.restart(0..nodes).await?;
        Ok(cluster)
    }

    /// Returns the node at `position`.
    ///
    /// # Panics
    /// If it was [stopped](Cluster::stop).
    #[must_use]
    #[track_caller]
    pub fn node(&self, position: usize) -> &Node<S> {
        match &self.nodes[position] {
            Some(node) => node,
            None => panic!("the node at position {position} is stopped; call `restart` first"),
        }
    }

    /// Returns the data directory of the node at `position`. Delete it while the node is stopped to test a lost disk.
    #[must_use]
    pub fn dir(&self, position: usize) -> PathBuf {
        self.root.path().join(position.to_string())
    }

    /// Waits for a leader that has a quorum, and returns its position.
    ///
    /// # Panics
    /// If there is none within a minute.
    pub async fn leader(&self) -> usize {
        let search = async {
            loop {
                for (position, node) in self.nodes.iter().enumerate() {
                    let Some(node) = node else { continue };

                    // The node may lose its leadership during the wait, so check again afterwards.
                    let leads = || node.raft().leadership().borrow().role == RoleKind::Leader;
                    if leads() && node.is_ready().await && leads() {
                        return position;
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };

        timeout(QUORUM_TIMEOUT, search)
            .await
            .expect("no leader within a minute: is a majority running and connected?")
    }

    /// Shuts the node at `position` down, and keeps its data. To stop it without notifying its peers, as in a crash,
    /// [partition](Cluster::partition) it first.
    pub async fn stop(&mut self, position: usize) {
        if let Some(node) = self.nodes[position].take() {
            node.shutdown().await;
        }
    }

    /// Stops the nodes at `positions` if they run, starts them concurrently, and waits until they serve.
    ///
    /// # Errors
    /// As [`Builder::start`], or [`Error::Unavailable`] if they find no quorum within a minute.
    pub async fn restart(&mut self, positions: impl IntoIterator<Item = usize>) -> Result<()> {
        let positions: Vec<usize> = positions.into_iter().collect();
        for &position in &positions {
            self.stop(position).await;
        }

        let mut starts = JoinSet::new();
        for position in positions {
            let builder = self.builder(position);
            let health = builder.health();
            let mut start = (self.start)(builder, position);
            starts.spawn(async move {
                let Ok(started) = timeout(QUORUM_TIMEOUT, &mut start).await else {
                    let why = health.status().await.problem.unwrap_or_default();

                    // A cancelled start releases its directory once its tasks have ended.
                    drop(start);
                    sleep(POLL_INTERVAL).await;
                    return Err(Error::Unavailable(format!(
                        "the node at position {position} did not start: {why}"
                    )));
                };
                Ok((position, started?))
            });
        }

        while let Some(started) = starts.join_next().await {
            let (position, node) =
                started.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))?;
            self.nodes[position] = Some(node);
        }
        Ok(())
    }

    /// Cuts the nodes at `positions` off from the others, in place of any earlier partition.
    #[track_caller]
    pub fn partition(&self, positions: impl IntoIterator<Item = usize>) {
        let positions: BTreeSet<usize> = positions.into_iter().collect();
        let count = self.nodes.len();
        assert!(
            positions.iter().all(|position| *position < count),
            "{positions:?} are not all below {count}"
        );

        self.switch.separate(positions);
    }

    /// Ends the partition.
    pub fn heal(&self) {
        self.partition([]);
    }

    /// Sets the wall clock of the node at `position`. It runs on from `time`, also while the node is stopped. The
    /// node notices at once, and its peers within about a minute.
    pub fn set_clock(&self, position: usize, time: SystemTime) {
        *self.clocks[position].0.lock().unwrap_or_else(PoisonError::into_inner) = ClockSetting::new(time);
    }

    fn builder(&self, position: usize) -> Builder {
        let peers = (0..self.nodes.len()).map(address);
        let builder = crate::builder::builder(self.dir(position)).advertise(address(position)).peers(peers);
        let port = self.switch.port(position);
        let clock: Arc<dyn Clock> = self.clocks[position].clone();
        builder.hooks(|hooks| (hooks.network, hooks.clock) = (Some(port), Some(clock)))
    }
}

impl<S: Replicate> fmt::Debug for Cluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

/// Follows the runtime's clock, which a test may pause.
#[derive(Debug)]
struct TestClock(Mutex<ClockSetting>);

/// The time to which a clock was last set, and when.
#[derive(Clone, Copy, Debug)]
struct ClockSetting {
    time: SystemTime,
    set_at: Instant,
}

impl ClockSetting {
    fn new(time: SystemTime) -> Self {
        Self { time, set_at: Instant::now() }
    }
}

impl Clock for TestClock {
    fn wall(&self) -> Duration {
        let ClockSetting { time, set_at } = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (time + set_at.elapsed()).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
    }

    fn host(&self, id: NodeId) -> Option<HostBuilder> {
        Some(Host::builder(id).in_virtual_time(|_| Duration::ZERO))
    }
}
