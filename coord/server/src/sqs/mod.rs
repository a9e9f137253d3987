//! The SQS listener: the AWS JSON and query protocols over HTTP/1.1.
//!
//! [`handler`] receives a request, [`signature`] identifies its caller, and [`action`] validates it and turns
//! it into queue operations, which a [`session`] runs. All of them work on JSON: [`form`] converts the requests
//! of the query protocol, and [`xml`] its responses.

mod action;
mod batch;
mod content;
mod error;
mod form;
mod handler;
mod input;
mod names;
mod queue_attributes;
mod queues;
mod receive;
mod session;
mod signature;
mod xml;

use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tracing::debug;

use self::handler::Handler;
use super::{
    Listener,
    context::Context,
    net::connection::{Connection, Incoming},
};

/// The size of a connection's read buffer, which limits the headers of a request.
const BUFFER_BYTES: usize = 32 << 10;

/// Serves clients until shutdown begins and their requests have ended.
pub(super) async fn serve(context: Context, listeners: Vec<Listener>) {
    let tls = listeners.iter().any(|listener| matches!(listener, Listener::Tcp(_, Some(_))));
    let mut incoming = Incoming::new(listeners, context.limits.connections)
        .http1_only()
        .closing_stalled(&context.response_budget);
    let mut stopping = pin!(context.stopping());
    let handler = Arc::new(Handler::new(context, tls));
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = &mut stopping => break,
            Some(client) = incoming.next() => {
                connections.spawn(serve_connection(client, handler.clone()));
            }
            Some(_ended) = connections.join_next() => {}
        }
    }
    drop(incoming);
    while connections.join_next().await.is_some() {}
}

async fn serve_connection(client: Connection, handler: Arc<Handler>) {
    let (peer, stopping) = (client.peer(), handler.context.stopping());
    let time_limit = Duration::from_secs(handler.context.limits.request_seconds as u64);
    let service = service_fn(move |request| {
        let (handler, peer) = (handler.clone(), peer.clone());
        async move { Ok::<_, Infallible>(handler.respond(request, &peer).await) }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(time_limit)
        .max_buf_size(BUFFER_BYTES)
        // A disconnect cancels the request, so an abandoned long poll takes no message.
        .half_close(false)
        // A response is not copied, so it holds its share of the budget until it is sent.
        .writev(true)
        .serve_connection(TokioIo::new(client), service);
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        ended = &mut connection => ended,
        () = stopping => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        debug!(%error, "SQS connection failed");
    }
}

/// Parses arbitrary input as the body of every action, as a form, and as the headers of a signature.
#[cfg(feature = "fuzz")]
pub fn fuzz(bytes: &[u8]) {
    for action in action::ACTIONS {
        drop((action.parse)(bytes));
    }
    drop(form::parse(bytes, "/"));
    signature::fuzz(bytes);
}
