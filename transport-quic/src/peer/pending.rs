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

/// The longest request, and the longest answer, that shares a stream; longer ones would hold up those behind them.
pub(crate) const LONGEST: usize = 32 << 10;

/// What precedes a request in its frame: its number, and what is said about it.
pub(crate) const HEAD: usize = size_of::<u64>() + 1;

/// What is said about a number.
pub(crate) mod say {
    /// The request follows.
    pub(crate) const ASK: u8 = 0;
    /// Nobody waits for the answer any more.
    pub(crate) const GONE: u8 = 1;
}

/// The requests that share a stream to the peer, in the order of their numbers.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    state: Mutex<State>,
    /// There is something to write.
    more: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The number of the next request.
    next: u64,
    /// Not handed to the stream yet.
    queue: VecDeque<Call>,
    /// Handed to the stream, and then given up.
    gone: Vec<u64>,
    /// Who waits for the answer to which number.
    waiting: BTreeMap<u64, oneshot::Sender<Result<Bytes, Lost>>>,
    /// The stream has ended, or the connection.
    over: bool,
}

#[derive(Debug)]
struct Call {
    number: u64,
    group: GroupId,
    request: Bytes,
}

/// Why there is no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lost {
    /// The stream had ended before the request: another way may be tried.
    Over,
    /// The request never left.
    NotSent,
    /// The peer may have it.
    Sent,
    /// The same, and the time is up.
    Late,
    /// There is one, longer than this node takes.
    TooLong,
}

impl Calls {
    /// Hands a request on, and waits for its answer: a status, and what goes with it.
    pub(crate) async fn ask(&self, group: GroupId, request: Bytes, until: Instant) -> Result<Bytes, Lost> {
        let (answer, heard) = oneshot::channel();
        let number = {
            let mut state = self.lock();
            if state.over {
                return Err(Lost::Over);
            }
            let number = state.next;
            state.next += 1;
            state.queue.push_back(Call { number, group, request });
            state.waiting.insert(number, answer);
            number
        };
        self.more.notify_one();
        // Also if whoever asks goes away.
        let asking = Asking { calls: self, number };
        match timeout_at(until, heard).await {
            Ok(heard) => heard.unwrap_or(Err(Lost::Sent)),
            Err(_elapsed) => Err(if asking.give_up() { Lost::NotSent } else { Lost::Late }),
        }
    }

    /// Nobody waits for this one any more. Says whether it never left.
    fn give_up(&self, number: u64) -> bool {
        let mut state = self.lock();
        if state.waiting.remove(&number).is_none() {
            return false;
        }
        if let Ok(at) = state.queue.binary_search_by_key(&number, |call| call.number) {
            state.queue.remove(at);
            return true;
        }
        state.gone.push(number);
        drop(state);
        self.more.notify_one();
        false
    }

    /// Waits until there is something to write.
    pub(crate) async fn asked(&self) {
        loop {
            {
                let state = self.lock();
                if !(state.queue.is_empty() && state.gone.is_empty()) {
                    return;
                }
            }
            self.more.notified().await;
        }
    }

    /// Takes what is to be written, or some of it. What is given up comes first: it leaves room at the peer for the rest.
    pub(crate) fn take(&self, packer: &mut Packer) {
        let mut state = self.lock();
        for number in state.gone.drain(..) {
            packer.frame(GroupId(0), &head(number, say::GONE), &Bytes::new());
        }
        while packer.bytes() < BATCH
            && let Some(call) = state.queue.pop_front()
        {
            packer.frame(call.group, &head(call.number, say::ASK), &call.request);
        }
    }

    pub(crate) fn answered(&self, number: u64, answer: Result<Bytes, Lost>) {
        // If there is none, it was given up in the meantime.
        if let Some(asker) = self.lock().waiting.remove(&number) {
            let _gone = asker.send(answer);
        }
    }

