//! A server, started as `quorate serve` starts it.

use std::{num::NonZeroU64, sync::Arc, time::Duration};

use quorate::{
    Builder, Error, NodeId, ProblemKind, Stopped,
    members::{Record, Registry as _},
};
use quorate_coord::machine::Machine;
use quorate_coord_server::{Config, Limits, Listener, upkeep::AutoCompaction};
use quorate_core::{Frozen, Snapshot};
use quorate_runtime_tokio::{Leadership, NodeStatus};
use tokio::{
    io::DuplexStream,
    sync::{mpsc, watch},
};

use crate::{
    Options, Profile, Without,
    real::{
        env::{Flag, Process, Run},
        nodes::{
            buffers::Buffers,
            node::{AnyNode, Call, Handle, Listed},
        },
    },
    rng::{Purpose, Rng},
};

/// What a seed varies in the servers and the clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    pub(super) has_auth: bool,
    pub(super) token_lifetime: Duration,
    watch_progress: Duration,
    compaction: Option<AutoCompaction>,
    /// The quota of keys, and that of messages.
    quota: u64,
    pub(super) fills_disks: bool,
    limits: Limits,
    compare_every: NonZeroU64,
    /// The probability that a connection stalls or breaks before it carries more data.
    pub(super) trouble: f64,
    /// The largest value.
    pub(super) value_bytes: u64,
    /// A client's mean pause between two rounds, in µs.
    pub(super) think: u64,
    pub(super) buffers: Buffers,
}

impl Settings {
    pub(super) fn draw(options: &Options) -> Self {
        let rng = &mut Rng::new(options.seed, Purpose::Driver);
        let is_troubled = !matches!(options.profile, Profile::Calm | Profile::Disk)
            && !options.without.contains(&Without::Flaps);
        let mut limits = Limits::default();
        limits.watches = rng.pick(&[6, 10_000, 10_000, 10_000]);
        let retention = Duration::from_secs(rng.pick(&[1, 5]));
        Self {
            has_auth: rng.chance(0.35),
            token_lifetime: Duration::from_secs(rng.pick(&[5, 300, 300])),
            watch_progress: Duration::from_millis(rng.pick(&[100, 1000, 600_000])),
            compaction: rng.chance(0.4).then_some(AutoCompaction::Periodic(retention)),
            quota: if rng.chance(0.1) { 40 << 10 } else { 1 << 30 },
            limits,
            compare_every: NonZeroU64::MIN.saturating_add(rng.pick(&[4, 49])),
            trouble: if is_troubled { rng.pick(&[0.0, 0.005, 0.03]) } else { 0.0 },
            value_bytes: rng.pick(&[20, 20, 2_000]),
            think: rng.pick(&[300_000, 1_000_000]),
            buffers: Buffers::draw(options, 0.3).without_throttling(),
            fills_disks: is_troubled && !options.without.contains(&Without::DiskFailures) && rng.chance(0.15),
        }
    }

    /// Returns settings whose clients suit a server with the default settings.
    pub(super) fn of_real_servers() -> Self {
        let token_lifetime = quorate_coord_server::TOKEN_LIFETIME;
        Self {
            has_auth: false,
            token_lifetime,
            quota: 1 << 30,
            fills_disks: false,
            think: 300_000,
            compaction: Some(AutoCompaction::Periodic(Duration::from_secs(3600))),
            ..Self::draw(&Options::new(0))
        }
    }

    pub(super) const fn compacts_by_itself(&self) -> bool {
        self.compaction.is_some()
    }

    /// Returns whether clients may be refused for lack of room.
    pub(super) const fn is_cramped(&self) -> bool {
        self.quota < 1 << 30 || self.fills_disks
    }
}

pub(super) struct Server {
    pub(super) node: quorate_coord_server::Server,
    /// Takes the server's ends of new connections.
    pub(super) listener: mpsc::Sender<DuplexStream>,
    stopping: Arc<Flag>,
    served: Arc<Flag>,
}

pub(super) async fn start(
    builder: Builder,
    settings: Settings,
    run: Arc<Run>,
    process: Arc<Process>,
) -> Result<AnyNode, Error> {
    let config =
        Config { quota_bytes: settings.quota, auto_compaction: settings.compaction, waits_for_quorum: false };
    let node =
        quorate_coord_server::start(builder, config, |raft| raft.compare_state_every(settings.compare_every))
            .await?;
    let (listener, connections) = mpsc::channel(64);
    let mut options = quorate_coord_server::Options::new(vec![Listener::InProcess(connections)]);
    options.limits = settings.limits;
    options.token_lifetime = settings.token_lifetime;
    options.watch_progress = settings.watch_progress;
    options.message_quota = settings.quota;
    let (stopping, served) = (Arc::new(Flag::default()), Arc::new(Flag::default()));
    let (stops, has_served) = (stopping.clone(), served.clone());
    let stop = async move { process.ended.unless(stops.wait()).await.unwrap_or_default() };
    let serving = node.serve(Vec::new(), options, stop);
    run.spawn(async move {
        serving.await.expect("the limits are valid");
        has_served.set();
    });
    Ok(AnyNode::new(Server { node, listener, stopping, served }))
}

impl Handle for Server {
    fn id(&self) -> NodeId {
        self.node.member.raft().id()
    }

    fn leader(&self) -> Option<NodeId> {
        self.node.member.raft().leadership().borrow().leader
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.node.member.raft().leadership()
    }

    fn version(&self) -> u32 {
        Machine::PROTOCOL
    }

    fn status(&self) -> Call<'_, Option<NodeStatus>> {
        Box::pin(async { self.node.member.raft().status().await.ok() })
    }

    fn freeze(&self) -> Call<'_, Option<(Snapshot, Box<dyn Frozen>)>> {
        Box::pin(async { self.node.member.raft().freeze().await.ok() })
    }

    fn members(&self) -> Call<'_, Result<Vec<Listed>, Error>> {
        Box::pin(async {
            let raft = self.node.member.raft();
            let records = raft.read(|machine| machine.member_list().members.clone()).await?;
            let membership = raft.status().await.map_err(Stopped::Runtime)?.raft.membership;
            let listed = |Record { id, peer_urls, .. }| Listed {
                id: NodeId(id),
                address: peer_urls.first().and_then(|url| url.rsplit('/').next()).map(str::to_owned),
                is_voter: membership.is_voter(NodeId(id)),
            };
            Ok(records.into_iter().map(listed).collect())
        })
    }

    fn remove_member(&self, _: NodeId) -> Call<'_, Result<(), Error>> {
        unreachable!("no host moves, so every member replaces itself")
    }

    fn problems(&self) -> Call<'_, Vec<ProblemKind>> {
        Box::pin(async {
            self.node.member.health().problems().await.iter().map(|problem| problem.kind).collect()
        })
    }

    fn stopped(&self) -> Call<'_, Stopped> {
        Box::pin(self.node.member.stopped())
    }

    fn shutdown(&self) -> Call<'_, ()> {
        Box::pin(async {
            self.stopping.set();
            self.served.wait().await;
            self.node.member.shutdown().await;
        })
    }
}
