//! etcd's HTTP/JSON gateway, which exposes every method to clients without gRPC.
//!
//! A JSON request is converted to gRPC and passed to the same in-process services, and the response is
//! converted back. The protobuf descriptors drive the conversion, so no service is implemented twice.

mod codec;
#[cfg(feature = "fuzz")]
mod fuzz;
mod json;
mod requests;
mod routes;

use std::{
    convert::Infallible,
    error::Error,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body::{Frame, SizeHint};
use http_body_util::{Full, StreamBody};
use prost_reflect::DynamicMessage;
use tokio::{sync::mpsc, task::spawn_blocking, time::timeout};
use tokio_stream::{Stream, StreamExt as _, wrappers::ReceiverStream};
use tonic::{
    Status, Streaming,
    body::Body,
    client::{Grpc, GrpcService},
    metadata::MetadataMap,
};

use crate::middleware::{deadline, intake::Intake, observe::next_chunk, response_budget::ResponsePermit};
use codec::{Dynamic, RawMessage};
#[cfg(feature = "fuzz")]
pub use fuzz::fuzz;
use requests::Requests;
pub(crate) use routes::is_gateway_path;
use routes::{Method, ROUTES};

#[cfg(test)]
mod tests;

/// The gRPC metadata key of the auth token. The gateway fills it from the `Authorization` header.
const TOKEN: &str = "token";

/// Headers with this prefix become gRPC metadata.
const METADATA: &str = "grpc-metadata-";

/// Headers that are forwarded to gRPC unchanged.
const FORWARDED_HEADERS: [&str; 3] = ["authorization", "traceparent", "tracestate"];

/// Responses of this size or more are encoded on a blocking thread, so that other requests do not wait.
pub(crate) const OFFLOAD_BYTES: usize = 256 << 10;

/// The only method that keeps responding after its request stream ends.
const WATCH: &str = "/etcdserverpb.Watch/Watch";

type BoxError = Box<dyn Error + Send + Sync>;

/// The body of a gRPC response.
pub(crate) trait GrpcBody:
    http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static
{
}
impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> GrpcBody for B {}

/// The JSON gateway.
#[derive(Clone, Debug)]
pub(crate) struct Gateway {
    intake: Intake,
}

impl Gateway {
    pub(crate) fn new(intake: &Intake) -> Self {
        Self { intake: intake.of_json() }
    }

    /// Serves a request to a gateway path by calling `services`.
    pub(crate) async fn answer<S>(&self, request: Request<Body>, services: S) -> Response<Body>
    where
        S: GrpcService<Body, Future: Send, ResponseBody: GrpcBody> + Send,
    {
        let Some(method) = ROUTES.find(request.uri().path()) else {
            return super::pages::text(StatusCode::NOT_FOUND, "Not Found\n");
        };
        if request.method() != http::Method::POST {
            return super::pages::text(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
        }
        if is_cross_origin(&request) {
            let status = Status::permission_denied("quorate: cross-origin requests are not allowed");
            return respond(StatusCode::FORBIDDEN, Full::new(json::of_error(&status)));
        }
        let limit = deadline::of(request.headers());
        let answer = call(method, request, &self.intake, services);
        let answer = match limit {
            None => answer.await,
            Some(limit) => timeout(limit, answer).await.unwrap_or_else(|_elapsed| Err(deadline::exceeded())),
        };
        answer.unwrap_or_else(|status| error_response(&status))
    }
}

/// Builds the response of a failed unary call.
pub(super) fn error_response(status: &Status) -> Response<Body> {
    respond(json::http_status(status), Full::new(json::of_error(status)))
}

/// Makes the gRPC call.
async fn call<S>(
    method: &Method,
    request: Request<Body>,
    intake: &Intake,
    services: S,
) -> Result<Response<Body>, Status>
where
    S: GrpcService<Body, Future: Send, ResponseBody: GrpcBody> + Send,
{
    let (parts, body) = request.into_parts();
    let (listening, gone) = mpsc::channel(1);
    let requests = if method.client_streaming {
        request_stream(body, method, intake, gone).await?
    } else {
        Box::pin(tokio_stream::once(json::first(
            &intake.receive(&parts.headers, body).await?,
            &method.input,
        )?))
    };
    let request = tonic::Request::from_parts(metadata(&parts.headers), parts.extensions, requests);
    let mut grpc = Grpc::new(services).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let (path, codec) = (method.path.clone(), Dynamic(method.output.clone()));
    if method.server_streaming {
        Ok(match grpc.streaming(request, path, codec).await {
            Ok(answers) => lines(answers.into_inner(), listening).await,
            Err(status) => respond(json::http_status(&status), Full::new(json::of_last_error(&status))),
        })
    } else {
        let answer = grpc.client_streaming(request, path, codec).await?;
        // Keep the response budget reserved until the JSON has been sent.
        let (_metadata, answer, mut extensions) = answer.into_parts();
        let held = extensions.remove::<ResponsePermit>();
        let rest = write(answer, held.as_ref()).await?;
        let mut response = respond(StatusCode::OK, Text { rest: rest.clone(), _held: held.clone() });
        if let Some(held) = held {
            held.resize(rest.len());
            response.extensions_mut().insert(held);
        }
        Ok(response)
    }
}

/// A response body that is sent in chunks.
struct Text {
    rest: Bytes,
    _held: Option<ResponsePermit>,
}

impl http_body::Body for Text {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready((!self.rest.is_empty()).then(|| Ok(Frame::data(next_chunk(&mut self.rest)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64)
    }
}

type Messages = Pin<Box<dyn Stream<Item = DynamicMessage> + Send>>;

/// Streams the messages in a body. A malformed first message fails the call; a later one only ends the
/// stream.
async fn request_stream(
    body: Body,
    method: &Method,
    intake: &Intake,
    gone: mpsc::Receiver<DynamicMessage>,
) -> Result<Messages, Status> {
    let mut requests = Requests::new(body, method.input.clone(), intake.pending());
    let first = requests.next().await.transpose()?;
    let requests = tokio_stream::iter(first).chain(requests.map_while(Result::ok));
    if method.path != WATCH {
        return Ok(Box::pin(requests));
    }
    // Most HTTP clients finish the request before they read the response. That must not end their watches,
    // but a disconnect must. Nothing is ever sent on `gone`.
    Ok(Box::pin(requests.chain(ReceiverStream::new(gone))))
}

/// Returns whether a browser sent the request for a page of another origin. The browser would hide the
/// response but still send the request, so any page could change keys on a server that its visitors can
/// reach.
fn is_cross_origin(request: &Request<Body>) -> bool {
    let said = |name: &str| request.headers().get(name).map(HeaderValue::as_bytes);
    match said("sec-fetch-site") {
        Some(b"same-origin" | b"none") => false,
        Some(_) => true,
        None => said("origin").is_some_and(|origin| {
            let here =
                request.uri().authority().map(|host| host.as_str().as_bytes()).or_else(|| said("host"));
            !here.is_some_and(|here| origin.strip_suffix(here).is_some_and(|scheme| scheme.ends_with(b"://")))
        }),
    }
}

/// Converts HTTP headers to gRPC metadata.
fn metadata(headers: &HeaderMap) -> MetadataMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA) {
            Some(name) => HeaderName::from_bytes(name.as_bytes()).ok(),
            None => FORWARDED_HEADERS.contains(&name.as_str()).then(|| name.clone()),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    if let Some(token) = headers.get(header::AUTHORIZATION)
        && !metadata.contains_key(TOKEN)
    {
        metadata.insert(TOKEN, token.clone());
    }
    MetadataMap::from_headers(metadata)
}

async fn write(answer: RawMessage, permit: Option<&ResponsePermit>) -> Result<Bytes, Status> {
    let write = |answer: RawMessage| json::of_message(&answer.read()?);
    if answer.len() < OFFLOAD_BYTES {
        return write(answer);
    }
    // The conversion takes many times the memory of the response.
    if let Some(permit) = permit {
        return permit.in_turn(move || write(answer)).await?;
    }
    let written = spawn_blocking(move || write(answer)).await;
    written.map_err(|error| Status::internal(format!("quorate: {error}")))?
}

/// Streams one response per line, without buffering. `listening` is dropped with the body.
async fn lines(
    mut answers: Streaming<RawMessage>,
    listening: mpsc::Sender<DynamicMessage>,
) -> Response<Body> {
    // The first item determines the HTTP status.
    let first = answers.next().await;
    let status = match &first {
        Some(Err(status)) => json::http_status(status),
        Some(Ok(_)) | None => StatusCode::OK,
    };
    let lines = tokio_stream::iter(first).chain(answers).map(move |answer| {
        let _held = &listening;
        let line = answer.and_then(RawMessage::read).and_then(|answer| json::of_result(&answer));
        Ok::<_, Status>(Frame::data(line.unwrap_or_else(|status| json::of_last_error(&status))))
    });
    respond(status, StreamBody::new(lines))
}

fn respond(status: StatusCode, body: impl GrpcBody) -> Response<Body> {
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}
