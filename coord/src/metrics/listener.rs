//! A small server for the one page: for few at a time, and not for long, whoever they are. What they may take is not taken from clients.

use std::{sync::Arc, time::Duration};

use http::{HeaderValue, Request, Response, header::CONTENT_TYPE};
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

/// So many at a time. Others wait until there is room.
const CONNECTIONS: usize = 16;

/// So long one may take to say what it wants.
const HEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// So long one may take for its question and the answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait after nobody could be let in, for want of files perhaps.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);

/// Answers whoever comes, for as long as it is polled.
pub(super) async fn serve(listener: TcpListener, page: Page) {
    let free = Arc::new(Semaphore::new(CONNECTIONS));
    let mut served = JoinSet::new();
    while let Ok(permit) = free.clone().acquire_owned().await {
        while served.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((client, _)) => {
                let page = page.clone();
                served.spawn(async move {
                    respond(client, page).await;
                    drop(permit);
                });
            }
            Err(error) => {
                warn!(%error, "nobody can be let in who asks for metrics");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// One question a connection: they come seconds apart.
async fn respond(client: TcpStream, page: Page) {
    let service = service_fn(async |request: Request<Incoming>| {
        let text = if request.uri().path() == "/health" {
            "OK".to_owned()
        } else {
            let page = page.clone();
            // Many series take their time, and clients wait for this thread.
            spawn_blocking(move || page.render()).await?
        };
        let mut response = Response::new(Full::<bytes::Bytes>::from(text));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
        Ok::<_, JoinError>(response)
    });
    let mut builder = http1::Builder::new();
    builder.keep_alive(false).timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let served = builder.serve_connection(TokioIo::new(client), service);
    match timeout(REQUEST_TIMEOUT, served).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => debug!(%error, "somebody who asked for metrics has left"),
        Err(_elapsed) => debug!("somebody who asked for metrics took too long"),
    }
}
