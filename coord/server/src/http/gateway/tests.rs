//! Tests of the gateway against stub services that record what they receive.

use std::{
    convert::Infallible,
    future::poll_fn,
    pin::pin,
    sync::{Arc, Mutex},
    task::{Context, Poll},
};

use http_body_util::BodyExt as _;
use quorate_coord_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, WatchRequest, WatchResponse,
    lease_server::{Lease, LeaseServer},
    watch_request::RequestUnion,
    watch_server::{Watch, WatchServer},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
    time::Duration,
};
use tonic::{
    Code, async_trait,
    service::Routes,
    transport::{Server, server::TcpIncoming},
};
use tower_service::Service;

use super::*;
use crate::{Limits, auth::Identity};

type Answers<T> = ReceiverStream<Result<T, Status>>;

/// The metadata and client name of the last request.
type Seen = Arc<Mutex<(HeaderMap, Option<Identity>)>>;

/// Answers each request with its sequence number, until the requests end or one is refused.
#[derive(Clone, Default)]
struct Echo {
    seen: Seen,
    /// The number of active watches.
    watches: watch::Sender<usize>,
}

/// An active watch.
struct Watching(watch::Sender<usize>);

impl Drop for Watching {
    fn drop(&mut self) {
        self.0.send_modify(|watches| *watches -= 1);
    }
}

#[async_trait]
impl Watch for Echo {
    type WatchStream = Answers<WatchResponse>;

    async fn watch(
        &self,
        request: tonic::Request<Streaming<WatchRequest>>,
    ) -> Result<tonic::Response<Self::WatchStream>, Status> {
        self.watches.send_modify(|watches| *watches += 1);
        let watching = Watching(self.watches.clone());
        Ok(tonic::Response::new(echo(request.into_inner(), move |number, request: WatchRequest| {
            let _under_way = &watching;
            match request.request_union {
                Some(RequestUnion::CreateRequest(_)) => {
                    Ok(WatchResponse { watch_id: number, created: true, ..WatchResponse::default() })
                }
                _ => Err(Status::not_found("no <watch>")),
            }
        })))
    }
}

#[async_trait]
impl Lease for Echo {
    type LeaseKeepAliveStream = Answers<LeaseKeepAliveResponse>;

    async fn lease_grant(
        &self,
        request: tonic::Request<LeaseGrantRequest>,
    ) -> Result<tonic::Response<LeaseGrantResponse>, Status> {
        let name = request.extensions().get().cloned();
        *self.seen.lock().unwrap() = (request.metadata().clone().into_headers(), name);
        let LeaseGrantRequest { ttl, id } = request.into_inner();
        Ok(tonic::Response::new(LeaseGrantResponse { id, ttl, ..LeaseGrantResponse::default() }))
    }

    async fn lease_keep_alive(
        &self,
        request: tonic::Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<tonic::Response<Self::LeaseKeepAliveStream>, Status> {
        Ok(tonic::Response::new(echo(request.into_inner(), |number, request: LeaseKeepAliveRequest| {
            Ok(LeaseKeepAliveResponse { id: request.id, ttl: number, ..LeaseKeepAliveResponse::default() })
        })))
    }

    async fn lease_revoke(
        &self,
        _: tonic::Request<LeaseRevokeRequest>,
    ) -> Result<tonic::Response<LeaseRevokeResponse>, Status> {
        Err(Status::not_found("etcdserver: requested lease not found"))
    }

    async fn lease_time_to_live(
        &self,
        _: tonic::Request<LeaseTimeToLiveRequest>,
    ) -> Result<tonic::Response<LeaseTimeToLiveResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn lease_leases(
        &self,
        _: tonic::Request<LeaseLeasesRequest>,
    ) -> Result<tonic::Response<LeaseLeasesResponse>, Status> {
        Err(Status::unimplemented(""))
    }
}

fn echo<T: Send + 'static, U: Send + 'static>(
    mut requests: Streaming<T>,
    answer: impl Fn(i64, T) -> Result<U, Status> + Send + 'static,
) -> Answers<U> {
    let (answers, stream) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut number = 0;
        while let Ok(Some(request)) = requests.message().await {
            number += 1;
            if answers.send(answer(number, request)).await.is_err() {
                return;
            }
        }
    });
    ReceiverStream::new(stream)
}

impl Service<Request<Body>> for Echo {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let services =
            Routes::new(WatchServer::new(self.clone())).add_service(LeaseServer::new(self.clone()));
        let gateway = Gateway::new(&Intake::new(&Limits::default()));
        Box::pin(async move { Ok(gateway.answer(request, services).await) })
    }
}

