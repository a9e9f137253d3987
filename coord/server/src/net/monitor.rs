//! Listeners that serve only the health and metrics pages, like etcd's `--listen-metrics-urls`.
//!
//! They have their own connection limit, so probes pass while the client port is full. They also answer while
//! the node is starting, which can take as long as its peers stay away.

use std::{
    convert::Infallible,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use http::{Request, Response, StatusCode, request::Parts};
use hyper::{body::Incoming as Received, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tonic::body::Body;
use tracing::debug;

use super::{
    connection::{Connection, Incoming},
    listener::Listener,
};
use crate::{
    FOREIGN_HOST, Hosts,
    auth::Trust,
    http::pages::{Pages, render, text},
    metrics::{Names, Page},
};

/// The maximum number of concurrent connections.
const CONNECTIONS: usize = 64;

/// The time limit for the whole request and response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Holds the pages of the server while it runs. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Monitor(Arc<RwLock<Option<Pages>>>);

impl Monitor {
    pub(crate) fn set(&self, pages: Option<Pages>) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = pages;
    }

    /// Accepts connections until the future is dropped.
    pub(crate) async fn serve(self, listeners: Vec<Listener>, metrics: Option<Page>, hosts: Hosts) {
        let mut incoming = Incoming::new(listeners, CONNECTIONS).http1_only();
        while let Some(client) = incoming.next().await {
            tokio::spawn(self.clone().respond(client, metrics.clone(), hosts.clone()));
        }
    }

    /// Serves one request and closes the connection, since probes and scrapes are seconds apart.
    async fn respond(self, client: Connection, metrics: Option<Page>, hosts: Hosts) {
        let peer = client.peer();
        let service = service_fn(|request: Request<Received>| {
            let (mut request, _unread) = request.into_parts();
            peer.clone().describe(&mut request.extensions);
            let is_foreign = !peer.encrypted.0 && hosts.refuses(&request.uri, &request.headers);
            let answer = self.clone().answer(request, peer.identity.trust, metrics.clone());
            async move {
                Ok::<_, Infallible>(if is_foreign {
                    text(StatusCode::FORBIDDEN, FOREIGN_HOST)
                } else {
                    answer.await
                })
            }
        });
        let served = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(client), service);
        match timeout(REQUEST_TIMEOUT, served).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => debug!(%error, "monitoring connection failed"),
            Err(_elapsed) => debug!("monitoring request timed out"),
        }
    }

    async fn answer(self, request: Parts, trust: Trust, metrics: Option<Page>) -> Response<Body> {
        let pages = self.0.read().unwrap_or_else(PoisonError::into_inner).clone();
        match (pages, request.uri.path()) {
            // The operator has opened this listener for monitoring, and the client is local or has a certificate.
            (_, "/metrics") if trust == Trust::Trusted => render(metrics, Names::All).await,
            (Some(pages), _) => pages.answer(&request).await,
            // Restarting a node that waits for its peers would not help it.
            (None, "/livez") => text(StatusCode::OK, "ok\n"),
            (None, "/metrics") => render(metrics, Names::None).await,
            (None, _) => text(StatusCode::SERVICE_UNAVAILABLE, "the node is starting or stopping\n"),
        }
    }
}
