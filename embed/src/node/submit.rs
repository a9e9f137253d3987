//! Submits a node's commands through its session, and combines concurrent small ones into one log entry.
//!
//! Without that, the bookkeeping of sessions would cost more than a third of the throughput.
//!
//! Until an attempt may have had an effect, a batch is rebuilt before each attempt from the calls that still wait.
//! After that its contents are fixed, because the session recognizes a retry by its number alone.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::{
    ENTRY_HEADER, Entry, StateMachine, Term,
    sessions::{SessionId, Sessions},
};
use quorate_runtime_tokio::{
    self as runtime, ProposeError,
    sessions::{self, Failure, Propose, SessionError},
};
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    task::{JoinSet, yield_now},
    time::{Instant, timeout_at},
};

use super::envelope_writer::{ConfirmedTime, EnvelopeWriter};
use crate::{
    error::{Error, Result, Stopped},
    format::{batch, envelope::DEPOSED},
    replica::{Replica, ReplicaReply},
};

/// How many batches may be in flight.
const LANES: usize = 8;

/// The most commands in a batch, and the size of the largest command that joins one.
const MAX_COMMANDS: usize = 1024;
const MAX_COMMAND_BYTES: usize = 1 << 10;

/// How often a lane yields to callers that are about to submit.
const YIELDS: usize = 4;

/// The pause between two attempts on the same leader grows from the first value to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

/// Returns the bytes that a log entry adds to a command.
pub(crate) fn entry_overhead() -> usize {
    let (session, command) = (SessionId(0), Bytes::new());
    ENTRY_HEADER
        + Bytes::from(sessions::Command::Apply { session, seq: 0, acknowledged: 0, time: 0, command }).len()
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) timeout: Duration,
    /// The size of the largest command that a caller may submit, and of the largest that the log takes.
    pub(crate) command_bytes: usize,
    pub(crate) entry_bytes: usize,
}

pub(crate) struct Submitter<M: StateMachine> {
    sender: Arc<EntrySender<M>>,
    /// `None` if the state machine does not take batches.
    queue: Option<mpsc::Sender<Call>>,
    _lanes: JoinSet<()>,
}

struct Call {
    command: Bytes,
    deadline: Instant,
    /// `None` once the call has been answered.
    caller: Option<oneshot::Sender<Result<Bytes>>>,
}

impl Call {
    fn answer(&mut self, result: Result<Bytes>) {
        if let Some(caller) = self.caller.take() {
            let _cancelled = caller.send(result);
        }
    }
}

impl<M: StateMachine> Submitter<M> {
    pub(crate) fn new(
        raft: runtime::Node<Replica<M>>,
        takes_batches: bool,
        limits: Limits,
        envelopes: EnvelopeWriter,
    ) -> Self {
        // These sessions never expire by time, so they need no clock. Each call has its own deadline.
        let session = sessions::Client::new(Proposer(raft.clone())).clock(|| 0).timeout(Duration::MAX);
        let sender = Arc::new(EntrySender { raft, session, limits, envelopes });
        let batch_size = batch::capacity(limits.entry_bytes, MAX_COMMAND_BYTES).min(MAX_COMMANDS);
        let mut lanes = JoinSet::new();
        let queue = (takes_batches && batch_size > 0).then(|| {
            let (queue, waiting) = mpsc::channel(2 * MAX_COMMANDS);
            let waiting = Arc::new(Mutex::new(waiting));
            for _ in 0..LANES {
                lanes.spawn(lane(sender.clone(), waiting.clone(), batch_size));
            }
            queue
        });
        Self { sender, queue, _lanes: lanes }
    }

    pub(crate) fn limits(&self) -> Limits {
        self.sender.limits
    }

    pub(crate) fn envelopes(&self) -> &EnvelopeWriter {
        &self.sender.envelopes
    }

    pub(crate) fn check_size(&self, command: &Bytes) -> Result<()> {
        let (bytes, limit) = (command.len(), self.limits().command_bytes);
        if bytes > limit {
            return Err(Error::Refused(format!(
                "a command of {bytes} bytes is too big: the limit is {limit}; see `Builder::max_command_bytes`"
            )));
        }
        Ok(())
    }

