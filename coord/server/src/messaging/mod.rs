//! Runs requests on queues and streams, for the gRPC service and the SQS and RESP listeners.
//!
//! A request is first tried on the local state. It is proposed only if it would change something, so empty
//! polls and blocked reads write nothing to the log.

mod poll;
mod prepare;
mod waiters;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use quorate_coord_api::pb::{
    command::Author,
    messaging::{ExecuteRequest, ExecuteResponse, messaging_server},
};
use quorate_coord_machine::{self as machine, AuthError, KvError};
use tokio::{sync::Semaphore, time::sleep};
use tonic::{Request, Response, Status, async_trait};

#[allow(unused_imports, reason = "the listeners that use these are optional")]
pub(super) use self::prepare::{MAX_OPERATIONS, hex};
use self::waiters::Waiters;
use super::{
    Limits,
    auth::caller::Caller,
    context::Context,
    status::{of_proposal, of_request, response_too_large},
};

/// The default message quota.
pub(crate) const MESSAGE_QUOTA_BYTES: u64 = 1 << 30;

/// How often a request looks again for cluster version 3, which a new cluster reaches just after it starts.
const UPGRADE_ATTEMPTS: u32 = 30;
const UPGRADE_INTERVAL: Duration = Duration::from_millis(100);

/// How many requests may run at once after they have waited.
const MAX_WOKEN: usize = 256;

/// A node's state for serving queues and streams.
#[derive(Debug)]
pub(super) struct Messaging {
    pub(super) quota_bytes: u64,
    pub(super) waiters: Arc<Waiters>,
    waiting: Semaphore,
    woken: Semaphore,
    /// Whether the cluster version is known to be high enough.
    supported: AtomicBool,
}

impl Messaging {
    pub(super) fn new(quota_bytes: u64, limits: &Limits) -> Self {
        let (waiters, waiting) = (Arc::default(), Semaphore::new(limits.streams));
        Self {
            quota_bytes,
            waiters,
            waiting,
            woken: Semaphore::new(MAX_WOKEN),
            supported: AtomicBool::new(false),
        }
    }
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
            let _admitted = self.admit()?;
            response = self.propose_messaging(Author::default(), request.clone()).await?;
        }
        let mut response = match response {
            Some(response) => response,
            None => Box::pin(poll::run(self, caller, request)).await?,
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

    /// Returns `None` if the request had no effect because its author is missing or out of date.
    async fn propose_messaging(
        &self,
        author: Author,
        request: ExecuteRequest,
    ) -> Result<Option<ExecuteResponse>, Status> {
        let command = request.into_command(author, unix_ms(), self.messaging.quota_bytes);
        let reply = self.node.propose(command).await.map_err(|error| of_proposal(&error))?;
        if matches!(reply.result, Ok(machine::Response::TooLong)) {
            return Err(response_too_large());
        }
        match ExecuteResponse::from_reply(reply) {
            Err(KvError::Auth(AuthError::UserEmpty | AuthError::AuthOldRevision)) => Ok(None),
            result => result.map(Some).map_err(|error| of_request(&error)),
        }
    }
}

/// Returns the Unix time in milliseconds.
pub(super) fn unix_ms() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
