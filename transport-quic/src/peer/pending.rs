//! The caller's side of the calls stream: requests that are queued or are waiting for a response.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use quorate_core::GroupId;
use tokio::{
    sync::{Notify, oneshot},
    time::{Instant, timeout_at},
};

use crate::protocol::{framing::Packer, stream_io::BATCH};

/// The size limit for requests and responses on the shared stream. Longer ones would block those behind them.
pub(crate) const MAX_CALL_BYTES: usize = 32 << 10;

/// The length of a call's header: the request number and the operation.
pub(crate) const HEAD: usize = size_of::<u64>() + 1;

/// Operation codes of call frames.
pub(crate) mod op {
    /// The request follows.
    pub(crate) const REQUEST: u8 = 0;
    /// The caller no longer waits for the response.
    pub(crate) const CANCEL: u8 = 1;
}

/// The pending calls to one peer, ordered by request number.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    state: Mutex<State>,
    /// Wakes the writer.
    more: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The number of the next request.
    next: u64,
    /// Requests not yet passed to the stream.
    queue: VecDeque<Call>,
    /// Requests cancelled after they were passed to the stream.
    cancelled: Vec<u64>,
    /// The waiting callers, by request number.
    waiting: BTreeMap<u64, oneshot::Sender<Result<Bytes, CallError>>>,
    /// Whether the stream or the connection has ended.
    closed: bool,
}

#[derive(Debug)]
struct Call {
    number: u64,
    group: GroupId,
    request: Bytes,
}

/// The reason why a call has no response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CallError {
    /// The stream ended before the call. The caller may try a dedicated stream.
    Closed,
    /// The request was never sent.
    NotSent,
    /// The peer may have received the request.
    Sent,
    /// The peer may have received the request, and the deadline has passed.
    TimedOut,
    /// The response exceeds this node's size limit.
    TooLong,
}

impl Calls {
    /// Queues a request and waits for its response: a status byte followed by the body.
    pub(crate) async fn call(
        &self,
        group: GroupId,
        request: Bytes,
        until: Instant,
    ) -> Result<Bytes, CallError> {
        let (answer, response) = oneshot::channel();
        let number = {
            let mut state = self.lock();
            if state.closed {
                return Err(CallError::Closed);
            }
            let number = state.next;
            state.next += 1;
            state.queue.push_back(Call { number, group, request });
            state.waiting.insert(number, answer);
            number
        };
        self.more.notify_one();
        // Cancels the request if this future is dropped.
        let guard = CancelGuard { calls: self, number };
        match timeout_at(until, response).await {
            Ok(response) => response.unwrap_or(Err(CallError::Sent)),
            Err(_elapsed) => Err(if guard.cancel() { CallError::NotSent } else { CallError::TimedOut }),
        }
    }

    /// Cancels a request. Returns `true` if it was never sent.
    fn cancel(&self, number: u64) -> bool {
        let mut state = self.lock();
        if state.waiting.remove(&number).is_none() {
            return false;
        }
        if let Ok(at) = state.queue.binary_search_by_key(&number, |call| call.number) {
            state.queue.remove(at);
            return true;
        }
        state.cancelled.push(number);
        drop(state);
        self.more.notify_one();
        false
    }

    /// Waits until there is something to write.
    pub(crate) async fn ready(&self) {
        loop {
            {
                let state = self.lock();
                if !(state.queue.is_empty() && state.cancelled.is_empty()) {
                    return;
                }
            }
            self.more.notified().await;
        }
    }

    /// Packs one batch of frames. Cancellations go first, because they free capacity at the peer.
    pub(crate) fn take(&self, packer: &mut Packer) {
        let mut state = self.lock();
        for number in state.cancelled.drain(..) {
            packer.frame(GroupId(0), &head(number, op::CANCEL), &Bytes::new());
        }
        while packer.bytes() < BATCH
            && let Some(call) = state.queue.pop_front()
        {
            packer.frame(call.group, &head(call.number, op::REQUEST), &call.request);
        }
    }

    pub(crate) fn answered(&self, number: u64, answer: Result<Bytes, CallError>) {
        // A missing caller has cancelled the request.
        if let Some(caller) = self.lock().waiting.remove(&number) {
            let _gone = caller.send(answer);
        }
    }

