//! The watch service.
//!
//! ```text
//! state machine ──▶ hub ──▶ line ──▶ session ──▶ client        what has just changed, for everybody at once
//!       └───────▶ history ─────────────┘                        what a watch has missed
//! ```

mod dispatcher;
mod follow;
mod history;
mod index;
mod queue;
mod respond;
mod session;

use std::sync::Arc;

use quorate_runtime_tokio::Node;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::{
    machine::Machine,
    pb::etcdserverpb::{WatchRequest, WatchResponse, watch_server::Watch},
    server::{
        Limits,
        context::Context,
        middleware::{
            response_budget::{ResponseBudget, ResponsePermit},
            sending::ResponseStream,
        },
        status::too_many,
    },
};
use dispatcher::Dispatcher;
use index::Scope;
use session::Session;

/// How many answers may wait for a client; then its stream waits, too.
const MAX_QUEUED: usize = 4;

/// How many watches may be of a range that is neither a key nor a prefix: every change is held against each of them.
const RANGES: usize = 4096;

/// All that watches share.
#[derive(Clone, Debug)]
pub(in crate::server) struct Watches {
    dispatcher: Dispatcher,
    /// How many more histories may be read at once.
    readers: Arc<Semaphore>,
    /// How many more watches and streams of them there may be.
    free: Arc<Semaphore>,
    ranges: Arc<Semaphore>,
    /// Not those of other requests: a client that has forgotten its watch must not keep others from reading.
    pub(in crate::server) response_budget: ResponseBudget,
}

impl Watches {
    pub(in crate::server) fn start(node: Node<Machine>, limits: &Limits) -> Self {
        let [readers, free, ranges] =
            [history::READERS, limits.watches, RANGES].map(|most| Arc::new(Semaphore::new(most)));
        Self {
            dispatcher: Dispatcher::start(node),
            readers,
            free,
            ranges,
            response_budget: ResponseBudget::new(limits.answer_bytes),
        }
    }

    /// A place for one more watch, or stream of them, until it is dropped.
    fn admit(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.free.clone().try_acquire_owned().map_err(|_full| too_many())
    }

    /// The same for a watch of these keys.
    fn admit_to(&self, scope: &Scope) -> Result<WatchPermits, Status> {
        let range = match scope {
            Scope::Range(..) => Some(self.ranges.clone().try_acquire_owned().map_err(|_full| too_many())?),
            Scope::Key(_) | Scope::Prefix(_) => None,
        };
        Ok((self.admit()?, range))
    }
}

/// Among all watches, and among those of ranges.
type WatchPermits = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// What a stream is told. A long answer has what it takes among all of them, and its turn among those of the stream.
type Outgoing = (Result<WatchResponse, Status>, Option<(ResponsePermit, OwnedSemaphorePermit)>);

#[async_trait]
impl Watch for Context {
    type WatchStream = ResponseStream<WatchResponse, (ResponsePermit, OwnedSemaphorePermit)>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (over, caller) = (self.stream_end(request.metadata()), self.caller(&request));
        let permit = self.watches.admit()?;
        let (out, responses) = mpsc::channel(MAX_QUEUED);
        tokio::spawn(Session::new(self.clone(), caller, request.into_inner(), out, permit).run(over));
        Ok(Response::new(ResponseStream::new(responses)))
    }
}
