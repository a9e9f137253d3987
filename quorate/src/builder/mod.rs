//! [`Builder`]: a node's settings, and the calls that start it.
//!
//! | Module | Job |
//! | --- | --- |
//! | `start` | One call for each kind of state. Only this module knows the application's types |
//! | `plan` | Checks the settings, derives those of the layers below, and opens the port and the directory |
//! | `variables` | Reads the settings from the environment |
//! | `skips` | Reads the steps that the operator skips |
//! | `hooks` | What the simulator and a test cluster replace |

mod hooks;
mod plan;
mod skips;
mod start;
mod variables;

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use quorate_runtime_tokio::NodeConfig;
use quorate_transport_quic::Credentials;

#[cfg(doc)]
use crate::{app::Service, error::Error, node::Node};
use crate::{
    archive::Archive,
    cluster::backup::Schedule,
    env::{Health, state_dir::Contents},
    formation::Manual,
    once::KeyLimits,
    settings::{Trust, from_secrets},
};

#[cfg_attr(
    not(feature = "virtual-time"),
    expect(unreachable_pub, reason = "only the simulator uses it")
)]
pub use hooks::Hooks;
pub use start::open;

/// Log entries between two comparisons of the replicas' state hashes.
const COMPARE_EVERY: u64 = 10_000;

/// Returns a builder for a node that keeps its data in `dir`, which is created if necessary.
pub fn builder(dir: impl Into<PathBuf>) -> Builder {
    Builder {
        dir: dir.into(),
        advertise: None,
        listen: None,
        peers: Vec::new(),
        credentials: None,
        trust: None,
        name: None,
        client_urls: Vec::new(),
        join_only: false,
        max_learners: 1,
        voters: None,
        forget_after: None,
        priority: 0,
        propose_timeout: Duration::from_secs(30),
        max_command_bytes: None,
        keys: KeyLimits::DEFAULT,
        switch_manually: false,
        config: NodeConfig { state_hash_every: Some(COMPARE_EVERY), ..NodeConfig::default() },
        event_buffer: 8192,
        table_cache_bytes: 8 << 20,
        state: Contents::Nothing,
        backups: None,
        archive: None,
        restore: None,
        resume: None,
        manual: None,
        health: Health::new(),
        hooks: Hooks::default(),
    }
}

