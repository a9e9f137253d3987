//! Locks and leadership: to be the only one who does something, as long as that lasts.

use std::{ops::Deref, time::Duration};

use bytes::Bytes;
use tokio::{sync::watch, task::AbortHandle, time::sleep};

use super::{
    Claim, Client, ClusterPin, Compare, Error, Put, Result, Txn,
    claim::{self, Place},
};

/// How often a lock's key is looked at while it can't be watched.
const LOOK: Duration = Duration::from_secs(1);

/// A lock that is held, until it is released, dropped or lost.
///
/// It is lost when the cluster has not been reached for its time to live, or when somebody deletes its key. The holder is told
/// ([`lost`](Self::lost)) before anybody else can have it. But a process can be stopped at any point, and go on later: whatever the lock
/// protects should refuse those who come with a smaller [`token`](Self::token) than it has seen. Where it is kept in the
/// cluster itself, [`held`](Self::held) does that.
///
/// It is also lost when the cluster is restored or replaced; [`check`](Self::check) returns the reason.
///
/// ```no_run
/// # async fn work() {}
/// # async fn example(client: quorate_coord::client::Client) -> Result<(), quorate_coord::client::Error> {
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
    place: Place,
    /// Set once the key or its cluster is gone.
    gone: watch::Receiver<Option<Error>>,
    looker: AbortHandle,
}

impl Lock {
    pub(super) async fn take(client: &Client, claim: &Claim, wait: bool) -> Result<Option<Self>> {
        let Some(place) = Place::first(client, claim, wait).await? else { return Ok(None) };
        let (tell, gone) = watch::channel(None);
        let look =
            look_after(client.clone(), place.cluster, place.key.clone(), place.created, place.seen, tell);
        let looker = tokio::spawn(look).abort_handle();
        Ok(Some(Self { client: client.clone(), place, gone, looker }))
    }

    /// The fencing token: whoever holds the lock later has a larger one. It is the revision that created [`key`](Self::key).
    #[must_use]
    pub fn token(&self) -> i64 {
        self.place.created
    }

    /// The key that exists as long as the lock is held.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.place.key
    }

    /// The lock is still held: what a transaction is to compare, so that it does nothing if it comes too late.
    ///
    /// ```no_run
    /// # use quorate_coord::client::{Error, Lock, Put, Txn};
    /// # async fn example(client: quorate_coord::client::Client, lock: Lock) -> Result<(), Error> {
    /// let answer = client.run(Txn::new().when(lock.held()).then(Put::new("report", "done"))).await?;
    /// assert!(answer.succeeded, "the lock was lost meanwhile");
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn held(&self) -> Compare {
        Compare::create_revision(self.place.key.clone()).equals(self.place.created)
    }

    /// How long it is certain to be held yet, should the cluster not be reached any more; zero if it is lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        if self.gone.borrow().is_some() { Duration::ZERO } else { self.place.lease.remaining() }
    }

    /// Checks that the lock is still held, without sending a request.
    ///
    /// # Errors
    /// [`Error::ClusterChanged`] if the cluster was restored or replaced; [`Error::Lost`] if the lock was
    /// lost for any other reason.
    pub fn check(&self) -> Result<()> {
        self.gone.borrow().clone().map_or_else(|| self.place.lease.check(), Err)
    }

    /// Waits until the lock is lost.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lock is lost, or may be in so short a time: as it takes, say, to stop what it protects.
    pub async fn lost_within(&self, time: Duration) {
        let mut gone = self.gone.clone();
        let gone = async {
            if gone.wait_for(Option::is_some).await.is_err() {
                // Nobody looks any more: the lease tells.
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = gone => {}
            () = self.place.lease.lost_within(time) => {}
        }
    }

    /// Gives it back, for others to have at once. Dropping it does the same in the background, as well as can be.
    ///
    /// # Errors
    /// If it is not certain that it was given back. Then others have to wait for its time to live.
    pub async fn release(self) -> Result<()> {
        self.looker.abort();
        self.place.lease.clone().revoke().await
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.looker.abort();
    }
}

/// Reports when the key is deleted or the cluster is replaced.
async fn look_after(
    client: Client,
    cluster: ClusterPin,
    key: Bytes,
    created: i64,
    seen: i64,
    tell: watch::Sender<Option<Error>>,
) {
    let cause = loop {
        match claim::gone(&client, cluster, &key, created, seen).await {
            Ok(()) => break Error::Lost,
            Err(error @ Error::ClusterChanged { .. }) => break error,
            // The nodes may have no room for another watch, and permissions come and go; the lock is held all the while.
            Err(_) => sleep(LOOK).await,
        }
        match claim::still_there(&client, cluster, &key, created).await {
            Ok(None) => break Error::Lost,
            Err(error @ Error::ClusterChanged { .. }) => break error,
            Ok(Some(_)) | Err(_) => {}
        }
    };
    tell.send_replace(Some(cause));
}

/// Leadership among clients, until it is resigned, dropped or lost: a [`Lock`] whose holder has something to say.
#[derive(Debug)]
pub struct Leadership(pub(super) Lock);

impl Deref for Leadership {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.0
    }
}

impl Leadership {
    /// Says something else to those who look.
    ///
    /// # Errors
    /// [`Error::Lost`] if it leads no more, and those of any write.
    pub async fn proclaim(&self, value: impl Into<Vec<u8>>) -> Result<()> {
        // A restored cluster may still have the key, so the comparison below would succeed.
        if matches!(self.check(), Err(Error::ClusterChanged { .. })) {
            return Err(Error::Lost);
        }
        let Place { key, lease, .. } = &self.place;
        let put = Put::new(key.clone(), value).lease(lease.id());
        let answer = self.client.run(Txn::new().when(self.held()).then(put)).await?;
        if answer.succeeded { Ok(()) } else { Err(Error::Lost) }
    }

    /// Gives leadership up, for others to have at once. Dropping it does the same in the background, as well as can be.
    ///
    /// # Errors
    /// As of [`Lock::release`].
    pub async fn resign(self) -> Result<()> {
        self.0.release().await
    }
}
