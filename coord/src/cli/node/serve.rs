//! `quorate serve`: runs one node.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File},
    io,
    net::SocketAddr,
    os::unix::fs::DirBuilderExt as _,
    sync::Arc,
    time::Duration,
};

use quorate_coord::{
    machine::Machine,
    metrics::{self, Endpoint},
    server::{self, Limits, Settings, TOKEN_LIFETIME, expiry::Expiries},
    upkeep::{Book, COMPARE_EVERY, Expelled, Fresh, Network, Upkeep},
};
use quorate_core::{GroupId, Membership, NodeId};
use quorate_runtime_tokio::Node;
use quorate_storage_redb::{self as storage, RedbStore};
use quorate_transport_quic::{self as quic, ClusterId, PeerAddress, QuicTransport};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    net::TcpSocket,
    signal::unix::{SignalKind, signal},
    task::spawn_blocking,
};
use tracing::{info, warn};

use super::{
    certificates::{self, Renewals},
    config::{self, Member, NodeConfig},
    logs::{self, LogFormat},
    node_args::NodeArgs,
    otel::Otel,
    recording::RecordArgs,
    supervise::{self, Event},
    upkeep_args::{self, FirstStart, UpkeepArgs},
};
use crate::cli::{
    Failure, Result,
    admin::{etcd, schedule::BackupArgs},
    failure::Context as _,
    values,
};

/// The TCP listen backlog.
const BACKLOG: u32 = 1024;

/// Size of the store's page cache, in bytes. It is small because only lagging followers cause reads of the
/// log file, and those are sequential.
const STORE_CACHE: usize = 4 << 20;

const EXAMPLES: &str = "\
The --config file is TOML. Paths in it are relative to the file:

  format = 1
  id = 1                            # from 1, never used before in this cluster
  cluster = \"00c0ffee00c0ffee\"      # 16 hexadecimal digits, same on all nodes
  data = \"store\"                    # data directory
  listen-client = \"127.0.0.1:2379\"  # TCP, etcd's v3 API
  listen-peer = \"127.0.0.1:2380\"    # UDP, QUIC with mutual TLS
  metrics = \"127.0.0.1:2381\"        # TCP, HTTP, for Prometheus; default: off
  threads = 2                       # for clients and peers; default: one per core
  quota-backend-bytes = 2147483648  # state size at which writes are refused
  auth-token-ttl = 300              # seconds until an unused token expires
  [auto-compaction]                 # default: keep all revisions
    mode = \"periodic\"               # or \"revision\"
    retention = \"1h\"                # or a number of revisions
  [limits]                          # totals for all clients of this node; defaults shown
    connections = 10000
    requests = 2048                 # concurrent key requests and lease grants
    streams = 50000                 # per kind; also lock and election waiters
    watches = 100000
    leases = 100000                 # in the whole cluster
    snapshots = 2                   # concurrent snapshot downloads
    answer-bytes = 268435456        # large responses in flight
    request-bytes = 1572864
    request-seconds = 30            # time to receive a whole request
    txn-ops = 128
  [tls]                             # for peers; a single node needs none
    ca = \"ca.pem\"
    cert = \"node.pem\"               # for node-1.00c0ffee00c0ffee.quorate.internal
    key = \"node.key\"
  [client-tls]                      # default: serve clients without TLS
    cert = \"server.pem\"             # for the host names that clients use
    key = \"server.key\"
    ca = \"clients.pem\"              # optional: require client certificates of this CA
  [[members]]                       # all initial members, including this node;
                                    # a node added later needs them only for --join
    id = 1
    peer = \"127.0.0.1:2380\"
    client = \"https://127.0.0.1:2379\" # advertised to clients

A peer's HOST may be a name. It is resolved on each connection attempt, so its
address may change. A [tls] certificate identifies one node of one cluster,
regardless of address. The files of [tls] and [client-tls] (as flags: --ca, --cert,
--key, --client-tls-…) are reloaded within seconds of a change, and at once on
SIGHUP. If they can't be used, the node logs why and keeps the previous
certificates.

