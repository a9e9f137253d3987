//! `quorate serve`: one node.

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
    upkeep_args::{self, Begin, UpkeepArgs},
};
use crate::cli::{Failure, Result, failure::Context as _, values};

/// Connections that may wait to be accepted.
const BACKLOG: u32 = 1024;

/// Bytes of the log's file that are kept in memory: only followers that are far behind read there, and they read it in order.
const STORE_CACHE: usize = 4 << 20;

const EXAMPLES: &str = "\
The file of --config is TOML; paths in it are relative to it:

  format = 1
  id = 1                            # from 1, never used before in this cluster
  cluster = \"00c0ffee00c0ffee\"      # 16 hexadecimal digits, on all nodes
  data = \"store\"                    # the directory of the node's store
  listen-client = \"127.0.0.1:2379\"  # TCP, etcd's v3 API
  listen-peer = \"127.0.0.1:2380\"    # UDP, QUIC with mutual TLS
  metrics = \"127.0.0.1:2381\"        # TCP, HTTP, for Prometheus; none without it
  threads = 2                       # that serve clients and peers; without it one for each core
  quota-backend-bytes = 2147483648  # at this size of the state writes are refused
  auth-token-ttl = 300              # seconds until an unused token expires
  [auto-compaction]                 # without it all revisions are kept
  mode = \"periodic\"               # or \"revision\"
  retention = \"1h\"                # or how many revisions
  [limits]                          # what all clients together may have of this node; these are the defaults
  connections = 10000
  requests = 2048                   # for keys, and for new leases
  streams = 50000                   # of each kind; and who waits for a lock or an election
  watches = 100000
  leases = 100000                   # in the whole cluster
  snapshots = 2                     # that are sent at a time
  answer-bytes = 268435456          # of long answers on their way
  request-bytes = 1572864
  request-seconds = 30              # until it must have come as a whole
  txn-ops = 128
  [tls]                             # a node that is alone needs none
  ca = \"ca.pem\"
  cert = \"node.pem\"       # for node-1.00c0ffee00c0ffee.quorate.internal
  key = \"node.key\"
  [client-tls]                      # without it clients are served without TLS
  cert = \"server.pem\"     # what clients are shown, for the names that they use
  key = \"server.key\"
  ca = \"clients.pem\"      # if there: each client must have a certificate of it
  [[members]]                       # all at the beginning, this node included;
                                    # who comes later needs this only to --join
  id = 1
  peer = \"127.0.0.1:2380\"
  client = \"https://127.0.0.1:2379\" # told to clients that ask

A peer's HOST may be a name: it is looked up whenever that node is dialled, so
its address may change. A certificate of [tls] is for one node of one cluster,
whatever its address. The files of [tls] and [client-tls] (as flags: --ca,
--cert, --key, --client-tls-…) are reloaded within seconds of a change, and at
once on SIGHUP. If they can't be used, the node logs why and keeps the previous
certificates.

`quorate dev` writes such a file for each of its nodes, with certificates, and
`quorate ca issue` for one that is to join. Who is a member after the first start
is in the cluster's state: `quorate member`. A node whose store is lost must not be
given a new one under its id: it would forget what it has acknowledged, and whom
it voted for. Remove it, and add it again.

Clients are served on this machine only and without TLS, unless told otherwise;
who they are is looked at once `quorate auth enable` was run. At their port are etcd's HTTP/JSON gateway, too
(/v3/kv/range and so on), and its pages /version, /health, /livez and /readyz.
SIGTERM and SIGINT (Ctrl-C) stop the node in an orderly way: if it leads, it
hands over first.
Metrics, if they are served, are at http://IP:PORT/metrics for whoever asks, and
at /metrics of the port for clients.
RUST_LOG chooses what is logged (default: info).

Each write is a trace, from the request over the leader's log to the reply, on
all nodes the same; one that a client has begun, with the header traceparent
(W3C Trace Context), goes on. With --otlp it is sent to a collector, if the
program was built with `--features otel`; RUST_LOG=info,quorate::trace=debug
shows in the log to which a line belongs.

