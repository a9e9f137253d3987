//! Submits a node's commands through its session, and combines concurrent small ones into one log entry.
//!
//! Without that, the bookkeeping of sessions would cost more than a third of the throughput.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::{
    ENTRY_HEADER, Term,
    sessions::{self, SessionId},
};
use quorate_runtime_tokio::{self as runtime, AnyMachine};
use tokio::{
    sync::{Mutex, mpsc, oneshot},
    task::{JoinSet, yield_now},
    time::Instant,
};

use super::entry_sender::EntrySender;
use crate::{
    apply::Monitor,
    codec::{
        batch,
        envelope::{self, DEPOSED},
    },
    env::BoxedFuture,
    error::{Error, Result},
    once::KeyLimits,
    problem::Supervisor,
    task::{Call, Submit},
    timers::{ConfirmedTime, EnvelopeWriter},
    upgrade::OtherBuilds,
};

/// How many batches may be in flight.
const LANES: usize = 8;

/// The most commands in a batch, and the size of the largest command that joins one.
const MAX_COMMANDS: usize = 1024;
const MAX_COMMAND_BYTES: usize = 1 << 10;

/// How often a lane yields to callers that are about to submit.
const YIELDS: usize = 4;

/// Returns the bytes that a log entry adds to a command.
pub(crate) fn entry_overhead() -> usize {
    let empty = sessions::Command::Apply {
        session: SessionId(0),
        seq: 0,
        acknowledged: 0,
        time: 0,
        command: Bytes::new(),
    };
    ENTRY_HEADER + Bytes::from(empty).len()
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) timeout: Duration,
    /// The size of the largest command that a caller may submit, and of the largest that the log takes.
    pub(crate) command_bytes: usize,
    pub(crate) entry_bytes: usize,
    pub(crate) keys: KeyLimits,
}

pub(super) struct Submitter {
    sender: Arc<EntrySender>,
    limits: Limits,
    /// `None` if the state machine does not take batches.
    queue: Option<mpsc::Sender<Call>>,
    _lanes: JoinSet<()>,
}

impl Submitter {
    pub(super) fn new(
        raft: runtime::Node<AnyMachine>,
        monitor: &Monitor,
        other_builds: Option<OtherBuilds>,
        limits: Limits,
        envelopes: Arc<EnvelopeWriter>,
    ) -> Self {
        // A hand-written state machine has neither builds nor batches.
        let takes_batches = other_builds.is_some();
        let sender = Arc::new(EntrySender::new(
            raft,
            monitor.confirm.clone(),
            limits.timeout,
            envelopes,
            other_builds,
        ));

        // A batch with a key has an envelope, even if others do without.
        let batch_bytes = limits.entry_bytes.saturating_sub(envelope::BYTES);
        let batch_size = batch::capacity(batch_bytes, MAX_COMMAND_BYTES).min(MAX_COMMANDS);

        let mut lanes = JoinSet::new();
        if !takes_batches || batch_size == 0 {
            return Self { sender, limits, queue: None, _lanes: lanes };
        }

        let (queue, waiting) = mpsc::channel(2 * MAX_COMMANDS);
        let waiting = Arc::new(Mutex::new(waiting));
        for _ in 0..LANES {
            let mut supervisor = Supervisor::new(&monitor.problems, "proposes commands");
            let sender = sender.clone();
            let waiting = waiting.clone();
            lanes.spawn(async move {
                while supervisor.run(lane(&sender, &waiting, batch_size)).await.is_none() {}
            });
        }
        Self { sender, limits, queue: Some(queue), _lanes: lanes }
    }

    pub(super) fn limits(&self) -> Limits {
        self.limits
    }

    pub(super) fn envelopes(&self) -> &EnvelopeWriter {
        &self.sender.envelopes
    }

    pub(super) fn check_size(&self, command: &Bytes) -> Result<()> {
        let bytes = command.len();
        let limit = self.limits().command_bytes;
        if bytes > limit {
            return Err(Error::Refused(format!(
                "a command of {bytes} bytes is too big: the limit is {limit}; see `Builder::max_command_bytes`"
            )));
        }
        Ok(())
    }

