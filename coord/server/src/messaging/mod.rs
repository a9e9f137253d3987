//! Runs requests on queues and streams, for the gRPC service and the SQS and RESP listeners.
//!
//! A request is first tried on the local state. It is proposed only if it would change something, so empty
//! polls and blocked reads write nothing to the log.

mod poll;
mod prepare;
mod room;
mod waiters;
mod wall_clock;

use std::sync::Arc;

use prost::Message as _;
use quorate::cluster::Survey;
use quorate_coord_api::pb::{
    command::Author,
    messaging::{ExecuteRequest, ExecuteResponse, MessagingCommand, messaging_server},
};
use quorate_coord_machine::{self as machine, AuthError, Command, KvError};
use tokio::sync::{Mutex, Semaphore};
use tonic::{Request, Response, Status, async_trait};

#[allow(unused_imports, reason = "the listeners that use these are optional")]
pub(super) use self::{
    prepare::{MAX_OPERATIONS, count_operations, hex},
    room::{Room, SMALL_BYTES},
    wall_clock::own_ms,
};
use self::{waiters::Waiters, wall_clock::WallClock};
use super::{
    Limits,
    auth::caller::Caller,
    context::Context,
    status::{of_request, response_too_large},
};

/// The default message quota.
pub(crate) const MESSAGE_QUOTA_BYTES: u64 = 1 << 30;

/// How many requests may run at once after they have waited.
const MAX_WOKEN: usize = 256;

/// How many large reads of streams may be in the log at once. Every write behind them waits until they are applied.
const MAX_LARGE_PROPOSALS: usize = 2;

/// A node's state for serving queues and streams.
#[derive(Debug)]
pub(super) struct Messaging {
    pub(super) quota_bytes: u64,
    pub(super) waiters: Arc<Waiters>,
    pub(super) wall_clock: WallClock,
    waiting: Semaphore,
    woken: Semaphore,
    /// Each large response in progress has a clone.
    large_responses: Arc<()>,
    large_proposals: Semaphore,
    /// Lets one response wait for its turn to be built, so that those that exist are encoded first.
    building: Mutex<()>,
}

impl Messaging {
    pub(super) fn new(quota_bytes: u64, limits: &Limits, survey: Option<Survey>) -> Self {
        Self {
            quota_bytes,
            waiters: Arc::default(),
            wall_clock: WallClock::new(survey),
            waiting: Semaphore::new(limits.streams),
            woken: Semaphore::new(MAX_WOKEN),
            large_responses: Arc::default(),
            large_proposals: Semaphore::new(MAX_LARGE_PROPOSALS),
            building: Mutex::new(()),
        }
    }
}

/// A response, with the room in which to encode it.
#[derive(Default)]
pub(super) struct Answer {
    pub(super) response: ExecuteResponse,
    pub(super) room: Room,
}

#[async_trait]
impl messaging_server::Messaging for Context {
    async fn execute(&self, request: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        let (caller, has_keys) = (self.caller(&request), request.get_ref().keys.is_some());
        let Answer { response, room } = self.execute_as(&caller, request.into_inner()).await?;
        // No room was reserved for the keys that a small request reads.
        if has_keys && !room.is_large() {
            return self.response_budget.admit_applied(response).await;
        }
        // Many small entries take far more memory than their encoding.
        let keeps_room = room.is_large() && !has_keys;
        let permit = if keeps_room { room.into_permit() } else { self.settle(room, response.encoded_len()) };
        let mut response = Response::new(response);
        if let Some(permit) = permit {
            response.extensions_mut().insert(permit);
        }
        Ok(response)
    }
}

impl Context {
    /// Runs a request. The result is linearizable.
    pub(super) async fn execute_as(
        &self,
        caller: &Caller,
        mut request: ExecuteRequest,
    ) -> Result<Answer, Status> {
        prepare::prepare(&mut request, &self.limits)?;
        let mut response = None;
        if prepare::only_writes(&request) && self.may_skip_author(caller) {
            let _admitted = self.admit()?;
            response = self.propose_messaging(Author::default(), request.clone(), 0).await?;
        }
        let mut answer = match response {
            Some(response) => Answer { response, room: Room::default() },
            None => Box::pin(poll::run(self, caller, request)).await?,
        };
        answer.response.header = self.fill(answer.response.header);
        Ok(answer)
    }

    /// Returns `None` if the request had no effect because its author is missing or out of date.
    async fn propose_messaging(
        &self,
        author: Author,
        request: ExecuteRequest,
        allowance: u64,
    ) -> Result<Option<ExecuteResponse>, Status> {
        let command = MessagingCommand {
            request: Some(request),
            time_ms: self.now_ms().await?,
            quota_bytes: self.messaging.quota_bytes,
            allowance_bytes: allowance,
            expires_streams: false,
        };
        let command = Command::Messaging(Box::new(command)).encode_as(author);
        let reply = self.submit(command).await?;
        if matches!(reply.result, Ok(machine::Response::TooLong)) {
            return Err(response_too_large());
        }
        match ExecuteResponse::try_from(reply) {
            Err(KvError::Auth(AuthError::UserEmpty | AuthError::AuthOldRevision)) => Ok(None),
            result => result.map(Some).map_err(|error| of_request(&error)),
        }
    }
}
