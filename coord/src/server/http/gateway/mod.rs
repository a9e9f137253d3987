//! etcd's HTTP/JSON gateway: each method of each service, for those who have no gRPC.
//!
//! A request in JSON is turned into one of gRPC and given to the very services that answer gRPC, in this process; what they answer
//! is turned back. How, is told by the definitions of the messages: no service is written twice.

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
use http_body_util::{BodyExt as _, Full, StreamBody};
use prost_reflect::DynamicMessage;
use tokio::{sync::mpsc, task::spawn_blocking, time::timeout};
use tokio_stream::{Stream, StreamExt as _, wrappers::ReceiverStream};
use tonic::{
    Status, Streaming,
    body::Body,
    client::{Grpc, GrpcService},
    metadata::MetadataMap,
};

use crate::server::middleware::{
    deadline, intake::Intake, observe::next_chunk, response_budget::ResponsePermit,
};
use codec::{Dynamic, RawMessage};
use requests::Requests;
use routes::{Method, ROUTES};

#[cfg(feature = "fuzz")]
pub(crate) use fuzz::fuzz;
pub(in crate::server) use routes::is_gateway_path;

#[cfg(test)]
mod tests;

/// Where gRPC has the token that authentication gave; and where the gateway has it.
const TOKEN: &str = "token";

/// A header that begins so is metadata for gRPC.
const METADATA: &str = "grpc-metadata-";

/// What else goes on to gRPC, as it is.
const FORWARDED_HEADERS: [&str; 3] = ["authorization", "traceparent", "tracestate"];

/// To write a longer answer takes so long that other requests would have to wait: that is done elsewhere.
pub(in crate::server) const OFFLOAD_BYTES: usize = 256 << 10;

/// The one method that goes on answering when there are no more requests.
const WATCH: &str = "/etcdserverpb.Watch/Watch";

type BoxError = Box<dyn Error + Send + Sync>;

/// A body of an answer of gRPC.
pub(in crate::server) trait GrpcBody:
    http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static
{
}
impl<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static> GrpcBody for B {}

/// Everything that the gateway knows.
#[derive(Clone, Debug)]
pub(in crate::server) struct Gateway {
    intake: Intake,
}

impl Gateway {
    pub(in crate::server) fn new(intake: &Intake) -> Self {
        Self { intake: intake.of_json() }
    }

    /// Has `services` answer a request to one of the gateway's paths.
    pub(in crate::server) async fn answer<S>(&self, request: Request<Body>, services: S) -> Response<Body>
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
            let status = Status::permission_denied("quorate: pages of other origins may not ask");
            return respond(StatusCode::FORBIDDEN, Full::new(json::of_error(&status)));
        }
        let limit = deadline::of(request.headers());
        let answer = call(method, request, &self.intake, services);
        let answer = match limit {
            None => answer.await,
            Some(limit) => timeout(limit, answer).await.unwrap_or_else(|_elapsed| Err(deadline::exceeded())),
        };
        answer.unwrap_or_else(|status| {
            respond(json::http_status(status.code()), Full::new(json::of_error(&status)))
        })
    }
}

/// Puts the question to gRPC.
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
        Box::pin(tokio_stream::once(json::first(&whole(body, intake).await?, &method.input)?))
    };
    let request = tonic::Request::from_parts(metadata(&parts.headers), parts.extensions, requests);
    let mut grpc = Grpc::new(services).max_decoding_message_size(usize::MAX);
    grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let (path, codec) = (method.path.clone(), Dynamic(method.output.clone()));
    if method.server_streaming {
        Ok(match grpc.streaming(request, path, codec).await {
            Ok(answers) => lines(answers.into_inner(), listening).await,
            Err(status) => respond(json::http_status(status.code()), Full::new(json::of_last_error(&status))),
        })
    } else {
        let answer = grpc.client_streaming(request, path, codec).await?;
        // What it takes among long answers it takes until it is sent as JSON.
        let held = answer.extensions().get::<ResponsePermit>().cloned();
        Ok(respond(StatusCode::OK, Text { rest: write(answer.into_inner()).await?, _held: held }))
    }
}

/// An answer, sent in pieces.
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

/// The messages of a body, as they come. The first one decides whether there is an answer at all; one that can't be read later
/// on ends them.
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
    // Most HTTP clients have said all before they listen: that must not end the watches that they asked for, but their leaving
    // must. Nothing is ever sent here.
    Ok(Box::pin(requests.chain(ReceiverStream::new(gone))))
}

/// A body that holds one message.
async fn whole(body: Body, intake: &Intake) -> Result<Bytes, Status> {
    let frame = intake.whole(body).frame().await.transpose()?;
    Ok(frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default())
}

/// Is it from a page in somebody's browser that is not from here? The browser would not show it the answer, but has the request
/// carried out all the same: any page could change keys of a server that its readers reach.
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

/// What of the headers is for gRPC.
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

async fn write(answer: RawMessage) -> Result<Bytes, Status> {
    let write = |answer: RawMessage| json::of_message(&answer.read()?);
    if answer.len() < OFFLOAD_BYTES {
        return write(answer);
    }
    let written = spawn_blocking(move || write(answer)).await;
    written.map_err(|error| Status::internal(format!("quorate: {error}")))?
}

/// An answer a line, each sent at once. `listening` is dropped with them.
async fn lines(
    mut answers: Streaming<RawMessage>,
    listening: mpsc::Sender<DynamicMessage>,
) -> Response<Body> {
    // What comes first tells the status.
    let first = answers.next().await;
    let status = match &first {
        Some(Err(status)) => json::http_status(status.code()),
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
