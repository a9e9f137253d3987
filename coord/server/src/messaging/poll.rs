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
use quorate_coord_machine::{AuthError, DryRun, MAX_ANSWER_BYTES, Machine};
use tokio::{
    sync::{MutexGuard, SemaphorePermit},
    time::{Instant, sleep_until},
};
use tonic::Status;

use super::{
    Answer, Room, SMALL_BYTES, prepare,
    room::{MAX_BYTES, SHARED_ALLOWANCE},
    waiters::{Claims, Consumers, Source, Supply},
};
use crate::{
    auth::caller::Caller,
    context::{Context, ReadOptions, Recency},
    middleware::response_budget::MIN_COUNTED_BYTES,
    status::{of_request, stopped, too_many},
};

/// The longest wait, which stands for "forever".
const MAX_WAIT: Duration = Duration::from_secs(365 * 86_400);

/// A waiting request counts against the limit once for each source, or for this many bytes.
const BYTES_PER_PERMIT: usize = 1024;

/// A small entry counts this many times its size in a request towards a response.
const APPEND_EXPANSION: u64 = 16;

/// Trying a read of this many entries costs less than waking the apply thread for it.
const FEW_ENTRIES: u64 = 16;

/// What a request finds in the local state.
struct Attempt {
    author: Author,
    dry_run: DryRun,
    /// The signal of each source.
    seen: Vec<(Source, Option<u64>)>,
}

impl Attempt {
    const fn must_propose(&self) -> bool {
        self.dry_run.response.is_none() && !self.dry_run.is_too_large
    }
}

/// One request in progress.
struct Poll<'a> {
    context: &'a Context,
    caller: &'a Caller,
    request: Arc<ExecuteRequest>,
    sources: Arc<[Source]>,
    supplies: Vec<Supply>,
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
) -> Result<Answer, Status> {
    let sources: Arc<[Source]> = prepare::sources(&request).into();
    let supplies = prepare::supplies(&request, &sources);
    // A plain read must not wait behind others, since each of them gets every entry.
    let only_takes = !supplies.is_empty() && supplies.len() == sources.len();
    let rivals = only_takes.then(|| context.messaging.waiters.consumers(&supplies));
    let poll = Poll {
        context,
        caller,
        deadline: Instant::now() + Duration::from_millis(request.wait_ms).min(MAX_WAIT),
        request: Arc::new(request),
        sources,
        supplies,
        rivals: rivals.as_deref(),
        turn: None,
        waiting: None,
        is_current: false,
        stale: true,
    };
    poll.run().await
}

impl<'a> Poll<'a> {
    async fn run(mut self) -> Result<Answer, Status> {
        let receive = match only_target(&self.request) {
            Some(Target::Queue(QueueOperation { action: Some(Queue::Receive(receive)), .. })) => {
                self.rivals.zip(Some(u64::from(receive.limit.max(1))))
            }
            _ => None,
        };
        let (mut has_yielded, mut claims) = (false, None::<Claims>);
        loop {
            let released = receive.map(|(rivals, _)| rivals.released.notified());
            let Attempt { author, dry_run, seen } = self.attempt().await?;
            let DryRun { response, bytes, is_too_large } = dry_run;
            if let Some(response) = response {
                claims = None;
                if self.is_final(&response)
                    || !self.wait(self.context.messaging.waiters.changed(&seen)).await?
                {
                    self.turn = None;
                    return Ok(Answer { response, room: self.context.small_room(bytes).await? });
                }
                continue;
            }
            // Requests that share only some of their supplies were all woken. The first one takes the message.
            if self.waiting.is_some() && self.sources.len() > 1 && claims.is_none() {
                claims = Some(self.context.messaging.waiters.claim(&self.supplies).await);
                continue;
            }
            // A receive that repeats an attempt finds its messages even if none is available.
            let available = seen.first().and_then(|(_, signal)| *signal).unwrap_or(u64::MAX).max(1);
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
            // The size of the keys that a request reads is not known in advance.
            let is_large = is_too_large || self.request.keys.is_some() && bytes >= MIN_COUNTED_BYTES as u64;
            let (response, room) = if is_large {
                Box::pin(self.run_large(author)).await?
            } else {
                let room = self.context.small_room(bytes).await?;
                (self.propose(author, &room).await?, room)
            };
            match response {
                Some(response) if self.is_final(&response) => return Ok(Answer { response, room }),
                // Another node was faster, or the author was out of date.
                _ => self.stale = false,
            }
        }
    }

