//! The server of quorate's coordination service: etcd's API, queues, streams, discovery and the console.
//!
//! This crate has **no stable interface** of its own. Use it through the modules `server`, `upkeep` and `metrics` of
//! `quorate-coord`.

mod auth;
mod context;
mod discovery;
#[doc(hidden)]
pub mod doctor;
#[doc(hidden)]
pub mod expiry;
mod guard;
mod http;
mod limits;
mod messaging;
pub mod metrics;
mod middleware;
mod net;
pub mod node;
mod problems;
mod protocols;
mod random;
#[cfg(feature = "stream")]
mod resp;
mod services;
#[cfg(feature = "queue")]
mod sqs;
mod start;
mod status;
pub mod text_file;
pub mod upkeep;

use std::{future::Future, mem, sync::Arc, time::Duration};

use ::metrics::gauge;
use quorate::{
    Health,
    cluster::{BareNode, Survey},
};
use quorate_coord_api::pb::{
    DESCRIPTORS,
    etcdserverpb::{
        auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
        lease_server::LeaseServer, maintenance_server::MaintenanceServer, watch_server::WatchServer,
    },
    messaging::messaging_server::MessagingServer,
    v3electionpb::election_server::ElectionServer,
    v3lockpb::lock_server::LockServer,
};
use quorate_coord_machine::{MAX_REQUEST_BYTES, Machine};
use quorate_runtime_tokio::Node;
use tokio::{net::TcpListener, time::timeout};
use tokio_util::sync::CancellationToken;
use tonic::{codec::CompressionEncoding, service::Routes};
use tower_layer::Layer as _;

use self::http::hosts::{FOREIGN_HOST, Hosts};
use self::{
    context::Context,
    expiry::Expiries,
    http::{gateway::Gateway, pages::Pages},
    middleware::{
        encoding::EncodeInTurn, intake::Intake, observe::ObserveLayer, on_demand::LazyService,
        require_leader::RequireLeader,
    },
    net::{accept, connection::Incoming, http2::Handlers, kv_fast_path::KvFastPath, router::Router},
    services::{clock, lease},
};
#[cfg(feature = "fuzz")]
pub use self::{
    discovery::fuzz as fuzz_dns, http::gateway::fuzz as fuzz_gateway, http::hosts::fuzz as fuzz_hosts,
    resp::fuzz as fuzz_resp, sqs::fuzz as fuzz_sqs,
};
use crate::metrics::{Page, names};
pub use auth::TOKEN_LIFETIME;
use discovery::SERVICE_PREFIX;
pub use limits::{Limits, LimitsError};
use messaging::MESSAGE_QUOTA_BYTES;
use net::monitor::Monitor;
pub use net::tls::{Tls, TlsError, TlsFiles};
pub use net::{
    listener::{Listener, Traffic},
    tls::TlsPolicy,
};
use protocols::Protocols;
pub use start::{Config, Server, start};

/// The etcd release whose API the server implements, as reported by `Status`.
///
/// Clients use it to decide which features to use. It is unrelated to quorate's own version.
pub const ETCD_API_VERSION: &str = "3.5.21";

/// The reported cluster version. In etcd, this is the oldest member's version without its patch number.
const ETCD_CLUSTER_VERSION: &str = "3.5.0";

/// The size limit of a watch response fragment, and the default size limit of an incoming message.
///
/// As in etcd, it is the request limit plus 512 KiB for the envelope. [`Limits::request_bytes`] changes the
/// limit for incoming messages.
pub const MAX_MESSAGE_BYTES: usize = MAX_REQUEST_BYTES + (512 << 10);

/// The maximum number of concurrent HTTP/2 streams on a connection. Further requests wait at the client.
///
/// It is high because some clients open a stream per watch, and their other requests must not wait behind
/// those. It is below the node-wide [`Limits`], so that one busy connection waits instead of causing others
/// to be refused.
pub const MAX_STREAMS: u32 = 1_000;

/// The default for [`Cluster::quota_bytes`]: 2 GiB, as in etcd.
pub const QUOTA_BYTES: u64 = 2 << 30;

/// The default for [`Options::watch_progress`], as in etcd.
const WATCH_PROGRESS: Duration = Duration::from_secs(600);

/// A node's static configuration of its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    /// The cluster's id.
    pub id: u64,
    /// The initial members. The replicated member list takes precedence once it exists.
    pub members: Vec<Member>,
    /// The state size in bytes above which the NOSPACE alarm is raised. [`u64::MAX`] disables the quota.
    pub quota_bytes: u64,
}

/// A member of a [`Cluster`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its node id.
    pub id: u64,
    /// A human-readable name.
    pub name: String,
    /// The URLs at which peers reach the member.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach the member.
    pub client_urls: Vec<String>,
}

