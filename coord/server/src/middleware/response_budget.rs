//! Bounds the memory held by responses that have been built but not yet sent.

use std::sync::Arc;

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Duration, timeout},
};
use tonic::{Response, Status};

use crate::status::{timed_out, too_many};

/// Smaller responses do not count against a budget.
pub(crate) const MIN_COUNTED_BYTES: usize = 4 << 10;

/// Smaller responses have their own budget, because large ones can exhaust theirs for a long time.
pub(crate) const LARGE_BYTES: usize = 64 << 10;

/// How long a response waits for budget.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A budget for the bytes of unsent responses.
#[derive(Clone, Debug)]
pub(crate) struct ResponseBudget {
    free: Arc<Semaphore>,
    /// The budget for responses below [`LARGE_BYTES`].
    free_short: Arc<Semaphore>,
    most: usize,
}

/// A response's share of the budget. It travels as an extension, and the sender must keep it until the
/// response is sent.
#[derive(Clone, Debug)]
pub(crate) struct ResponsePermit {
    _bytes: Arc<OwnedSemaphorePermit>,
}

impl ResponseBudget {
    pub(crate) fn new(most: usize) -> Self {
        let [free, free_short] = [(); 2].map(|()| Arc::new(Semaphore::new(most)));
        Self { free, free_short, most }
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

    /// Reserves budget for a message, waiting up to `wait`. Returns `None` if it is too small to count.
    pub(crate) async fn hold(&self, bytes: usize, wait: Duration) -> Result<Option<ResponsePermit>, Status> {
        if bytes < MIN_COUNTED_BYTES {
            return Ok(None);
        }
        let free = if bytes < LARGE_BYTES { &self.free_short } else { &self.free };
        let bytes = u32::try_from(bytes.min(self.most)).unwrap_or(u32::MAX);
        match timeout(wait, free.clone().acquire_many_owned(bytes)).await {
            Ok(Ok(held)) => Ok(Some(ResponsePermit { _bytes: Arc::new(held) })),
            Ok(Err(_)) | Err(_) => Err(too_many()),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_responses_do_not_delay_small_ones() {
        let budget = ResponseBudget::new(1 << 20);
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