/// Configures and starts a node. The same settings serve for its first start, every restart, and a start after
/// its data was lost. Invalid settings are reported by the call that starts it.
///
/// This is the first node of three. The others differ only in the address that they advertise.
///
/// ```no_run
#[doc = include_str!("../doctest_prelude.txt")]
/// let node = quorate::builder("/var/lib/counter")
///     .advertise("a:7000")
///     .peers(["a:7000", "b:7000", "c:7000"])
///     .secret(std::env::var("SECRET")?)
///     .start(Counter::default())
///     .await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a builder starts nothing before `start` is called"]
pub struct Builder {
    dir: PathBuf,
    advertise: Option<String>,
    listen: Option<SocketAddr>,
    peers: Vec<String>,
    credentials: Option<Result<Credentials, String>>,
    /// The files that the credentials come from, if any.
    trust: Option<Trust>,
    name: Option<String>,
    client_urls: Vec<String>,
    join_only: bool,
    max_learners: usize,
    voters: Option<usize>,
    forget_after: Option<Duration>,
    priority: u8,
    propose_timeout: Duration,
    max_command_bytes: Option<usize>,
    keys: KeyLimits,
    switch_manually: bool,
    config: NodeConfig,
    event_buffer: usize,
    table_cache_bytes: usize,
    /// Set by the method that starts the node.
    state: Contents,
    backups: Option<Schedule>,
    archive: Option<Archive>,
    restore: Option<PathBuf>,
    resume: Option<String>,
    manual: Option<Manual>,
    health: Health,
    hooks: Hooks,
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
        self.credentials = Some(from_secrets(secrets.as_ref()));
        self.trust = None;
        self
    }

    /// Uses certificates from your own authority instead of a secret.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.credentials = Some(Ok(credentials));
        self.trust = None;
        self
    }

    /// Gives the node of [`Builder::start_member`] an identity that the operator has assigned, in place of this builder's
    /// addresses and credentials.
    #[doc(hidden)]
    pub fn manual(mut self, manual: Manual) -> Self {
        self.manual = Some(manual);
        self
    }

    /// Makes the node report to a handle that outlives this builder.
    #[doc(hidden)]
    pub fn reporting_to(mut self, health: Health) -> Self {
        self.health = health;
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
    ///
    /// ```no_run
    #[doc = include_str!("../doctest_prelude.txt")]
    /// // A replacement for a dead machine lists the running members.
    /// let node = quorate::builder("/var/lib/counter")
    ///     .advertise("d:7000")
    ///     .peers(["a:7000", "b:7000"])
    ///     .secret(std::env::var("SECRET")?)
    ///     .join_only(true)
    ///     .start(Counter::default())
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub const fn join_only(mut self, join_only: bool) -> Self {
        self.join_only = join_only;
        self
    }

    /// Sets how many members should vote, at least three. Nodes that join beyond that become *standbys*: they serve every
    /// call, and replace a voter that has been silent for five election timeouts. By default, every node votes.
    ///
    /// The leader's setting counts, so give all nodes the same. It demotes no voter that keeps up, so all founders vote. To
    /// have fewer voters, [remove](Node::remove_member) one and let it join again with an empty directory.
    pub const fn voters(mut self, count: usize) -> Self {
        self.voters = Some(count);
        self
    }

    /// Removes a [standby](Builder::voters) that one leader has not heard from for this long, and for at least 30 election
    /// timeouts. That is final: the node can return only with an empty directory. By default, standbys are kept.
    ///
    /// Its silence as a voter counts too, but a voter is never removed. The leader's setting counts.
    pub const fn forget_after(mut self, silence: Duration) -> Self {
        self.forget_after = Some(silence);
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

    /// Sets the election timeout. The cluster replaces a leader within two of them, and at once if its process has
    /// ended or it answers no pings. From 5 ms to 1 h, default 1 s.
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

    /// Sets for how long the cluster remembers the keys of this node's [`propose_once`](Node::propose_once), from 1 s to
    /// 366 days, and at how many keys it refuses new ones. The defaults of one hour and 1,000,000 allow 277 new keys a
    /// second. The [status](crate::ProblemKind::Space) warns before they run out.
    ///
    /// Time in which the whole cluster is down does not count. A key takes 100 to 300 bytes of memory, and its reply
    /// if that has more than 16 bytes. [Tables](crate::tables) keep the keys on disk instead, and an
    /// [`Engine`](crate::engine::Engine) writes them all with each checkpoint.
    pub const fn remember_keys(mut self, lifetime: Duration, count: u32) -> Self {
        self.keys = KeyLimits { lifetime, count };
        self
    }

    /// Sets whether the switch to a new [version](crate::App#upgrades) waits for [`Node::switch_version`], so that a
    /// release can run on all nodes and still be rolled back. One member that sets it holds back the whole cluster. A
    /// new cluster switches at once. Default `false`.
    pub const fn switch_manually(mut self, manually: bool) -> Self {
        self.switch_manually = manually;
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
    ///
    /// Once the node has used a directory, it takes an empty one for a volume that is not mounted, and writes nothing there
    /// until [`Node::reset_backups`].
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let backup_dir = dir.join("backups");
    /// # let dir = dir.join("node");
    /// let hour = std::time::Duration::from_secs(3600);
    /// let node = quorate::builder(dir).backups(backup_dir, hour, 24).start(Counter::default()).await?;
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn backups(mut self, dir: impl Into<PathBuf>, interval: Duration, keep: usize) -> Self {
        self.backups = Some(Schedule { dir: dir.into(), interval, keep });
        self
    }

    /// Keeps a [continuous backup](crate::archive) in `archive`, from which any moment can be
    /// [restored](crate::history). Give all nodes the same one: whichever leads writes it.
    ///
    /// The node starts and serves even if the archive cannot be reached, and its [status](crate::ProblemKind::Backup) then
    /// says so. It holds its last 32 MiB of entries in memory.
    pub fn archive(mut self, archive: Archive) -> Self {
        self.archive = Some(archive);
        self
    }

    /// Starts from the [backup](Node::backup) in `file`, as a new cluster with a new id. First stop the old cluster's
    /// nodes and move their directories away; one of them may hold the backup. Set this on one node, and the others
    /// join it; or on all, with the same file.
    ///
    /// | The node has | It does |
    /// | --- | --- |
    /// | no data, and all listed peers are empty | agrees with them on one node that restores the backup, as the only voter |
    /// | no data, and a peer's cluster was restored from this backup | joins that cluster |
    /// | data of a cluster that was restored from this backup | restarts |
    /// | other data, or a peer with other data or another backup | fails with [`Error::Backup`], and replaces nothing |
    /// | no data, and a peer that does not answer | waits, and logs why |
    ///
    /// The new cluster runs no deliveries and no leader tasks until it is [resumed](Node::resume). Its indexes and outbox
    /// ids continue above those of the old one. Remove the setting once it runs, because every start reads the file.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// # let file = dir.join("monday.backup");
    /// # let empty_dir = dir.join("new");
    /// # let old = quorate::open(dir.join("old"), Counter::default()).await?;
    /// old.propose(5).await?;
    /// old.backup(&file).await?;
    /// old.shutdown().await;
    ///
    /// let node = quorate::builder(empty_dir).restore(file).start(Counter::default()).await?;
    /// assert_eq!(node.read(|counter| counter.0).await?, 5);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn restore(mut self, file: impl Into<PathBuf>) -> Self {
        self.restore = Some(file.into());
        self
    }

    /// [Resumes](Node::resume) the cluster if it has this id, which the status of a paused one shows. It is for a node
    /// that `quorate cluster` cannot reach. A later restore has another id, so the setting can stay.
    pub fn resume(mut self, cluster: impl Into<String>) -> Self {
        self.resume = Some(cluster.into());
        self
    }

    /// Returns a handle that reports the node's readiness and status, also while [`start`](Builder::start) waits.
    ///
    /// ```
    #[doc = include_str!("../doctest_prelude.txt")]
    /// let builder = quorate::builder(dir);
    /// let health = builder.health();
    /// assert!(!health.is_ready().await);
    ///
    /// let node = builder.start(Counter::default()).await?;
    /// assert!(health.is_ready().await);
    /// # node.shutdown().await;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn health(&self) -> Health {
        self.health.clone()
    }

    /// **Advanced.** Changes the runtime's settings, such as the snapshot policy. The defaults are the runtime's,
    /// except that `state_hash_every` is 10,000, and is skipped for a slow hash. It only feeds the runtime's
    /// metrics: the [comparisons](crate::App#determinism) do not depend on it.
    pub fn config(mut self, change: impl FnOnce(&mut NodeConfig)) -> Self {
        change(&mut self.config);
        self
    }

    /// Changes what the simulator replaces and watches. Not a stable interface.
    #[doc(hidden)]
    pub fn hooks(mut self, change: impl FnOnce(&mut Hooks)) -> Self {
        change(&mut self.hooks);
        self
    }
}
