//! [`start`]: the one way in which a node of the server starts, for `serve`, `etcd`, `dev`, `embedded` and the simulator.

use std::future::Future;

use quorate::{
    Builder,
    cluster::{self, restarting},
};
use quorate_coord_machine::{Command, Machine};
use quorate_runtime_tokio::{self as runtime, Resend};

use crate::{
    Cluster, Member, Options, ServeError,
    upkeep::{AutoCompaction, Upkeep},
};

/// Makes a node send a forwarded write again after a reconnect or an election.
const RESEND: Resend = Resend::WithTicket(Command::TICKET_PREFIX);

/// What a node needs besides the library's settings.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// See [`Cluster::quota_bytes`].
    pub quota_bytes: u64,
    /// `None` keeps all history.
    pub auto_compaction: Option<AutoCompaction>,
    /// Whether a node that has served before also waits until it has caught up with a quorum.
    pub waits_for_quorum: bool,
}

/// A running node. Dropping it stops the node.
#[derive(Debug)]
pub struct Server {
    /// Its part in the cluster.
    pub member: cluster::Member<Machine>,
    quota_bytes: u64,
    _upkeep: Upkeep,
}

/// Starts a node, and returns once it may serve clients. `tune` adjusts the runtime's builder.
///
/// # Errors
/// As [`Builder::start`].
pub async fn start(
    builder: Builder,
    config: Config,
    tune: impl Fn(runtime::Builder<Machine>) -> runtime::Builder<Machine> + Sync,
) -> quorate::Result<Server> {
    let Config { quota_bytes, auto_compaction, waits_for_quorum } = config;

    let attempt = || async {
        let member = builder.clone().start_member(Machine::new, |raft| tune(raft.resend(RESEND))).await?;
        let upkeep = Upkeep::for_member(&member, quota_bytes, auto_compaction);

        let ready = if waits_for_quorum { member.until_ready().await } else { member.until_joined().await };
        if let Err(stopped) = ready {
            member.shutdown().await;
            return Err(stopped.into());
        }
        Ok(Server { member, quota_bytes, _upkeep: upkeep })
    };
    restarting(attempt).await
}

impl Server {
    /// Like [`serve`](crate::serve), with this node's health and confirmed clock. Clients see `members` until the
    /// replicated list exists.
    ///
    /// # Errors
    /// As [`serve`](crate::serve).
    pub fn serve<F: Future<Output = ()> + Send>(
        &self,
        members: Vec<Member>,
        options: Options,
        shutdown: F,
    ) -> impl Future<Output = Result<(), ServeError>> + use<F> {
        let member = &self.member;
        let cluster = Cluster { id: member.cluster_id(), members, quota_bytes: self.quota_bytes };
        let options = Options { health: Some(member.health()), survey: Some(member.survey()), ..options };
        crate::serve(member.raft().clone(), cluster, options, shutdown)
    }
}
