//! Bounds the memory held by responses that have not been sent yet, and decides when a client is too slow.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
};

use bytes::Bytes;
use quorate_coord_api::support::system::spawn_blocking;
use tokio::{
    sync::{Mutex, Notify},
    time::{Duration, Instant, sleep, timeout},
};
use tonic::{Response, Status};
use tracing::warn;

use crate::{
    Limits,
    guard::OnDrop,
    status::{stopped, timed_out, too_many},
};

/// Smaller responses do not count against a budget.
pub(crate) const MIN_COUNTED_BYTES: usize = 4 << 10;

/// Smaller responses have their own budget, because large ones can exhaust theirs for a long time.
pub(crate) const LARGE_BYTES: usize = 64 << 10;

/// For how long a client may read nothing while others wait for budget.
const GRACE: Duration = Duration::from_secs(3);

/// How often a stalled client's sender looks for such waiters.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a response waits for budget. Stalled clients lose theirs sooner.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum interval between warnings about stalled clients, in seconds.
const WARNING_SECONDS: u64 = 10;

/// A budget for the bytes of unsent responses. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// For responses below [`LARGE_BYTES`].
    short: Pool,
    large: Pool,
    /// Held while a large response is built or encoded.
    turn: Arc<Mutex<()>>,
    /// The size of each pool.
    most: usize,
    /// For how long a client may read nothing in any case.
    patience: Duration,
    created: Instant,
    /// The seconds after `created` from which the next warning may be logged.
    next_warning: AtomicU64,
}

#[derive(Default, Debug)]
struct Pool {
    /// Exceeds the pool's size while a response is larger than its reservation, or than the pool.
    used: AtomicUsize,
    waiting: AtomicUsize,
    /// Serves those that wait in order.
    gate: Mutex<()>,
    released: Notify,
}

/// A response's share of the budget. It travels as an extension, and the sender must keep it until the
/// response is sent.
#[derive(Clone, Debug)]
pub(crate) struct ResponsePermit(Arc<Share>);

#[derive(Debug)]
struct Share {
    budget: ResponseBudget,
    bytes: AtomicUsize,
}

