//! [`Builder`]: a node's settings, and the calls that start it.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use quorate_core::StateMachine;
use quorate_runtime_tokio::{self as runtime, NodeConfig};

use crate::{
    App, Credentials, Error, Machine, Node, Plain, Replica, Replicate, Result,
    cluster::{self, Checkpoint, Member, Settings, address::Address, environment::Environment, system},
    guard::Policy,
    members::Registry,
    replica::{AppHooks, MAX_APP_VERSION, Monitor},
    submit::{Limits, entry_overhead},
};

/// The highest [`Builder::max_command_bytes`]. With its overhead, such a command fits into the largest log entry.
const MAX_COMMAND_BYTES: usize = 31 << 20;

/// A longer [`Builder::propose_timeout`] is cut to this, so that no deadline overflows.
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// Log entries between two comparisons of the replicas' state hashes.
const COMPARE_EVERY: u64 = 10_000;

/// Starts one durable node without peers, which keeps its data in `dir`. To grow it later, start it with
/// [`builder()`] instead.
///
/// # Errors
/// As [`Builder::start`].
pub async fn open<A: App>(dir: impl Into<PathBuf>, app: A) -> Result<Node<A>> {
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
        propose_timeout: Duration::from_secs(30),
        max_command_bytes: None,
        stop_on_divergence: true,
        verify_snapshots: true,
        config: NodeConfig { state_hash_every: Some(COMPARE_EVERY), ..NodeConfig::default() },
        environment: None,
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
    propose_timeout: Duration,
    max_command_bytes: Option<usize>,
    stop_on_divergence: bool,
    verify_snapshots: bool,
    config: NodeConfig,
    environment: Option<Environment>,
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

    /// Sets the election timeout. The cluster recovers from a failed leader in one to two of them. Default 1 s.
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

    /// Sets whether each snapshot of an [`App`] is decoded and compared with the state before it replaces the log.
    /// That briefly takes memory for the encoded state and for another copy. With `false`, snapshots hold no hash, and
    /// a wrong serde attribute **can lose data**. Default `true`.
    pub const fn verify_snapshots(mut self, verify: bool) -> Self {
        self.verify_snapshots = verify;
        self
    }

    /// Changes the runtime's settings, such as the snapshot policy. The defaults are the runtime's, except that
    /// `state_hash_every` is 10,000. With `None`, replicas never compare their states, and hash them only for
    /// snapshots and at shutdown.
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

    /// Starts the node. `app` is the state at [version](App#upgrades) 1, before the first command. A new cluster
    /// stores its first leader's value and uses that from then on; a node with another one logs a warning.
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
    pub async fn start<A: App>(self, app: A) -> Result<Node<A>> {
        const {
            assert!(
                A::VERSION >= 1 && A::VERSION <= MAX_APP_VERSION,
                "`App::VERSION` must be from 1 to 16,777,216"
            );
        }
        let mut machine = Machine::new(app);
        machine.snapshots.verify = self.verify_snapshots;
        machine.snapshots.store_hash = true;
        machine.snapshots.enforce_hash = self.stop_on_divergence;
        self.start_node(move || (machine.clone(), Some(AppHooks::new()))).await
    }

    /// Like [`Builder::start`], for a hand-written state machine. `new` returns an empty one, and is called again
    /// if the node has to replace its data. The machine must keep its state in memory, because
    /// [sessions](quorate_core::sessions) require that.
    ///
    /// It has no versions and no recorded initial state. To roll out another `state_hash`, turn off
    /// [`stop_on_divergence`](Builder::stop_on_divergence) until all nodes have it.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start_machine<M: StateMachine>(self, mut new: impl FnMut() -> M) -> Result<Node<Plain<M>>> {
        self.start_node(move || (new(), None)).await
    }

    /// Starts a state machine that holds the [member list](crate::members) itself, without sessions. `tune`
    /// adjusts the runtime's builder.
    ///
    /// Returns as soon as the node has a store and runs, without waiting for a quorum.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start_member<M: Registry>(
        self,
        mut new: impl FnMut() -> M,
        tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M>,
    ) -> Result<Member<M>> {
        self.launch(M::VERSION, |_| Ok(new()), tune).await
    }

    async fn start_node<S: Replicate>(
        mut self,
        mut new: impl FnMut() -> (S::Machine, Option<AppHooks<S::Machine>>),
    ) -> Result<Node<S>> {
        let limits = self.limits().map_err(Error::Config)?;
        let stops = self.stop_on_divergence;
        let mut new = move |monitor: &Arc<Monitor>| {
            let (machine, app) = new();
            Replica::new(machine, app, monitor.clone()).map_err(|error| Error::Config(error.to_string()))
        };
        let (version, initial_hash) = new(&Arc::default())
            .map(|replica| (replica.supported_version(), replica.machine().state_hash()))?;
        if initial_hash.is_none() {
            self.config.state_hash_every = None;
        }
        let compares = self.config.state_hash_every.is_some();
        let policy = Policy { tick: self.config.election_timeout, compares, stops };
        loop {
            let monitor = Arc::<Monitor>::default();
            let new = |checkpoint| Ok(new(&monitor)?.expecting(checkpoint, stops));
            let launched = self.clone().launch(version, new, |builder| builder).await;
            let member = launched.map_err(|error| monitor.fault().cloned().map_or(error, Error::Stopped))?;
            match Node::start(member, monitor, policy, limits, initial_hash).await {
                Err(stopped) if stopped.is_lost_state() => {}
                started => return Ok(started?),
            }
        }
    }

    /// Returns the limits of commands, and makes room for the largest in the log.
    fn limits(&mut self) -> Result<Limits, String> {
        if self.propose_timeout.is_zero() {
            return Err("propose_timeout must not be zero".into());
        }
        let log_bytes = &mut self.config.limits.max_uncommitted_bytes;
        if let Some(bytes) = self.max_command_bytes {
            if !(1..=MAX_COMMAND_BYTES).contains(&bytes) {
                return Err(format!("max_command_bytes is {bytes}, but must be from 1 to 31 MiB"));
            }
            *log_bytes = (bytes + entry_overhead()).max(*log_bytes);
        }
        let entry_bytes = log_bytes.saturating_sub(entry_overhead());
        let command_bytes = self.max_command_bytes.unwrap_or(entry_bytes);
        Ok(Limits { timeout: self.propose_timeout.min(YEAR), command_bytes, entry_bytes })
    }

    async fn launch<M: Registry>(
        self,
        version: u32,
        new: impl FnMut(Option<Checkpoint>) -> Result<M>,
        tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M>,
    ) -> Result<Member<M>> {
        let settings = self.settings(version).map_err(Error::Config)?;
        let environment = match self.environment {
            Some(environment) => environment,
            None => {
                let credentials = self.credentials.transpose().map_err(Error::Config)?;
                system::environment(self.dir, settings.advertise.as_ref(), self.listen, credentials.as_ref())
                    .await?
            }
        };
        cluster::start(settings, environment, new, tune).await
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
        Ok(Settings {
            advertise,
            peers,
            name: self.name.clone(),
            client_urls: self.client_urls.clone(),
            join_only: self.join_only,
            max_learners: self.max_learners,
            config: self.config.clone(),
            version,
        })
    }
}
