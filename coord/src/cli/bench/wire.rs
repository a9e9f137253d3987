//! Requests by HTTP/2 itself. What a client does beside it takes as much of the processor as a server, and it is the server that is measured.

use std::{future::poll_fn, io, pin::Pin, time::Duration};

use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::{FutureExt as _, future::BoxFuture};
use h2::{
    Ping,
    client::{Builder, SendRequest},
};
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version, header, uri::PathAndQuery};
use hyper::rt::Executor as _;
use prost::Message;
use quorate_coord::client::{Call, Endpoint, Get, Put, Txn};
use tokio::{
    net::TcpStream,
    time::{Instant, Sleep, sleep},
};
use tonic::Status;
use tonic_health::pb::HealthCheckRequest;

use crate::executor::Together;

/// As a client has them: much may be answered at a time.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// A request with a path, and an answer that nobody reads.
pub(super) trait Asked: Call + Message {
    const PATH: &'static str;
}

impl Asked for Put {
    const PATH: &'static str = "/etcdserverpb.KV/Put";
}

impl Asked for Get {
    const PATH: &'static str = "/etcdserverpb.KV/Range";
}

impl Asked for Txn {
    const PATH: &'static str = "/etcdserverpb.KV/Txn";
}

impl Asked for HealthCheckRequest {
    const PATH: &'static str = "/grpc.health.v1.Health/Check";
}

/// What has become of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Done,
    /// The node has answered with an error.
    Refused,
    /// There was no answer in time.
    Late,
    /// The connection is of no use any more.
    Lost,
}

/// A connection, as one of its clients sees it.
#[derive(Debug)]
pub(super) struct Wire {
    requests: SendRequest<Bytes>,
    node: Uri,
    patience: Duration,
    /// One timer for all of its requests: to put it off takes no lock.
    late: Pin<Box<Sleep>>,
}

/// Connects, without TLS; `together` runs the connection until its clients are gone. An answer may take as long as `patience`.
///
/// The future that comes with it is ready once the node has taken the connection up, or has closed it.
pub(super) async fn connect(
    endpoint: &Endpoint,
    patience: Duration,
    together: &Together,
) -> io::Result<(Wire, BoxFuture<'static, ()>)> {
    let stream = TcpStream::connect((endpoint.host(), endpoint.port())).await?;
    stream.set_nodelay(true)?;
    let mut http = Builder::new();
    http.initial_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    let (requests, mut connection) = http.handshake(stream).await.map_err(io::Error::other)?;
    let node = endpoint.clone().decided(false).to_string().parse().map_err(io::Error::other)?;
    let pings = connection.ping_pong();
    // Why it ends, the clients are told.
    together.execute(connection.map(drop));
    let greeted = async {
        if let Some(mut pings) = pings {
            let _or_closed = pings.ping(Ping::opaque()).await;
        }
    };
    Ok((Wire::new(requests, node, patience), greeted.boxed()))
}

impl Clone for Wire {
    fn clone(&self) -> Self {
        Self::new(self.requests.clone(), self.node.clone(), self.patience)
    }
}

impl Wire {
    fn new(requests: SendRequest<Bytes>, node: Uri, patience: Duration) -> Self {
        Self { requests, node, patience, late: Box::pin(sleep(patience)) }
    }

    /// Asks, and hears the answer out.
    pub(super) async fn ask<R: Asked>(&mut self, request: &R) -> Outcome {
        if let Some(deadline) = Instant::now().checked_add(self.patience) {
            self.late.as_mut().reset(deadline);
        }
        tokio::select! {
            biased;
            done = exchange(&mut self.requests, &self.node, R::PATH, frame(request)) => match done {
                Ok(true) => Outcome::Done,
                Ok(false) => Outcome::Refused,
                Err(_) => Outcome::Lost,
            },
            () = &mut self.late => Outcome::Late,
        }
    }
}

/// Says whether the node did it.
async fn exchange(
    requests: &mut SendRequest<Bytes>,
    node: &Uri,
    path: &'static str,
    message: Bytes,
) -> Result<bool, h2::Error> {
    poll_fn(|context| requests.poll_ready(context)).await?;
    let (answer, mut body) = requests.send_request(head(node, path), false)?;
    body.send_data(message, true)?;
    let (head, mut body) = answer.await?.into_parts();
    while let Some(data) = body.data().await {
        body.flow_control().release_capacity(data?.len())?;
    }
    // Whoever has nothing to answer says so at once.
    let trailers = body.trailers().await?;
    let status = trailers.as_ref().unwrap_or(&head.headers).get(Status::GRPC_STATUS);
    Ok(status.is_some_and(|status| status == "0"))
}

fn head(node: &Uri, path: &'static str) -> Request<()> {
    let mut uri = node.clone().into_parts();
    uri.path_and_query = Some(PathAndQuery::from_static(path));
    let mut headers = HeaderMap::with_capacity(3);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    headers.insert(header::USER_AGENT, HeaderValue::from_static("quorate-bench"));
    let mut request = Request::new(());
    *request.method_mut() = Method::POST;
    *request.version_mut() = Version::HTTP_2;
    *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
    *request.headers_mut() = headers;
    request
}

/// A message as gRPC has it: not compressed, so long, and what it is.
fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(5 + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(&mut frame);
    frame.freeze()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// What becomes of a request to somebody who takes the connection, and then says nothing, or goes.
    async fn outcome(goes: bool) -> Outcome {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        let (together, run) = Together::new();
        tokio::spawn(run);
        let (mut wire, _greeted) = connect(&endpoint, Duration::from_millis(200), &together).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let _stays = (!goes).then_some(stream);
        wire.ask(&Put::new("key", "value")).await
    }

    #[tokio::test]
    async fn whoever_gets_no_answer_learns_whether_to_ask_there_again() {
        assert_eq!(outcome(true).await, Outcome::Lost);
        assert_eq!(outcome(false).await, Outcome::Late);
    }

    #[tokio::test]
    async fn a_connection_is_greeted_by_its_node_and_each_request_has_all_of_its_time() {
        const PATIENCE: Duration = Duration::from_secs(60);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        let (together, run) = Together::new();
        tokio::spawn(run);
        let (mut wire, mut greeted) = connect(&endpoint, PATIENCE, &together).await.unwrap();
        assert!((&mut greeted).now_or_never().is_none(), "only the system has taken it");
        let mut node = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        tokio::spawn(poll_fn(move |context| node.poll_closed(context)));
        greeted.await;
        tokio::time::pause();
        for _ in 0..2 {
            let asked = Instant::now();
            assert_eq!(wire.ask(&Put::new("key", "value")).await, Outcome::Late);
            assert!(asked.elapsed() >= PATIENCE, "in virtual time");
        }
    }
}
