//! Runs the coordination service inside your process, without a client port.
//!
//! ```
//! use quorate_coord::embedded;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let coord = embedded::start(embedded::builder(dir.path())).await?;
//! coord.put("greeting", "hello").await?;
//! let lock = coord.lock("jobs").await?;
//! lock.release().await?;
//! coord.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! For a cluster, give the [`builder()`] an address, peers and a secret. Its backups, archive, restore and health handle
//! work as for an application, and so does `quorate cluster`.

use std::{io, ops::Deref, time::Duration};

pub use quorate::{Builder, Error, Stopped, builder};
use quorate_coord_server::{self as server, Config, Listener, QUOTA_BYTES, Server};
use tokio::{
    io::duplex,
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use crate::{
    client::{self, Client},
    upkeep::AutoCompaction,
};

/// How much history is kept for watches and reads at past revisions.
const RETENTION: Duration = Duration::from_secs(3600);

/// What each direction of a connection to the server buffers.
const BUFFER_BYTES: usize = 256 << 10;

/// A node of the coordination service, which dereferences to its [`Client`]. Dropping it stops the node.
#[derive(Debug)]
pub struct Embedded {
    client: Client,
    node: Server,
    stop_serving: oneshot::Sender<()>,
    server: JoinHandle<()>,
}

/// Starts a node with the server's default limits and quota, and an hour of history. Like
/// [`Builder::start`], it returns once the node has caught up with a quorum.
///
/// # Errors
/// As [`Builder::start`].
pub async fn start(builder: Builder) -> Result<Embedded, Error> {
    let auto_compaction = Some(AutoCompaction::Periodic(RETENTION));
    let config = Config { quota_bytes: QUOTA_BYTES, auto_compaction, waits_for_quorum: true };
    let node = server::start(builder, config, |runtime| runtime).await?;

    let (connect, connections) = mpsc::channel(1);
    let dial = move |_| {
        let (connect, (own, other)) = (connect.clone(), duplex(BUFFER_BYTES));
        async move {
            connect.send(other).await.map_err(|_| io::Error::other("the embedded node has stopped"))?;
            Ok(own)
        }
    };
    let client = client::Options::new()
        .connect_in_process([1], dial)
        .map_err(|error| Error::Start(error.to_string()))?;
    let (stop_serving, stop) = oneshot::channel();
    let options = server::Options::new(vec![Listener::InProcess(connections)]);
    let served = node.serve(Vec::new(), options, async {
        let _dropped = stop.await;
    });
    let server = tokio::spawn(async {
        if let Err(error) = served.await {
            tracing::error!(%error, "cannot serve the in-process client");
        }
    });
    Ok(Embedded { client, node, stop_serving, server })
}

impl Embedded {
    /// Returns a client that tasks can own. It works for as long as this node runs.
    #[must_use]
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Waits until the node stops by itself, for example because it was removed, and returns the reason.
    pub async fn stopped(&self) -> Stopped {
        self.node.member.stopped().await
    }

    /// Waits until dropped leases and locks are released, and stops the node gracefully.
    pub async fn shutdown(self) {
        self.node.member.begin_stopping();
        self.client.settled().await;
        drop(self.stop_serving);
        let _ended = self.server.await;
        self.node.member.shutdown().await;
    }
}

impl Deref for Embedded {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
