//! Keeps an instance's key in the store.

use std::{
    future::pending,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{runtime::Handle, sync::watch, task::AbortHandle, time::sleep};

use crate::{Client, Error, Lease, Put, Result, Watch, nodes::PAUSE};

/// The delay after the cluster has rejected a request, for example because it is out of space.
const AFTER_REJECTION: Duration = Duration::from_secs(1);

/// A registered instance. It registers again whenever its lease is lost or its key is deleted, as after an
/// outage or a restore.
///
/// Dropping it deregisters the instance in the background; [`Client::settled`] waits for that.
#[derive(Debug)]
#[must_use = "the instance is deregistered when this is dropped"]
pub struct Registration {
    keeper: Arc<Keeper>,
    state: watch::Receiver<Result<()>>,
    task: AbortHandle,
    /// Runs the deregistration on drop, which may happen outside a runtime.
    runtime: Handle,
}

#[derive(Debug)]
struct Keeper {
    client: Client,
    put: Put,
    ttl: Duration,
    leases: Mutex<Leases>,
}

/// The leases to which the key may be attached. A lease that is lost locally can outlive a leader election
/// in the cluster. It is not revoked, so that the key moves to the next lease without disappearing.
#[derive(Debug, Default)]
struct Leases {
    /// The lease of the last successful write.
    confirmed: Option<Lease>,
    /// The lease of the last attempt, which may have been applied even if it failed.
    attempted: Option<Lease>,
}

impl Registration {
    pub(super) async fn start(client: Client, put: Put, ttl: Duration) -> Result<Self> {
        let keeper = Arc::new(Keeper { client, put, ttl, leases: Mutex::default() });
        let written = keeper.write().await?;
        let (report, state) = watch::channel(Ok(()));
        let task = tokio::spawn(keeper.clone().run(written, report)).abort_handle();
        Ok(Self { keeper, state, task, runtime: Handle::current() })
    }

    /// Waits until the state changes, for callers that log it. This method is cancel safe.
    ///
    /// # Errors
    /// Why the instance may not be registered at present. Attempts continue, and a later call returns `Ok`
    /// once one has succeeded.
    pub async fn changed(&mut self) -> Result<()> {
        self.state.changed().await.map_err(|_runtime_stopped| Error::Lost)?;
        self.state.borrow_and_update().clone()
    }

    /// Removes the instance, unless another registration with the same id has replaced it.
    ///
    /// # Errors
    /// If the removal was not confirmed. The instance then expires after its TTL.
    pub async fn deregister(self) -> Result<()> {
        self.stop().await
    }

    /// Stops registering, and returns a future that revokes the leases.
    fn stop(&self) -> impl Future<Output = Result<()>> + Send + use<> {
        self.task.abort();
        let Leases { confirmed, attempted } = mem::take(&mut *self.keeper.leases());
        let revoked = join_all([confirmed, attempted].into_iter().flatten().map(Lease::revoke));
        async { revoked.await.into_iter().collect() }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let revoked = self.stop();
        self.keeper.client.nodes.spawn_background(&self.runtime, async {
            // If this fails, the instance expires after its TTL.
            let _expires = revoked.await;
        });
    }
}

impl Keeper {
    async fn run(self: Arc<Self>, mut written: (Lease, i64), report: watch::Sender<Result<()>>) {
        loop {
            let (lease, revision) = &written;
            tokio::select! {
                biased;
                () = lease.lost() => drop(report.send_replace(Err(lease.cause()))),
                () = self.deleted(*revision) => {}
            }
            written = loop {
                let error = match self.write().await {
                    Ok(written) => break written,
                    Err(error) => error,
                };
                let is_rejected = matches!(error, Error::Refused { .. }) && !error.is_lease_not_found();
                let state = Err(error);
                report.send_if_modified(|known| mem::replace(known, state.clone()) != state);
                sleep(if is_rejected { AFTER_REJECTION } else { PAUSE }).await;
            };
            report.send_if_modified(|known| mem::replace(known, Ok(())).is_err());
        }
    }

    /// Writes the key, and returns its lease and the revision.
    async fn write(&self) -> Result<(Lease, i64)> {
        let alive = {
            let leases = self.leases();
            leases.attempted.iter().chain(&leases.confirmed).find(|lease| lease.check().is_ok()).cloned()
        };
        let lease = match alive {
            Some(lease) => lease,
            None => self.client.lease(self.ttl).await?,
        };
        self.leases().attempted = Some(lease.clone());
        let (nodes, put) = (&self.client.nodes, self.put.clone().lease(lease.id()));
        // Writing the same value twice is harmless, so any failure may be retried on the next node.
        match nodes.ask(&put, true, nodes.timeout()).await {
            Ok(answer) => {
                *self.leases() = Leases { confirmed: Some(lease.clone()), attempted: None };
                Ok((lease, answer.revision()))
            }
            Err(error) => {
                if error.is_lease_not_found() {
                    // This marks every clone as lost, so that the next attempt grants a new lease.
                    let _gone = lease.revoke().await;
                }
                Err(error)
            }
        }
    }

    /// Waits until the key may have been deleted after `revision`. A newer registration that overwrites it
    /// is left alone, so that two processes with the same id do not take turns.
    async fn deleted(&self, revision: i64) {
        let deletes = Watch::key(self.put.key.clone()).from_revision(revision + 1).no_puts();
        let seen = match self.client.watch(deletes).await {
            Ok(mut watcher) => watcher.next().await.transpose(),
            Err(error) => Err(error),
        };
        match seen {
            Ok(_) => {}
            // A user who may only write the key relies on the lease.
            Err(error) if error.is_permission_denied() => pending().await,
            Err(_) => sleep(AFTER_REJECTION).await,
        }
    }

    fn leases(&self) -> MutexGuard<'_, Leases> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