`quorate dev` writes such a file and certificates for each of its nodes, and
`quorate ca issue` does so for a joining node. After the first start, the
membership is part of the replicated state: see `quorate member`. If a node loses
its store, do not give it a new one under the same id, because it would forget its
votes and the entries it acknowledged. Remove the member and add it again.

By default, clients are served on this machine only and without TLS. They are
authenticated only after `quorate auth enable`. The client port also serves etcd's
HTTP/JSON gateway (/v3/kv/range and so on), /version, /health, /livez and /readyz.
SIGTERM and SIGINT (Ctrl-C) stop the node gracefully; a leader first transfers
leadership.

If metrics are enabled, they are served without authentication at
http://IP:PORT/metrics, and also at /metrics on the client port.

RUST_LOG sets the log filter (default: info). Each write is one trace across all
nodes, from the request through the leader's log to the response. A client can
continue its own trace with the traceparent header (W3C Trace Context). --otlp
exports traces to a collector, if the binary was built with `--features otel`.
RUST_LOG=info,quorate::trace=debug shows which trace a log line belongs to.

--record DIR enables the flight recorder, which is designed to stay on.
`quorate-sim flight DIR` replays a recording step by step and checks the invariants
that it can decide, so attach the recording to bug reports. The recorder keeps the
newest --record-bytes, across restarts. SIGUSR1 copies the recording to DIR/dump-N
(without --record, the signal is only logged), and an abnormal stop leaves a copy
in DIR/group-0/kept-N. A recorder failure never stops the node. The recording
contains client data unless --record-redact is set.

Examples:
  quorate serve --config node-1/node.toml --bootstrap    first start
  quorate serve --config node-1/node.toml                every later start
  quorate serve --config node-4/node.toml --join         first start of an added node
  quorate serve --id 1 --cluster 00c0ffee00c0ffee --data ./one --bootstrap
                                                         a single-node cluster
  quorate serve --id 1 --cluster 00c0ffee00c0ffee --data ./n1 --bootstrap \\
      --listen-peer 10.0.0.1:2380 --peer 2=10.0.0.2:2380 --peer 3=10.0.0.3:2380 \\
      --ca ca.pem --cert n1.pem --key n1.key
  quorate serve --id 1 --cluster 00c0ffee00c0ffee --data ./one \\
      --listen-client 10.0.0.1:2379 --client-tls-cert server.pem \\
      --client-tls-key server.key --client-tls-ca clients.pem";

/// `quorate serve`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// Cluster id (16 hexadecimal digits)
    #[arg(long, value_name = "HEX", required_unless_present = "config", value_parser = config::cluster_id::parse)]
    cluster: Option<u64>,
    /// Seconds until an unused auth token expires; overrides the file [default, and 0: 300]
    #[arg(long, value_name = "SECONDS")]
    auth_token_ttl: Option<u64>,

    #[command(flatten)]
    first_start: FirstStart,
    #[command(flatten)]
    upkeep: UpkeepArgs,
    #[command(flatten)]
    record: RecordArgs,
    #[command(flatten)]
    backups: BackupArgs,
    /// Serve Prometheus metrics at this address [default without IP:PORT: 127.0.0.1:2381]
    #[arg(long, value_name = "IP:PORT", num_args = 0..=1, default_missing_value = config::DEFAULT_METRICS,
          value_parser = values::listen_address)]
    metrics: Option<SocketAddr>,
    /// Export spans to this OpenTelemetry collector (OTLP over gRPC, such as http://127.0.0.1:4317); see
    /// below
    #[arg(long, value_name = "URL")]
    otlp: Option<String>,
    /// Log format
    #[arg(long, value_enum, default_value = "text")]
    log_format: LogFormat,
    /// Stop when stdin closes, and report events on stdout
    #[arg(long, hide = true)]
    supervised: bool,
}