impl ResponseBudget {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self(Arc::new(Shared {
            short: Pool::default(),
            large: Pool::default(),
            turn: Arc::default(),
            most: limits.answer_bytes,
            patience: Duration::from_secs(limits.request_seconds as u64),
            created: Instant::now(),
            next_warning: AtomicU64::new(0),
        }))
    }

    /// Waits for budget, and returns the response with its permit attached.
    pub(crate) async fn admit<M: prost::Message>(&self, message: M) -> Result<Response<M>, Status> {
        let held = self.hold(message.encoded_len(), WAIT_TIMEOUT).await?;
        let mut response = Response::new(message);
        if let Some(held) = held {
            response.extensions_mut().insert(held);
        }
        Ok(response)
    }

    /// Like [`ResponseBudget::admit`], for a write that has been applied. Fails with a timeout, because a
    /// client would take "too many requests" to mean that nothing happened, and repeat the write.
    pub(crate) async fn admit_applied<M: prost::Message>(&self, message: M) -> Result<Response<M>, Status> {
        self.admit(message).await.map_err(|_full| timed_out())
    }

    /// Like [`ResponseBudget::admit`], for an HTTP body.
    pub(crate) async fn admit_body(&self, body: Vec<u8>) -> Result<Bytes, Status> {
        Ok(match self.hold(body.len(), WAIT_TIMEOUT).await? {
            Some(permit) => permit.attach(body),
            None => body.into(),
        })
    }

    /// Reserves budget for a message, waiting up to `wait`. Returns `None` if it is too small to count.
    pub(crate) async fn hold(&self, bytes: usize, wait: Duration) -> Result<Option<ResponsePermit>, Status> {
        if bytes < MIN_COUNTED_BYTES {
            return Ok(None);
        }
        let (pool, most) = (self.pool(bytes), self.0.most);
        if pool.waiting.load(SeqCst) > 0 || !pool.try_take(bytes, most) {
            // Boxed to keep the futures of all requests small.
            Box::pin(timeout(wait, pool.take(bytes, most))).await.map_err(|_elapsed| too_many())?;
        }
        Ok(Some(ResponsePermit(Arc::new(Share { budget: self.clone(), bytes: bytes.into() }))))
    }

    /// Returns a share of no bytes, for a response that exists already or that grows.
    pub(crate) fn empty_share(&self) -> ResponsePermit {
        ResponsePermit(Arc::new(Share { budget: self.clone(), bytes: 0.into() }))
    }

    /// Waits a while for the large responses that are waiting now to get their budget. Call it before building another.
    pub(crate) async fn behind_waiters(&self) {
        drop(timeout(WAIT_TIMEOUT, self.0.large.gate.lock()).await);
    }

    /// Returns whether large responses use less than half of their budget.
    pub(crate) fn is_ample(&self) -> bool {
        self.0.large.used.load(SeqCst) < self.0.most / 2
    }

    /// Resolves when a client that has read nothing since this call must lose its responses.
    pub(crate) fn stalled(&self) -> impl Future<Output = ()> + Send + use<> {
        let (shared, since) = (self.0.clone(), Instant::now());
        async move {
            sleep(GRACE.min(shared.patience)).await;
            let is_short =
                |pool: &Pool| pool.waiting.load(SeqCst) > 0 || pool.used.load(SeqCst) > shared.most;
            while !is_short(&shared.short) && !is_short(&shared.large) && since.elapsed() < shared.patience {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Logs that a client has stalled, unless another just has.
    pub(crate) fn report_stalled(&self, client: Option<std::net::SocketAddr>) {
        let now = self.0.created.elapsed().as_secs();
        if self
            .0
            .next_warning
            .fetch_update(SeqCst, SeqCst, |next| (next <= now).then_some(now + WARNING_SECONDS))
            .is_ok()
        {
            warn!(
                client = client.map(tracing::field::display),
                "dropping the responses of a client that does not read them"
            );
        }
    }

    fn pool(&self, bytes: usize) -> &Pool {
        if bytes < LARGE_BYTES { &self.0.short } else { &self.0.large }
    }
}

impl Pool {
    /// A response that is larger than the pool is sent alone.
    fn try_take(&self, bytes: usize, most: usize) -> bool {
        self.used
            .fetch_update(SeqCst, SeqCst, |used| (used == 0 || used + bytes <= most).then_some(used + bytes))
            .is_ok()
    }

    async fn take(&self, bytes: usize, most: usize) {
        self.waiting.fetch_add(1, SeqCst);
        let _waiting = OnDrop(|| _ = self.waiting.fetch_sub(1, SeqCst));
        let _first = self.gate.lock().await;
        loop {
            let released = pin!(self.released.notified());
            if self.try_take(bytes, most) {
                return;
            }
            released.await;
        }
    }

    fn release(&self, bytes: usize) {
        self.used.fetch_sub(bytes, SeqCst);
        if self.waiting.load(SeqCst) > 0 {
            self.released.notify_waiters();
        }
    }
}

impl ResponsePermit {
    pub(crate) fn budget(&self) -> &ResponseBudget {
        &self.0.budget
    }

    /// Sets the share to the response's real size, without waiting. Later responses wait for any excess.
    pub(crate) fn resize(&self, bytes: usize) {
        self.0.resize(bytes);
    }

    /// Runs `work` on the response. Large responses take turns on a blocking thread, so that Raft and writes go on,
    /// and only one needs more memory than its share.
    pub(crate) async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        if self.0.bytes.load(SeqCst) < LARGE_BYTES {
            return Ok(work());
        }
        // The work keeps the turn and the memory even if its request is cancelled.
        let held = (self.budget().0.turn.clone().lock_owned().await, self.clone());
        let work = move || {
            let _held = held;
            work()
        };
        spawn_blocking(work).await.map_err(|_panicked| stopped())
    }

    /// Returns a body that holds the share, at the body's size.
    pub(crate) fn attach(self, body: Vec<u8>) -> Bytes {
        self.resize(body.len());
        Bytes::from_owner(Budgeted { body, _permit: self })
    }
}

impl Share {
    fn resize(&self, bytes: usize) {
        if self.bytes.load(SeqCst) == bytes {
            return;
        }
        let before = self.bytes.swap(bytes, SeqCst);
        self.budget.pool(bytes).used.fetch_add(bytes, SeqCst);
        self.budget.pool(before).release(before);
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}

struct Budgeted {
    body: Vec<u8>,
    _permit: ResponsePermit,
}

impl AsRef<[u8]> for Budgeted {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn budget() -> ResponseBudget {
        ResponseBudget::new(&Limits { answer_bytes: 1 << 20, ..Limits::default() })
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_client_is_dropped_sooner_if_others_need_its_budget() {
        let (budget, start) = (budget(), Instant::now());
        let held = budget.hold(LARGE_BYTES, WAIT_TIMEOUT).await.unwrap().unwrap();
        budget.stalled().await;
        assert_eq!(start.elapsed(), Duration::from_secs(30));
        // The response turns out larger than the whole budget.
        held.resize(2 << 20);
        let sender = async {
            budget.stalled().await;
            drop(held);
        };
        let (next, ()) = tokio::join!(budget.hold(LARGE_BYTES, WAIT_TIMEOUT), sender);
        assert!(next.is_ok());
        assert_eq!(start.elapsed(), Duration::from_secs(30) + GRACE);
    }

    #[tokio::test]
    async fn large_responses_are_encoded_one_at_a_time() {
        let budget = budget();
        let hold = async |bytes| budget.hold(bytes, WAIT_TIMEOUT).await.unwrap().unwrap();
        let (first, second) = (hold(LARGE_BYTES).await, hold(LARGE_BYTES).await);
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        assert!(first.in_turn(move || finished.recv()).now_or_never().is_none());
        assert!(budget.0.turn.try_lock().is_err(), "cancelled work keeps its turn");
        assert!(hold(MIN_COUNTED_BYTES).await.in_turn(|| ()).now_or_never().is_some());
        drop(finish);
        second.in_turn(|| ()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn large_responses_do_not_delay_small_ones() {
        let budget = budget();
        let message = |len: usize| Bytes::from(vec![7; len]);
        // A response larger than the whole budget may be sent alone.
        let first = budget.admit(message(3 << 20)).await.unwrap();
        assert_eq!(
            budget.admit(message(LARGE_BYTES)).await.unwrap_err().code(),
            tonic::Code::ResourceExhausted
        );
        assert_eq!(
            budget.admit_applied(message(LARGE_BYTES)).await.unwrap_err().code(),
            tonic::Code::Unavailable
        );
        // Medium responses wait only for each other, and small ones never wait.
        let mut short = Vec::new();
        for _ in 0..(1 << 20) / LARGE_BYTES {
            short.push(budget.admit(message(LARGE_BYTES - 10)).await.unwrap());
        }
        assert!(budget.admit(message(LARGE_BYTES - 10)).await.is_err());
        assert!(budget.admit(message(MIN_COUNTED_BYTES - 10)).await.is_ok());
        let (next, ()) = tokio::join!(budget.admit(message(LARGE_BYTES)), async { drop(first) });
        assert!(next.is_ok());
    }
}
