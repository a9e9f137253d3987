//! The gRPC services over a running node: the part of etcd's v3 API in `proto/etcdserverpb/rpc.proto`, on any node. At the same
//! port, for whoever has no gRPC, are etcd's HTTP/JSON gateway (`/v3/kv/range` and so on) and its pages `/version`, `/health`,
//! `/livez`, `/readyz` and `/metrics`, over HTTP/1.1 and HTTP/2; all of it with TLS, if [`serve_with`] is given [`Tls`].
//!
//! ```no_run
//! use quorate_coord::{machine::Machine, server, upkeep};
//! use quorate_core::{Membership, NodeId};
//! use quorate_runtime_tokio::{MemoryStore, Node};
//! use tokio::net::TcpListener;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let store = MemoryStore::new(Membership::of_voters([NodeId(1)]));
//! let node = Node::builder(NodeId(1)).store(store).start(Machine::new()).await?;
//! let member = server::Member {
//!     id: 1,
//!     name: "alone".into(),
//!     peer_urls: vec![],
//!     client_urls: vec!["http://127.0.0.1:2379".into()],
//! };
//! let cluster = server::Cluster { id: 42, members: vec![member], quota_bytes: server::QUOTA_BYTES };
//! // Keeps the list of members, watches over the quota, and more.
//! let options = upkeep::Options::new(cluster.clone(), upkeep::Network::None);
//! let _upkeep = upkeep::Upkeep::start(&node, options);
//! let listener = TcpListener::bind("127.0.0.1:2379").await?;
//! server::serve(node.clone(), cluster, listener, async {
//!     let _stopped = node.stopped().await;
//! })
//! .await?;
//! # Ok(())
//! # }
//! ```
//!
//! Where it differs from etcd is listed in `docs/etcd-compatibility.md`.

mod auth;
mod context;
pub(crate) mod expiry;
mod http;
mod limits;
mod middleware;
mod net;
mod services;
mod status;

use std::{future::Future, sync::Arc, time::Duration};

use metrics::gauge;
use quorate_runtime_tokio::Node;
use tokio::{net::TcpListener, sync};
use tonic::{codec::CompressionEncoding, service::Routes};
use tower_layer::Layer as _;

use crate::{
    machine::{MAX_REQUEST_BYTES, Machine},
    metrics::{Page, names},
    pb::{
        DESCRIPTORS,
        etcdserverpb::{
            auth_server::AuthServer, cluster_server::ClusterServer, kv_server::KvServer,
            lease_server::LeaseServer, maintenance_server::MaintenanceServer, watch_server::WatchServer,
        },
        v3electionpb::election_server::ElectionServer,
        v3lockpb::lock_server::LockServer,
    },
};

#[cfg(feature = "fuzz")]
pub(crate) use self::http::gateway::fuzz as fuzz_gateway;
use self::{
    context::Context,
    expiry::Expiries,
    http::{gateway::Gateway, pages::Pages},
    middleware::{
        intake::Intake, observe::ObserveLayer, on_demand::LazyService, require_leader::RequireLeader,
    },
    net::{accept, connection::Incoming, http2::Handlers, kv_fast_path::KvFastPath, router::RouterLayer},
    services::{clock, lease},
};

pub use auth::{ClientName, TOKEN_LIFETIME};
pub use limits::{Limits, LimitsError};
pub use net::tls::{Tls, TlsError, TlsFiles};

/// The release of etcd whose API is spoken, as far as it is: what `Status` answers as version. Clients decide by it
/// what they may ask for; it says nothing of quorate's own version.
pub const ETCD_API_VERSION: &str = "3.5.21";

/// The version that a cluster agrees on, which in etcd is its members' oldest without the last number.
const ETCD_CLUSTER_VERSION: &str = "3.5.0";

/// How large a message to a watch that asks for fragments may be; and, unless [`Limits::request_bytes`] says otherwise, one that is taken in: a
/// request, and 512 KiB for what surrounds it, as in etcd.
pub const MAX_MESSAGE_BYTES: usize = MAX_REQUEST_BYTES + (512 << 10);

