//! The wait queue behind locks and elections. It uses the same keys as etcd's Go client, so the two
//! interoperate.
//!
//! A contender for `name` puts the key `name/LEASE`, where `LEASE` is the id of the attached lease in
//! hexadecimal. The key with the lowest create revision is the holder, and each other contender waits for its
//! predecessor. Every claim has its own lease, so a delayed request leaves nothing behind: its key cannot
//! outlive the lease.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::{
    Client, ClusterPin, Compare, Error, Get, Lease, Put, Result, SortBy, Txn, Watch, nodes::PAUSE,
    watch::WhenFull,
};

/// The name and options of a lock or election.
///
/// ```
/// use std::time::Duration;
/// use quorate_coord_client::Claim;
///
/// let claim = Claim::new("jobs/nightly").ttl(Duration::from_secs(30)).value("host 7");
/// ```
#[derive(Clone, Debug)]
pub struct Claim {
    name: Vec<u8>,
    value: Bytes,
    ttl: Duration,
}

impl Claim {
    /// Creates a claim on the lock or election `name`, with a TTL of ten seconds.
    #[must_use]
    pub fn new(name: impl Into<Vec<u8>>) -> Self {
        Self { name: name.into(), value: Bytes::new(), ttl: Duration::from_secs(10) }
    }

    /// Sets the lease TTL: how long others wait after the holder's last renewal.
    ///
    /// A shorter TTL releases the claim sooner after a crash, but the holder also loses it sooner when the
    /// cluster is unreachable. A leader election in the cluster takes one to two seconds.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Sets the value that the holder publishes to observers.
    #[must_use]
    pub fn value(self, value: impl Into<Vec<u8>>) -> Self {
        Self { value: value.into().into(), ..self }
    }
}