/// Returns the configured thread count, if any, and a future that runs the node until it is stopped.
///
/// # Errors
/// If the configuration is invalid.
pub(crate) fn prepare(args: Args) -> Result<(Option<u16>, impl Future<Output = Result>)> {
    let Args {
        node,
        cluster,
        auth_token_ttl,
        first_start,
        upkeep,
        record,
        backups,
        metrics,
        otlp,
        log_format,
        supervised,
    } = args;
    let mut config = node.config(cluster)?;
    config.metrics = metrics.or(config.metrics);
    config.auth_token_ttl = auth_token_ttl.or(config.auth_token_ttl);
    upkeep.apply(&mut config)?;
    Ok((config.threads, async move {
        let otel = otlp.map(|endpoint| Otel::new(&endpoint, config.id)).transpose()?;
        logs::start(log_format, otel.as_ref())?;
        config.warn_of_invalid_urls();
        let stop = Stop::watch(supervised)?;
        let served = serve(&config, first_start, supervised, &record, &backups, stop).await;
        if let Some(otel) = otel {
            otel.end().await;
        }
        served
    }))
}

/// Creates a node's store, with all configured members as the initial voters.
///
/// # Errors
/// If a store already exists, which is left unchanged, or the directory is not writable.
pub(crate) fn bootstrap(config: &NodeConfig) -> Result {
    make(config, FirstStart { bootstrap: true, join: false })
}

fn make(config: &NodeConfig, first_start: FirstStart) -> Result {
    etcd::refuse_data_dir(&config.data)?;
    let voters = Membership::of_voters(first_start.voters(config)?.into_iter().map(NodeId));
    // Only the owner may read the data.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&config.data);
    made.context(format_args!("can't create {}", config.data.display()))?;
    let mark = config.data.join(NEW);
    let is_free = || matches!(RedbStore::identity_in(&config.data), Ok(None));
    if is_free() {
        // Create the marker before the store, so that it survives a crash in between. Truncating it discards
        // what the node of an earlier store wrote.
        File::create(&mark).context(format_args!("can't write {}", mark.display()))?;
    }
    let store = RedbStore::create(&config.data, identity(config), &[(GroupId::default(), voters)]);
    let made = store.and_then(RedbStore::close);
    if made.is_err() && is_free() {
        let _gone = fs::remove_file(&mark);
    }
    made.map_err(|error| match error {
        storage::Error::AlreadyBootstrapped { .. } => {
            let flag = if first_start.join { "--join" } else { "--bootstrap" };
            Failure::new(format!("{error} (omit {flag} to open it)"))
        }
        error => Failure::new(format!("{}: {error}", config.data.display())),
    })
}

/// Marker file for a store that the cluster does not know of yet.
const NEW: &str = "new";

/// Marker file for a store that must not be used, because the cluster reported that this node id had an
/// earlier store.
const REFUSED: &str = "refused";

/// Opens a node's store.
fn open(config: &NodeConfig) -> Result<RedbStore> {
    etcd::refuse_data_dir(&config.data)?;
    if let Ok(why) = fs::read_to_string(config.data.join(REFUSED)) {
        return Err(Failure::new(format!("{}: {}", config.data.display(), why.trim())));
    }
    let options = storage::Options::default().cache_bytes(STORE_CACHE);
    RedbStore::open_with(options, &config.data, identity(config)).map_err(|error| match error {
        storage::Error::Missing { .. } => {
            Failure::new(format!(
                "{error} (a first start takes --bootstrap for a new cluster, or --join after `quorate member add`)"
            ))
        }
        error => Failure::new(format!("{}: {error}", config.data.display())),
    })
}

/// Returns the identity of the node's store.
pub(crate) fn identity(config: &NodeConfig) -> storage::Identity {
    storage::Identity { cluster: config.cluster.into(), node: NodeId(config.id) }
}