    /// The stream has ended, or the connection: nothing more is answered, and nothing more is taken.
    pub(crate) fn end(&self) {
        let mut state = self.lock();
        state.over = true;
        state.gone.clear();
        let unsent = std::mem::take(&mut state.queue).front().map_or(u64::MAX, |call| call.number);
        for (number, asker) in std::mem::take(&mut state.waiting) {
            let _gone = asker.send(Err(if number < unsent { Lost::Sent } else { Lost::NotSent }));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Asking<'a> {
    calls: &'a Calls,
    number: u64,
}

impl Asking<'_> {
    fn give_up(&self) -> bool {
        self.calls.give_up(self.number)
    }
}

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.give_up();
    }
}

fn head(number: u64, say: u8) -> [u8; HEAD] {
    let mut head = [say; HEAD];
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

    type Asked = JoinHandle<Result<Bytes, Lost>>;

    fn ask(calls: &Arc<Calls>, text: &'static str) -> Asked {
        let calls = calls.clone();
        let until = Instant::now() + Duration::from_secs(5);
        tokio::spawn(async move { calls.ask(GROUP, text.into(), until).await })
    }

    /// What the peer would read.
    fn written(calls: &Calls) -> Vec<(u64, u8, Vec<u8>)> {
        let mut packer = Packer::default();
        calls.take(&mut packer);
        let mut parser = Parser::new(HEAD + LONGEST);
        parser.push(&packer.pieces().concat());
        let mut found = Vec::new();
        while let Some((_, body)) = parser.next().unwrap() {
            let (head, rest) = body.split_first_chunk::<HEAD>().unwrap();
            found.push((u64::from_le_bytes(*head.first_chunk().unwrap()), head[HEAD - 1], rest.to_vec()));
        }
        found
    }

    /// Two requests, of which only the first was handed to the stream.
    async fn one_has_left() -> (Arc<Calls>, Asked, Asked) {
        let calls = Arc::new(Calls::default());
        let left = ask(&calls, "left");
        yield_now().await;
        assert_eq!(written(&calls).len(), 1);
        let stays = ask(&calls, "stays");
        yield_now().await;
        (calls, left, stays)
    }

    #[tokio::test]
    async fn answers_find_who_asked_in_any_order() {
        let calls = Arc::new(Calls::default());
        let asked = [ask(&calls, "a"), ask(&calls, "b")];
        yield_now().await;
        assert_eq!(written(&calls), [(0, say::ASK, b"a".to_vec()), (1, say::ASK, b"b".to_vec())]);
        calls.answered(1, Ok("to b".into()));
        calls.answered(0, Ok("to a".into()));
        calls.answered(5, Ok("to nobody".into()));
        let [a, b] = asked;
        assert_eq!((a.await.unwrap(), b.await.unwrap()), (Ok("to a".into()), Ok("to b".into())));
        assert_eq!(written(&calls), []);
    }

    #[tokio::test]
    async fn whoever_gives_up_takes_back_what_has_not_left_and_says_so_of_the_rest() {
        let (calls, left, stays) = one_has_left().await;
        for asked in [&left, &stays] {
            asked.abort();
        }
        assert!(left.await.is_err() && stays.await.is_err());
        assert_eq!(written(&calls), [(0, say::GONE, Vec::new())]);
    }

    #[tokio::test]
    async fn at_the_end_it_is_known_which_requests_have_left() {
        let (calls, left, stays) = one_has_left().await;
        calls.end();
        let ended = (left.await.unwrap(), stays.await.unwrap(), ask(&calls, "late").await.unwrap());
        assert_eq!(ended, (Err(Lost::Sent), Err(Lost::NotSent), Err(Lost::Over)));
    }

    #[tokio::test(start_paused = true)]
    async fn in_time_or_not_it_is_known_which_requests_have_left() {
        let (_calls, left, stays) = one_has_left().await;
        assert_eq!((left.await.unwrap(), stays.await.unwrap()), (Err(Lost::Late), Err(Lost::NotSent)));
    }
}
