//! Submits a node's commands through its session, and combines concurrent small ones into one log entry.
//!
//! Without that, the bookkeeping of sessions would cost more than a third of the throughput.

use std::sync::Arc;

use bytes::Bytes;
use quorate_core::{Entry, StateMachine, sessions::Sessions};
use quorate_runtime_tokio::{
    self as runtime, ProposeError,
    sessions::{self, Failure, Propose},
};
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    task::{JoinSet, yield_now},
};

use crate::{Error, Replica, ReplicaReply, Result, app::batch};

/// How many batches may be in flight.
const LANES: usize = 8;

/// The most commands in a batch, and the size of the largest command that joins one.
const MAX_COMMANDS: usize = 1024;
const MAX_COMMAND_BYTES: usize = 1 << 10;

/// How often a lane yields to callers that are about to submit.
const YIELDS: usize = 4;

type Session<M> = sessions::Client<Opaque, Proposer<M>>;
type Waiting = (Bytes, oneshot::Sender<Result<Bytes>>);

pub(crate) struct Submitter<M: StateMachine> {
    session: Arc<Session<M>>,
    /// `None` if the state machine does not take batches.
    queue: Option<mpsc::Sender<Waiting>>,
    _lanes: JoinSet<()>,
}

impl<M: StateMachine> Submitter<M> {
    pub(crate) fn new(raft: runtime::Node<Replica<M>>, takes_batches: bool) -> Self {
        // These sessions never expire by time, so they need no clock.
        let session = Arc::new(sessions::Client::new(Proposer(raft)).clock(|| 0));
        let mut lanes = JoinSet::new();
        let queue = takes_batches.then(|| {
            let (queue, waiting) = mpsc::channel(2 * MAX_COMMANDS);
            let waiting = Arc::new(Mutex::new(waiting));
            for _ in 0..LANES {
                lanes.spawn(lane(session.clone(), waiting.clone()));
            }
            queue
        });
        Self { session, queue, _lanes: lanes }
    }

    pub(crate) async fn submit(&self, command: Bytes) -> Result<Bytes> {
        let Some(queue) = self.queue.as_ref().filter(|_| command.len() <= MAX_COMMAND_BYTES) else {
            // Boxed, so that the future of a batched command stays small.
            return Ok(Box::pin(self.session.propose(command)).await?);
        };
        // The lanes end only with their runtime.
        let (reply, replied) = oneshot::channel();
        let _closed = queue.send((command, reply)).await;
        replied.await.unwrap_or_else(|_| Err(Error::Unknown("the node's runtime was shut down".into())))
    }
}

/// Proposes whatever is waiting, one batch at a time.
async fn lane<M: StateMachine>(session: Arc<Session<M>>, waiting: Arc<Mutex<mpsc::Receiver<Waiting>>>) {
    let mut taken = Vec::new();
    while take(&mut *waiting.lock().await, &mut taken).await {
        taken.retain(|(_, caller)| !caller.is_closed());
        if taken.is_empty() {
            continue;
        }
        let commands = batch::join(taken.iter().map(|(command, _)| command)).expect("the commands are small");
        let reply = session.propose(commands).await.map_err(Error::from);
        let replies = reply.as_ref().map_err(Error::clone).and_then(|reply| {
            let parts = batch::split(reply).filter(|parts| parts.len() == taken.len());
            Ok((reply, parts.ok_or_else(|| Error::Reply("it is not the reply to a batch".into()))?))
        });
        for (position, (_, caller)) in taken.drain(..).enumerate() {
            let reply = replies.as_ref().map(|(all, parts)| all.slice_ref(parts[position]));
            let _cancelled = caller.send(reply.map_err(Error::clone));
        }
    }
}

/// Waits for a command, and takes all that follow at once. Returns `false` if the queue is closed.
async fn take(queue: &mut mpsc::Receiver<Waiting>, taken: &mut Vec<Waiting>) -> bool {
    queue.recv_many(taken, MAX_COMMANDS).await;
    // The callers of the previous batch were woken together, and most have yet to run.
    for _ in 0..YIELDS {
        yield_now().await;
        if queue.is_empty() {
            break;
        }
        queue.recv_many(taken, MAX_COMMANDS - taken.len()).await;
    }
    !taken.is_empty()
}

/// Tells the session client that commands and replies are already encoded. It is never run.
enum Opaque {}

impl StateMachine for Opaque {
    type Command = Bytes;
    type Reply = Bytes;

    fn apply(&mut self, _: &Entry) -> Bytes {
        match *self {}
    }
}

/// Submits session commands to a [`Replica`].
struct Proposer<M: StateMachine>(runtime::Node<Replica<M>>);

impl<M: StateMachine> Propose for Proposer<M> {
    type Error = ProposeError;

    async fn propose(&self, command: sessions::Command) -> Result<sessions::Reply, ProposeError> {
        match self.0.propose(command).await? {
            ReplicaReply::Session(reply) => Ok(reply),
            reply @ ReplicaReply::Members(_) => {
                Err(ProposeError::Reply { why: format!("unexpected {reply:?}") })
            }
        }
    }

    fn failure(error: &ProposeError) -> Failure {
        <runtime::Node<Sessions<M>> as Propose>::failure(error)
    }
}
