//! [`Deployment`]: what a workload runs on the hosts.

use std::sync::Arc;

use quorate::{Builder, Error};
use quorate_runtime_tokio::BoxFuture;
use quorate_storage_redb::Identity;

use super::node::{AnyNode, Call};
use crate::real::{env::Process, harness::supervisor::Release};

/// A node that is starting.
pub(crate) type Starting = BoxFuture<Result<AnyNode, Error>>;

/// A process that is to start a node.
pub(crate) struct Launch {
    pub(crate) slot: usize,
    pub(crate) release: Release,
    pub(crate) process: Arc<Process>,
}

/// Starts a workload's application, and hears of what happens to its hosts.
///
/// The world does not own its deployment, so a deployment may own the world.
pub(crate) trait Deployment: Send + Sync {
    /// Starts a node. `builder` has the host's address, peers and simulated environment.
    fn launch(self: Arc<Self>, builder: Builder, launch: Launch) -> Starting;

    /// Waits until the host in `slot` may start for the first time.
    fn until_provisioned(&self, _slot: usize) -> Call<'_, ()> {
        Box::pin(async {})
    }

    /// Returns whether a fault of the workload's own explains why a node has stopped.
    fn explains(&self, _slot: usize, _release: Release, _error: &Error) -> bool {
        false
    }

    /// Called when a host has lost power.
    fn lost_power(&self) {}

    /// Called when a node that starts has found a store in its directory.
    fn found_store(&self, _slot: usize, _identity: Identity) {}
}

/// Returns a deployment that only starts nodes.
pub(crate) fn from_fn(
    launch: impl Fn(Builder, Launch) -> Starting + Send + Sync + 'static,
) -> Arc<impl Deployment> {
    Arc::new(FromFn(launch))
}

struct FromFn<F>(F);

impl<F: Fn(Builder, Launch) -> Starting + Send + Sync> Deployment for FromFn<F> {
    fn launch(self: Arc<Self>, builder: Builder, launch: Launch) -> Starting {
        self.0(builder, launch)
    }
}
