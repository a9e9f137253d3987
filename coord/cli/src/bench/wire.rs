//! gRPC requests directly on h2. A full client uses as much CPU as the server, which would distort the
//! measurement of the server.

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
use quorate_coord_api::support::executor::ConnectionExecutor;
use quorate_coord_client::{Call, Endpoint, Get, Put, Txn};
use tokio::{
    net::TcpStream,
    time::{Instant, Sleep, sleep},
};
use tonic::Status;
use tonic_health::pb::HealthCheckRequest;

/// The client library's flow control windows, which allow many responses in flight.
const STREAM_WINDOW: u32 = 1 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// A request with a known gRPC path, whose response is discarded.
pub(super) trait UnaryRequest: Call + Message {
    const PATH: &'static str;
}

impl UnaryRequest for Put {
    const PATH: &'static str = "/etcdserverpb.KV/Put";
}

impl UnaryRequest for Get {
    const PATH: &'static str = "/etcdserverpb.KV/Range";
}

impl UnaryRequest for Txn {
    const PATH: &'static str = "/etcdserverpb.KV/Txn";
}

impl UnaryRequest for HealthCheckRequest {
    const PATH: &'static str = "/grpc.health.v1.Health/Check";
}

/// The outcome of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Done,
    /// The node returned an error.
    Refused,
    /// The request timed out.
    TimedOut,
    /// The connection failed.
    Lost,
}

/// One client's handle to a connection.
#[derive(Debug)]
pub(super) struct Wire {
    requests: SendRequest<Bytes>,
    node: Uri,
    patience: Duration,
    /// One timer for all requests, because postponing a timer takes no lock.
    late: Pin<Box<Sleep>>,
}

/// Connects without TLS. `executor` drives the connection until its clients are dropped. `patience` is the
/// request timeout.
///
/// The returned future completes once the node has accepted or closed the connection.
pub(super) async fn connect(
    endpoint: &Endpoint,
    patience: Duration,
    executor: &ConnectionExecutor,
) -> io::Result<(Wire, BoxFuture<'static, ()>)> {
    let stream = TcpStream::connect((endpoint.host(), endpoint.port())).await?;
    stream.set_nodelay(true)?;
    let mut http = Builder::new();
    http.initial_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
    let (requests, mut connection) = http.handshake(stream).await.map_err(io::Error::other)?;
    let node = endpoint.clone().decided(false).to_string().parse().map_err(io::Error::other)?;
    let pings = connection.ping_pong();
    // The clients see a connection error through their requests.
    executor.execute(connection.map(drop));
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

    /// Sends the request and drains the response.
    pub(super) async fn ask<R: UnaryRequest>(&mut self, request: &R) -> Outcome {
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
            () = &mut self.late => Outcome::TimedOut,
        }
    }
}

/// Sends one request, and returns whether its gRPC status is OK.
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
    // A trailers-only response has the status in its headers.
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

/// Encodes a gRPC frame: the compression flag (off), the length and the message.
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

    /// Returns the outcome of a request to a server that accepts the connection, then stays silent or closes
    /// it.
    async fn outcome(goes: bool) -> Outcome {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        let (executor, run) = ConnectionExecutor::new();
        tokio::spawn(run);
        let (mut wire, _greeted) = connect(&endpoint, Duration::from_millis(200), &executor).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let _stays = (!goes).then_some(stream);
        wire.ask(&Put::new("key", "value")).await
    }

    #[tokio::test]
    async fn a_timeout_is_distinguished_from_a_lost_connection() {
        assert_eq!(outcome(true).await, Outcome::Lost);
        assert_eq!(outcome(false).await, Outcome::TimedOut);
    }

    #[tokio::test]
    async fn a_connection_awaits_its_node_and_each_request_gets_the_full_timeout() {
        const PATIENCE: Duration = Duration::from_secs(60);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string().parse().unwrap();
        let (executor, run) = ConnectionExecutor::new();
        tokio::spawn(run);
        let (mut wire, mut greeted) = connect(&endpoint, PATIENCE, &executor).await.unwrap();
        assert!((&mut greeted).now_or_never().is_none(), "only the system has taken it");
        let mut node = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        tokio::spawn(poll_fn(move |context| node.poll_closed(context)));
        greeted.await;
        tokio::time::pause();
        for _ in 0..2 {
            let asked = Instant::now();
            assert_eq!(wire.ask(&Put::new("key", "value")).await, Outcome::TimedOut);
            assert!(asked.elapsed() >= PATIENCE, "in virtual time");
        }
    }
}