    /// Waits for memory. Then answers the request from a clone of the state, or else proposes it.
    async fn run_large(&self, author: Author) -> Result<(Option<ExecuteResponse>, Room), Status> {
        let mut room = self.context.large_room(MAX_BYTES).await?;
        if prepare::has_several_reads(&self.request) {
            room.allowance = room.allowance.min(SHARED_ALLOWANCE);
        }

        // A receive has few messages, so applying it is quick whatever their size.
        if let [Source::Queue(_)] = *self.sources {
            return Ok((self.propose(author, &room).await?, room));
        }
        let mut response = None;
        if self.is_current {
            let _building = self.context.messaging.building.lock().await;
            let clone = |machine: &Machine, author: &Author| Ok((machine.clone(), author.clone()));
            let options = ReadOptions { recency: Recency::OwnWrites, inline: true };
            let (view, author) = self.context.read_as(self.caller, options, clone).await?;
            let (request, allowance) = (self.request.clone(), room.allowance);
            let time_ms = self.context.now_ms().await?;
            let query = move || view.query_within(&author, &request, time_ms, allowance);
            response = room.run(query).await?.map_err(|error| of_request(&error))?;
        }
        if response.is_none() {
            let proposals = &self.context.messaging.large_proposals;
            let _proposing = proposals.acquire().await.map_err(|_never_closed| stopped())?;
            response = self.propose(author, &room).await?;
        }
        Ok((response, room))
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
            biased;
            () = sleep_until(self.deadline) => Ok(false),
            status = self.context.interrupted() => Err(status),
            () = next => Ok(true),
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
            if self.is_current || attempt.as_ref().is_ok_and(Attempt::must_propose) {
                return attempt;
            }
        }
    }

    async fn read(&self) -> Result<Attempt, Status> {
        let (request, sources) = (self.request.clone(), self.sources.clone());
        let inline = request.keys.is_none()
            && (matches!(*sources, [Source::Queue(_)])
                || only_target(&request).is_some_and(takes_few_entries));
        let limits = self.context.limits;
        let time_ms = self.context.now_ms().await?;
        let read = move |machine: &Machine, author: &Author| {
            if let Some(keys) = &request.keys {
                machine.may_txn(author, keys)?;
                machine.check_ranges(keys, limits.txn_keys)?;
                machine.check_answer(keys, limits.answer_bytes.min(MAX_ANSWER_BYTES))?;
            }
            let dry_run = machine.dry_run(author, &request, time_ms, SMALL_BYTES)?;
            let seen = sources.iter().map(|source| (source.clone(), source.signal(machine))).collect();
            Ok(Attempt { author: author.clone(), dry_run, seen })
        };

        let precedes_write = self.stale && !self.is_current && self.sources.is_empty();
        let recency = if precedes_write { Recency::Applied } else { Recency::of(self.stale) };
        self.context.read_as(self.caller, ReadOptions { recency, inline }, read).await
    }

    async fn propose(&self, author: Author, room: &Room) -> Result<Option<ExecuteResponse>, Status> {
        let _admitted = self.admit().await?;
        // A read may also return what the same request appends.
        let allowance = room.allowance + APPEND_EXPANSION * self.request.encoded_len() as u64;
        let response = self.context.propose_messaging(author, (*self.request).clone(), allowance).await?;
        if response.is_none() && self.is_current && self.context.auth_was_enabled() {
            return Err(of_request(&AuthError::InvalidAuthToken.into()));
        }
        Ok(response)
    }
}

/// Returns whether the operation takes at most [`FEW_ENTRIES`] new entries from one consumer group.
fn takes_few_entries(target: &Target) -> bool {
    let is_brief = |operation: &StreamOperation| match &operation.action {
        Some(Stream::ReadGroup(read)) => {
            read.pending_after.is_none() && (1..=FEW_ENTRIES).contains(&read.limit)
        }
        _ => false,
    };
    match target {
        Target::Stream(StreamOperation { action: Some(Stream::Batch(batch)), .. }) => {
            matches!(&batch.parts[..], [part] if is_brief(part))
        }
        Target::Stream(operation) => is_brief(operation),
        _ => false,
    }
}

fn only_target(request: &ExecuteRequest) -> Option<&Target> {
    let [Operation { target }] = &request.operations[..] else { return None };
    target.as_ref()
}
