//! Leases that are kept alive, and how long they are certain to live.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, OnceLock},
    time::Duration,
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
use crate::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};

/// How long it is tried to end a lease that was dropped. After that it is left to end by itself.
const FAREWELL: Duration = Duration::from_secs(5);

/// A lease, kept alive until it is dropped, revoked or lost. Keys that are bound to it live as long as it does.
///
/// Clones are the same lease. When the last one is dropped, it is revoked in the background, as well as can be;
/// [`revoke`](Self::revoke) makes sure.
///
/// ```no_run
/// # async fn example(client: quorate_coord::client::Client) -> Result<(), quorate_coord::client::Error> {
/// use std::time::Duration;
/// use quorate_coord::client::Put;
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
    /// Until when it is certain to live, by [`clock`]; zero once it is over.
    until: watch::Sender<Duration>,
    /// Why renewals ended. Set before they zero `until`.
    cause: Arc<OnceLock<Error>>,
    keeper: AbortHandle,
    /// Where it is revoked when it is dropped, which may be anywhere.
    runtime: Handle,
}

impl Lease {
    /// One that lives for at least `ttl` after each renewal.
    pub(super) async fn grant(nodes: Arc<Nodes>, ttl: Duration) -> Result<Self> {
        let id = random_id();
        let seconds = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
        let mut cluster = ClusterPin::default();
        let asked = clock::now();
        // It may be sent again: with an id that nobody else has it is one and the same lease.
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
        let keeper = tokio::spawn(renewals).abort_handle();
        Ok(Self(Arc::new(Inner { nodes, id, ttl, until, cause, keeper, runtime: Handle::current() })))
    }

    /// Its id, which keys are bound to.
    #[must_use]
    pub fn id(&self) -> i64 {
        self.0.id
    }

    /// How long it lives after each renewal. The cluster may have given more than was asked for.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.0.ttl
    }

    /// How long it is certain to live, should no renewal succeed any more; zero if it is lost.
    ///
    /// That counts from when the last renewal that succeeded was *sent*, by a clock that goes on while the machine is suspended. So
    /// it is over here before it is over in the cluster.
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

    /// Why a lost lease was lost.
    pub(super) fn cause(&self) -> Error {
        self.0.cause.get().cloned().unwrap_or(Error::Lost)
    }

    /// Waits until the lease is no longer certain to live. It is not renewed any more then: what is lost stays lost.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lease may be lost in so short a time: as it takes, say, to stop what depends on it. It may be renewed yet.
    pub async fn lost_within(&self, time: Duration) {
        let mut until = self.0.until.subscribe();
        loop {
            let left = until.borrow_and_update().saturating_sub(clock::now()).saturating_sub(time);
            if left.is_zero() {
                return;
            }
            // Timers stand still in suspension, so the clock is looked at now and then.
            let look = left.min(self.0.ttl / 10).max(Duration::from_millis(1));
            let _renewed = timeout(look, until.changed()).await;
        }
    }

    /// Ends the lease, and deletes its keys.
    ///
    /// # Errors
    /// If it is not certain that it has ended. It does when its time is up.
    pub async fn revoke(self) -> Result<()> {
        self.0.keeper.abort();
        self.0.until.send_replace(Duration::ZERO);
        revoke(&self.0.nodes, self.0.id, self.0.nodes.timeout()).await
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.keeper.abort();
        if !self.until.borrow().is_zero() {
            let (nodes, id) = (self.nodes.clone(), self.id);
            self.nodes.in_passing(&self.runtime, async move {
                // If it can't be ended, it ends by itself.
                let _ended = revoke(&nodes, id, FAREWELL).await;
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

/// Renews a lease three times as often as it must be, until it is lost.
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
        // What came too late is no renewal: whoever asked meanwhile was told that the lease is lost.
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
    // Of several nodes each gets an eighth of the lease's time at first: should one hang, the next is asked before anybody has to stop
    // what depends on the lease. If none has answered by then all may be slow, and get longer.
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
            // Who was refused may be let in again, if there is time left.
            Err(_) => sleep((left / 2).max(PAUSE)).await,
        }
    }
}

/// A renewal that knows when it was sent: the lease lives at least from then on.
#[derive(Clone)]
struct Renewal(i64);

impl Call for Renewal {
    /// When it was sent, and the response.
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

/// Positive, and such that no two are the same.
fn random_id() -> i64 {
    let random = RandomState::new().hash_one(0) >> 1;
    i64::try_from(random).unwrap_or(1).max(1)
}