/// How many requests a connection may have under way; more wait at the client. It is more than most clients need: some have a stream for
/// each watch, and whatever else they ask must not wait for those. But it is less than what [`Limits`] let all connections have together:
/// one that asks for much at a time has to wait, and no other is refused for it.
pub const MAX_STREAMS: u32 = 1_000;

/// What [`Cluster::quota_bytes`] is unless told otherwise, as in etcd: 2 GiB.
pub const QUOTA_BYTES: u64 = 2 << 30;

/// What a node is told of its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cluster {
    /// The cluster's id.
    pub id: u64,
    /// Its members, as far as this node was told: what the state says of them counts, once it says something.
    pub members: Vec<Member>,
    /// How many bytes the state may take before NOSPACE is raised; [`u64::MAX`]: any.
    pub quota_bytes: u64,
}

/// One of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Its node id.
    pub id: u64,
    /// A name for people.
    pub name: String,
    /// Where its peers reach it.
    pub peer_urls: Vec<String>,
    /// Where clients reach it.
    pub client_urls: Vec<String>,
}

/// Why it can't serve.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The definitions that are built in are not valid, which would be a bug.
    #[error("the interface definitions can't be read: {0}")]
    Definitions(#[from] prost::DecodeError),
    /// Nothing could be served so.
    #[error("limits: {0}")]
    Limits(#[from] LimitsError),
}

/// How clients are served: by default without TLS.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// What to show clients, and whom to let in.
    pub tls: Option<Tls>,
    /// What to tell at `/metrics`; without it there is no such page.
    pub metrics: Option<Page>,
    /// How much they may take of the node.
    pub limits: Limits,
}

/// Settings of the `quorate` program. [`Options`] is exhaustive, so they cannot be added to it.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) token_lifetime: Duration,
    pub(crate) expiries: Expiries,
}

impl Default for Settings {
    fn default() -> Self {
        Self { token_lifetime: TOKEN_LIFETIME, expiries: Expiries::default() }
    }
}

/// As [`serve_with`], with no options: without TLS.
///
/// # Errors
/// If the server can't be set up.
pub async fn serve(
    node: Node<Machine>,
    cluster: Cluster,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    serve_with(node, cluster, listener, Options::default(), shutdown).await
}

/// Answers clients on `listener` until `shutdown` is ready, then lets requests under way end, for 2 s at most.
///
/// # Errors
/// If the limits make no sense, or the server can't be set up.
pub async fn serve_with(
    node: Node<Machine>,
    cluster: Cluster,
    listener: TcpListener,
    options: Options,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    serve_with_settings(node, cluster, listener, options, Settings::default(), shutdown).await
}

pub(crate) async fn serve_with_settings(
    node: Node<Machine>,
    cluster: Cluster,
    listener: TcpListener,
    Options { tls, metrics, limits }: Options,
    settings: Settings,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    limits.check()?;
    gauge!(names::QUOTA_BYTES.name, "node" => node.id().0.to_string()).set(cluster.quota_bytes as f64);
    let (stopping, stops) = sync::watch::channel(false);
    let clock = tokio::spawn(clock::run(node.clone()));
    let context = Context::new(node, cluster, limits, settings, stops);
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
    let router = RouterLayer::new(Gateway::new(&intake), Pages::new(context.clone(), metrics));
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
        .add_service(configured!(health_server, max))
        .add_service(LazyService::new(move || reflection().build_v1().map(|v1| configured!(v1, max))))
        .add_service(LazyService::new(move || {
            reflection().build_v1alpha().map(|alpha| configured!(alpha, max))
        }))
        .prepare();
    let fast_path = Arc::new(KvFastPath::new(context.clone(), intake.clone(), observe.clone()));
    let services = router.layer(observe.layer(intake.layer(RequireLeader::new(context.node, routes))));
    let handlers = Handlers { fast_path, services };
    let shutdown = async {
        shutdown.await;
        stopping.send_replace(true);
    };
    accept::serve(Incoming::new(listener, tls, limits.connections), handlers, shutdown).await;
    clock.abort();
    begins.abort();
    Ok(())
}