--record DIR is a flight recorder, made to be left on. `quorate-sim flight DIR`
replays it step by step, with the invariants that it can decide; so it is what
to add to a report of something that should not have happened. It keeps the
newest of what has happened, over restarts too, up to --record-bytes. SIGUSR1
has a copy made of it, DIR/dump-N (without --record it is only logged), and an
end that should not be leaves one in DIR/group-0/kept-N. Whatever becomes of it, the node goes on. What clients have
written is in it, unless --record-redact leaves that out.

Examples:
  quorate serve --config node-1/node.toml --bootstrap    the very first start
  quorate serve --config node-1/node.toml                ever after
  quorate serve --config node-4/node.toml --join         the first start of a
                                            node that was added later
  quorate serve --id 1 --cluster 00c0ffee00c0ffee --data ./one --bootstrap
                                            a cluster of one, without peers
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
    /// The cluster's id: 16 hexadecimal digits
    #[arg(long, value_name = "HEX", required_unless_present = "config", value_parser = config::cluster_id::parse)]
    cluster: Option<u64>,
    /// Seconds until an unused auth token expires; overrides the file [default, and 0: 300]
    #[arg(long, value_name = "SECONDS")]
    auth_token_ttl: Option<u64>,

    #[command(flatten)]
    begin: Begin,
    #[command(flatten)]
    upkeep: UpkeepArgs,
    #[command(flatten)]
    record: RecordArgs,
    /// Serve metrics for Prometheus here [default without IP:PORT: 127.0.0.1:2381]
    #[arg(long, value_name = "IP:PORT", num_args = 0..=1, default_missing_value = config::DEFAULT_METRICS,
          value_parser = values::listen_address)]
    metrics: Option<SocketAddr>,
    /// Send spans to the OpenTelemetry collector there (OTLP over gRPC, such as http://127.0.0.1:4317); see below
    #[arg(long, value_name = "URL")]
    otlp: Option<String>,
    /// How log lines look
    #[arg(long, value_enum, default_value = "text")]
    log_format: LogFormat,
    /// Stop when stdin ends, and tell on stdout what happens
    #[arg(long, hide = true)]
    supervised: bool,
}

/// What runs a node until it is told to stop; and on how many threads, if that is said.
///
/// # Errors
/// If its configuration is not valid.
pub(crate) fn prepare(args: Args) -> Result<(Option<u16>, impl Future<Output = Result>)> {
    let Args { node, cluster, auth_token_ttl, begin, upkeep, record, metrics, otlp, log_format, supervised } =
        args;
    let mut config = node.config(cluster)?;
    config.metrics = metrics.or(config.metrics);
    config.auth_token_ttl = auth_token_ttl.or(config.auth_token_ttl);
    upkeep.apply(&mut config)?;
    Ok((config.threads, async move {
        let otel = otlp.map(|endpoint| Otel::new(&endpoint, config.id)).transpose()?;
        logs::start(log_format, otel.as_ref())?;
        config.warn_of_invalid_urls();
        let stop = Stop::watch(supervised)?;
        let served = serve(&config, begin, supervised, &record, stop).await;
        if let Some(otel) = otel {
            otel.end().await;
        }
        served
    }))
}

/// Makes a node's store, with everyone in the configuration as its first voters.
///
/// # Errors
/// If there is one already, which is left alone, or the directory can't be written.
pub(crate) fn bootstrap(config: &NodeConfig) -> Result {
    make(config, Begin { bootstrap: true, join: false })
}

fn make(config: &NodeConfig, begin: Begin) -> Result {
    let voters = Membership::of_voters(begin.voters(config)?.into_iter().map(NodeId));
    // What is in it is its owner's alone.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&config.data);
    made.context(format_args!("can't make {}", config.data.display()))?;
    let mark = config.data.join(NEW);
    let is_free = || matches!(RedbStore::identity_in(&config.data), Ok(None));
    if is_free() {
        // Before the store: whatever ends this process, the next one knows. What an earlier store's node has written into it doesn't count.
        File::create(&mark).context(format_args!("can't write {}", mark.display()))?;
    }
    let store = RedbStore::create(&config.data, identity(config), &[(GroupId::default(), voters)]);
    let made = store.and_then(RedbStore::close);
    if made.is_err() && is_free() {
        let _gone = fs::remove_file(&mark);
    }
    made.map_err(|error| match error {
        storage::Error::AlreadyBootstrapped { .. } => {
            let flag = if begin.join { "--join" } else { "--bootstrap" };
            Failure::new(format!("{error} (leave {flag} out to open it)"))
        }
        error => Failure::new(format!("{}: {error}", config.data.display())),
    })
}

