//! A client for quorate, and for etcd.
//!
//! ```no_run
//! use quorate_coord_client::{Client, Compare, Get, Put, Txn, Watch};
//!
//! # async fn example() -> Result<(), quorate_coord_client::Error> {
//! let client = Client::connect(["127.0.0.1:2379", "127.0.0.1:2389", "127.0.0.1:2399"]).await?;
//!
//! client.put("greeting", "hello").await?;
//! let greeting = client.get("greeting").await?.expect("it was put");
//! assert_eq!(greeting.value, "hello");
//!
//! // Use `run` for requests with options and for the rest of etcd's API.
//! let users = client.run(Get::prefix("user/").limit(10)).await?;
//! let first = Txn::new().when(Compare::missing("first")).then(Put::new("first", "me"));
//! if client.run(first).await?.succeeded {
//!     println!("nobody was here before, and there are {} users", users.count);
//! }
//!
//! let mut watcher = client.watch(Watch::prefix("user/").from_revision(users.revision() + 1)).await?;
//! while let Some(changes) = watcher.next().await {
//!     for event in changes?.events {
//!         println!("{:?}", event.kv);
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The [`messaging`] module has task queues, event streams, and transactions across them and keys.
//!
//! # Retries
//!
//! A client uses one node until it fails, then moves to the next. Reads are retried until the timeout. A
//! write is retried only if it definitely had no effect. Otherwise it fails with [`Error::OutcomeUnknown`],
//! and the caller must check the state. [`Error::nothing_done`] distinguishes the two cases. Leases, locks,
//! elections and watches recover from failures automatically.
//!
//! # Connections
//!
//! The client opens one connection to each node it uses, for any number of concurrent requests, and a second
//! for lease renewals and watches. A [`Client`] is cheap to clone, and clones share connections. It must be
//! used in the tokio runtime that created it.

mod call;
mod claim;
mod clock;
mod cluster_pin;
pub mod discovery;
mod endpoint;
mod error;
mod lease;
mod lock;
mod login;
pub mod messaging;
mod node;
mod nodes;
mod observe;
mod options;
mod unary;
mod watch;

use std::{sync::Arc, time::Duration};

use quorate_coord_api::pb::etcdserverpb::MemberListRequest;

pub use call::Call;
pub use claim::Claim;
use cluster_pin::ClusterPin;
pub use endpoint::Endpoint;
pub use error::{Error, Result};
pub use lease::Lease;
pub use lock::{Leadership, Lock};
use nodes::Nodes;
pub use observe::Observer;
pub use options::{Options, Tls};
pub use quorate_coord_api::pb;
pub use quorate_coord_api::pb::mvccpb::KeyValue;
#[doc(inline)]
pub use quorate_coord_api::{
    Compact, Compare, Delete, Event, Field, Get, Operand, Put, SortBy, Txn, Watch, end_of_prefix,
};
use watch::Hub;
pub use watch::{Changes, Watcher};

/// A client for a quorate or etcd cluster.
#[derive(Clone, Debug)]
pub struct Client {
    nodes: Arc<Nodes>,
    watches: Arc<Hub>,
}

impl Client {
    /// Connects to a cluster. Use [`Options`] to configure TLS, authentication and timeouts.
    ///
    /// # Errors
    /// If an endpoint is invalid or none can be reached.
    pub async fn connect<E: ToString>(endpoints: impl IntoIterator<Item = E>) -> Result<Self> {
        Options::new().connect(endpoints).await
    }

    fn new(options: Options, endpoints: Vec<Endpoint>) -> Result<Self> {
        Ok(Self::of(Nodes::new(options, endpoints)?))
    }

    fn of(nodes: Nodes) -> Self {
        let nodes = Arc::new(nodes);
        Self { watches: Arc::new(Hub::new(nodes.clone())), nodes }
    }

