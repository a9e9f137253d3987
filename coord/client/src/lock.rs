//! Distributed locks and leader election.

use std::{ops::Deref, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, task::AbortHandle, time::sleep};

use super::{
    Claim, Client, ClusterPin, Compare, Error, Put, Result, Txn,
    claim::{self, QueueEntry},
};

/// How often a lock's key is polled while it cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A distributed lock, held until it is released, dropped or lost.
///
/// The lock is lost if the cluster is unreachable for its TTL, or if its key is deleted. [`lost`](Self::lost)
/// reports an expiry before another client can acquire the lock. A process can still be paused at any point
/// and resume later, so the protected resource should reject a [`token`](Self::token) lower than one it has
/// already seen. For data stored in the cluster, [`held`](Self::held) does this.
///
/// It is also lost when the cluster is restored or replaced; [`check`](Self::check) returns the reason.
///
/// ```no_run
/// # async fn work() {}
/// # async fn example(client: quorate_coord_client::Client) -> Result<(), quorate_coord_client::Error> {
/// let lock = client.lock("jobs/nightly").await?;
/// tokio::select! {
///     () = work() => lock.release().await?,
///     () = lock.lost() => eprintln!("somebody else may do it now"),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Lock {
    client: Client,
    entry: QueueEntry,
    /// Set once the key or its cluster is gone.
    gone: watch::Receiver<Option<Error>>,
    monitor: AbortHandle,
}

impl Lock {
    pub(super) async fn take(client: &Client, claim: &Claim, wait: bool) -> Result<Option<Self>> {
        let Some(entry) = QueueEntry::first(client, claim, wait).await? else { return Ok(None) };
        let (notify, gone) = watch::channel(None);
        let task =
            monitor_key(client.clone(), entry.cluster, entry.key.clone(), entry.created, entry.seen, notify);
        let monitor = tokio::spawn(task).abort_handle();
        Ok(Some(Self { client: client.clone(), entry, gone, monitor }))
    }

    /// Returns the fencing token, which is the create revision of [`key`](Self::key). Every later holder has
    /// a higher one.
    #[must_use]
    pub fn token(&self) -> i64 {
        self.entry.created
    }

    /// Returns the key that exists while the lock is held.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.entry.key
    }

    /// Returns a comparison that is true while the lock is held. Add it to a transaction to prevent writes
    /// after the lock is lost.
    ///
    /// ```no_run
    /// # use quorate_coord_client::{Error, Lock, Put, Txn};
    /// # async fn example(client: quorate_coord_client::Client, lock: Lock) -> Result<(), Error> {
    /// let answer = client.run(Txn::new().when(lock.held()).then(Put::new("report", "done"))).await?;
    /// assert!(answer.succeeded, "the lock was lost meanwhile");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn held(&self) -> Compare {
        Compare::create_revision(self.entry.key.clone()).equals(self.entry.created)
    }

    /// Returns how long the lock is guaranteed to be held without reaching the cluster, or zero if it is
    /// lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        if self.gone.borrow().is_some() { Duration::ZERO } else { self.entry.lease.remaining() }
    }

    /// Checks that the lock is still held, without sending a request.
    ///
    /// # Errors
    /// [`Error::ClusterChanged`] if the cluster was restored or replaced; [`Error::Lost`] if the lock was
    /// lost for any other reason.
    pub fn check(&self) -> Result<()> {
        self.gone.borrow().clone().map_or_else(|| self.entry.lease.check(), Err)
    }

    /// Waits until the lock is lost.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lock is lost or could be lost within `time`, for example the time needed to stop the
    /// protected work.
    pub async fn lost_within(&self, time: Duration) {
        let mut gone = self.gone.clone();
        let gone = async {
            if gone.wait_for(Option::is_some).await.is_err() {
                // The monitor task has ended, so rely on the lease.
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = gone => {}
            () = self.entry.lease.lost_within(time) => {}
        }
    }

    /// Releases the lock so that others can acquire it at once. Dropping it does the same in the background,
    /// on a best-effort basis.
    ///
    /// # Errors
    /// If the release was not confirmed. Others may then have to wait for the TTL.
    pub async fn release(self) -> Result<()> {
        self.monitor.abort();
        self.entry.lease.clone().revoke().await
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.monitor.abort();
    }
}

/// Reports when the key is deleted or the cluster is replaced.
async fn monitor_key(
    client: Client,
    cluster: ClusterPin,
    key: Bytes,
    created: i64,
    seen: i64,
    notify: watch::Sender<Option<Error>>,
) {
    let cause = loop {
        match claim::gone(&client, cluster, &key, created, seen).await {
            Ok(()) => break Error::Lost,
            Err(error @ Error::ClusterChanged { .. }) => break error,
            // The nodes may be at their watch limit, or permissions may have changed. The lock is still held.
            Err(_) => sleep(POLL_INTERVAL).await,
        }
        match claim::still_there(&client, cluster, &key, created).await {
            Ok(None) => break Error::Lost,
            Err(error @ Error::ClusterChanged { .. }) => break error,
            Ok(Some(_)) | Err(_) => {}
        }
    };
    notify.send_replace(Some(cause));
}

/// Leadership in an election among clients, held until it is resigned, dropped or lost. It is a [`Lock`]
/// whose holder publishes a value.
#[derive(Debug)]
pub struct Leadership(pub(super) Lock);

impl Deref for Leadership {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.0
    }
}

impl Leadership {
    /// Publishes a new value to observers.
    ///
    /// # Errors
    /// [`Error::Lost`] if leadership has been lost, or any error of a write.
    pub async fn proclaim(&self, value: impl Into<Vec<u8>>) -> Result<()> {
        // A restored cluster may still have the key, so the comparison below would succeed.
        if matches!(self.check(), Err(Error::ClusterChanged { .. })) {
            return Err(Error::Lost);
        }
        let QueueEntry { key, lease, .. } = &self.entry;
        let put = Put::new(key.clone(), value).lease(lease.id());
        let answer = self.client.run(Txn::new().when(self.held()).then(put)).await?;
        if answer.succeeded { Ok(()) } else { Err(Error::Lost) }
    }

    /// Resigns so that another candidate can lead at once. Dropping it does the same in the background, on a
    /// best-effort basis.
    ///
    /// # Errors
    /// As [`Lock::release`].
    pub async fn resign(self) -> Result<()> {
        self.0.release().await
    }
}
