//! A client for quorate, and for etcd.
//!
//! ```no_run
//! use quorate_coord::client::{Client, Compare, Get, Put, Txn, Watch};
//!
//! # async fn example() -> Result<(), quorate_coord::client::Error> {
//! let client = Client::connect(["127.0.0.1:2379", "127.0.0.1:2389", "127.0.0.1:2399"]).await?;
//!
//! client.put("greeting", "hello").await?;
//! let greeting = client.get("greeting").await?.expect("it was put");
//! assert_eq!(greeting.value, "hello");
//!
//! // Whatever has options, and every other call of etcd's API, is a request to be run.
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
//! # What is sent again
//!
//! A client stays with one node until that fails, then it goes on to the next. What only reads is sent again until its time is up. A
//! write is sent again only if it was certainly not carried out; else it fails with [`Error::OutcomeUnknown`], and it is for the
//! caller to look. [`Error::nothing_done`] tells the two apart. Leases, locks, elections and watches go through failures by themselves.
//!
//! # What it costs
//!
//! One connection to each node that is used, for any number of requests at a time, and one more for leases and watches. A [`Client`] is cheap to clone, and its clones share
//! all that. It must be used in the tokio runtime in which it was made.

mod call;
mod claim;
mod clock;
mod cluster_pin;
mod endpoint;
mod error;
mod kv;
mod lease;
mod lock;
mod login;
mod node;
mod nodes;
mod observe;
mod options;
mod txn;
mod watch;

use std::{sync::Arc, time::Duration};

pub use call::Call;
pub use claim::Claim;
pub use endpoint::Endpoint;
pub use error::{Error, Result};
pub use kv::{Compact, Delete, Get, Put, SortBy, end_of_prefix};
pub use lease::Lease;
pub use lock::{Leadership, Lock};
pub use observe::Observer;
pub use options::{Options, Tls};
pub use txn::{Compare, Field, Operand, Txn};
pub use watch::{Changes, Event, Watch, Watcher};

use crate::pb::etcdserverpb::MemberListRequest;
pub use crate::pb::mvccpb::KeyValue;
use cluster_pin::ClusterPin;
use nodes::Nodes;
use watch::Hub;

/// A client of a cluster.
#[derive(Clone, Debug)]
pub struct Client {
    nodes: Arc<Nodes>,
    watches: Arc<Hub>,
}

impl Client {
    /// A client that has reached a node. [`Options`] has TLS, users and more.
    ///
    /// # Errors
    /// If an endpoint is not valid, or none can be reached.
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

    /// Sends a request, to another node if need be, and returns the answer. There is one for each call of etcd's API.
    ///
    /// # Errors
    /// If it was refused, no node took it, or what became of it is not known.
    pub async fn run<R: Call>(&self, request: R) -> Result<R::Answer> {
        self.nodes.ask(&request, request.only_reads(), self.nodes.timeout()).await
    }

    /// Writes a key; returns the revision that did it.
    ///
    /// # Errors
    /// As of [`run`](Self::run).
    pub async fn put(&self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Result<i64> {
        Ok(self.run(Put::new(key, value)).await?.revision())
    }

    /// Reads a key, as it is now.
    ///
    /// # Errors
    /// As of [`run`](Self::run).
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<Option<KeyValue>> {
        Ok(self.run(Get::key(key)).await?.kvs.into_iter().next())
    }

    /// Deletes a key; tells whether it was there.
    ///
    /// # Errors
    /// As of [`run`](Self::run).
    pub async fn delete(&self, key: impl Into<Vec<u8>>) -> Result<bool> {
        Ok(self.run(Delete::key(key)).await?.deleted > 0)
    }

    /// Watches keys. Returns when a node has begun with it, so that nothing is missed that is done after that.
    ///
    /// # Errors
    /// If the user may not read these keys, or no node can take it.
    pub async fn watch(&self, watch: Watch) -> Result<Watcher> {
        self.watches.watch(watch, ClusterPin::default()).await
    }

    /// Makes a lease that lives for at least `ttl` after each renewal, and keeps it alive.
    ///
    /// # Errors
    /// If it was refused, or no node took it.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease> {
        Lease::grant(self.nodes.clone(), ttl).await
    }

    /// Takes a lock: by its name, or by a [`Claim`]. Waits for as long as others have it; giving up waiting leaves the queue.
    ///
    /// # Errors
    /// If it was refused, or the cluster can't be reached at the beginning. Whoever waits already outlasts that.
    /// [`Error::ClusterChanged`] if the cluster is replaced during the wait.
    pub async fn lock(&self, claim: impl Into<Claim>) -> Result<Lock> {
        let lock = Lock::take(self, &claim.into(), true).await?;
        lock.ok_or(Error::Lost)
    }

    /// Takes a lock if nobody has it.
    ///
    /// # Errors
    /// As of [`lock`](Self::lock); and [`Error::Lost`] if its time to live was over before the cluster had answered.
    pub async fn try_lock(&self, claim: impl Into<Claim>) -> Result<Option<Lock>> {
        Lock::take(self, &claim.into(), false).await
    }

    /// Stands for an election; returns when it is won. Giving up waiting withdraws.
    ///
    /// # Errors
    /// As of [`lock`](Self::lock).
    pub async fn campaign(&self, claim: impl Into<Claim>) -> Result<Leadership> {
        self.lock(claim).await.map(Leadership)
    }

    /// Who leads, if anybody does: the leader's key, with what it says as value.
    ///
    /// # Errors
    /// As of [`run`](Self::run).
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        let answer = self.run(claim::first(&claim::queue(name.as_ref()))).await?;
        Ok(answer.kvs.into_iter().next())
    }

    /// Tells who leads, now and whenever that changes.
    #[must_use]
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Observer {
        Observer::new(self.clone(), name.as_ref())
    }

    /// Waits until leases, locks and leaderships that were dropped have been given back, or can't be. A program that ends without
    /// that leaves others to wait for their time to live.
    pub async fn settled(&self) {
        self.nodes.settled().await;
    }

    /// The nodes that it knows.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.nodes.all().iter().map(|node| node.endpoint.clone()).collect()
    }

    /// A client of one node alone, for the same user. Connections are shared. If the node can't be reached it is not tried again.
    ///
    /// # Errors
    /// If the endpoint can't be used with the certificates that there are.
    pub fn only(&self, endpoint: &Endpoint) -> Result<Self> {
        self.nodes.only(endpoint.clone()).map(Self::of)
    }

    /// Asks the cluster where its members serve clients, and knows those from now on.
    ///
    /// # Errors
    /// As of [`run`](Self::run); or if no member has said where it serves clients.
    pub async fn sync(&self) -> Result<()> {
        let list = self.run(MemberListRequest { linearizable: true }).await?;
        // A learner answers next to nothing.
        let members = list.members.iter().filter(|member| !member.is_learner);
        let urls = members.flat_map(|member| &member.client_ur_ls);
        self.nodes.replace(urls.map(|url| url.parse()).collect::<Result<_>>()?)
    }
}
