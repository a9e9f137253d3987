//! Leases with automatic renewal and a conservative local expiry time.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use quorate_coord_api::{
    pb::etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
    },
    support::system,
};
use tokio::{
    runtime::Handle,
    sync::watch,
    task::AbortHandle,
    time::{sleep, timeout},
};
use tonic::{Request, Response, Status, transport::Channel};

use super::{
    Call, ClusterPin, Error, Result, clock,
    node::Lane,
    nodes::{Nodes, PAUSE},
};

/// How long to try revoking a dropped lease before leaving it to expire.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A lease that is renewed until it is dropped, revoked or lost. Attached keys live as long as it does.
///
/// Clones refer to the same lease. Dropping the last one revokes it in the background, on a best-effort
/// basis. Call [`revoke`](Self::revoke) to wait for the result.
///
/// ```no_run
/// # async fn example(client: quorate_coord_client::Client) -> Result<(), quorate_coord_client::Error> {
/// use std::time::Duration;
/// use quorate_coord_client::Put;
///
/// let lease = client.lease(Duration::from_secs(10)).await?;
/// client.run(Put::new("nodes/7", "10.0.0.7").lease(lease.id())).await?;
/// lease.lost().await;      // until then the key is there
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Lease(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    nodes: Arc<Nodes>,
    id: i64,
    ttl: Duration,
    /// The time on [`clock`] until which the lease is guaranteed to live. Zero once it has ended.
    until: watch::Sender<Duration>,
    /// Why renewals ended. Set before they zero `until`.
    cause: Arc<OnceLock<Error>>,
    renewal_task: AbortHandle,
    /// Runs the revocation on drop, which may happen outside a runtime.
    runtime: Handle,
}

impl Lease {
    /// Grants a lease that lives for at least `ttl` after each renewal.
    pub(super) async fn grant(nodes: Arc<Nodes>, ttl: Duration) -> Result<Self> {
        let id = random_id();
        let seconds = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let mut cluster = ClusterPin::default();
        let asked = clock::now();
        // Safe to retry: the id is unique, so every attempt names the same lease.
        let seconds = match nodes.ask(&LeaseGrantRequest { ttl: seconds, id }, true, nodes.timeout()).await {
            Ok(answer) => {
                cluster.check(answer.header)?;
                answer.ttl
            }
            Err(refused) if refused.says("etcdserver: lease already exists") => seconds,
            Err(error) => return Err(error),
        };
        let ttl = seconds_of(seconds);
        let until = watch::Sender::new(asked + ttl);
        let cause = Arc::new(OnceLock::new());
        let renewals = keep_alive(nodes.clone(), cluster, id, ttl, until.clone(), cause.clone());
        let renewal_task = tokio::spawn(renewals).abort_handle();
        Ok(Self(Arc::new(Inner { nodes, id, ttl, until, cause, renewal_task, runtime: Handle::current() })))
    }

    /// Returns the lease id, used to attach keys.
    #[must_use]
    pub fn id(&self) -> i64 {
        self.0.id
    }

    /// Returns the granted TTL, which may be longer than requested.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.0.ttl
    }

    /// Returns how long the lease is guaranteed to live without another renewal, or zero if it is lost.
    ///
    /// The time counts from when the last successful renewal was *sent*, on a clock that runs during system
    /// suspend. The lease therefore expires locally before it expires in the cluster.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.0.until.borrow().saturating_sub(clock::now())
    }

    /// Checks that the lease is still alive, without sending a request.
    ///
    /// # Errors
    /// [`Error::ClusterChanged`] if another cluster responded to a renewal; [`Error::Lost`] if the lease
    /// ended for any other reason.
    pub fn check(&self) -> Result<()> {
        if self.remaining().is_zero() { Err(self.cause()) } else { Ok(()) }
    }

    /// Returns the reason why the lease was lost.
    pub(super) fn cause(&self) -> Error {
        self.0.cause.get().cloned().unwrap_or(Error::Lost)
    }

    /// Waits until the lease is no longer guaranteed to be alive. Renewals then stop: a lost lease stays
    /// lost.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lease could be lost within `time`, for example the time needed to stop dependent work.
    /// A renewal may still succeed afterwards.
    pub async fn lost_within(&self, time: Duration) {
        let mut until = self.0.until.subscribe();
        loop {
            let left = until.borrow_and_update().saturating_sub(clock::now()).saturating_sub(time);
            if left.is_zero() {
                return;
            }
            // Timers stop during system suspend, so poll the clock.
            let interval = left.min(self.0.ttl / 10).max(Duration::from_millis(1));
            let _renewed = timeout(interval, until.changed()).await;
        }
    }

    /// Revokes the lease and deletes its keys.
    ///
    /// # Errors
    /// If the revocation was not confirmed. The lease then expires after its TTL.
    pub async fn revoke(self) -> Result<()> {
        self.0.renewal_task.abort();
        self.0.until.send_replace(Duration::ZERO);
        revoke(&self.0.nodes, self.0.id, self.0.nodes.timeout()).await
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.renewal_task.abort();
        if !self.until.borrow().is_zero() {
            let (nodes, id) = (self.nodes.clone(), self.id);
            self.nodes.spawn_background(&self.runtime, async move {
                // If this fails, the lease expires after its TTL.
                let _ended = revoke(&nodes, id, REVOKE_TIMEOUT).await;
            });
        }
    }
}

