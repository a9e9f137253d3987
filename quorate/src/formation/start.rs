//! Starts a member: opens its store, or obtains an identity and creates one.

use std::{collections::BTreeSet, sync::Arc};

use quorate_core::{NodeId, Store as _};
use quorate_runtime_tokio::{self as runtime, AnyMachine, BoxFuture, StartError};
use quorate_storage_redb::{Identity, RedbStore};
use tracing::warn;

use super::{
    AnyMember, Settings,
    address::Address,
    enter::enter,
    local_node::{LocalNode, Phase},
    moved, other_cluster, restore,
    store::{self, Found, Loss},
    upgrade, watchdog,
};
use crate::{
    env::{BoxedFuture, Environment, MachineContext, backup_file::Verified},
    error::{Error, Result},
    members::{
        PeerControl, addresses,
        control::{Client, RegistryType},
    },
};

/// The runtime's builder, for a state machine of any type.
pub(crate) type RaftBuilder = runtime::Builder<AnyMachine>;

/// A start in progress.
///
/// Only [`Start::run`] is generic: it calls the application's closures, which need not be `Send`. The steps between
/// those calls are boxed, so that they are compiled in no other crate.
pub(crate) struct Start {
    local: Arc<LocalNode>,
    registry: RegistryType,
    /// The backup that the data must come from. It is taken once the directory has been opened.
    backup: Option<Verified>,
    /// The node has already lost a store during this start.
    has_replaced_itself: bool,
}

/// What a start needs a new state machine for.
enum Purpose {
    /// To check that it can load the backup.
    Restore(Verified),
    /// To run on the store.
    Run(Box<RaftBuilder>, Option<Arc<dyn PeerControl>>),
}

impl Start {
    /// Reads the node file, and begins to answer peers.
    pub(crate) async fn begin(
        settings: Settings,
        environment: Environment,
        registry: RegistryType,
    ) -> Result<Self> {
        let local = LocalNode::load(settings, environment).await?;
        Ok(Self { local, registry, backup: None, has_replaced_itself: false })
    }

    /// Completes the start. `new` returns a state machine of the registry's type, and `tune` adjusts Raft's settings.
    pub(crate) async fn run<F: Future<Output = Result<AnyMachine>>>(
        mut self,
        mut new: impl FnMut(MachineContext) -> F,
        mut tune: impl FnMut(RaftBuilder) -> RaftBuilder,
    ) -> Result<AnyMember> {
        let steps = async {
            self.verify_backup().await?;
            self.until_peers_have_stopped().await;
            loop {
                let (purpose, context) = self.prepare().await?;
                let machine = new(context).await?;

                match purpose {
                    Purpose::Restore(backup) => self.restore(backup, machine).await?,
                    Purpose::Run(builder, transport) => {
                        if let Some(member) = self.start_raft(tune(*builder), transport, machine).await? {
                            return Ok(member);
                        }
                    }
                }
            }
        };

        match steps.await {
            Ok(member) => Ok(member),
            Err(error) => Err(self.fail(error).await),
        }
    }

