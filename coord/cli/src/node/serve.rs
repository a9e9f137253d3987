//! `quorate serve`: runs one node.

use std::{net::SocketAddr, time::Duration};

use super::{
    config::{self, Compaction},
    listen::ListenUrl,
    logs::LogFormat,
    node_args::NodeArgs,
    peer_args::PeerArgs,
    plan::{Plan, Timing},
    protocols::ProtocolArgs,
    recording::RecordArgs,
    upkeep_args::{FirstStart, UpkeepArgs},
    warnings,
};
use crate::{
    Failure, Result,
    admin::schedule::BackupArgs,
    values::{self, List},
};

/// The history that is kept by default, unless the node is configured by hand.
const RETENTION: &str = "1h";

const EXAMPLES: &str = "\
Run the same command on every node and at every start. It forms the cluster once all
--peers are up, restarts a node, joins a new one, or replaces one that lost its data.
Nodes authenticate each other with a secret from `quorate secret`, given in
QUORATE_SECRET or --secret-file, or with certificates for their advertised hosts in
--ca, --cert and --key. Without --advertise, the node runs alone. An hour of history
is kept, and the client port serves /metrics.

With --id or --config, you assign ids and certificates, and pass --bootstrap or --join
at the first start. The --config file is TOML. Paths in it are relative to the file:

  format = 1
  id = 1                            # from 1, never used before in this cluster
  cluster = \"00c0ffee00c0ffee\"      # 16 hexadecimal digits, same on all nodes
  data = \"store\"                    # data directory
  listen-client = \"127.0.0.1:2379\"  # TCP, etcd's v3 API
  listen-peer = \"127.0.0.1:2380\"    # UDP, QUIC with mutual TLS
  metrics = \"127.0.0.1:2381\"        # TCP, HTTP, for Prometheus; default: off
  listen-sqs = \"127.0.0.1:9324\"     # TCP, queues; default: off
  listen-resp = \"127.0.0.1:6379\"    # TCP, streams; default: off
  listen-dns = \"127.0.0.1:8600\"     # UDP and TCP, service discovery; default: off
  dns-domain = \"quorate\"            # as in web.service.quorate
  dns-max-stale = 3600              # seconds for which DNS answers without a quorum
  service-prefix = \"services/\"      # keys that DNS and Prometheus expose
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
--key, --client-tls-…) and --secret-file are reloaded within seconds of a change, and
at once on SIGHUP. If they can't be used, the node logs why and keeps the previous
ones.

`quorate dev` writes such a file and certificates for each of its nodes, and
`quorate ca issue` does so for a joining node. After the first start, the
membership is part of the replicated state: see `quorate member`. If a node loses
its store, do not give it a new one under the same id, because it would forget its
votes and the entries it acknowledged. Remove the member and add it again.

By default, clients are served on this machine only and without TLS. They are
authenticated only after `quorate auth enable`. The client port also serves etcd's
HTTP/JSON gateway (/v3/kv/range and so on), /version, /health, /livez and /readyz.
SIGTERM and SIGINT (Ctrl-C) stop the node gracefully; a leader first transfers
leadership. Under systemd, use Type=notify.

Metrics need no authentication. With --id or --config, they are served only if
--metrics or --listen-metrics-urls is set, and then also on the client port.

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
  quorate serve --data ./one                             a single node
  quorate serve --data /var/lib/quorate --secret-file /etc/quorate/secret \\
      --advertise a:2380 --peers a:2380,b:2380,c:2380    node a of three
  quorate serve --data ./one --listen-client 10.0.0.1:2379 \\
      --client-tls-cert server.pem --client-tls-key server.key \\
      --client-tls-ca clients.pem
  quorate serve --config node-1/node.toml --bootstrap    by hand: first start
  quorate serve --config node-1/node.toml                every later start
  quorate serve --config node-4/node.toml --join         first start of an added node
  quorate serve --id 1 --cluster 00c0ffee00c0ffee --data ./n1 --bootstrap \\
      --listen-peer 10.0.0.1:2380 --peer 2=10.0.0.2:2380 --peer 3=10.0.0.3:2380 \\
      --ca ca.pem --cert n1.pem --key n1.key";

