//! An etcd v3 server on top of a running node.
//!
//! Any node serves the gRPC API in `proto/etcdserverpb/rpc.proto`. The same port serves etcd's HTTP/JSON
//! gateway (`/v3/kv/range` and so on) and the pages `/version`, `/health`, `/livez`, `/readyz` and
//! `/metrics`, over HTTP/1.1 and HTTP/2. Give a [`Listener`] of the [`Options`] a [`Tls`] to serve all of it over TLS. Until
//! authentication is enabled, only clients on the same machine or with a certificate are served, unless
//! [`Options::allow_anonymous`] is set.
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
//! // Runs background controllers, such as membership reconciliation and the quota alarm.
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
//! `docs/etcd-compatibility.md` lists the differences from etcd.

#[doc(inline)]
pub use quorate_coord_server::{
    Cluster, ETCD_API_VERSION, Limits, LimitsError, Listener, MAX_MESSAGE_BYTES, MAX_STREAMS, Member,
    Options, QUOTA_BYTES, ServeError, TOKEN_LIFETIME, Tls, TlsError, TlsFiles, serve,
};