async fn ask(echo: &Echo, request: http::request::Builder, body: Body) -> (StatusCode, Body) {
    let request = request.method("POST").body(body).unwrap();
    let answer = Service::call(&mut echo.clone(), request).await.unwrap();
    let (parts, body) = answer.into_parts();
    assert_eq!(parts.headers[header::CONTENT_TYPE], "application/json");
    (parts.status, body)
}

async fn post(path: &str, body: &'static str) -> (StatusCode, String) {
    let (status, body) =
        ask(&Echo::default(), Request::builder().uri(path), Body::new(Full::from(body))).await;
    (status, String::from_utf8(body.collect().await.unwrap().to_bytes().into()).unwrap())
}

/// Returns the next frame of a streamed response.
async fn next(body: &mut Body) -> String {
    let frame = body.frame().await.unwrap().unwrap();
    String::from_utf8(frame.into_data().unwrap().into()).unwrap()
}

#[tokio::test]
async fn each_streamed_request_gets_one_response_line() {
    let two = "{\"result\":{\"ID\":\"7\",\"TTL\":\"1\"}}\n{\"result\":{\"ID\":\"9\",\"TTL\":\"2\"}}\n";
    let path = "/v3/lease/keepalive";
    assert_eq!(post(path, "{\"ID\":7}{\"ID\":\"9\"}\n").await, (StatusCode::OK, two.into()));
    assert_eq!(post(path, "").await, (StatusCode::OK, String::new()));
    // As in etcd, a malformed message is an error only if it is the first.
    assert_eq!(post(path, "{\"ID\":7}{\"ID\":9}{\"ID\":").await, (StatusCode::OK, two.into()));
    let (status, refused) = post(path, "{\"ID\":").await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert!(refused.starts_with("{\"error\":\"invalid JSON request: EOF"), "{refused}");
}

#[tokio::test]
async fn a_response_does_not_wait_for_the_next_request() {
    let (requests, body) = mpsc::channel(1);
    let body = StreamBody::new(
        ReceiverStream::new(body).map(|part: &str| Ok::<_, Status>(Frame::data(part.into()))),
    );
    requests.send("{\"create_request\":{}}").await.unwrap();
    let (status, mut answers) =
        ask(&Echo::default(), Request::builder().uri("/v3/watch"), Body::new(body)).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(next(&mut answers).await, "{\"result\":{\"watch_id\":\"1\",\"created\":true}}\n");
    for part in ["{\"create_", "request\":{}}"] {
        requests.send(part).await.unwrap();
    }
    assert_eq!(next(&mut answers).await, "{\"result\":{\"watch_id\":\"2\",\"created\":true}}\n");
}

#[tokio::test]
async fn a_watch_continues_after_the_request_body_ends() {
    let body = Body::new(Full::from("{\"create_request\":{}}"));
    let (_, mut answers) = ask(&Echo::default(), Request::builder().uri("/v3/watch"), body).await;
    assert_eq!(next(&mut answers).await, "{\"result\":{\"watch_id\":\"1\",\"created\":true}}\n");
    // Give the service time to end the response, as it would if it saw the requests end.
    let mut end = pin!(answers.frame());
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
        let waits = poll_fn(|cx| Poll::Ready(end.as_mut().poll(cx).is_pending())).await;
        assert!(waits, "it has ended");
    }
}