impl From<&str> for Claim {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

impl From<String> for Claim {
    fn from(name: String) -> Self {
        Self::new(name)
    }
}

/// Returns the key prefix of the holder and waiters of `name`.
pub(super) fn queue(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

/// Returns a request for the key with the lowest create revision, which is the holder.
pub(super) fn first(queue: &[u8]) -> Get {
    Get::prefix(queue).ascending(SortBy::Create).limit(1)
}

/// A contender's entry in the wait queue.
#[derive(Debug)]
pub(super) struct QueueEntry {
    pub(super) key: Bytes,
    /// The key's create revision. Later contenders have higher ones.
    pub(super) created: i64,
    pub(super) lease: Lease,
    /// A revision at which the key is known to have existed.
    pub(super) seen: i64,
    pub(super) cluster: ClusterPin,
}

impl QueueEntry {
    /// Joins the queue and waits without a timeout to reach its head. Returns `None` if `wait` is `false` and
    /// another contender is ahead.
    pub(super) async fn first(client: &Client, claim: &Claim, wait: bool) -> Result<Option<Self>> {
        let mut was_queued = false;
        let mut cluster = ClusterPin::default();
        loop {
            let (mut entry, is_first) = match Self::join(client, claim, &mut cluster).await {
                Ok(joined) => joined,
                // The outage that cost the previous entry may outlast a request's timeout.
                Err(error) if was_queued && is_outage(&error) => {
                    sleep(PAUSE).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            was_queued = true;
            if !is_first && !wait {
                entry.lease.revoke().await?;
                return Ok(None);
            }
            let turn = if is_first { Ok(()) } else { entry.turn(client).await };
            match turn {
                Ok(()) if !entry.lease.remaining().is_zero() => return Ok(Some(entry)),
                // The lock was not held yet, so only the queue position is lost. Join again.
                Ok(()) | Err(Error::Lost) if wait => {}
                Ok(()) => return Err(Error::Lost),
                Err(error) => return Err(error),
            }
        }
    }

    /// Joins the end of the queue. Also returns whether the new entry is at its head.
    async fn join(client: &Client, claim: &Claim, cluster: &mut ClusterPin) -> Result<(Self, bool)> {
        let lease = client.lease(claim.ttl).await?;
        let queue = queue(&claim.name);
        let key = Bytes::from([&queue[..], format!("{:x}", lease.id()).as_bytes()].concat());
        let put = Txn::new()
            .when(Compare::missing(key.clone()))
            .then(Put::new(key.clone(), claim.value.clone()).lease(lease.id()))
            .then(first(&queue))
            .otherwise(Get::key(key.clone()))
            .otherwise(first(&queue));
        // Safe to retry: a second attempt finds the key.
        let answer = client.nodes.ask(&put, true, client.nodes.timeout()).await?;
        cluster.check(answer.header)?;
        let seen = answer.revision();
        let created = |n| Some(answer.get(n)?.kvs.first()?.create_revision);
        let own = created(0).unwrap_or(seen);
        Ok((Self { key, created: own, lease, seen, cluster: *cluster }, created(1) == Some(own)))
    }

    /// Waits until no contender is ahead.
    async fn turn(&mut self, client: &Client) -> Result<()> {
        let lease = self.lease.clone();
        tokio::select! {
            biased;
            () = lease.lost() => Err(lease.cause()),
            turn = async {
                loop {
                    match self.next(client).await {
                        // The entry keeps its position while the lease is alive.
                        Err(Error::Unavailable(_)) => sleep(PAUSE).await,
                        Ok(false) => {}
                        done => return done.map(drop),
                    }
                }
            } => turn,
        }
    }

    /// Returns `true` if the entry is at the head. Otherwise waits for its predecessor to be deleted and
    /// returns `false`.
    async fn next(&mut self, client: &Client) -> Result<bool> {
        let queue = self.key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        let before = Get {
            max_create_revision: self.created - 1,
            ..Get::prefix(&self.key[..queue]).descending(SortBy::Create).limit(1)
        };
        let both = client.run(Txn::new().then(before).then(Get::key(self.key.clone()))).await?;
        self.cluster.check(both.header)?;
        let own = both.get(1).and_then(|found| found.kvs.first());
        if own.is_none_or(|own| own.create_revision != self.created) {
            return Err(Error::Lost);
        }
        self.seen = both.revision();
        match both.get(0).and_then(|found| found.kvs.first()) {
            Some(before) => gone(client, self.cluster, &before.key, before.create_revision, self.seen)
                .await
                .map(|()| false),
            None => Ok(true),
        }
    }
}

/// Returns whether a claim failed only because no node responded in time. That includes a lease that expired
/// before it was used.
fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_)) || error.is_lease_not_found()
}

/// Waits for the deletion of a key that existed at revision `seen`.
///
/// Fails if no node has room for the watch, and the caller must then poll. Waiting for room could take forever,
/// because the contenders behind this one may hold all of it.
pub(super) async fn gone(
    client: &Client,
    cluster: ClusterPin,
    key: &Bytes,
    created: i64,
    mut seen: i64,
) -> Result<()> {
    loop {
        let watch = Watch::key(key.clone()).from_revision(seen + 1).no_puts();
        let mut watcher = client.watches.watch_with(watch, cluster, WhenFull::Fail).await?;
        match watcher.next().await {
            Some(Err(Error::Compacted { .. })) | None => {}
            Some(deleted) => return deleted.map(drop),
        }
        match still_there(client, cluster, key, created).await? {
            Some(revision) => seen = revision,
            None => return Ok(()),
        }
    }
}

/// Returns the current revision if the key with create revision `created` still exists.
pub(super) async fn still_there(
    client: &Client,
    mut cluster: ClusterPin,
    key: &Bytes,
    created: i64,
) -> Result<Option<i64>> {
    let now = client.run(Get::key(key.clone())).await?;
    cluster.check(now.header)?;
    let is_there = now.kvs.first().is_some_and(|kv| kv.create_revision == created);
    Ok(is_there.then(|| now.revision()))
}