async fn revoke(nodes: &Nodes, id: i64, limit: Duration) -> Result<()> {
    match nodes.ask(&LeaseRevokeRequest { id }, true, limit).await {
        Err(error) if !error.is_lease_not_found() => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Renews a lease every third of its TTL until it is lost.
async fn keep_alive(
    nodes: Arc<Nodes>,
    mut cluster: ClusterPin,
    id: i64,
    ttl: Duration,
    until: watch::Sender<Duration>,
    cause: Arc<OnceLock<Error>>,
) {
    loop {
        let left = until.borrow().saturating_sub(clock::now());
        sleep((ttl / 3).min(left / 2)).await;
        let renewed = renew(&nodes, &mut cluster, id, ttl, &until).await.unwrap_or_else(|error| {
            cause.get_or_init(|| error);
            Duration::ZERO
        });
        // A late renewal does not count: callers may already have seen the lease as lost.
        let lost = renewed.is_zero() || until.borrow().saturating_sub(clock::now()).is_zero();
        until.send_replace(if lost { Duration::ZERO } else { renewed });
        if lost {
            return;
        }
    }
}

/// Renews a lease and returns its new expiry time. Any error means that the lease is lost.
async fn renew(
    nodes: &Nodes,
    cluster: &mut ClusterPin,
    id: i64,
    ttl: Duration,
    until: &watch::Sender<Duration>,
) -> Result<Duration> {
    // With several nodes, each first gets an eighth of the TTL, so that if one hangs the next is tried before
    // dependent work must stop. If none responds, all may be slow, so the share doubles.
    let mut share = ttl / 8;
    loop {
        let left = until.borrow().saturating_sub(clock::now());
        if left.is_zero() {
            return Err(Error::Lost);
        }
        let limit = match nodes.all().len() {
            1 => left,
            several => left.min(share.saturating_mul(u32::try_from(several).unwrap_or(u32::MAX))),
        };
        match nodes.ask(&Renewal(id), true, limit).await {
            Ok((sent, answer)) => {
                cluster.check(answer.header)?;
                return if answer.ttl > 0 { Ok(sent + seconds_of(answer.ttl)) } else { Err(Error::Lost) };
            }
            Err(Error::Unavailable(_)) => {
                share = share.saturating_mul(2);
                sleep(PAUSE).await;
            }
            // The rejection may be temporary, so retry while time remains.
            Err(_) => sleep((left / 2).max(PAUSE)).await,
        }
    }
}

/// A renewal that records when it was sent. The lease lives for at least its TTL from then.
#[derive(Clone)]
struct Renewal(i64);

impl Call for Renewal {
    /// The send time and the response.
    type Answer = (Duration, LeaseKeepAliveResponse);

    const LANE: Lane = LeaseKeepAliveRequest::LANE;

    fn only_reads(&self) -> bool {
        true
    }

    async fn send(channel: Channel, request: Request<Self>) -> Result<Response<Self::Answer>, Status> {
        let sent = clock::now();
        let answer =
            LeaseKeepAliveRequest::send(channel, request.map(|Self(id)| LeaseKeepAliveRequest { id }));
        Ok(answer.await?.map(|answer| (sent, answer)))
    }
}

fn seconds_of(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// Returns a random positive id, unique in practice.
fn random_id() -> i64 {
    let random = system::random() >> 1;
    i64::try_from(random).unwrap_or(1).max(1)
}
