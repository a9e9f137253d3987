//! [`Builder`]: a node's settings, and the calls that start it.

use std::{
    future::ready,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use quorate_core::StateMachine;
use quorate_runtime_tokio::{self as runtime, NodeConfig, SnapshotLimits};
use quorate_transport_quic::Credentials;

use crate::{
    cluster::{self, Member, Settings, address::Address, system},
    env::{Clock, Environment, Health, MachineContext, Network},
    error::{Error, Result},
    format::envelope,
    members::Registry,
    node::{
        Node, Options,
        backup::Schedule,
        divergence::Policy,
        submit::{Limits, entry_overhead},
    },
    replica::{AppHooks, MAX_APP_VERSION, PROTOCOL, Release, Replica},
    state::{
        Machine, Monitor, Plain, Replicate, Service,
        events::Publisher,
        sinks::{Observer, Sinks},
    },
};

/// The highest [`Builder::max_command_bytes`]. With its overhead, such a command fits into the largest log entry.
const MAX_COMMAND_BYTES: usize = 31 << 20;

/// The highest [`Builder::event_buffer`].
const MAX_EVENT_BUFFER: usize = 1 << 24;

/// A longer [`Builder::propose_timeout`] is cut to this, so that no deadline overflows.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Log entries between two comparisons of the replicas' state hashes.
const COMPARE_EVERY: u64 = 10_000;

/// How much faster than its rate a state on disk may be sent, while proposals stay fast.
const SNAPSHOT_SPEEDUP: u32 = 16;

/// A state machine for a [`Replica`], with the hooks of a typed one.
pub(crate) type Parts<S> = (<S as Replicate>::Machine, Option<AppHooks<<S as Replicate>::Machine>>);

/// Where a node keeps its state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Residence {
    /// With the hash of the initial state.
    Memory(Option<u64>),
    Disk,
}

/// Starts one durable node without peers, which keeps its data in `dir`. To grow it later, start it with
/// [`builder()`] instead.
///
/// # Errors
/// As [`Builder::start`].
pub async fn open<A: Service>(dir: impl Into<PathBuf>, app: A) -> Result<Node<A>> {
    builder(dir).start(app).await
}

/// Returns a builder for a node that keeps its data in `dir`, which is created if necessary.
pub fn builder(dir: impl Into<PathBuf>) -> Builder {
    Builder {
        dir: dir.into(),
        advertise: None,
        listen: None,
        peers: Vec::new(),
        credentials: None,
        name: None,
        client_urls: Vec::new(),
        join_only: false,
        max_learners: 1,
        priority: 0,
        propose_timeout: Duration::from_secs(30),
        max_command_bytes: None,
        stop_on_divergence: true,
        verify_snapshots: true,
        config: NodeConfig { state_hash_every: Some(COMPARE_EVERY), ..NodeConfig::default() },
        event_buffer: 8192,
        table_cache_bytes: 8 << 20,
        has_engine: false,
        backups: None,
        restore: None,
        health: Health::new(),
        environment: None,
        rig: None,
    }
}

/// Configures and starts a node. The same settings serve for its first start, every restart, and a start after
/// its data was lost. Invalid settings are reported by the call that starts it.
#[derive(Clone, Debug)]
#[must_use = "a builder starts nothing before `start` is called"]
pub struct Builder {
    dir: PathBuf,
    advertise: Option<String>,
    listen: Option<SocketAddr>,
    peers: Vec<String>,
    credentials: Option<Result<Credentials, String>>,
    name: Option<String>,
    client_urls: Vec<String>,
    join_only: bool,
    max_learners: usize,
    priority: u8,
    propose_timeout: Duration,
    max_command_bytes: Option<usize>,
    stop_on_divergence: bool,
    verify_snapshots: bool,
    config: NodeConfig,
    event_buffer: usize,
    pub(crate) table_cache_bytes: usize,
    has_engine: bool,
    backups: Option<Schedule>,
    restore: Option<PathBuf>,
    health: Health,
    environment: Option<Environment>,
    /// Replaces the network and the clock, in a test cluster.
    pub(crate) rig: Option<(Arc<dyn Network>, Arc<dyn Clock>)>,
}

