//! Runs requests on queues and streams, for the gRPC service and the SQS and RESP listeners.
//!
//! A request is first tried on the local state. It is proposed only if it would change something, so empty
//! polls and blocked reads write nothing to the log.

mod prepare;
mod waiters;

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, sleep_until},
};
use tonic::{Request, Response, Status, async_trait};

#[allow(unused_imports, reason = "the listeners that use these are optional")]
pub(super) use self::prepare::{MAX_OPERATIONS, hex};
use self::waiters::{Source, Waiters};
use super::{
    Limits,
    auth::caller::Caller,
    context::{Context, ReadOptions},
    status::{of_proposal, of_request, too_many},
};
use crate::{
    machine::{AuthError, KvError, MAX_ANSWER_BYTES, Machine},
    pb::{
        command::Author,
        messaging::{
            ExecuteRequest, ExecuteResponse, Outcome, QueueOperation, StreamOperation, messaging_server,
            operation::Target, outcome::Result as Done, queue_operation, stream_operation,
        },
    },
};

/// The default message quota.
pub(crate) const MESSAGE_QUOTA_BYTES: u64 = 1 << 30;

/// How often a request looks again for cluster version 3, which a new cluster reaches just after it starts.
const UPGRADE_ATTEMPTS: u32 = 30;
const UPGRADE_INTERVAL: Duration = Duration::from_millis(100);

/// The longest wait, which stands for "forever".
const MAX_WAIT: Duration = Duration::from_secs(365 * 86_400);

/// A node's state for serving queues and streams.
#[derive(Debug)]
pub(super) struct Messaging {
    pub(super) quota_bytes: u64,
    pub(super) waiters: Arc<Waiters>,
    waiting: Semaphore,
    /// Whether the cluster version is known to be high enough.
    supported: AtomicBool,
}

impl Messaging {
    pub(super) fn new(quota_bytes: u64, limits: &Limits) -> Self {
        let (waiters, waiting) = (Arc::default(), Semaphore::new(limits.streams));
        Self { quota_bytes, waiters, waiting, supported: AtomicBool::new(false) }
    }
}

/// What a request finds in the local state.
struct Attempt {
    author: Author,
    /// `None` if the request must be proposed.
    response: Option<ExecuteResponse>,
    /// The signal of each source.
    seen: Vec<(Source, Option<u64>)>,
}

#[async_trait]
impl messaging_server::Messaging for Context {
    async fn execute(&self, request: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        let response = self.execute_as(&self.caller(&request), request.into_inner()).await?;
        self.response_budget.admit_applied(response).await
    }
}

impl Context {
    /// Runs a request. The result is linearizable.
    pub(super) async fn execute_as(
        &self,
        caller: &Caller,
        mut request: ExecuteRequest,
    ) -> Result<ExecuteResponse, Status> {
        prepare::prepare(&mut request, &self.limits)?;
        self.await_support().await?;
        let mut response = None;
        if prepare::always_writes(&request) && !self.auth_was_enabled() {
            response = self.propose_messaging(Author::default(), request.clone()).await?;
        }
        let mut response = match response {
            Some(response) => response,
            None => Box::pin(self.poll(caller, request)).await?,
        };
        response.header = self.fill(response.header);
        Ok(response)
    }

    async fn await_support(&self) -> Result<(), Status> {
        for _ in 0..UPGRADE_ATTEMPTS {
            if self.messaging.supported.load(Relaxed) {
                return Ok(());
            }
            if self.read(false, |machine| Ok(machine.supports_messaging())).await? {
                self.messaging.supported.store(true, Relaxed);
            } else {
                sleep(UPGRADE_INTERVAL).await;
            }
        }
        Err(Status::failed_precondition(
            "quorate: queues and streams are available once every member has run a release that has them: \
             start, upgrade or remove the other members",
        ))
    }

