//! Tries a request on the local state, proposes it if necessary, and waits if it finds nothing.

use std::{sync::Arc, time::Duration};

use prost::Message as _;
use quorate_coord_api::pb::{
    command::Author,
    messaging::{
        EntryId, ExecuteRequest, ExecuteResponse, Operation, QueueOperation, StreamOperation,
        operation::Target, outcome::Result as Done, queue_operation::Action as Queue,
        stream_operation::Action as Stream,
    },
};
use quorate_coord_machine::{AuthError, MAX_ANSWER_BYTES, Machine};
use tokio::{
    sync::{MutexGuard, SemaphorePermit},
    time::{Instant, sleep_until},
};
use tonic::Status;

use super::{
    prepare, unix_ms,
    waiters::{Consumers, Source},
};
use crate::{
    auth::caller::Caller,
    context::{Context, ReadOptions},
    status::{of_request, stopped, too_many},
};

/// The longest wait, which stands for "forever".
const MAX_WAIT: Duration = Duration::from_secs(365 * 86_400);

/// A waiting request counts against the limit once for each source, or for this many bytes.
const BYTES_PER_PERMIT: usize = 1024;

/// What a request finds in the local state.
struct Attempt {
    author: Author,
    /// `None` if the request must be proposed.
    response: Option<ExecuteResponse>,
    /// The signal of each source.
    seen: Vec<(Source, Option<u64>)>,
}

/// One request in progress.
struct Poll<'a> {
    context: &'a Context,
    caller: &'a Caller,
    request: Arc<ExecuteRequest>,
    sources: Arc<[Source]>,
    deadline: Instant,
    /// The node's other requests for the same messages.
    rivals: Option<&'a Consumers>,
    turn: Option<MutexGuard<'a, ()>>,
    /// Present once the request has waited.
    waiting: Option<SemaphorePermit<'a>>,
    /// Whether the request has made a linearizable read. After one, the local state is recent enough.
    is_current: bool,
    /// Whether the next attempt may use the local state as it is.
    stale: bool,
}

/// Runs a request until it finds something or its wait ends.
pub(super) async fn run(
    context: &Context,
    caller: &Caller,
    request: ExecuteRequest,
) -> Result<ExecuteResponse, Status> {
    let sources: Arc<[Source]> = prepare::sources(&request).into();
    let group = match only_target(&request) {
        Some(Target::Queue(_)) => Some(&[][..]),
        Some(Target::Stream(StreamOperation { action: Some(Stream::ReadGroup(read)), .. })) => {
            Some(&*read.group)
        }
        _ => None,
    };
    let rivals =
        sources.first().zip(group).map(|(source, group)| context.messaging.waiters.consumers(source, group));
    let poll = Poll {
        context,
        caller,
        deadline: Instant::now() + Duration::from_millis(request.wait_ms).min(MAX_WAIT),
        request: Arc::new(request),
        sources,
        rivals: rivals.as_deref(),
        turn: None,
        waiting: None,
        is_current: false,
        stale: true,
    };
    poll.run().await
}

impl<'a> Poll<'a> {
    async fn run(mut self) -> Result<ExecuteResponse, Status> {
        let receive = match only_target(&self.request) {
            Some(Target::Queue(QueueOperation { action: Some(Queue::Receive(receive)), .. })) => {
                self.rivals.zip(Some(u64::from(receive.limit.max(1))))
            }
            _ => None,
        };
        let mut has_yielded = false;
        loop {
            let released = receive.map(|(rivals, _)| rivals.released.notified());
            let Attempt { author, response, seen } = self.attempt().await?;
            if let Some(response) = response {
                if self.is_final(&response)
                    || !self.wait(self.context.messaging.waiters.changed(&seen)).await?
                {
                    return Ok(response);
                }
                continue;
            }
            let available = seen.first().and_then(|(_, signal)| *signal).unwrap_or(u64::MAX);
            let reserved = receive.map(|(rivals, limit)| rivals.reserve(limit, available));
            let is_late = Instant::now() >= self.deadline;
            if let (Some(None), Some(released)) = (&reserved, released.filter(|_| !is_late || !has_yielded)) {
                // Other receives on this node are taking all there is.
                if is_late {
                    released.await;
                } else {
                    self.wait(released).await?;
                }
                (has_yielded, self.stale) = (true, false);
                continue;
            }
            // A reservation tells the next request whether anything is left. Without one, it must wait.
            self.turn.take_if(|_| receive.is_some());
            match self.propose(author).await? {
                Some(response) if self.is_final(&response) => return Ok(response),
                // Another node was faster, or the author was out of date.
                _ => self.stale = false,
            }
        }
    }