    /// Fails all pending and future calls, because the stream or the connection has ended.
    pub(crate) fn end(&self) {
        let mut state = self.lock();
        state.closed = true;
        state.cancelled.clear();
        let unsent = std::mem::take(&mut state.queue).front().map_or(u64::MAX, |call| call.number);
        for (number, caller) in std::mem::take(&mut state.waiting) {
            let _gone = caller.send(Err(if number < unsent { CallError::Sent } else { CallError::NotSent }));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct CancelGuard<'a> {
    calls: &'a Calls,
    number: u64,
}

impl CancelGuard<'_> {
    fn cancel(&self) -> bool {
        self.calls.cancel(self.number)
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        self.cancel();
    }
}

fn head(number: u64, op: u8) -> [u8; HEAD] {
    let mut head = [op; HEAD];
    head[..HEAD - 1].copy_from_slice(&number.to_le_bytes());
    head
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use tokio::task::{JoinHandle, yield_now};

    use super::*;
    use crate::protocol::framing::Parser;

    const GROUP: GroupId = GroupId(7);

    type Pending = JoinHandle<Result<Bytes, CallError>>;

    fn call(calls: &Arc<Calls>, text: &'static str) -> Pending {
        let calls = calls.clone();
        let until = Instant::now() + Duration::from_secs(5);
        tokio::spawn(async move { calls.call(GROUP, text.into(), until).await })
    }

    /// Returns the frames that the peer would read.
    fn written(calls: &Calls) -> Vec<(u64, u8, Vec<u8>)> {
        let mut packer = Packer::default();
        calls.take(&mut packer);
        let mut parser = Parser::new(HEAD + MAX_CALL_BYTES);
        parser.push(&packer.pieces().concat());
        let mut found = Vec::new();
        while let Some((_, body)) = parser.next().unwrap() {
            let (head, rest) = body.split_first_chunk::<HEAD>().unwrap();
            found.push((u64::from_le_bytes(*head.first_chunk().unwrap()), head[HEAD - 1], rest.to_vec()));
        }
        found
    }

    /// Makes two requests and passes only the first to the stream.
    async fn one_sent_one_queued() -> (Arc<Calls>, Pending, Pending) {
        let calls = Arc::new(Calls::default());
        let left = call(&calls, "left");
        yield_now().await;
        assert_eq!(written(&calls).len(), 1);
        let stays = call(&calls, "stays");
        yield_now().await;
        (calls, left, stays)
    }

    #[tokio::test]
    async fn responses_reach_their_callers_in_any_order() {
        let calls = Arc::new(Calls::default());
        let pending = [call(&calls, "a"), call(&calls, "b")];
        yield_now().await;
        assert_eq!(written(&calls), [(0, op::REQUEST, b"a".to_vec()), (1, op::REQUEST, b"b".to_vec())]);
        calls.answered(1, Ok("to b".into()));
        calls.answered(0, Ok("to a".into()));
        calls.answered(5, Ok("to nobody".into()));
        let [a, b] = pending;
        assert_eq!((a.await.unwrap(), b.await.unwrap()), (Ok("to a".into()), Ok("to b".into())));
        assert_eq!(written(&calls), []);
    }

    #[tokio::test]
    async fn cancelling_dequeues_unsent_requests_and_reports_sent_ones() {
        let (calls, left, stays) = one_sent_one_queued().await;
        for pending in [&left, &stays] {
            pending.abort();
        }
        assert!(left.await.is_err() && stays.await.is_err());
        assert_eq!(written(&calls), [(0, op::CANCEL, Vec::new())]);
    }

    #[tokio::test]
    async fn closing_distinguishes_sent_from_unsent_requests() {
        let (calls, left, stays) = one_sent_one_queued().await;
        calls.end();
        let ended = (left.await.unwrap(), stays.await.unwrap(), call(&calls, "late").await.unwrap());
        assert_eq!(ended, (Err(CallError::Sent), Err(CallError::NotSent), Err(CallError::Closed)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_distinguishes_sent_from_unsent_requests() {
        let (_calls, left, stays) = one_sent_one_queued().await;
        assert_eq!(
            (left.await.unwrap(), stays.await.unwrap()),
            (Err(CallError::TimedOut), Err(CallError::NotSent))
        );
    }
}