    pub(super) async fn submit(&self, command: Bytes, deadline: Instant) -> Result<Bytes> {
        let Some(queue) = self.queue.as_ref().filter(|_| command.len() <= MAX_COMMAND_BYTES) else {
            return self.submit_alone(command, deadline).await;
        };

        // The queue is in the order of the deadlines, so a lane is free by the time that this one passes.
        let (caller, replied) = oneshot::channel();
        let _closed = queue.send(Call { command, deadline, caller: Some(caller) }).await;
        replied.await.unwrap_or_else(|_| Err(abandoned()))
    }

    /// Like [`Submit::submit_alone`], for a command that may only be applied in an entry of `term`.
    pub(super) async fn submit_fenced(&self, command: Bytes, term: Term, deadline: Instant) -> Result<Bytes> {
        let reply = self
            .submit_entry(command, deadline, |envelopes, command, time| {
                envelopes.enclose(&command, term, time)
            })
            .await?;
        if reply == DEPOSED { Err(Error::Deposed) } else { Ok(reply) }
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

        // The call's deadline has passed, so its error is in the channel.
        drop(calls);
        replied.await.unwrap_or_else(|_| Err(abandoned()))
    }
}

impl Submit for Submitter {
    fn submit_alone(&self, command: Bytes, deadline: Instant) -> BoxedFuture<'_, Result<Bytes>> {
        Box::pin(self.submit_entry(command, deadline, EnvelopeWriter::seal))
    }

    fn submit_tick(&self, deadline: Instant) -> BoxedFuture<'_, Result<Bytes>> {
        Box::pin(self.submit_entry(Bytes::new(), deadline, |envelopes, nothing, time| {
            envelopes.enclose(&nothing, Term(0), time)
        }))
    }

    fn timeout(&self) -> Duration {
        self.limits.timeout
    }

    fn entry_bytes(&self) -> usize {
        self.limits.entry_bytes
    }
}

/// A lane drops its calls only with its runtime, or if it panics.
fn abandoned() -> Error {
    Error::Unknown("the node's runtime was shut down, or its task has panicked".into())
}

/// Proposes whatever is waiting, one batch at a time.
async fn lane(sender: &EntrySender, waiting: &Mutex<mpsc::Receiver<Call>>, size: usize) {
    let join = |calls: &[Call], time| join_batch(&sender.envelopes, calls, time);
    let mut calls = Vec::new();
    loop {
        // One lane at a time takes from the queue, and it releases the lock before it proposes.
        let is_open = take_batch(&mut *waiting.lock().await, &mut calls, size).await;
        if !is_open {
            return;
        }

        if let Some(result) = sender.deliver(&mut calls, join).await {
            answer_batch(&mut calls, &result);
        }
        calls.clear();
    }
}

fn join_batch(envelopes: &EnvelopeWriter, calls: &[Call], time: ConfirmedTime) -> Bytes {
    // The age of an idempotency key is measured by the stamps of envelopes.
    let has_key = calls.iter().any(|call| envelopes.has_key(&call.command));
    let envelope =
        if has_key { envelopes.enclose(&[], Term(0), time) } else { envelopes.seal(Bytes::new(), time) };

    batch::join(&envelope, calls.iter().map(|call| &call.command)).expect("the commands are small")
}

/// Gives each call its part of the batch's reply.
fn answer_batch(calls: &mut [Call], result: &Result<Bytes>) {
    let reply = match result {
        Ok(reply) => reply,
        Err(error) => {
            fail_batch(calls, error);
            return;
        }
    };
    let Some(parts) = batch::split(reply).filter(|parts| parts.len() == calls.len()) else {
        fail_batch(calls, &Error::Reply("it is not the reply to a batch".into()));
        return;
    };

    for (position, call) in calls.iter_mut().enumerate() {
        call.answer(Ok(reply.slice_ref(parts[position])));
    }
}

fn fail_batch(calls: &mut [Call], error: &Error) {
    for call in calls {
        call.answer(Err(error.clone()));
    }
}

/// Waits for a command, and takes all that follow at once. Returns `false` if the queue is closed.
async fn take_batch(queue: &mut mpsc::Receiver<Call>, taken: &mut Vec<Call>, size: usize) -> bool {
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