    /// Tries the request until it finds something or its wait ends.
    async fn poll(&self, caller: &Caller, request: ExecuteRequest) -> Result<ExecuteResponse, Status> {
        let sources: Arc<[Source]> = prepare::sources(&request).into();
        let deadline = Instant::now() + Duration::from_millis(request.wait_ms).min(MAX_WAIT);
        let receive = match (&*sources, request.operations.first().and_then(|it| it.target.as_ref())) {
            (
                [Source::Queue(queue)],
                Some(Target::Queue(QueueOperation {
                    action: Some(queue_operation::Action::Receive(it)),
                    ..
                })),
            ) => Some((self.messaging.waiters.receivers(queue.clone()), u64::from(it.limit.max(1)))),
            _ => None,
        };
        let (mut request, mut interrupted) = (Arc::new(request), pin!(self.interrupted()));
        // After one linearizable read, the local state is recent enough for this request.
        let (mut is_current, mut stale, mut turn, mut permit) = (false, true, None, None);
        loop {
            let released = receive.as_ref().map(|(receivers, _)| receivers.released.notified());
            let attempt = self.attempt(caller, &request, &sources, stale).await;
            is_current |= !stale;
            stale = is_current;
            let Attempt { author, response, seen } = match attempt {
                Ok(Attempt { response: Some(_), .. }) | Err(_) if !is_current => continue,
                attempt => attempt?,
            };
            let response = if let Some(response) = response {
                response
            } else {
                let available = seen.first().and_then(|(_, signal)| *signal).unwrap_or(u64::MAX);
                let reserved =
                    receive.as_ref().map(|(receivers, limit)| receivers.reserve(*limit, available));
                if let (Some(None), Some(released)) = (&reserved, released) {
                    // Other receives on this node are taking all there is.
                    released.await;
                    stale = false;
                    continue;
                }
                turn = None;
                let Some(response) = self.propose_messaging(author, (*request).clone()).await? else {
                    if is_current && self.auth_was_enabled() {
                        return Err(of_request(&AuthError::InvalidAuthToken.into()));
                    }
                    stale = false;
                    continue;
                };
                if !sources.is_empty() && is_empty(&response) && Instant::now() < deadline {
                    // Another node was faster, so `seen` and perhaps the local state are out of date.
                    pin_read_positions(Arc::make_mut(&mut request), &response.outcomes);
                    stale = false;
                    continue;
                }
                response
            };
            if sources.is_empty() || !is_empty(&response) || Instant::now() >= deadline {
                return Ok(response);
            }
            pin_read_positions(Arc::make_mut(&mut request), &response.outcomes);
            if permit.is_none() {
                permit = Some(self.messaging.waiting.try_acquire().map_err(|_full| too_many())?);
            }
            let next_turn = async {
                match &receive {
                    Some((receivers, _)) if turn.is_none() => turn = Some(receivers.turn.lock().await),
                    _ => self.messaging.waiters.changed(&seen).await,
                }
            };
            tokio::select! {
                () = next_turn => {}
                () = sleep_until(deadline) => return Ok(response),
                status = &mut interrupted => return Err(status),
            }
        }
    }

    async fn attempt(
        &self,
        caller: &Caller,
        request: &Arc<ExecuteRequest>,
        sources: &Arc<[Source]>,
        stale: bool,
    ) -> Result<Attempt, Status> {
        let _admitted = self.admit()?;
        let inline = matches!(**sources, [Source::Queue(_)]) && request.keys.is_none();
        let (request, sources, limits, time_ms) = (request.clone(), sources.clone(), self.limits, unix_ms());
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
        self.read_as(caller, ReadOptions { stale, inline }, read).await
    }

    /// Returns `None` if the request had no effect because its author is missing or out of date.
    async fn propose_messaging(
        &self,
        author: Author,
        request: ExecuteRequest,
    ) -> Result<Option<ExecuteResponse>, Status> {
        let _admitted = self.admit()?;
        let command = request.into_command(author, unix_ms(), self.messaging.quota_bytes);
        let reply = self.node.propose(command).await.map_err(|error| of_proposal(&error))?;
        match ExecuteResponse::from_reply(reply) {
            Err(KvError::Auth(AuthError::UserEmpty | AuthError::AuthOldRevision)) => Ok(None),
            result => result.map(Some).map_err(|error| of_request(&error)),
        }
    }
}

/// Returns whether every operation succeeded and found nothing.
fn is_empty(response: &ExecuteResponse) -> bool {
    response.succeeded
        && response.outcomes.iter().all(|outcome| match &outcome.result {
            Some(Done::Queue(result)) => result.messages.is_empty(),
            Some(Done::Stream(result)) => result.entries.is_empty(),
            _ => false,
        })
}

/// Makes reads from "the last id" continue from the id that was last at the first attempt.
fn pin_read_positions(request: &mut ExecuteRequest, outcomes: &[Outcome]) {
    for (operation, outcome) in request.operations.iter_mut().zip(outcomes) {
        if let Some(Target::Stream(StreamOperation { action, .. })) = &mut operation.target
            && let Some(stream_operation::Action::Read(read)) = action
            && let Some(Done::Stream(result)) = &outcome.result
        {
            read.after = read.after.or(result.id).or(Some(Default::default()));
        }
    }
}

/// Returns the Unix time in milliseconds.
pub(super) fn unix_ms() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