    pub(crate) async fn submit(&self, command: Bytes, deadline: Instant) -> Result<Bytes> {
        let Some(queue) = self.queue.as_ref().filter(|_| command.len() <= MAX_COMMAND_BYTES) else {
            // Boxed, so that the future of a batched command stays small.
            return Box::pin(self.submit_alone(command, deadline)).await;
        };
        // The queue is in the order of the deadlines, so a lane is free by the time that this one passes.
        let (caller, replied) = oneshot::channel();
        let _closed = queue.send(Call { command, deadline, caller: Some(caller) }).await;
        replied.await.unwrap_or_else(|_| Err(abandoned()))
    }

    /// Submits a command as an entry of its own.
    pub(crate) async fn submit_alone(&self, command: Bytes, deadline: Instant) -> Result<Bytes> {
        self.submit_entry(command, deadline, EnvelopeWriter::seal).await
    }

    /// Like [`Submitter::submit_alone`], for a command that may only be applied in an entry of `term`.
    pub(crate) async fn submit_fenced(&self, command: Bytes, term: Term, deadline: Instant) -> Result<Bytes> {
        let reply = self
            .submit_entry(command, deadline, |envelopes, command, time| {
                envelopes.enclose(&command, term, time)
            })
            .await?;
        if reply == DEPOSED { Err(Error::Deposed) } else { Ok(reply) }
    }

    /// Submits an entry that only advances the clock.
    pub(crate) async fn submit_tick(&self, deadline: Instant) -> Result<Bytes> {
        self.submit_entry(Bytes::new(), deadline, |envelopes, nothing, time| {
            envelopes.enclose(&nothing, Term(0), time)
        })
        .await
    }

    async fn submit_entry(
        &self,
        command: Bytes,
        deadline: Instant,
        seal: impl Fn(&EnvelopeWriter, Bytes, ConfirmedTime) -> Bytes,
    ) -> Result<Bytes> {
        let (caller, replied) = oneshot::channel();
        let mut calls = vec![Call { command, deadline, caller: Some(caller) }];
        let entry = |calls: &[Call], time| seal(self.envelopes(), calls[0].command.clone(), time);
        if let Some(result) = self.sender.deliver(&mut calls, entry).await {
            return result;
        }
        drop(calls);
        replied.await.unwrap_or_else(|_| Err(abandoned()))
    }
}

/// The lanes end only with their runtime.
fn abandoned() -> Error {
    Error::Unknown("the node's runtime was shut down".into())
}

/// Proposes whatever is waiting, one batch at a time.
async fn lane<M: StateMachine>(
    sender: Arc<EntrySender<M>>,
    waiting: Arc<Mutex<mpsc::Receiver<Call>>>,
    size: usize,
) {
    let join = |calls: &[Call], time| {
        let envelope = sender.envelopes.seal(Bytes::new(), time);
        batch::join(&envelope, calls.iter().map(|call| &call.command)).expect("the commands are small")
    };
    let mut calls = Vec::new();
    while take(&mut *waiting.lock().await, &mut calls, size).await {
        if let Some(reply) = sender.deliver(&mut calls, join).await {
            let replies = reply.as_ref().map_err(Error::clone).and_then(|reply| {
                let parts = batch::split(reply).filter(|parts| parts.len() == calls.len());
                Ok((reply, parts.ok_or_else(|| Error::Reply("it is not the reply to a batch".into()))?))
            });
            for (position, call) in calls.iter_mut().enumerate() {
                let reply = replies.as_ref().map(|(all, parts)| all.slice_ref(parts[position]));
                call.answer(reply.map_err(Error::clone));
            }
        }
        calls.clear();
    }
}

/// Waits for a command, and takes all that follow at once. Returns `false` if the queue is closed.
async fn take(queue: &mut mpsc::Receiver<Call>, taken: &mut Vec<Call>, size: usize) -> bool {
    queue.recv_many(taken, size).await;
    // The callers of the previous batch were woken together, and most have yet to run.
    for _ in 0..YIELDS {
        yield_now().await;
        if queue.is_empty() {
            break;
        }
        queue.recv_many(taken, size - taken.len()).await;
    }
    !taken.is_empty()
}

/// Gets one entry into the log.
struct EntrySender<M: StateMachine> {
    raft: runtime::Node<Replica<M>>,
    session: sessions::Client<Opaque, Proposer<M>>,
    limits: Limits,
    envelopes: EnvelopeWriter,
}