/// A file beside a store of which the cluster hasn't heard yet.
const NEW: &str = "new";

/// A file beside a store that must not be used: the cluster has said that it was made for a node that had one before.
const REFUSED: &str = "refused";

/// Opens a node's store.
fn open(config: &NodeConfig) -> Result<RedbStore> {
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

/// Whose store it is.
pub(crate) fn identity(config: &NodeConfig) -> storage::Identity {
    storage::Identity { cluster: config.cluster.into(), node: NodeId(config.id) }
}

/// Runs the node of this configuration.
async fn serve(
    config: &NodeConfig,
    begin: Begin,
    supervised: bool,
    record: &RecordArgs,
    stop: Stop,
) -> Result {
    let id = NodeId(config.id);
    // What may be wrong with the configuration comes first: a store is made only if all else is well.
    let refused = |error: io::Error| {
        let address = config.listen_client;
        Failure::new(format!(
            "can't listen for clients on TCP {address}: {error}: does another node run there?"
        ))
    };
    let socket = bind(config.listen_client).map_err(refused)?;
    let book = upkeep_args::book(config);
    let renewals = Renewals::watch(config)?;
    let transport = transport(config, &book)?.map(Arc::new);
    let tls = config.client_tls.as_ref().map(certificates::load_clients).transpose();
    let tls = tls.map_err(|error| Failure::new(format!("the certificates for clients: {error}")))?;
    // Before the store is opened, which may take its time: a signal would end the process meanwhile.
    let requests = record.requests()?;
    // Before the node: it is heard from its start on.
    let endpoint = config.metrics.map(Endpoint::open).transpose();
    let endpoint = endpoint.map_err(|error| Failure::new(error.to_string()))?;
    let expiries = Expiries::default();
    let renewals = tokio::spawn(renewals.serve(transport.clone(), tls.clone(), &expiries));
    let opened = spawn_blocking({
        let config = config.clone();
        move || {
            if begin.makes_store() {
                make(&config, begin)?;
            }
            open(&config)
        }
    });
    // That may take seconds, in which others ask whether this node is there.
    let store = opened.await.context("the store can't be opened")??;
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

    // Not before: whoever connected while the store is being opened would wait, instead of asking another node.
    let listener = socket.listen(BACKLOG).map_err(refused)?;
    if supervised {
        Event::Ready.tell();
        tokio::spawn(tell_leaders(node.leadership()));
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
                warn!(%error, "this store must not be used again, which can't be written down");
            }
            Err(Failure::new(why.to_string()))
        }
    };
    let _gone = quit.send(());
    // Requests under way have a moment to end; then the node ends them.
    let served = served.await;
    drop((watched, upkeep));
    node.shutdown().await;
    renewals.abort();
    copies.abort();
    info!(node = %id, "stopped");
    stopped?;
    served.context("serving clients")?.context("serving clients")
}

/// Takes the port, without letting anybody connect yet.
fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // As a listener does by default: what lingers of earlier connections doesn't hold the port.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// What this node knows of its cluster before the others tell it.
fn cluster(config: &NodeConfig) -> server::Cluster {
    let member = |member: &Member| server::Member {
        id: member.id,
        name: format!("node-{}", member.id),
        // One that listens everywhere doesn't say by that where it is.
        peer_urls: if is_somewhere(&member.peer) { vec![format!("quic://{}", member.peer)] } else { vec![] },
        client_urls: client_url(config, member).into_iter().collect(),
    };
    let members = config.members.iter().map(member).collect();
    server::Cluster { id: config.cluster, members, quota_bytes: config.quota() }
}

/// What the configuration says; or of this node where it listens, if that is a place.
fn client_url(config: &NodeConfig, member: &Member) -> Option<String> {
    let listens = || {
        let address = config.listen_client;
        let scheme = if config.client_tls.is_some() { "https" } else { "http" };
        let known = member.id == config.id && !address.ip().is_unspecified() && address.port() > 0;
        known.then(|| format!("{scheme}://{address}"))
    };
    member.client.clone().or_else(listens)
}