/// `quorate serve`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    peers: PeerArgs,
    /// Name in the member list
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    #[command(flatten)]
    node: NodeArgs,
    /// Cluster id (16 hexadecimal digits), with --id
    #[arg(long, value_name = "HEX", value_parser = config::cluster_id::parse)]
    cluster: Option<u64>,
    /// Several client listeners: http://IP:PORT, https://IP:PORT, unix://PATH or unixs://PATH; overrides the
    /// file
    #[arg(long, value_name = "URLS", value_parser = ListenUrl::parse_list, conflicts_with = "listen_client")]
    listen_client_urls: Vec<List<ListenUrl>>,
    /// Client URLs of this node in the member list [default: those of the listeners]
    #[arg(long, value_name = "URLS", value_parser = values::advertised_urls)]
    advertise_client_urls: Vec<List<String>>,
    /// Further host names under which browsers may use the listeners without TLS or authentication; * for any
    #[arg(long, value_name = "A,B,C", value_parser = values::hosts)]
    allowed_hosts: Vec<List<String>>,
    /// Listeners for /metrics, /health, /livez and /readyz only
    #[arg(long, value_name = "URLS", value_parser = ListenUrl::parse_list)]
    listen_metrics_urls: Vec<List<ListenUrl>>,
    /// Time without a leader before an election, in milliseconds or with a unit [default: 1000]
    #[arg(long, value_name = "MS", value_parser = values::milliseconds)]
    election_timeout: Option<Duration>,
    /// Time between a leader's heartbeats [default: a fifth of the election timeout]
    #[arg(long, value_name = "MS", value_parser = values::milliseconds)]
    heartbeat_interval: Option<Duration>,
    /// Time between progress notifications for idle watches that request them; at least 100ms [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = values::duration)]
    watch_progress_notify_interval: Option<Duration>,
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
    /// Exit code of a node that was removed from the cluster, so that a supervisor can leave it stopped
    #[arg(long, value_name = "CODE", default_value_t = 1)]
    removed_exit_code: u8,
    /// Stop when stdin closes, and report events on stdout
    #[arg(long, hide = true)]
    supervised: bool,
    #[command(flatten)]
    protocols: ProtocolArgs,
}