impl<M: StateMachine> EntrySender<M> {
    /// Proposes the command that `join` makes of `calls`, and answers each call whose deadline passes first.
    /// Returns the outcome for those that remain in `calls`, or `None` if all have been answered.
    async fn deliver(
        &self,
        calls: &mut Vec<Call>,
        join: impl Fn(&[Call], ConfirmedTime) -> Bytes,
    ) -> Option<Result<Bytes>> {
        let timeout = self.limits.timeout;
        let (mut pause, mut last) = (PAUSES.0, None::<String>);
        loop {
            let leader_changed = self.raft.leader_changed();
            let has_leader = self.raft.leadership().borrow().leader.is_some();
            expire(calls, || {
                let why = if has_leader {
                    last.as_deref().unwrap_or("the node is busy")
                } else {
                    "there is no leader"
                };
                Error::Unavailable(format!("the command was not applied within {timeout:?}: {why}"))
            });
            calls.retain(|call| call.caller.as_ref().is_some_and(|caller| !caller.is_closed()));
            let mut wake = next_deadline(calls)?;
            if has_leader {
                let error = if self.session.session().is_none() {
                    match timeout_at(wake, Box::pin(self.session.register())).await {
                        Ok(Err(error)) => error,
                        Ok(Ok(_)) | Err(_) => continue,
                    }
                } else if let Some(time) = self.envelopes.time() {
                    match self.attempt(join(calls, time), calls).await? {
                        Ok(reply) => return Some(Ok(reply)),
                        Err(error) => error,
                    }
                } else {
                    tokio::select! {
                        biased;
                        stopped = self.raft.stopped() => return Some(Err(Stopped::Runtime(stopped).into())),
                        confirmed = timeout_at(wake, Box::pin(self.envelopes.until_confirmed())) => {
                            last = confirmed.is_err().then(|| self.envelopes.clock.problem());
                        }
                    }
                    continue;
                };
                let SessionError::NotApplied { last: why, .. } = error else {
                    return Some(Err(error.into()));
                };
                last = Some(why);
                wake = wake.min(Instant::now() + pause);
                pause = (pause * 2).min(PAUSES.1);
            }
            tokio::select! {
                biased;
                stopped = self.raft.stopped() => return Some(Err(Stopped::Runtime(stopped).into())),
                _ = timeout_at(wake, leader_changed) => {}
            }
        }
    }

    /// Sends `command` until its outcome is known. Returns `None` if the deadlines of all calls pass first.
    async fn attempt(
        &self,
        command: Bytes,
        calls: &mut [Call],
    ) -> Option<Result<Bytes, SessionError<ProposeError>>> {
        let mut outcome = pin!(self.session.try_propose(command));
        loop {
            if let Ok(outcome) = timeout_at(next_deadline(calls)?, &mut outcome).await {
                return Some(outcome);
            }
            expire(calls, || {
                Error::Unknown(format!(
                    "it is unknown whether the command was or will be applied: it was sent, and no reply came \
                     within {:?}",
                    self.limits.timeout
                ))
            });
        }
    }
}

/// Answers the calls whose deadline has passed.
fn expire(calls: &mut [Call], error: impl Fn() -> Error) {
    let now = Instant::now();
    for call in calls.iter_mut().filter(|call| call.caller.is_some() && call.deadline <= now) {
        call.answer(Err(error()));
    }
}

fn next_deadline(calls: &[Call]) -> Option<Instant> {
    calls.iter().filter(|call| call.caller.is_some()).map(|call| call.deadline).min()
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
        session_reply(self.0.propose(command).await?)
    }

    async fn try_propose(&self, command: sessions::Command) -> Result<sessions::Reply, ProposeError> {
        session_reply(self.0.try_propose(command).await?)
    }

    fn failure(error: &ProposeError) -> Failure {
        <runtime::Node<Sessions<M>> as Propose>::failure(error)
    }
}

fn session_reply(reply: ReplicaReply) -> Result<sessions::Reply, ProposeError> {
    match reply {
        ReplicaReply::Session(reply) => Ok(reply),
        reply @ ReplicaReply::Members(_) => Err(ProposeError::Reply { why: format!("unexpected {reply:?}") }),
    }
}
