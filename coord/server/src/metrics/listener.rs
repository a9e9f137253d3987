//! A minimal HTTP server for the metrics page. It limits the number and duration of connections,
//! independently of the client port's limits.

use std::{sync::Arc, time::Duration};

use http::{HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::{JoinError, JoinSet, spawn_blocking},
    time::{sleep, timeout},
};
use tracing::{debug, warn};

use super::Page;
use crate::{FOREIGN_HOST, Hosts};

/// The maximum number of concurrent connections. Others wait to be accepted.
const CONNECTIONS: usize = 16;

/// The time limit for receiving the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// The time limit for the whole request and response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before accepting again after an error, such as running out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);

/// Serves connections until the future is dropped.
pub(super) async fn serve(listener: TcpListener, page: Page, hosts: Hosts) {
    let free = Arc::new(Semaphore::new(CONNECTIONS));
    let mut served = JoinSet::new();
    while let Ok(permit) = free.clone().acquire_owned().await {
        while served.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((client, _)) => {
                let (page, hosts) = (page.clone(), hosts.clone());
                served.spawn(async move {
                    respond(client, page, hosts).await;
                    drop(permit);
                });
            }
            Err(error) => {
                warn!(%error, "failed to accept a metrics connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Serves one request and closes the connection, since scrapes are seconds apart.
async fn respond(client: TcpStream, page: Page, hosts: Hosts) {
    let service = service_fn(async |request: Request<Incoming>| {
        let is_foreign = hosts.refuses(request.uri(), request.headers());
        let text = if is_foreign {
            FOREIGN_HOST.to_owned()
        } else if request.uri().path() == "/health" {
            "OK".to_owned()
        } else {
            let page = page.clone();
            // Rendering many series is slow, and this thread also serves clients.
            spawn_blocking(move || page.render()).await?
        };
        let mut response = Response::new(Full::<bytes::Bytes>::from(text));
        *response.status_mut() = if is_foreign { StatusCode::FORBIDDEN } else { StatusCode::OK };
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
        Ok::<_, JoinError>(response)
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let served = builder.serve_connection(TokioIo::new(client), service);
    match timeout(REQUEST_TIMEOUT, served).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => debug!(%error, "metrics connection failed"),
        Err(_elapsed) => debug!("metrics request timed out"),
    }
}