fn is_somewhere(peer: &str) -> bool {
    peer.parse().is_ok_and(
        |address| !matches!(address, PeerAddress::Socket(address) if address.ip().is_unspecified()),
    )
}

/// Lets the process have as many files as it may, and clients no more connections than leave the node what it needs itself: one that could not
/// open a snapshot or reach its peers would be worse than one that lets nobody in.
fn connections(limits: Limits) -> Limits {
    const OWN: u64 = 256;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let Some(files) = (if raised.is_ok() { maximum } else { current }) else { return limits };
    let most = usize::try_from(files.saturating_sub(OWN).max(files / 2)).unwrap_or(usize::MAX).max(1);
    if limits.connections > most {
        warn!(
            files,
            "clients may have {most} connections, not {}: raise the limit on open files", limits.connections
        );
    }
    Limits { connections: limits.connections.min(most), ..limits }
}

/// The transport, if there is anybody to reach: where the configuration says, or where they were last.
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

/// Where a peer is: a name is looked up when it is dialled, and so may be unknown yet. An address that can't be reached from
/// the node's own never will be.
fn address_of(member: &Member, own: SocketAddr) -> Result<PeerAddress> {
    let address: PeerAddress = member.peer.parse().context(format_args!("node {}", member.id))?;
    let both = own.is_ipv6() && own.ip().is_unspecified();
    match address {
        PeerAddress::Socket(peer) if !both && peer.ip().to_canonical().is_ipv4() != own.is_ipv4() => {
            Err(Failure::new(format!(
                "peer {peer} can't be reached from {own}: one is IPv4, the other IPv6; listen-peer may be [::], for both"
            )))
        }
        address => Ok(address),
    }
}

/// Tells the supervisor who leads, now and whenever it changes.
async fn tell_leaders(mut leadership: tokio::sync::watch::Receiver<quorate_runtime_tokio::Leadership>) {
    let mut told = None;
    loop {
        let now = *leadership.borrow_and_update();
        let event = Event::Leader { term: now.term.0, leader: now.leader.map(|leader| leader.0) };
        if told.replace(event) != Some(event) {
            event.tell();
        }
        if leadership.changed().await.is_err() {
            return;
        }
    }
}

/// What tells a node to stop.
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

    /// Waits for it; says what it was.
    async fn wait(mut self) -> &'static str {
        let supervisor = async {
            match self.supervisor {
                Some(told) => {
                    let _sent = told.await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = supervisor => "the supervisor says so, or is gone",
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
    fn flags_say_what_a_file_says() {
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
    fn the_file_that_help_shows_is_a_good_one() {
        let shown = EXAMPLES.split("\n\n").find(|part| part.trim_start().starts_with("format")).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.toml");
        std::fs::write(&path, shown).unwrap();
        let config = NodeConfig::read(&path).unwrap();
        assert_eq!((config.id, config.members.len()), (1, 1));
    }

    #[test]
    fn a_node_that_is_alone_needs_little() {
        let config = config("--id 1 --cluster 00c0ffee00c0ffee --data d").unwrap();
        assert_eq!((config.members.len(), config.tls), (1, None));
    }

    #[test]
    fn what_is_missing_or_wrong_is_said() {
        let base = "--id 1 --cluster 00c0ffee00c0ffee --data d";
        for (flags, expected) in [
            ("".to_owned(), "--id <ID>"),
            (format!("{base} --peer 2=a:1"), "--ca <FILE>"),
            (format!("{base} --peer 2:a"), "has no ="),
            (format!("{base} --peer x=a:1"), "is not a node's id"),
            (format!("{base} --peer 2=a"), "is not the address of a peer"),
            (format!("{base} --client-url 7=a:1"), "no --peer has this id"),
            ("--id 0 --cluster 00c0ffee00c0ffee --data d".to_owned(), "0 is not in 1.."),
            ("--id 1 --cluster c0ffee --data d".to_owned(), "is not a cluster id"),
            (format!("{base} --config f"), "cannot be used with"),
            (
                format!("{base} --peer 2=a:1 --peer 2=b:1 --ca a --cert b --key c"),
                "members: node 2 is there twice",
            ),
        ] {
            let error = config(&flags).unwrap_err();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
