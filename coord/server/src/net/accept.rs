//! Accepts client connections and serves each one, with all its requests, in a single task.

use std::{future::Future, pin::pin, sync::atomic::Ordering::Relaxed, time::Duration};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use http::{Request, Response};
use hyper::{body::Incoming as Received, rt::Executor as _, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_coord_api::support::executor::ConnectionExecutor;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::body::Body;
use tower_service::Service;
use tracing::debug;

use super::{
    connection::{Connection, Incoming},
    http2::{self, Handlers},
};
use crate::middleware::response_budget::ResponsePermit;

/// How long in-flight requests may continue after shutdown begins.
pub(crate) const GRACE: Duration = Duration::from_secs(2);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The service stack that handles requests. It is called without `poll_ready`.
pub(crate) trait Services:
    Service<
        Request<Body>,
        Response = Response<Self::ResponseBody>,
        Error: Into<BoxError> + Send + Sync,
        Future: Send + 'static,
    > + Clone
    + Send
    + 'static
{
    type ResponseBody: http_body::Body<Data = Bytes, Error: Into<BoxError> + Send + Sync> + Send + 'static;
}

impl<S, B> Services for S
where
    S: Service<Request<Body>, Response = Response<B>> + Clone + Send + 'static,
    S::Error: Into<BoxError> + Send + Sync,
    S::Future: Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError> + Send + Sync,
{
    type ResponseBody = B;
}

/// Serves clients until `shutdown` resolves, then waits up to [`GRACE`] for in-flight requests.
pub(crate) async fn serve(
    mut incoming: Incoming,
    handlers: Handlers<impl Services>,
    shutdown: impl Future<Output = ()>,
) {
    let (stopping, connections) = (CancellationToken::new(), TaskTracker::new());
    let stop_on_drop = stopping.clone().drop_guard();
    let mut shutdown = pin!(shutdown);
    loop {
        tokio::select! {
            biased;
            () = &mut shutdown => break,
            Some(client) = incoming.next() => drop(connections.spawn(run(client, handlers.clone(), stopping.clone()))),
        }
    }
    // Stop accepting connections.
    drop((incoming, stop_on_drop));
    connections.close();
    if timeout(GRACE, connections.wait()).await.is_err() {
        debug!("shutdown grace period expired with requests still in flight");
    }
}

/// Returns the task of a connection.
fn run(
    client: Connection,
    handlers: Handlers<impl Services>,
    stopping: CancellationToken,
) -> impl Future<Output = ()> {
    let (executor, run) = ConnectionExecutor::new();
    executor.clone().execute(async move {
        if let Err(error) = handle_connection(client, handlers, &executor, stopping).await {
            debug!(%error, "client connection failed");
        }
    });
    run
}

/// Serves HTTP/1.1 or HTTP/2, depending on the client's first bytes.
async fn handle_connection(
    mut client: Connection,
    handlers: Handlers<impl Services>,
    executor: &ConnectionExecutor,
    stopping: CancellationToken,
) -> Result<(), BoxError> {
    let mut stop = pin!(stopping.cancelled());
    let is_http2 = tokio::select! {
        biased;
        is = client.is_http2() => is?,
        () = &mut stop => return Ok(()),
    };
    // HTTP/2 resets only the streams that hold budget.
    let holds_budget = client.tolerate_stalls();
    if is_http2 {
        let about = (client.peer(), client.activity());
        return Ok(http2::serve(client, about, handlers, executor, stop).await?);
    }
    let peer = client.peer();
    let service = service_fn(move |request: Request<Received>| {
        let mut request = request.map(Body::new);
        peer.clone().describe(request.extensions_mut());
        let holds_budget = holds_budget.clone();
        handlers.services.clone().call(request).inspect_ok(move |response| {
            holds_budget.store(response.extensions().get::<ResponsePermit>().is_some(), Relaxed);
        })
    });
    let connection =
        http1::Builder::new().timer(TokioTimer::new()).serve_connection(TokioIo::new(client), service);
    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        () = &mut stop => connection.as_mut().graceful_shutdown(),
        ended = &mut connection => return Ok(ended?),
    }
    Ok(connection.await?)
}