/// An error that prevents the server from starting.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The built-in protobuf descriptors are invalid, which is a bug.
    #[error("cannot decode the built-in protobuf descriptors: {0}")]
    Definitions(#[from] prost::DecodeError),
    /// A limit is out of range.
    #[error("limits: {0}")]
    Limits(#[from] LimitsError),
}

/// Where and how to [`serve`]. By default, other machines are served only once authentication is enabled.
#[derive(Debug)]
#[non_exhaustive]
pub struct Options {
    /// Where clients connect. Each has its own TLS settings.
    pub listeners: Vec<Listener>,
    /// The source of `/metrics`. Without it, that page does not exist.
    pub metrics: Option<Page>,
    /// Limits on the resources that clients may use.
    pub limits: Limits,
    /// Serves clients on other machines even while authentication is disabled. Each may read and change everything.
    pub allow_anonymous: bool,
    /// Host names that HTTP requests may use besides those in the member's URLs, or `*` for any.
    pub allowed_hosts: Vec<String>,
    /// How long an unused token stays valid.
    pub token_lifetime: Duration,
    /// The interval of progress notifications for idle watches that request them.
    pub watch_progress: Duration,
    /// The size of queues and streams at which new messages are refused.
    pub message_quota: u64,
    // Only `Server::serve` sets these.
    /// Reads the peers' clocks. Without it, the node trusts its own.
    survey: Option<Survey>,
    health: Option<Health>,

    // Only the `quorate` program sets these.
    expiries: Expiries,
    has_backups: bool,
    has_archive: bool,
    monitor: Monitor,
    service_prefix: Arc<str>,
    protocols: Protocols,
}

impl Options {
    /// Returns the defaults.
    #[must_use]
    pub fn new(listeners: Vec<Listener>) -> Self {
        Self {
            listeners,
            metrics: None,
            limits: Limits::default(),
            allow_anonymous: false,
            allowed_hosts: Vec::new(),
            token_lifetime: TOKEN_LIFETIME,
            watch_progress: WATCH_PROGRESS,
            message_quota: MESSAGE_QUOTA_BYTES,
            survey: None,
            expiries: Expiries::default(),
            health: None,
            has_backups: false,
            has_archive: false,
            monitor: Monitor::default(),
            service_prefix: SERVICE_PREFIX.into(),
            protocols: Protocols::default(),
        }
    }
}

/// The defaults, without TLS.
impl From<TcpListener> for Options {
    fn from(listener: TcpListener) -> Self {
        Self::new(vec![Listener::Tcp(listener, None)])
    }
}

/// Serves clients until `shutdown` resolves, then waits up to 2 s for in-flight requests. `options` may be just a
/// listener.
///
/// # Errors
/// Fails if a limit is out of range or the server cannot be set up.
pub async fn serve(
    node: Node<Machine>,
    cluster: Cluster,
    options: impl Into<Options>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    let mut options: Options = options.into();
    let (listeners, metrics, limits) =
        (mem::take(&mut options.listeners), options.metrics.take(), options.limits);
    limits.check()?;
    gauge!(names::QUOTA_BYTES.name, "node" => node.id().0.to_string()).set(cluster.quota_bytes as f64);
    gauge!(names::MESSAGE_QUOTA_BYTES.name, "node" => node.id().0.to_string())
        .set(options.message_quota as f64);
    let stopping = CancellationToken::new();
    let stop_on_drop = stopping.clone().drop_guard();
    let (monitor, protocols) = (options.monitor.clone(), mem::take(&mut options.protocols));
    let bare = options.health.is_none().then(|| BareNode::new(&node));
    let health = options.health.take().or_else(|| Some(bare.as_ref()?.health.clone())).unwrap_or_default();
    let context = Context::new(node, cluster, options, health, stopping);
    let problems = tokio::spawn(problems::report(context.clone()));
    let clock = tokio::spawn(clock::run(context.clone()));
    let waiters = tokio::spawn(context.messaging.waiters.clone().run(context.node.clone()));
    let protocols = protocols.serve(&context);
    let begins = tokio::spawn({
        let context = context.clone();
        async move { context.until_current().await }
    });
    let reflection =
        || tonic_reflection::server::Builder::configure().register_encoded_file_descriptor_set(DESCRIPTORS);
    let (health, health_server) = tonic_health::server::health_reporter();
    health.set_serving::<KvServer<Context>>().await;
    let definitions = [
        DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let observe = ObserveLayer::new(&definitions, limits.streams)?;
    let intake = Intake::new(&limits);
    let pages = Pages::new(context.clone(), metrics);
    monitor.set(Some(pages.clone()));
    let max = limits.message_bytes();
    // tonic applies the size limit to a message both as it is sent and while it is decompressed.
    macro_rules! configured {
        ($service:expr, $max:expr) => {
            $service.accept_compressed(CompressionEncoding::Gzip).max_decoding_message_size($max)
        };
    }
    let routes = Routes::new(configured!(KvServer::new(context.clone()), max))
        .add_service(configured!(WatchServer::new(context.clone()), max))
        .add_service(configured!(LeaseServer::new(context.clone()), lease::MAX_MESSAGE_BYTES))
        .add_service(configured!(LockServer::new(context.clone()), max))
        .add_service(configured!(ElectionServer::new(context.clone()), max))
        .add_service(configured!(AuthServer::new(context.clone()), max))
        .add_service(configured!(ClusterServer::new(context.clone()), max))
        .add_service(configured!(MaintenanceServer::new(context.clone()), max))
        .add_service(configured!(MessagingServer::new(context.clone()), max))
        .add_service(configured!(health_server, max))
        .add_service(LazyService::new(move || reflection().build_v1().map(|v1| configured!(v1, max))))
        .add_service(LazyService::new(move || {
            reflection().build_v1alpha().map(|alpha| configured!(alpha, max))
        }))
        .prepare();
    let fast_path = Arc::new(KvFastPath::new(context.clone(), intake.clone(), observe.clone()));
    let incoming = Incoming::new(listeners, limits.connections).closing_stalled(&context.response_budget);
    let routes = RequireLeader::new(context.leader_check, EncodeInTurn(routes));
    let services = Router::new(observe.layer(intake.layer(routes)), Gateway::new(&intake), pages);
    let handlers = Handlers { fast_path, services };
    let shutdown = async {
        shutdown.await;
        monitor.set(None);
        drop(stop_on_drop);
    };
    accept::serve(incoming, handlers, shutdown).await;
    let _aborted = timeout(accept::GRACE, protocols.join_all()).await;
    waiters.abort();
    clock.abort();
    problems.abort();
    begins.abort();
    Ok(())
}