impl Args {
    /// Reads the configuration.
    ///
    /// # Errors
    /// If it is invalid.
    pub(crate) fn plan(self) -> Result<Plan> {
        let is_manual = self.node.is_manual();
        let mut plan = if is_manual {
            Plan::manual(self.node.config(self.cluster)?, self.first_start)
        } else if self.cluster.is_some() || self.first_start.makes_store() {
            return Err(Failure::usage(
                "--cluster, --bootstrap and --join need --id or --config; without those, omit them: \
                 the node forms or joins its cluster by itself",
            ));
        } else {
            let mut plan = self.node.automatic(self.peers)?;
            plan.auto_compaction =
                Some(Compaction { mode: config::periodic(), retention: RETENTION.to_owned() });
            plan.metrics.enabled = true;
            plan
        };
        plan.name = self.name;
        plan.timing =
            Timing { election_timeout: self.election_timeout, heartbeat_interval: self.heartbeat_interval };
        if !self.listen_client_urls.is_empty() {
            plan.clients.listen = self.listen_client_urls.concat();
        }
        plan.clients.advertise = self.advertise_client_urls.concat();
        plan.clients.allowed_hosts = self.allowed_hosts.concat();
        plan.clients.token_ttl = self.auth_token_ttl.or(plan.clients.token_ttl);
        plan.clients.watch_progress = self.watch_progress_notify_interval;
        plan.metrics.address = self.metrics.or(plan.metrics.address);
        plan.metrics.listen = self.listen_metrics_urls.concat();
        plan.protocols = self.protocols.or(plan.protocols);
        plan.backups = Some(self.backups);
        plan.record = self.record;
        plan.logs.format = self.log_format;
        plan.logs.otlp = self.otlp;
        plan.supervised = self.supervised;
        plan.removed_exit_code = self.removed_exit_code;
        plan.notices = warnings::unread_variables(is_manual);
        self.upkeep.apply(&mut plan);
        plan.validate()?;
        Ok(plan)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::node::{
        config::{Member, NodeConfig},
        plan::{Mode, Trust},
    };

    #[derive(Debug, Parser)]
    struct Alone {
        #[command(flatten)]
        args: Args,
    }

    fn plan(flags: &str) -> Result<Plan, String> {
        let all = std::iter::once("serve").chain(flags.split_whitespace());
        let args = Alone::try_parse_from(all).map_err(|error| error.to_string())?.args;
        args.plan().map_err(|error| error.to_string())
    }

    fn config(flags: &str) -> Result<NodeConfig, String> {
        let Mode::Manual(config, _) = plan(flags)?.mode else { panic!("{flags}") };
        Ok(*config)
    }

    #[test]
    fn only_the_automatic_mode_compacts_and_records_metrics_by_default() {
        let defaults =
            |flags| plan(flags).map(|plan| (plan.auto_compaction().unwrap(), plan.metrics.enabled));
        let hour = quorate_coord_server::upkeep::AutoCompaction::Periodic(Duration::from_secs(3600));
        assert_eq!(defaults("--data d"), Ok((Some(hour), true)));
        assert_eq!(defaults("--data d --auto-compaction-retention 0"), Ok((None, true)));
        assert_eq!(defaults("--data d --id 1 --cluster 00c0ffee00c0ffee"), Ok((None, false)));
    }

    #[test]
    fn peers_and_timers_are_read() {
        let plan = plan(
            "--data d --advertise a:1 --peers a:1,quic://b:2 --peers c:3 --secret-file s \
             --election-timeout 2s --heartbeat-interval 50",
        )
        .unwrap();
        let Mode::Automatic(Some(peering)) = plan.mode else { panic!("{plan:?}") };
        assert_eq!(
            (peering.peers.join(" "), peering.trust),
            ("quic://a:1 quic://b:2 quic://c:3".into(), Trust::SecretFile("s".into()))
        );
        let timers = [plan.timing.election_timeout, plan.timing.heartbeat_interval];
        assert_eq!(timers, [2000, 50].map(|ms| Some(Duration::from_millis(ms))));
    }

    #[test]
    fn advertised_client_urls_default_to_the_reachable_listeners() {
        for (flags, expected) in [
            ("", "http://127.0.0.1:2379"),
            ("--listen-client 0.0.0.0:7", "http://a:7"),
            ("--listen-client-urls unix://s,http://localhost:7", "unix://s http://127.0.0.1:7"),
            ("--listen-client-urls unix://s,http://localhost:7,http://10.0.0.1:7", "http://10.0.0.1:7"),
            ("--advertise-client-urls https://x:1,http://y:2", "https://x:1 http://y:2"),
        ] {
            assert_eq!(
                plan(&format!("--data d {flags}")).unwrap().clients.urls(Some("a")).join(" "),
                expected
            );
        }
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
            ("".to_owned(), "--data <DIR>"),
            ("--data d --id 1".to_owned(), "all of --id, --cluster and --data are required"),
            ("--data d --bootstrap".to_owned(), "need --id or --config"),
            ("--data d --peers a:1".to_owned(), "--advertise <HOST:PORT>"),
            ("--data d --listen-peer 127.0.0.1:1".to_owned(), "need --advertise"),
            ("--data d --advertise a:1".to_owned(), "set QUORATE_SECRET"),
            ("--data d --advertise a:1 --secret-file s --ca a --cert b --key c".to_owned(), "only one"),
            ("--data d --peer 2=a:1 --ca a --cert b --key c".to_owned(), "use --advertise and --peers"),
            (format!("{base} --advertise a:1"), "cannot be used with"),
            ("--data d --election-timeout 100 --heartbeat-interval 60".to_owned(), "at least twice"),
            ("--data d --listen-client-urls https://127.0.0.1:1".to_owned(), "needs a server certificate"),
            ("--data d --listen-client-urls http://a:1".to_owned(), "an IP address or localhost"),
            ("--data d --listen-metrics-urls http://localhost:2379".to_owned(), "two listeners use"),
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