#[tokio::test]
async fn a_watch_ends_when_its_client_has_left() {
    let echo = Echo::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Server::builder().accept_http1(true);
    let server = tokio::spawn(server.serve_with_incoming(echo.clone(), TcpIncoming::from(listener)));
    let mut client = TcpStream::connect(address).await.unwrap();
    let body = "{\"create_request\":{}}";
    let head = format!("POST /v3/watch HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", body.len());
    client.write_all((head + body).as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    while !answer.ends_with(b"\"created\":true}}\n\r\n") {
        assert!(client.read_buf(&mut answer).await.unwrap() > 0, "{answer:?}");
    }
    let mut watches = echo.watches.subscribe();
    assert_eq!(*watches.borrow_and_update(), 1);
    drop(client);
    timeout(Duration::from_secs(60), watches.wait_for(|watches| *watches == 0)).await.unwrap().unwrap();
    server.abort();
}

#[tokio::test]
async fn an_expired_deadline_returns_gateway_timeout() {
    for limit in ["20m", "1n"] {
        let never = Body::new(StreamBody::new(tokio_stream::pending::<Result<Frame<Bytes>, Status>>()));
        let request = Request::builder().uri("/v3/lease/grant").header("Grpc-Timeout", limit);
        let (status, body) = ask(&Echo::default(), request, never).await;
        let late = r#"{"error":"context deadline exceeded","code":4,"message":"context deadline exceeded"}"#;
        assert_eq!(status, StatusCode::GATEWAY_TIMEOUT);
        assert_eq!(body.collect().await.unwrap().to_bytes(), late);
    }
}

#[tokio::test]
async fn a_stream_error_sets_the_status_or_becomes_the_last_line() {
    let refused = "{\"error\":{\"grpc_code\":5,\"http_code\":404,\"message\":\"no \\u003cwatch\\u003e\",\
                   \"http_status\":\"Not Found\"}}\n";
    let first = post("/v3/watch", "{}").await;
    assert_eq!(first, (StatusCode::NOT_FOUND, refused.into()));
    let body = Body::new(Full::from("{\"create_request\":{}} {}"));
    let (status, mut answers) = ask(&Echo::default(), Request::builder().uri("/v3/watch"), body).await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!(next(&mut answers).await, "{\"result\":{\"watch_id\":\"1\",\"created\":true}}\n");
    assert_eq!(next(&mut answers).await, refused);
    assert!(answers.frame().await.is_none());
    // A unary call has a different error format.
    let refused = "{\"error\":\"etcdserver: requested lease not found\",\"code\":5,\
                   \"message\":\"etcdserver: requested lease not found\"}";
    assert_eq!(post("/v3/kv/lease/revoke", "{\"ID\":7}").await, (StatusCode::NOT_FOUND, refused.into()));
}

#[tokio::test]
async fn client_identity_and_metadata_reach_the_service() {
    let echo = Echo::default();
    let name = Identity { name: Some("ann".into()), ..Identity::default() };
    let request = Request::builder()
        .uri("/v3beta/lease/grant")
        .header("Authorization", "secret.1")
        .header("Grpc-Metadata-Hasleader", "true")
        .header("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01")
        .header("Cookie", "not for gRPC")
        .extension(name.clone());
    let (status, _) = ask(&echo, request, Body::new(Full::from("{\"ID\":7}"))).await;
    assert_eq!(status, StatusCode::OK);
    let (metadata, seen) = echo.seen.lock().unwrap().clone();
    assert_eq!(seen, Some(name));
    for (said, expected) in [("token", "secret.1"), ("authorization", "secret.1"), ("hasleader", "true")] {
        assert_eq!(metadata[said], expected, "{said}");
    }
    assert!(metadata.contains_key("traceparent") && !metadata.contains_key("cookie"));
    // Explicit gRPC metadata takes precedence.
    let request = Request::builder()
        .uri("/v3/lease/grant")
        .header("Authorization", "a")
        .header("Grpc-Metadata-Token", "b");
    ask(&echo, request, Body::empty()).await;
    assert_eq!(echo.seen.lock().unwrap().0["token"], "b");
}

#[tokio::test]
async fn rejects_cross_origin_browser_requests() {
    let (here, ok, no) = ("http://127.0.0.1:2379", StatusCode::OK, StatusCode::FORBIDDEN);
    for (headers, expected) in [
        (&[][..], ok),
        (&[("origin", here)], ok),
        (&[("origin", "https://example.com")], no),
        (&[("origin", "https://evil127.0.0.1:2379")], no),
        (&[("origin", "null")], no),
        (&[("origin", here), ("sec-fetch-site", "cross-site")], no),
        (&[("sec-fetch-site", "same-site")], no),
        (&[("sec-fetch-site", "same-origin")], ok),
    ] {
        for uri in ["/v3/lease/grant", "http://127.0.0.1:2379/v3/lease/grant"] {
            let echo = Echo::default();
            let mut request = Request::builder().uri(uri).header("host", "127.0.0.1:2379");
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            let request = request.header("grpc-metadata-seen", "yes");
            assert_eq!(ask(&echo, request, Body::empty()).await.0, expected, "{headers:?}");
            assert_eq!(echo.seen.lock().unwrap().0.contains_key("seen"), expected == ok, "{headers:?}");
        }
    }
}

#[tokio::test]
async fn rejects_a_body_over_the_message_limit() {
    for path in ["/v3/lease/grant", "/v3/watch"] {
        let endless = tokio_stream::iter(std::iter::repeat_with(|| {
            Ok::<_, Status>(Frame::data(" ".repeat(1 << 16).into()))
        }));
        let endless = Body::new(StreamBody::new(endless));
        let (status, body) = ask(&Echo::default(), Request::builder().uri(path), endless).await;
        let body = body.collect().await.unwrap().to_bytes();
        assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE, "{path}: {body:?}");
        assert!(body.starts_with(b"{\"error\":\"quorate: a request may have"), "{body:?}");
        assert_eq!(
            serde_json::from_slice::<serde_json::Value>(&body).unwrap()["code"],
            i32::from(Code::ResourceExhausted)
        );
    }
}
