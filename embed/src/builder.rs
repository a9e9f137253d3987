//! [`Builder`]: a node's settings, and the calls that start it.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use quorate_core::StateMachine;
use quorate_runtime_tokio::{self as runtime, NodeConfig};

use crate::{
    App, Credentials, Error, Machine, Node, Plain, Replica, Replicate, Result,
    cluster::{self, Member, Settings, address::Address, environment::Environment, system},
    members::Registry,
};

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

    /// Changes the runtime's settings, such as the snapshot policy. The defaults are the runtime's, except that
    /// replicas compare their state hashes every 10,000 entries.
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

    /// Starts the node. `app` is the state before the first command, and must be the same on all nodes and at
    /// every start.
    ///
    /// Returns once the node is in contact with a quorum and has caught up. Until then it waits, and logs the
    /// reason through `tracing`, so start the nodes of one process concurrently. Cancelling the call is safe; the
    /// port and the directory are released a moment later.
    ///
    /// # Errors
    /// If a setting is invalid, the directory or the port cannot be used, the node was removed, its data is
    /// damaged and it has no peers, or its snapshot is damaged and no peer provides one within 30 s.
    pub async fn start<A: App>(self, app: A) -> Result<Node<A>> {
        self.start_node(move || Machine::new(app.clone())).await
    }

    /// Like [`Builder::start`], for a hand-written state machine. `new` returns an empty one, and is called again
    /// if the node has to replace its data. The machine must keep its state in memory, because
    /// [sessions](quorate_core::sessions) require that.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn start_machine<M: StateMachine>(self, new: impl FnMut() -> M) -> Result<Node<Plain<M>>> {
        self.start_node(new).await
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
        self.launch(|| Ok(new()), tune).await
    }

    async fn start_node<S: Replicate>(mut self, mut new: impl FnMut() -> S::Machine) -> Result<Node<S>> {
        let mut new = move || Replica::new(new()).map_err(|error| Error::Config(error.to_string()));
        if new()?.state_hash().is_none() {
            self.config.state_hash_every = None;
        }
        loop {
            let member = self.clone().launch(&mut new, |builder| builder).await?;
            let Err(stopped) = member.until_ready().await else { return Ok(Node::new(member)) };
            member.shutdown().await;
            if !stopped.is_lost_state() {
                return Err(stopped.into());
            }
        }
    }

    async fn launch<M: Registry>(
        self,
        new: impl FnMut() -> Result<M>,
        tune: impl FnMut(runtime::Builder<M>) -> runtime::Builder<M>,
    ) -> Result<Member<M>> {
        let settings = self.settings().map_err(Error::Config)?;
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

    fn settings(&self) -> Result<Settings, String> {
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
        })
    }
}
