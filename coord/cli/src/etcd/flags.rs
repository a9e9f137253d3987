//! The table of etcd's flags, from which the parser, the help and `docs/etcd-flags.md` are derived.

use Kind::{Bool, Duration, Integer, Milliseconds, Seconds, Size, Text};

/// The type of a flag's value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Bool,
    Integer,
    /// A number of bytes, or a size with a unit.
    Size,
    /// A number of seconds, or a duration.
    Seconds,
    /// A number of milliseconds, or a duration.
    Milliseconds,
    Duration,
    Text,
}

/// What happens when a flag is set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Treatment {
    Honoured,
    /// The node logs a notice and starts.
    Ignored,
    /// The node does not start, unless the flag is empty or has this value.
    RefusedUnless(&'static str),
}

/// Flags that share a treatment and its explanation.
#[derive(Debug)]
pub(super) struct Row {
    pub(super) flags: &'static [(&'static str, Kind)],
    pub(super) treatment: Treatment,
    /// Whether the flags protect the cluster, so that they must never go unnoticed.
    pub(super) security: bool,
    pub(super) note: &'static str,
}

/// One flag of a [`Row`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) row: &'static Row,
}

impl Flag {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        TABLE.iter().flat_map(|row| row.flags.iter().map(move |&(name, kind)| Self { name, kind, row }))
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::all().find(|flag| flag.name == name)
    }

    /// Returns the name of the flag's environment variable.
    pub(super) fn variable(self) -> String {
        format!("ETCD_{}", self.name.to_ascii_uppercase().replace('-', "_"))
    }

    /// Returns whether a security flag with this canonical value acts in etcd as if it were not given.
    pub(super) fn is_default(self, value: &str) -> bool {
        let default = match self.name {
            "auth-token" => "simple",
            "auth-token-ttl" => "300",
            "bcrypt-cost" => "10",
            "cors" | "host-whitelist" => "*",
            "enable-grpc-gateway" => "true",
            "self-signed-cert-validity" => "1",
            "tls-max-version" => "TLS1.3",
            "tls-min-version" => "TLS1.2",
            _ if self.kind == Kind::Bool => "false",
            _ => "",
        };
        value == default
    }
}

type Flags = &'static [(&'static str, Kind)];

const fn honoured(flags: Flags, note: &'static str) -> Row {
    Row { flags, treatment: Treatment::Honoured, security: false, note }
}

const fn ignored(flags: Flags, note: &'static str) -> Row {
    Row { flags, treatment: Treatment::Ignored, security: false, note }
}

const fn refused(flags: Flags, unless: &'static str, note: &'static str) -> Row {
    Row { flags, treatment: Treatment::RefusedUnless(unless), security: false, note }
}

const fn security(mut row: Row) -> Row {
    row.security = true;
    row
}