    /// Sends any request of etcd's API and returns the response, failing over to another node if needed.
    ///
    /// # Errors
    /// If the request was rejected, no node accepted it, or its outcome is unknown.
    pub async fn run<R: Call>(&self, request: R) -> Result<R::Answer> {
        self.nodes.ask(&request, request.only_reads(), self.nodes.timeout()).await
    }

    /// Writes a key and returns the revision of the write.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Result<i64> {
        Ok(self.run(Put::new(key, value)).await?.revision())
    }

    /// Reads a key with a linearizable read.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<Option<KeyValue>> {
        Ok(self.run(Get::key(key)).await?.kvs.into_iter().next())
    }

    /// Deletes a key and returns whether it existed.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn delete(&self, key: impl Into<Vec<u8>>) -> Result<bool> {
        Ok(self.run(Delete::key(key)).await?.deleted > 0)
    }

    /// Watches keys. Returns once a node has created the watch, so no later change is missed.
    ///
    /// # Errors
    /// If the user may not read the keys, or no node accepts the watch.
    pub async fn watch(&self, watch: Watch) -> Result<Watcher> {
        self.watches.watch(watch, ClusterPin::default()).await
    }

    /// Grants a lease that lives for at least `ttl` after each renewal, and keeps it alive.
    ///
    /// # Errors
    /// If the request was rejected or no node accepted it.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        Lease::grant(self.nodes.clone(), ttl).await
    }

    /// Acquires a lock, given its name or a [`Claim`], waiting while others hold it. Dropping the future
    /// leaves the queue.
    ///
    /// # Errors
    /// If the request was rejected, or the cluster is unreachable at the start; a queued waiter survives
    /// outages. [`Error::ClusterChanged`] if the cluster is replaced during the wait.
    pub async fn lock(&self, claim: impl Into<Claim>) -> Result<Lock> {
        let lock = Lock::take(self, &claim.into(), true).await?;
        lock.ok_or(Error::Lost)
    }

    /// Acquires a lock if it is free, and otherwise returns `None`.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), or [`Error::Lost`] if the TTL expired before the cluster responded.
    pub async fn try_lock(&self, claim: impl Into<Claim>) -> Result<Option<Lock>> {
        Lock::take(self, &claim.into(), false).await
    }

    /// Campaigns in an election and returns once it is won. Dropping the future withdraws the candidate.
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn campaign(&self, claim: impl Into<Claim>) -> Result<Leadership> {
        self.lock(claim).await.map(Leadership)
    }

    /// Returns the key and published value of an election's leader, if there is one.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        let answer = self.run(claim::first(&claim::queue(name.as_ref()))).await?;
        Ok(answer.kvs.into_iter().next())
    }

    /// Returns an observer that reports an election's current leader and later changes.
    #[must_use]
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Observer {
        Observer::new(self.clone(), name.as_ref())
    }

    /// Waits until dropped leases, locks and leaderships have been released, or releasing them has failed. If
    /// a program exits without calling this, other clients may have to wait for the TTL.
    pub async fn settled(&self) {
        self.nodes.settled().await;
    }

    /// Returns the client's current endpoints.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.nodes.all().iter().map(|node| node.endpoint.clone()).collect()
    }

    /// Returns a client for a single node, with the same user and shared connections. Its requests fail at
    /// once if the node is unreachable.
    ///
    /// # Errors
    /// If the endpoint cannot be used with the TLS configuration.
    pub fn only(&self, endpoint: &Endpoint) -> Result<Self> {
        self.nodes.only(endpoint.clone()).map(Self::of)
    }

    /// Replaces the endpoints with the client URLs of the cluster's voting members.
    ///
    /// # Errors
    /// As [`run`](Self::run), or if no member has published a client URL.
    pub async fn sync(&self) -> Result<()> {
        let list = self.run(MemberListRequest { linearizable: true }).await?;
        // Skip learners, which in etcd reject almost every request.
        let members = list.members.iter().filter(|member| !member.is_learner);
        let urls = members.flat_map(|member| &member.client_ur_ls);
        self.nodes.replace(urls.map(|url| url.parse()).collect::<Result<_>>()?)
    }
}