    /// Returns whether the request ends with this response. If not, it will continue from there.
    fn is_final(&mut self, response: &ExecuteResponse) -> bool {
        let is_empty = response.outcomes.iter().all(|outcome| match &outcome.result {
            Some(Done::Queue(result)) => result.messages.is_empty(),
            Some(Done::Stream(result)) => result.entries.is_empty(),
            _ => false,
        });
        if self.sources.is_empty() || !response.succeeded || !is_empty || Instant::now() >= self.deadline {
            return true;
        }
        for (operation, outcome) in
            Arc::make_mut(&mut self.request).operations.iter_mut().zip(&response.outcomes)
        {
            if let Some(Target::Stream(StreamOperation { action: Some(Stream::Read(read)), .. })) =
                &mut operation.target
                && let Some(Done::Stream(result)) = &outcome.result
            {
                read.after = read.after.or(result.id).or(Some(EntryId::default()));
            }
        }
        false
    }

    /// Waits for the request's turn or, if it has that, for `change`. Returns `false` at the deadline.
    async fn wait(&mut self, change: impl Future<Output = ()>) -> Result<bool, Status> {
        if self.waiting.is_none() {
            let weight = self.sources.len().max(self.request.encoded_len() / BYTES_PER_PERMIT);
            let permit = self.context.messaging.waiting.try_acquire_many(weight as u32);
            self.waiting = Some(permit.map_err(|_full| too_many())?);
        }
        let next = async {
            match self.rivals {
                Some(rivals) if self.turn.is_none() => self.turn = Some(rivals.turn.lock().await),
                _ => change.await,
            }
        };
        tokio::select! {
            () = next => Ok(true),
            () = sleep_until(self.deadline) => Ok(false),
            status = self.context.interrupted() => Err(status),
        }
    }

    /// One entry may wake thousands of requests. They queue among themselves instead of overloading the node.
    async fn admit(&self) -> Result<SemaphorePermit<'a>, Status> {
        match self.waiting {
            Some(_) => self.context.messaging.woken.acquire().await.map_err(|_never_closed| stopped()),
            None => self.context.admit(),
        }
    }

    /// Only a proposal may rest on a state that is not known to be current.
    async fn attempt(&mut self) -> Result<Attempt, Status> {
        let _admitted = self.admit().await?;
        loop {
            let attempt = self.read().await;
            self.is_current |= !self.stale;
            self.stale = self.is_current;
            if self.is_current || matches!(attempt, Ok(Attempt { response: None, .. })) {
                return attempt;
            }
        }
    }

    async fn read(&self) -> Result<Attempt, Status> {
        let (request, sources) = (self.request.clone(), self.sources.clone());
        let inline = matches!(*sources, [Source::Queue(_)]) && request.keys.is_none();
        let (limits, time_ms) = (self.context.limits, unix_ms());
        let read = move |machine: &Machine, author: &Author| {
            if let Some(keys) = &request.keys {
                machine.may_txn(author, keys)?;
                machine.check_ranges(keys, limits.txn_keys)?;
                machine.check_answer(keys, limits.answer_bytes.min(MAX_ANSWER_BYTES))?;
            }
            let response = machine.query_messaging(author, &request, time_ms)?;
            let seen = sources.iter().map(|source| (source.clone(), source.signal(machine))).collect();
            Ok(Attempt { author: author.clone(), response, seen })
        };
        self.context.read_as(self.caller, ReadOptions { stale: self.stale, inline }, read).await
    }

    async fn propose(&self, author: Author) -> Result<Option<ExecuteResponse>, Status> {
        let _admitted = self.admit().await?;
        let response = self.context.propose_messaging(author, (*self.request).clone()).await?;
        if response.is_none() && self.is_current && self.context.auth_was_enabled() {
            return Err(of_request(&AuthError::InvalidAuthToken.into()));
        }
        Ok(response)
    }
}

fn only_target(request: &ExecuteRequest) -> Option<&Target> {
    let [Operation { target }] = &request.operations[..] else { return None };
    target.as_ref()
}