/// Every flag of etcd 3.5 and 3.6, and quorate's own.
#[rustfmt::skip]
pub(super) static TABLE: &[Row] = &[
    honoured(&[("config-file", Text)], "Read all settings from this YAML file"),
    honoured(&[("version", Bool)], "Print the version of etcd's API in etcd's format, and exit"),
    honoured(&[("name", Text)], "The member's name; default `default`"),
    honoured(&[("data-dir", Text)], "The data directory; default `NAME.etcd`"),
    honoured(&[("listen-client-urls", Text)], "Client listeners; default `http://localhost:2379`"),
    honoured(&[("advertise-client-urls", Text)], "Client URLs in the member list; default: the listeners"),
    honoured(&[("listen-metrics-urls", Text)], "Listeners for `/metrics`, `/health`, `/livez` and `/readyz`"),
    honoured(&[("listen-peer-urls", Text)], "One UDP address for peers; default `http://localhost:2380`"),
    honoured(&[("initial-advertise-peer-urls", Text)],
        "The address that peers dial; only one is used. Default: from `--initial-cluster`, or else the listener"),
    honoured(&[("initial-cluster", Text)], "The initial members; later, whom to ask after losing the data"),
    honoured(&[("initial-cluster-state", Text)], "`existing` never forms a new cluster"),
    honoured(&[("experimental-max-learners", Integer), ("max-learners", Integer)],
        "Default 1; set it on all members"),
    honoured(&[("election-timeout", Milliseconds)], "In milliseconds; default 1000"),
    honoured(&[("heartbeat-interval", Milliseconds)], "In milliseconds; default: a fifth of the election timeout"),
    honoured(&[("snapshot-count", Integer)], "Log entries between snapshots"),
    honoured(&[("experimental-snapshot-catchup-entries", Integer), ("snapshot-catchup-entries", Integer)],
        "Log entries kept before a snapshot"),
    honoured(&[("quota-backend-bytes", Size)], "The size of the state in memory at which writes are refused"),
    honoured(&[("auto-compaction-mode", Text), ("auto-compaction-retention", Text)], "As in etcd; off by default"),
    honoured(&[("max-txn-ops", Integer)], "Includes nested operations; a value above 10,000 is lowered to that"),
    honoured(&[("max-request-bytes", Size)], "A value above 10 MiB is lowered to that"),
    honoured(&[("experimental-watch-progress-notify-interval", Duration), ("watch-progress-notify-interval", Duration)],
        "At least 100 ms; default 10 minutes"),
    honoured(&[("log-level", Text)], "`RUST_LOG` overrides it"),
    honoured(&[("log-format", Text)], "`console` (the default) or `json`, with quorate's fields"),
    honoured(&[("backup-dir", Text), ("backup-interval", Text), ("backup-keep", Text)],
        "Not in etcd: scheduled backups, as for `quorate serve`"),
    honoured(&[("archive", Text), ("archive-key-file", Text), ("archive-interval", Text), ("archive-retention", Text)],
        "Not in etcd: continuous backup, as for `quorate serve`"),
    security(honoured(&[("listen-client-http-urls", Text)],
        "Listeners for the JSON gateway, the console and the pages; `--listen-client-urls` then serve only gRPC")),
    security(honoured(&[("cert-file", Text), ("key-file", Text)],
        "The certificate of the `https://` and `unixs://` listeners")),
    security(honoured(&[("trusted-ca-file", Text)], "Require a client certificate from one of these CAs")),
    security(honoured(&[("client-cert-auth", Bool)],
        "Use the certificate's common name as the user name; needs `--trusted-ca-file`")),
    security(honoured(&[("peer-cert-file", Text), ("peer-key-file", Text), ("peer-trusted-ca-file", Text)],
        "Authenticate peers with these certificates; give all three")),
    security(honoured(&[("peer-client-cert-auth", Bool)], "Peers always authenticate each other")),
    security(honoured(&[("secret-file", Text)], "Not in etcd: a file to use instead of `QUORATE_SECRET`")),
    security(honoured(&[("tls-min-version", Text), ("cipher-suites", Text)],
        "Restrict TLS 1.2 for clients, which has only ECDHE with AES-GCM or ChaCha20; peers use TLS 1.3")),
    security(honoured(&[("host-whitelist", Text)],
        "Host names for plaintext HTTP requests, besides the members' own; `*` allows any")),
    security(honoured(&[("auth-token-ttl", Seconds)], "Seconds until an unused token expires")),

    ignored(&[("wal-dir", Text), ("max-wals", Text), ("max-snapshots", Text)],
        "The log and the snapshots are kept in the data directory, and pruned automatically"),
    ignored(&[("backend-bbolt-freelist-type", Text), ("backend-batch-interval", Text),
        ("backend-batch-limit", Text), ("experimental-bootstrap-defrag-threshold-megabytes", Text),
        ("bootstrap-defrag-threshold-megabytes", Text), ("experimental-memory-mlock", Bool),
        ("memory-mlock", Bool), ("experimental-txn-mode-write-with-shared-buffer", Bool),
        ("experimental-stop-grpc-service-on-defrag", Bool), ("experimental-compaction-batch-limit", Text),
        ("compaction-batch-limit", Text), ("experimental-compaction-sleep-interval", Text),
        ("compaction-sleep-interval", Text)], "There is no bbolt database"),
    ignored(&[("unsafe-no-fsync", Bool)], "Writes are always synced"),
    ignored(&[("initial-cluster-token", Text)], "Each new cluster gets a random id"),
    ignored(&[("pre-vote", Bool), ("strict-reconfig-check", Bool)], "The check is always on"),
    ignored(&[("initial-election-tick-advance", Bool)], "The first election uses the normal timeout"),
    ignored(&[("raft-read-timeout", Text), ("raft-write-timeout", Text)], "Peers use QUIC, with its own timeouts"),
    ignored(&[("grpc-keepalive-min-time", Text), ("grpc-keepalive-interval", Text), ("grpc-keepalive-timeout", Text)],
        "Clients may ping at any rate; a silent client is pinged after 30 s and has 20 s to answer"),
    ignored(&[("max-concurrent-streams", Text)], "The limit is 1,000 per connection"),
    ignored(&[("socket-reuse-address", Bool), ("socket-reuse-port", Bool)],
        "Listeners always set `SO_REUSEADDR`, and never `SO_REUSEPORT`"),
    ignored(&[("experimental-initial-corrupt-check", Bool), ("experimental-corrupt-check-time", Text),
        ("corrupt-check-time", Text), ("experimental-compact-hash-check-enabled", Bool),
        ("experimental-compact-hash-check-time", Text), ("compact-hash-check-time", Text)],
        "Checksums are always verified, and replicas are compared every 10,000 entries"),
    ignored(&[("experimental-enable-lease-checkpoint", Bool), ("experimental-enable-lease-checkpoint-persist", Bool)],
        "The remaining TTL of a lease is always replicated"),
    ignored(&[("feature-gates", Text), ("experimental-downgrade-check-time", Text),
        ("downgrade-check-time", Text)], "There are no feature gates or downgrades"),
    ignored(&[("metrics", Text)], "All metrics are always exported"),
    ignored(&[("enable-pprof", Bool)], "There is no Go profiler"),
    ignored(&[("logger", Text), ("log-outputs", Text), ("enable-log-rotation", Bool), ("log-rotation-config-json", Text)],
        "Logs go to stderr"),
    ignored(&[("experimental-warning-apply-duration", Text), ("warning-apply-duration", Text),
        ("experimental-warning-unary-request-duration", Text), ("warning-unary-request-duration", Text)],
        "Slow requests show in the metrics, not in the log"),
    ignored(&[("experimental-enable-distributed-tracing", Bool), ("enable-distributed-tracing", Bool),
        ("experimental-distributed-tracing-address", Text), ("distributed-tracing-address", Text),
        ("experimental-distributed-tracing-service-name", Text), ("distributed-tracing-service-name", Text),
        ("experimental-distributed-tracing-instance-id", Text), ("distributed-tracing-instance-id", Text),
        ("experimental-distributed-tracing-sampling-rate", Text),
        ("distributed-tracing-sampling-rate", Text)], "Traces are exported by `quorate serve --otlp`"),
    ignored(&[("discovery-fallback", Text), ("discovery-proxy", Text), ("discovery-srv-name", Text),
        ("discovery-dial-timeout", Text), ("discovery-request-timeout", Text),
        ("discovery-keepalive-time", Text), ("discovery-keepalive-timeout", Text),
        ("discovery-insecure-transport", Bool), ("discovery-insecure-skip-tls-verify", Bool),
        ("discovery-cert", Text), ("discovery-key", Text), ("discovery-cacert", Text),
        ("discovery-user", Text), ("discovery-password", Text)], "There is no discovery"),
    ignored(&[("enable-v2", Bool), ("v2-deprecation", Text), ("proxy-failure-wait", Text), ("proxy-refresh-interval", Text),
        ("proxy-dial-timeout", Text), ("proxy-write-timeout", Text), ("proxy-read-timeout", Text)],
        "There is no v2 API"),

    refused(&[("discovery", Text), ("discovery-srv", Text), ("discovery-token", Text),
        ("discovery-endpoints", Text)], "", "There is no discovery: list the members in `--initial-cluster`"),
    refused(&[("experimental-enable-v2v3", Text)], "", "There is no v2 API"),
    refused(&[("proxy", Text)], "off", "There is no proxy: give clients the members' URLs"),
    refused(&[("force-new-cluster", Bool)], "false", "Run `quorate recover --force-single` once instead"),
    security(refused(&[("enable-grpc-gateway", Bool)], "true", "The JSON gateway cannot be turned off")),
    security(refused(&[("auto-tls", Bool)], "false", "Certificates are not generated: use `--cert-file` and `--key-file`")),
    security(refused(&[("peer-auto-tls", Bool)], "false",
        "It does not authenticate peers: set `QUORATE_SECRET` instead, from `quorate secret`")),
    security(refused(&[("self-signed-cert-validity", Integer)], "1", "Certificates are not generated")),
    security(refused(&[("client-cert-file", Text), ("client-key-file", Text)], "",
        "The server never connects to itself, so it needs no client certificate")),
    security(refused(&[("peer-client-cert-file", Text), ("peer-client-key-file", Text)], "",
        "`--peer-cert-file` is used in both directions, and must allow server and client use")),
    security(refused(&[("client-crl-file", Text), ("peer-crl-file", Text)], "",
        "Revocation lists are not checked: replace the CA instead")),
    security(refused(&[("client-cert-allowed-hostname", Text), ("peer-cert-allowed-cn", Text),
        ("peer-cert-allowed-hostname", Text)], "",
        "Certificates are not filtered by name: use a CA that issues only to those you allow")),
    security(refused(&[("experimental-peer-skip-client-san-verification", Bool),
        ("peer-skip-client-san-verification", Bool)], "true",
        "The source address of a peer is never compared with its certificate")),
    security(refused(&[("tls-max-version", Text)], "TLS1.3", "Peers need TLS 1.3")),
    security(refused(&[("cors", Text)], "*", "Cross-origin requests are always refused")),
    security(refused(&[("auth-token", Text)], "simple", "There are no JWTs: tokens are signed with a replicated key")),
    security(refused(&[("bcrypt-cost", Integer)], "10", "The cost is fixed")),
];
