//! The queue behind locks and elections, which is that of etcd's Go client: clients of both stand in the same one.
//!
//! Who wants `name` puts the key `name/LEASE`, the lease's id in hexadecimal, bound to that lease. The key that was created first has
//! it; the others wait, each for the one before it. Each claim has a lease of its own, so that a request that is carried out late
//! leaves nothing behind: its key can't outlive the lease.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::{Client, ClusterPin, Compare, Error, Get, Lease, Put, Result, SortBy, Txn, Watch, nodes::PAUSE};

/// What to hold, and how.
///
/// ```
/// use std::time::Duration;
/// use quorate_coord::client::Claim;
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
    /// This lock, or this election, for ten seconds after the holder was last heard of.
    #[must_use]
    pub fn new(name: impl Into<Vec<u8>>) -> Self {
        Self { name: name.into(), value: Bytes::new(), ttl: Duration::from_secs(10) }
    }

    /// How long others wait after the holder was last heard of. The shorter, the sooner they go on after it crashed; and the sooner
    /// it loses what it holds when it can't reach the cluster. An election in the cluster takes a second or two.
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// What the holder says to those who look.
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

/// The keys of all who hold or want `name`.
pub(super) fn queue(name: &[u8]) -> Vec<u8> {
    [name, b"/"].concat()
}

/// The key that was created first.
pub(super) fn first(queue: &[u8]) -> Get {
    Get::prefix(queue).ascending(SortBy::Create).limit(1)
}

/// Somebody's place in the queue.
#[derive(Debug)]
pub(super) struct Place {
    pub(super) key: Bytes,
    /// The revision that created the key. Who comes later has a larger one.
    pub(super) created: i64,
    pub(super) lease: Lease,
    /// The place was certain to exist at this revision.
    pub(super) seen: i64,
    pub(super) cluster: ClusterPin,
}

impl Place {
    /// Waits for its turn, however long that takes. `None` if it is not to wait, and would have to.
    pub(super) async fn first(client: &Client, claim: &Claim, wait: bool) -> Result<Option<Self>> {
        let mut had_place = false;
        let mut cluster = ClusterPin::default();
        loop {
            let (mut place, is_first) = match Self::join(client, claim, &mut cluster).await {
                Ok(joined) => joined,
                // An outage that has cost the place may last for longer than a request.
                Err(error) if had_place && is_of_an_outage(&error) => {
                    sleep(PAUSE).await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            had_place = true;
            if !is_first && !wait {
                place.lease.revoke().await?;
                return Ok(None);
            }
            let turn = if is_first { Ok(()) } else { place.turn(client).await };
            match turn {
                Ok(()) if !place.lease.remaining().is_zero() => return Ok(Some(place)),
                // Nothing was held yet, so nothing is lost but the place.
                Ok(()) | Err(Error::Lost) if wait => {}
                Ok(()) => return Err(Error::Lost),
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the last place. Is it the first one, too?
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
        // It may be sent again: then the key is there.
        let answer = client.nodes.ask(&put, true, client.nodes.timeout()).await?;
        cluster.check(answer.header)?;
        let seen = answer.revision();
        let created = |n| Some(answer.get(n)?.kvs.first()?.create_revision);
        let own = created(0).unwrap_or(seen);
        Ok((Self { key, created: own, lease, seen, cluster: *cluster }, created(1) == Some(own)))
    }

    /// Waits until nobody is before it.
    async fn turn(&mut self, client: &Client) -> Result<()> {
        let lease = self.lease.clone();
        tokio::select! {
            () = lease.lost() => Err(lease.cause()),
            turn = async {
                loop {
                    match self.next(client).await {
                        // As long as the lease lives, the place is kept.
                        Err(Error::Unavailable(_)) => sleep(PAUSE).await,
                        Ok(false) => {}
                        done => return done.map(drop),
                    }
                }
            } => turn,
        }
    }

    /// Is it first? If not, waits until the one before it is gone.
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

/// Could a claim not be made only because no node answered in time? Its lease may have ended before it was used.
fn is_of_an_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_)) || error.is_lease_not_found()
}

/// Waits until a key that was there at a revision is deleted.
pub(super) async fn gone(
    client: &Client,
    cluster: ClusterPin,
    key: &Bytes,
    created: i64,
    mut seen: i64,
) -> Result<()> {
    loop {
        let watch = Watch::key(key.clone()).from_revision(seen + 1).no_puts();
        let mut watcher = client.watches.watch(watch, cluster).await?;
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

/// Is the key there that was created at that revision? Then it says as of which revision.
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