impl Builder {
    /// Sets the UDP address at which peers reach this node, as `host:port`. It may change between starts.
    /// Without it, the node opens no port and can have no peers.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Sets the address to bind. The default is the advertised port on all interfaces, or only on loopback if
    /// that is what the node advertises.
    pub const fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = Some(address);
        self
    }

    /// Sets the advertised addresses of the cluster's nodes. An item may also be a comma-separated list.
    ///
    /// Empty nodes form a cluster once all of them are running with the same list, which includes themselves. An
    /// empty node that finds a member at any of the addresses joins its cluster instead. List every member:
    /// a node that has lost its data can only ask those that it lists.
    pub fn peers(mut self, addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.peers = addresses.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the secret from which the nodes derive their certificates for mutual TLS: 64 hexadecimal digits, from
    /// `quorate secret`, `openssl rand -hex 32` or [`Secret::generate`](crate::Secret::generate). Anyone who has
    /// it can read and change the cluster's data.
    ///
    /// With several comma-separated secrets, the node uses the first and trusts all. To rotate without downtime,
    /// give every node `old,new`, then `new,old`, then `new`, by restarts or with [`Node::set_secret`].
    pub fn secret(mut self, secrets: impl AsRef<str>) -> Self {
        self.credentials = Some(system::credentials(secrets.as_ref()));
        self
    }

    /// Uses certificates from your own authority instead of a secret.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(Ok(credentials));
        self
    }

    /// Sets the name in the member list. The default is `node-` and the node's id.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the URLs at which the application serves its own clients, for the member list.
    pub fn client_urls(mut self, urls: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.client_urls = urls.into_iter().map(Into::into).collect();
        self
    }

    /// Keeps an empty node from forming a new cluster. It waits until it can join one.
    pub const fn join_only(mut self, join_only: bool) -> Self {
        self.join_only = join_only;
        self
    }

    /// Limits the number of [learners](Node::add_learner) while this node leads. Default 1.
    pub const fn max_learners(mut self, count: usize) -> Self {
        self.max_learners = count;
        self
    }

    /// Makes this node take over from a leader with a lower priority, once it has been up to date for ten election
    /// timeouts. The wait doubles after each attempt. Default 0, which never takes over.
    pub const fn priority(mut self, priority: u8) -> Self {
        self.priority = priority;
        self
    }

    /// Sets the election timeout. The cluster replaces a leader that has gone silent in one to two of them, and one
    /// whose process has ended at once. Default 1 s.
    pub const fn election_timeout(mut self, timeout: Duration) -> Self {
        self.config.election_timeout = timeout;
        self
    }

    /// Sets how long each call of [`Node::propose`] may take. Default 30 s.
    pub const fn propose_timeout(mut self, timeout: Duration) -> Self {
        self.propose_timeout = timeout;
        self
    }

    /// Limits the encoded size of a command, whether this node leads or forwards it. Use the same limit on all
    /// nodes. It can be up to 31 MiB. The default is what the log takes, a few bytes less than 16 MiB.
    pub const fn max_command_bytes(mut self, bytes: usize) -> Self {
        self.max_command_bytes = Some(bytes);
        self
    }

    /// Sets whether the node stops if its state differs from a majority's ([`Stopped::Diverged`]), or from what it
    /// recorded before a restart ([`Stopped::StateChanged`]). With `false`, it logs an error and **serves the
    /// different state**. Default `true`.
    ///
    /// [`Stopped::Diverged`]: crate::Stopped::Diverged
    /// [`Stopped::StateChanged`]: crate::Stopped::StateChanged
    pub const fn stop_on_divergence(mut self, stop: bool) -> Self {
        self.stop_on_divergence = stop;
        self
    }

    /// Sets whether each snapshot of a [`Service`] is decoded and compared with the state before it replaces the log.
    /// That briefly takes memory for the encoded state and for another copy. With `false`, snapshots hold no hash, and
    /// a wrong serde attribute **can lose data**. Default `true`.
    pub const fn verify_snapshots(mut self, verify: bool) -> Self {
        self.verify_snapshots = verify;
        self
    }

    /// Sets by how many events a [subscriber](Node::subscribe) may fall behind before it gets a gap. All subscribers
    /// share one buffer. The number is rounded up to a power of two, and can be up to 16,777,216. Default 8,192.
    pub const fn event_buffer(mut self, events: usize) -> Self {
        self.event_buffer = events;
        self
    }

    /// Sets how much memory caches the pages of [tables](crate::tables), besides the operating system's cache. Default
    /// 8 MiB.
    pub const fn table_cache_bytes(mut self, bytes: usize) -> Self {
        self.table_cache_bytes = bytes;
        self
    }

    /// Writes a [backup](Node::backup) to `dir` every `interval`, from 1 s to 366 days, and keeps this node's newest
    /// `keep`. The schedule continues across restarts. `dir` may be an SMB, NFS or FUSE mount, and is probed at every
    /// start. A node's first start fails if `dir` cannot be created; later ones only report that.
    ///
    /// The files are named `quorate-CLUSTER-NODE-TIME.backup`. The oldest is deleted only after a new one has been
    /// verified, and no other file ever is, so nodes can share the directory. A failure is logged, shown in the
    /// [status](crate::Status::problem), and retried within a minute.
    pub fn backups(mut self, dir: impl Into<PathBuf>, interval: Duration, keep: usize) -> Self {
        self.backups = Some(Schedule { dir: dir.into(), interval, keep });
        self
    }

    /// Starts from the [backup](Node::backup) in `file`, as a new cluster with a new id. First stop the old cluster's
    /// nodes and empty their directories. Set this on one node, and the others join it; or on all, with the same file.
    ///
    /// | The node has | It does |
    /// | --- | --- |
    /// | no data, and all listed peers are empty | agrees with them on one node that restores the backup, as the only voter |
    /// | no data, and a peer's cluster was restored from this backup | joins that cluster |
    /// | data of a cluster that was restored from this backup | restarts |
    /// | other data, or a peer with other data or another backup | fails with [`Error::Backup`], and replaces nothing |
    /// | no data, and a peer that does not answer | waits, and logs why |
    ///
    /// Remove the setting once the cluster runs, because every start reads the file.
    pub fn restore(mut self, file: impl Into<PathBuf>) -> Self {
        self.restore = Some(file.into());
        self
    }

    /// Returns a handle that reports the node's readiness and status, also while [`start`](Builder::start) waits.
    #[must_use]
    pub fn health(&self) -> Health {
        self.health.clone()
    }

    /// **Advanced.** Changes the runtime's settings, such as the snapshot policy. The defaults are the runtime's,
    /// except that `state_hash_every` is 10,000. With `None`, replicas never compare their states, and hash them only
    /// for snapshots and at shutdown.
    pub fn config(mut self, change: impl FnOnce(&mut NodeConfig)) -> Self {
        change(&mut self.config);
        self
    }

    /// Replaces the network and the disk, for the simulator.
    #[doc(hidden)]
    pub fn environment(mut self, environment: Environment) -> Self {
        self.environment = Some(environment);
        self
    }

    /// Starts the node. `app` is the state at [version](crate::App#upgrades) 1, before the first command. A new
    /// cluster stores its first leader's value and uses that from then on; a node with another one logs a warning.
    ///
    /// Returns once the node has caught up with a quorum, votes unless it was added as a learner, and has compared its
    /// state with any peers that report theirs. Until then it waits, and logs the reason through `tracing`, so start
    /// the nodes of one process concurrently. Cancelling the call is safe; the port and the directory are released a
    /// moment later.
    ///
    /// # Errors
    /// If a setting is invalid, the directory or the port cannot be used, the node was removed, its data is
    /// damaged and it has no peers, or its snapshot is damaged and no peer provides one within 30 s. Also if its
    /// release is older than the cluster's version, or computes another state.
    pub async fn start<A: Service>(self, app: A) -> Result<Node<A>> {
        self.start_observed(app, None).await
    }

    /// Like [`Builder::start`], for the simulator.
    #[doc(hidden)]
    pub async fn start_observed<A: Service>(
        self,
        app: A,
        observer: Option<Arc<dyn Observer<A>>>,
    ) -> Result<Node<A>> {
        let mut machine = Machine::new(app);
        machine.snapshots.verify = self.verify_snapshots;
        machine.snapshots.store_hash = true;
        machine.snapshots.enforce_hash = self.stop_on_divergence;
        let residence = Residence::Memory(machine.state_hash());
        let new = move |_, monitor: &Arc<Monitor>, events: &Publisher<A::Event>| {
            let sinks =
                Sinks { events: events.clone(), monitor: monitor.clone(), observer: observer.clone() };
            ready(Ok((machine.clone().connected_to(sinks), Some(AppHooks::new()))))
        };
        self.start_tracked(Ok(residence), new).await
    }

    /// **Advanced.** Like [`Builder::start`], for a hand-written state machine. `new` returns an empty one, and is
    /// called again if the node has to replace its data. The machine must keep its state in memory; for one on disk,
    /// see [`Builder::start_engine`].
    ///
    /// It has no versions and no recorded initial state. To roll out another `state_hash`, turn off
    /// [`stop_on_divergence`](Builder::stop_on_divergence) until all nodes have it.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start_machine<M: StateMachine>(self, mut new: impl FnMut() -> M) -> Result<Node<Plain<M>>> {
        let residence =
            Replica::new(new(), None, Arc::default()).map(|it| Residence::Memory(it.machine().state_hash()));
        self.start_tracked(residence, move |_, _, _| ready(Ok((new(), None)))).await
    }

    /// **Advanced.** Starts a state machine that holds the [member list](crate::members) itself, without sessions.
    /// `tune` adjusts the runtime's builder.
    ///
    /// Returns as soon as the node has a store and runs, without waiting for a quorum. It supports neither
    /// [`backups`](Builder::backups) nor [`health`](Builder::health).
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start_member<M: Registry>(
        self,
        mut new: impl FnMut() -> M,
        tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M>,
    ) -> Result<Member<M>> {
        if self.backups.is_some() {
            return Err(Error::Config("`start_member` does not support scheduled backups".into()));
        }
        self.launch(M::VERSION, |_| ready(Ok(new())), tune).await
    }

    /// Like [`Builder::start_member`], with an identity that the operator has assigned. The addresses and credentials
    /// of this builder are not used.
    #[doc(hidden)]
    pub async fn start_manual_member<M: Registry>(
        self,
        manual: cluster::Manual,
        machine: M,
        tune: impl FnOnce(runtime::Builder<M>) -> runtime::Builder<M>,
    ) -> Result<Member<M>> {
        let settings = self.settings(M::VERSION).map_err(Error::Config)?;
        let tune = |builder: runtime::Builder<M>| tune(builder.leader_preference(self.priority));
        cluster::manual::start(manual, self.dir, settings, machine, tune).await
    }

    pub(crate) async fn start_tracked<S: Replicate, F: Future<Output = Result<Parts<S>>>>(
        mut self,
        residence: Result<Residence>,
        new: impl FnMut(MachineContext, &Arc<Monitor>, &Publisher<S::Event>) -> F,
    ) -> Result<Node<S>> {
        const {
            assert!(
                S::RELEASE >= 1 && S::RELEASE <= MAX_APP_VERSION,
                "`VERSION` must be from 1 to 16,777,216"
            );
        }
        self.health = self.health.for_start();
        self.health().track(self.start_node(residence, new)).await
    }

    async fn start_node<S: Replicate, F: Future<Output = Result<Parts<S>>>>(
        mut self,
        residence: Result<Residence>,
        new: impl FnMut(MachineContext, &Arc<Monitor>, &Publisher<S::Event>) -> F,
    ) -> Result<Node<S>> {
        let residence = residence?;
        let limits = self.limits(S::TAKES_ENVELOPES).map_err(Error::Config)?;
        let event_buffer = self.event_buffer;
        if !(1..=MAX_EVENT_BUFFER).contains(&event_buffer) {
            return Err(Error::Config(format!(
                "event_buffer is {event_buffer}, but must be from 1 to 16,777,216"
            )));
        }
        if let Some(backups) = &self.backups {
            backups.validate()?;
            backups.check_first_start(&self.dir).await?;
        }
        let version = Release { protocol: PROTOCOL, app: S::RELEASE }.pack();
        let initial_hash = match residence {
            Residence::Memory(hash) => hash,
            Residence::Disk => None,
        };
        if residence == Residence::Memory(None) {
            self.config.state_hash_every = None;
        }
        self.has_engine = residence == Residence::Disk;
        let rates = &mut self.config.snapshot_limits;
        let is_accelerated = self.has_engine && *rates == SnapshotLimits::default();
        if is_accelerated {
            // A peer waits for every snapshot, and the database cannot reuse its space meanwhile.
            rates.take_rate = None;
        }
        let stops = self.stop_on_divergence;
        let compares = self.config.state_hash_every.is_some();
        let policy = Policy { tick: self.config.election_timeout, compares, stops };
        let options =
            Options { policy, limits, initial_hash, backups: self.backups.clone(), health: self.health() };
        let new = Mutex::new(new);
        cluster::restarting(|| async {
            let monitor = Arc::<Monitor>::default();
            // Only a service with a context has events.
            let events = Publisher::new(if S::TAKES_ENVELOPES { event_buffer } else { 1 });
            let new = |context: MachineContext| {
                let (recorded_hash, monitor) = (context.recorded_hash, monitor.clone());
                let parts = new.lock().unwrap_or_else(PoisonError::into_inner)(context, &monitor, &events);
                async move {
                    let (machine, app) = parts.await?;
                    Ok(Replica::new(machine, app, monitor)?.expecting(recorded_hash, stops))
                }
            };
            let tune = |builder: runtime::Builder<_>| {
                let builder = builder.max_snapshot_speedup(if is_accelerated { SNAPSHOT_SPEEDUP } else { 1 });
                let monitor = monitor.clone();
                // The commands of a hand-written state machine may look like envelopes.
                match S::TAKES_BATCHES {
                    true => builder.stamp_proposals(move |proposal| monitor.stopwatch.stamp(proposal)),
                    false => builder,
                }
            };
            let member =
                self.clone().launch(version, new, tune).await.map_err(|error| match monitor.fault() {
                    Some(fault) if !matches!(error, Error::Backup(_)) => fault.clone().into(),
                    _ => error,
                })?;
            Ok(Node::start(member, monitor, events.downgrade(), &options).await?)
        })
        .await
    }

    /// Returns the limits of commands, and makes room for the largest in the log.
    fn limits(&mut self, has_envelope: bool) -> Result<Limits, String> {
        if self.propose_timeout.is_zero() {
            return Err("propose_timeout must not be zero".into());
        }
        let log_bytes = &mut self.config.limits.max_uncommitted_bytes;
        if let Some(bytes) = self.max_command_bytes {
            if !(1..=MAX_COMMAND_BYTES).contains(&bytes) {
                return Err(format!("max_command_bytes is {bytes}, but must be from 1 to 31 MiB"));
            }
            // A fenced command always has an envelope.
            *log_bytes = (bytes + entry_overhead() + envelope::BYTES).max(*log_bytes);
        }
        let entry_bytes =
            log_bytes.saturating_sub(entry_overhead() + if has_envelope { envelope::BYTES } else { 0 });
        let command_bytes = self.max_command_bytes.unwrap_or(entry_bytes);
        Ok(Limits { timeout: self.propose_timeout.min(YEAR), command_bytes, entry_bytes })
    }

    async fn launch<M: Registry, F: Future<Output = Result<M>>>(
        self,
        version: u32,
        new: impl FnMut(MachineContext) -> F,
        mut tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M>,
    ) -> Result<Member<M>> {
        let settings = self.settings(version).map_err(Error::Config)?;
        let environment = match (self.environment, self.rig) {
            (Some(environment), _) => environment,
            (None, Some((network, clock))) => Environment {
                network: Some(network),
                clock,
                ..system::environment(self.dir, self.has_engine, None, None, None).await?
            },
            (None, None) => {
                let credentials = self.credentials.transpose().map_err(Error::Config)?;
                let (advertise, credentials) = (settings.advertise.as_ref(), credentials.as_ref());
                system::environment(self.dir, self.has_engine, advertise, self.listen, credentials).await?
            }
        };
        let tune = |builder: runtime::Builder<M>| tune(builder.leader_preference(self.priority));
        // Unoptimized callers would copy this large future several times on their stacks.
        Box::pin(cluster::start(settings, environment, new, tune)).await
    }

    fn settings(&self, version: u32) -> Result<Settings, String> {
        self.config.validate().map_err(|error| error.to_string())?;
        let advertise = self.advertise.as_deref().map(Address::parse).transpose();
        let advertise = advertise.map_err(|why| format!("advertised address: {why}"))?;
        let peers = Address::parse_list(&self.peers).map_err(|why| format!("peers: {why}"))?;
        if advertise.is_none() && (!peers.is_empty() || self.listen.is_some()) {
            return Err("a node with peers needs an advertised address, at which they reach it".into());
        }
        if self.join_only && peers.iter().all(|peer| Some(peer) == advertise.as_ref()) {
            return Err("a node that may only join a cluster needs the address of at least one member".into());
        }
        if self.join_only && self.restore.is_some() {
            return Err(
                "a node that may only join a cluster cannot restore a backup; remove one of the settings"
                    .into(),
            );
        }
        Ok(Settings {
            advertise,
            peers,
            name: self.name.clone(),
            client_urls: self.client_urls.clone(),
            join_only: self.join_only,
            max_learners: self.max_learners,
            config: self.config.clone(),
            version,
            restore: self.restore.clone(),
            health: self.health(),
        })
    }
}