/// Runs the configured node.
async fn serve(
    config: &NodeConfig,
    first_start: FirstStart,
    supervised: bool,
    record: &RecordArgs,
    backups: &BackupArgs,
    stop: Stop,
) -> Result {
    let id = NodeId(config.id);
    // Do everything that can reveal a configuration error first, so that no store is created in that case.
    let refused = |error: io::Error| {
        let address = config.listen_client;
        Failure::new(format!(
            "can't listen for clients on TCP {address}: {error}: is another node using this address?"
        ))
    };
    let socket = bind(config.listen_client).map_err(refused)?;
    let book = upkeep_args::book(config);
    // Install the handler first: opening the store can be slow, and an unhandled SIGUSR1 ends the process.
    let requests = record.requests()?;
    let renewals = Renewals::watch(config)?;
    let transport = transport(config, &book)?.map(Arc::new);
    let tls = config.client_tls.as_ref().map(certificates::load_clients).transpose();
    let tls = tls.map_err(|error| Failure::new(format!("client TLS certificates: {error}")))?;
    // Install the metrics recorder first, so that it sees the node's start.
    let endpoint = config.metrics.map(Endpoint::open).transpose();
    let endpoint = endpoint.map_err(|error| Failure::new(error.to_string()))?;
    let expiries = Expiries::default();
    let renewals = tokio::spawn(renewals.serve(transport.clone(), tls.clone(), &expiries));
    let opened = spawn_blocking({
        let config = config.clone();
        move || {
            if first_start.makes_store() {
                make(&config, first_start)?;
            }
            open(&config)
        }
    });
    // Opening can take seconds, during which the transport must keep answering peers.
    let store = opened.await.context("can't open the store")??;
    let mut builder = Node::builder(id).store(store).snapshots(config.snapshots.policy());
    builder = builder.snapshot_limits(config.snapshots.limits()).compare_state_every(COMPARE_EVERY);
    if let Some(transport) = &transport {
        builder = builder.transport(transport.clone());
    }
    if let Some(recording) = record.recording() {
        builder = builder.record(recording);
    }
    let mut stop = std::pin::pin!(stop.wait());
    // Starting may wait for a peer's snapshot.
    let node = tokio::select! {
        node = builder.start(Machine::new()) => node.map_err(|error| Failure::new(error.to_string()))?,
        why = &mut stop => {
            info!(node = %id, %why, "stopped while starting");
            return Ok(());
        }
    };
    let copies = tokio::spawn(requests.serve(node.clone()));
    let cluster = cluster(config);
    let network = transport.clone().map_or(Network::None, |quic| Network::Quic(quic, Some(book)));
    let mark = config.data.join(NEW);
    let noted = fs::metadata(&mark).ok().map(|mark| mark.len() > 0);
    let fresh = noted.map(|again| Fresh { again, mark: Some(mark) });
    let options = upkeep_args::options(config, cluster.clone(), network, fresh)?;
    let upkeep = Upkeep::start(&node, options);
    let backups = backups.start(&node, config.cluster);

    // Listen only now. A client that connected while the store was opening would wait instead of trying
    // another node.
    let listener = socket.listen(BACKLOG).map_err(refused)?;
    if supervised {
        Event::Ready.report();
        tokio::spawn(report_leaders(node.leadership()));
    }
    let limits = connections(config.limits);
    info!(node = %id, address = %config.listen_client, tls = tls.is_some(), "serving clients");
    if let Some(address) = config.metrics {
        info!(node = %id, %address, "serving metrics");
    }
    let watched = endpoint.as_ref().map(|_| metrics::watch(node.clone(), transport));
    let (quit, quitting) = tokio::sync::oneshot::channel::<()>();
    let options = server::Options { tls, metrics: endpoint.as_ref().map(Endpoint::page), limits };
    let ttl = config.auth_token_ttl.filter(|seconds| *seconds > 0);
    let settings = Settings { token_lifetime: ttl.map_or(TOKEN_LIFETIME, Duration::from_secs), expiries };
    let served = tokio::spawn(server::serve_with_settings(
        node.clone(),
        cluster,
        listener,
        options,
        settings,
        async {
            let _dropped = quitting.await;
        },
    ));
    let stopped = tokio::select! {
        biased;
        why = stop => {
            info!(node = %id, %why, "stopping");
            Ok(())
        }
        stopped = node.stopped() => Err(Failure::new(stopped.to_string())),
        why = upkeep.expelled() => {
            if matches!(why, Expelled::Reborn { .. })
                && let Err(error) = fs::write(config.data.join(REFUSED), format!("{why}\n"))
            {
                warn!(%error, "this store must not be used again, but the marker file can't be written");
            }
            Err(Failure::new(why.to_string()))
        }
    };
    let _gone = quit.send(());
    // In-flight requests get a short grace period before the node aborts them.
    let served = served.await;
    drop((watched, upkeep, backups));
    node.shutdown().await;
    renewals.abort();
    copies.abort();
    info!(node = %id, "stopped");
    stopped?;
    served.context("serving clients")?.context("serving clients")
}

