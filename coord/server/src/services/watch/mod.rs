//! The watch service.
//!
//! ```text
//! state machine ──▶ dispatcher ──▶ queue ──▶ session ──▶ client     recent changes, for all watches
//!       └─────────▶ history ────────────────────┘                   catch-up, for one watch
//! ```

mod dispatcher;
mod follow;
mod history;
mod index;
mod input;
mod queue;
mod respond;
mod session;

use std::sync::{Arc, atomic::Ordering::Relaxed};

use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use hyper::rt::Executor as _;
use quorate_coord_api::{
    pb::etcdserverpb::{WatchRequest, WatchResponse, watch_server::Watch},
    support::executor::ConnectionExecutor,
};
use quorate_coord_machine::Machine;
use quorate_runtime_tokio::Node;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::{
    Limits,
    context::Context,
    middleware::{
        response_budget::{ResponseBudget, ResponsePermit},
        sending::ResponseStream,
    },
    status::too_many,
};
use dispatcher::Dispatcher;
use index::Scope;
use session::Session;

/// How many batches of responses may be queued for a client before its stream has to wait.
const MAX_QUEUED: usize = 4;

/// The limit on watches of a range that is neither a key nor a prefix. Every change is compared with each.
const RANGES: usize = 4096;

/// The state that all watches share.
#[derive(Clone, Debug)]
pub(crate) struct Watches {
    dispatcher: Dispatcher,
    /// Permits for concurrent catch-up reads.
    readers: Arc<Semaphore>,
    /// Permits for watches and watch streams.
    free: Arc<Semaphore>,
    ranges: Arc<Semaphore>,
    /// Separate from the budget of other requests, so that an unread watch cannot block reads.
    pub(crate) response_budget: ResponseBudget,
}

/// Returns a number that rises whenever a caller may have lost access. It is 0 until the first user or role is added.
const fn permissions_revision(machine: &Machine) -> u64 {
    // Enabling authentication is the only change that the auth revision does not count.
    (machine.auth_revision() - 1).saturating_mul(2) + machine.auth_enabled() as u64
}

impl Watches {
    /// Returns the [`permissions_revision`] of the latest events that were dispatched.
    pub(crate) fn permissions_revision(&self) -> u64 {
        self.dispatcher.permissions.load(Relaxed)
    }

    pub(crate) fn start(node: Node<Machine>, limits: &Limits) -> Self {
        let [readers, free, ranges] =
            [history::READERS, limits.watches, RANGES].map(|most| Arc::new(Semaphore::new(most)));
        Self {
            dispatcher: Dispatcher::start(node),
            readers,
            free,
            ranges,
            response_budget: ResponseBudget::new(limits),
        }
    }

    /// Admits one watch or watch stream, until the permit is dropped.
    fn admit(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.free.clone().try_acquire_owned().map_err(|_full| too_many())
    }

    /// Admits a watch, also against the range limit if that applies.
    fn admit_to(&self, scope: &Scope) -> Result<WatchPermits, Status> {
        let range = match scope {
            Scope::Range(..) => Some(self.ranges.clone().try_acquire_owned().map_err(|_full| too_many())?),
            Scope::Key(_) | Scope::Prefix(_) => None,
        };
        Ok((self.admit()?, range))
    }
}

/// Permits for the watch limit and, if it applies, the range limit.
type WatchPermits = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// A batch of responses on its way to the client. A large response travels alone, and holds response budget and
/// the stream's slot for large responses.
type Outgoing = (Result<Vec<WatchResponse>, Status>, Option<(ResponsePermit, OwnedSemaphorePermit)>);

#[async_trait]
impl Watch for Context {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (over, caller) = (self.stream_end(request.metadata()), self.caller(&request));
        let permit = self.watches.admit()?;
        let (out, batches) = mpsc::channel(MAX_QUEUED);
        let executor = request.extensions().get::<ConnectionExecutor>().cloned();
        let session = Session::new(self.clone(), caller, request.into_inner(), out, permit, over).run();
        match executor {
            // The events of all streams of a connection then leave in one write.
            Some(executor) => executor.execute(session),
            None => drop(tokio::spawn(session)),
        }
        // tonic encodes the responses that are ready into one buffer, so a batch leaves in few writes.
        let batches = ResponseStream::new(batches).map_ok(|batch| stream::iter(batch).map(Ok::<_, Status>));
        Ok(Response::new(batches.try_flatten().boxed()))
    }
}