    fn verify_backup(&mut self) -> BoxedFuture<'_, Result<()>> {
        Box::pin(async {
            if let Some(path) = self.local.settings.restore.clone() {
                let is_simulated = self.local.environment.disk.is_simulated();
                self.backup = Some(Verified::open(path, is_simulated).await?);
            }
            Ok(())
        })
    }

    fn until_peers_have_stopped(&self) -> BoxedFuture<'_, ()> {
        Box::pin(upgrade::until_peers_have_stopped(&self.local))
    }

    /// Continues the start until it needs a state machine. A node without a store first forms or joins a cluster.
    fn prepare(&mut self) -> BoxedFuture<'_, Result<(Purpose, MachineContext)>> {
        Box::pin(async {
            loop {
                let found = store::open(&self.local).await?;
                if let Found::Store(store) = &found
                    && let Some((_, origin)) = store.origin()
                {
                    self.local.commit(|state| state.origin = origin).await?;
                }

                let is_empty = matches!(found, Found::Nothing);
                if let Some(backup) = self.backup_to_restore(is_empty).await? {
                    return Ok((Purpose::Restore(backup), machine_context(&self.local, None)));
                }

                let local = &self.local;
                local.reset();
                if let Some(superseded) = local.state().superseded {
                    return Err(superseded.reason().into());
                }
                moved::refuse_known_copy(&local.settings, &local.state())?;

                match found {
                    Found::Nothing => enter(local).await?,
                    Found::Lost(loss) => self.replace_itself(loss).await?,
                    Found::Store(store) => {
                        local.set_phase(Phase::Member(None));
                        moved::until_vacated(local).await?;

                        let context = machine_context(local, Some(&store));
                        let (builder, transport) = raft_builder(local, *store);
                        return Ok((Purpose::Run(Box::new(builder), transport), context));
                    }
                }
            }
        })
    }

    /// Returns the backup if the directory is empty. Otherwise checks that its data comes from the backup.
    async fn backup_to_restore(&mut self, is_empty: bool) -> Result<Option<Verified>> {
        let local = &self.local;
        let disk = &local.environment.disk;

        match self.backup.take() {
            Some(backup) if is_empty => Ok(Some(backup)),
            Some(backup) => {
                restore::check_origin(local, &backup)?;
                Ok(None)
            }
            // If this start went on, the nodes would form an empty cluster in place of the restored one.
            None if is_empty && disk.has_unfinished_restore() => Err(Error::Start(format!(
                "{}: a restore into this directory was interrupted. Repeat it, or empty the directory to start \
                 without the backup",
                disk.describe()
            ))),
            None => Ok(None),
        }
    }

    fn restore(&self, backup: Verified, machine: AnyMachine) -> BoxedFuture<'_, Result<()>> {
        Box::pin(async move { restore::restore_or_join(&self.local, &backup, machine).await })
    }

    /// Returns `None` if the node has given up its store, and the start must go on with a new one.
    fn start_raft(
        &mut self,
        builder: RaftBuilder,
        transport: Option<Arc<dyn PeerControl>>,
        machine: AnyMachine,
    ) -> BoxedFuture<'_, Result<Option<AnyMember>>> {
        Box::pin(async move {
            let node = match builder.start(machine).await {
                Ok(node) => node,
                Err(error) => {
                    let Some(loss) = Loss::at_start(&error) else { return Err(self.explain(error).await) };

                    // Joining again may take any time, and this transport belongs to the former id.
                    drop(transport);
                    self.replace_itself(loss).await?;
                    return Ok(None);
                }
            };

            let local = &self.local;
            let client = Client { node, cluster: local.state().cluster, registry: self.registry };
            match other_cluster::settle(local, &client).await {
                Ok(None) => Ok(Some(AnyMember::new(local, client, transport))),
                // Another cluster has admitted this node.
                Ok(Some(planned)) => {
                    client.node.shutdown().await;
                    local.commit(|state| *state = planned).await?;
                    Ok(None)
                }
                Err(error) => {
                    client.node.shutdown().await;
                    Err(error)
                }
            }
        })
    }

    /// Returns why Raft has not started, although the store is not lost.
    async fn explain(&self, error: StartError) -> Error {
        let local = &self.local;
        let dir = local.environment.disk.describe();
        if let StartError::NoTransport { members } = error {
            return Error::Config(format!(
                "{dir} belongs to a cluster of {members} nodes: set this node's advertised address and the \
                 cluster's secret"
            ));
        }

        // A start may need a snapshot from a peer, and peers provide none to a node that they have removed or replaced.
        // So after an error of the store, ask them whether that is the cause.
        let is_store_error = matches!(error, StartError::Store(_));
        let targets = if is_store_error { local.contacts() } else { BTreeSet::new() };
        let mut answers = local.probe(targets).await;
        match watchdog::stop_if_removed(local, &mut answers).await {
            Some(stopped) => stopped.into(),
            None => Error::Start(format!("{dir}: {error}")),
        }
    }

    /// Joins the cluster again under a new id, if the node has peers.
    async fn replace_itself(&mut self, Loss { cause, message }: Loss) -> Result<()> {
        let local = &self.local;
        let dir = local.environment.disk.describe();

        // A node replaces itself only once per start. Otherwise a disk that loses each new store would make it do so
        // forever.
        let has_peers = local.environment.network.is_some() && !local.contacts().is_empty();
        if !has_peers {
            return Err(Error::Start(format!(
                "{dir}: {cause}. Keep this directory. If the node has peers, list them, and it rejoins. Otherwise \
                 restore a backup, or save what is intact with `quorate cluster recover --force-single {dir}`"
            )));
        }
        if self.has_replaced_itself {
            return Err(Error::Start(format!("{dir}: {message}")));
        }

        warn!(dir, "{cause}. This node keeps its files, and will rejoin under a new id");
        local.set_phase(Phase::Busy(0));

        // A damaged store without a node file has no known cluster, but the node is not empty either.
        local.commit(|state| state.lost |= state.is_empty()).await?;
        self.has_replaced_itself = true;

        enter(local).await
    }

    /// Releases the port and the directory, and adds advice to `error`.
    fn fail(self, error: Error) -> BoxFuture<Error> {
        Box::pin(async move {
            self.local.close().await;
            match error {
                Error::Start(why) => Error::Start(self.local.explain(&why)),
                error => error,
            }
        })
    }
}

/// Returns the context of a state machine that will run on `store`. Without a store, it only tries a backup.
fn machine_context(local: &LocalNode, store: Option<&RedbStore>) -> MachineContext {
    let mut identities = Vec::new();
    if let Some(store) = store {
        identities.push(store.identity());
        for &cluster in store.former_clusters() {
            identities.push(Identity { cluster, ..store.identity() });
        }
    }

    MachineContext {
        disk: local.environment.disk.clone(),
        identities,
        recorded_hash: store.and(local.state().recorded_hash),
    }
}

/// Returns the runtime's builder and the transport for the identity in the node file.
fn raft_builder(local: &LocalNode, store: RedbStore) -> (RaftBuilder, Option<Arc<dyn PeerControl>>) {
    let state = local.state();
    let id = NodeId(state.id);

    let mut builder = runtime::Node::builder(id);
    #[cfg(feature = "virtual-time")]
    if let Some(host) = local.environment.clock.host(id) {
        builder = builder.virtual_host(host);
    }
    builder = builder.with_config(local.settings.config.clone()).store(store);

    let Some(network) = &local.environment.network else { return (builder, None) };
    let transport = network.transport(state.cluster, id);

    // Starting may already need a peer, to repair a snapshot.
    for member in state.others() {
        let is_allowed =
            |url: &&String| Address::parse(url).is_ok_and(|at| local.may_contact(member.id, &at));
        if let Some(address) = addresses(member.peer_urls.iter().filter(is_allowed)) {
            transport.set_peer(NodeId(member.id), address);
        }
    }
    (builder.transport(transport.clone()), Some(transport))
}