/// Binds the port without accepting connections yet.
fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // As `TcpListener::bind` does, so that connections in TIME_WAIT do not block the port.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Returns the cluster as configured, before the node learns the replicated membership.
fn cluster(config: &NodeConfig) -> server::Cluster {
    let member = |member: &Member| server::Member {
        id: member.id,
        name: format!("node-{}", member.id),
        // An unspecified address is not one that peers can dial.
        peer_urls: if is_dialable(&member.peer) { vec![format!("quic://{}", member.peer)] } else { vec![] },
        client_urls: client_url(config, member).into_iter().collect(),
    };
    let members = config.members.iter().map(member).collect();
    server::Cluster { id: config.cluster, members, quota_bytes: config.quota() }
}

/// Returns the member's configured client URL. For this node, falls back to its listen address if that is
/// specific.
fn client_url(config: &NodeConfig, member: &Member) -> Option<String> {
    let listens = || {
        let address = config.listen_client;
        let scheme = if config.client_tls.is_some() { "https" } else { "http" };
        let known = member.id == config.id && !address.ip().is_unspecified() && address.port() > 0;
        known.then(|| format!("{scheme}://{address}"))
    };
    member.client.clone().or_else(listens)
}

fn is_dialable(peer: &str) -> bool {
    peer.parse().is_ok_and(
        |address| !matches!(address, PeerAddress::Socket(address) if address.ip().is_unspecified()),
    )
}

/// Raises the open-file limit to its maximum, and caps client connections so that the node keeps enough
/// descriptors. Refusing clients is better than failing to open a snapshot or to reach peers.
fn connections(limits: Limits) -> Limits {
    const OWN: u64 = 256;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let Some(files) = (if raised.is_ok() { maximum } else { current }) else { return limits };
    let most = usize::try_from(files.saturating_sub(OWN).max(files / 2)).unwrap_or(usize::MAX).max(1);
    if limits.connections > most {
        warn!(
            files,
            "limiting client connections to {most} instead of {}: raise the limit on open files",
            limits.connections
        );
    }
    Limits { connections: limits.connections.min(most), ..limits }
}

/// Binds the peer transport, if `[tls]` is configured. Peers are dialled at their configured and last known
/// addresses.
fn transport(config: &NodeConfig, book: &Book) -> Result<Option<QuicTransport>> {
    let Some(tls) = &config.tls else { return Ok(None) };
    let identity = certificates::load(tls).map_err(|error| Failure::new(error.to_string()))?;
    let others = config.members.iter().filter(|member| member.id != config.id);
    let mut peers: BTreeMap<u64, Vec<PeerAddress>> = BTreeMap::new();
    for member in others {
        peers.entry(member.id).or_default().push(address_of(member, config.listen_peer)?);
    }
    for (id, address) in book.addresses().filter(|(id, _)| *id != config.id) {
        peers.entry(id).or_default().push(address);
    }
    let options = quic::Options {
        id: NodeId(config.id),
        cluster: ClusterId(config.cluster),
        peers: peers.into_iter().map(|(id, all)| (NodeId(id), PeerAddress::Any(all))).collect(),
        ..quic::Options::new(config.listen_peer, identity)
    };
    QuicTransport::bind(options).map(Some).map_err(|error| Failure::new(error.to_string()))
}

/// Parses a peer's address. A host name is resolved on each dial, so it need not exist yet. An IP address of
/// the wrong family is refused, because it can never be reached.
fn address_of(member: &Member, own: SocketAddr) -> Result<PeerAddress> {
    let address: PeerAddress = member.peer.parse().context(format_args!("node {}", member.id))?;
    let both = own.is_ipv6() && own.ip().is_unspecified();
    match address {
        PeerAddress::Socket(peer) if !both && peer.ip().to_canonical().is_ipv4() != own.is_ipv4() => {
            Err(Failure::new(format!(
                "peer {peer} can't be reached from {own}: one is IPv4, the other IPv6; set listen-peer to [::] to use both"
            )))
        }
        address => Ok(address),
    }
}

/// Reports the current leader to the supervisor, and every later change.
async fn report_leaders(mut leadership: tokio::sync::watch::Receiver<quorate_runtime_tokio::Leadership>) {
    let mut reported = None;
    loop {
        let now = *leadership.borrow_and_update();
        let event = Event::Leader { term: now.term.0, leader: now.leader.map(|leader| leader.0) };
        if reported.replace(event) != Some(event) {
            event.report();
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// The events that stop a node.
struct Stop {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    supervisor: Option<tokio::sync::oneshot::Receiver<()>>,
}

impl Stop {
    fn watch(supervised: bool) -> Result<Self> {
        let on = |kind| signal(kind).context("can't handle signals");
        Ok(Self {
            terminate: on(SignalKind::terminate())?,
            interrupt: on(SignalKind::interrupt())?,
            supervisor: supervised
                .then(supervise::supervisor_gone)
                .transpose()
                .context("can't watch stdin")?,
        })
    }

    /// Waits for a stop event and returns its description.
    async fn wait(mut self) -> &'static str {
        let supervisor = async {
            match self.supervisor {
                Some(closed) => {
                    let _sent = closed.await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = supervisor => "the supervisor requested a stop or exited",
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Alone {
        #[command(flatten)]
        args: Args,
    }

    fn config(flags: &str) -> Result<NodeConfig, String> {
        let all = std::iter::once("serve").chain(flags.split_whitespace());
        let args = Alone::try_parse_from(all).map_err(|error| error.to_string())?.args;
        args.node.config(args.cluster).map_err(|error| error.to_string())
    }

    #[test]
    fn flags_build_a_configuration() {
        let config = config(
            "--id 2 --cluster 00c0ffee00c0ffee --data d --peer 1=a:1 --peer 3=b:3 --client-url 3=http://b:4 \
             --ca ca --cert cert --key key",
        )
        .unwrap();
        let of = |id, peer: &str, client: Option<&str>| Member {
            id,
            peer: peer.into(),
            client: client.map(Into::into),
        };
        assert_eq!(
            config.members,
            [of(1, "a:1", None), of(2, config::DEFAULT_PEER, None), of(3, "b:3", Some("http://b:4"))]
        );
        assert!(config.listen_client.ip().is_loopback() && config.listen_peer.ip().is_loopback());
        assert_eq!(config.tls.unwrap().key, std::path::Path::new("key"));
    }

    #[test]
    fn the_configuration_in_the_help_is_valid() {
        let shown = EXAMPLES.split("\n\n").find(|part| part.trim_start().starts_with("format")).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, shown).unwrap();
        let config = NodeConfig::read(&path).unwrap();
        assert_eq!((config.id, config.members.len()), (1, 1));
    }

    #[test]
    fn a_single_node_needs_no_peers_or_certificates() {
        let config = config("--id 1 --cluster 00c0ffee00c0ffee --data d").unwrap();
        assert_eq!((config.members.len(), config.tls), (1, None));
    }

    #[test]
    fn missing_and_invalid_flags_are_reported() {
        let base = "--id 1 --cluster 00c0ffee00c0ffee --data d";
        for (flags, expected) in [
            ("".to_owned(), "--id <ID>"),
            (format!("{base} --peer 2=a:1"), "--ca <FILE>"),
            (format!("{base} --peer 2:a"), "has no ="),
            (format!("{base} --peer x=a:1"), "is not a node id"),
            (format!("{base} --peer 2=a"), "is not the address of a peer"),
            (format!("{base} --client-url 7=a:1"), "no --peer has this id"),
            ("--id 0 --cluster 00c0ffee00c0ffee --data d".to_owned(), "0 is not in 1.."),
            ("--id 1 --cluster c0ffee --data d".to_owned(), "is not a cluster id"),
            (format!("{base} --config f"), "cannot be used with"),
            (
                format!("{base} --peer 2=a:1 --peer 2=b:1 --ca a --cert b --key c"),
                "members: node 2 is listed twice",
            ),
        ] {
            let error = config(&flags).unwrap_err();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
