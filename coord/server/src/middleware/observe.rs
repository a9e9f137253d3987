//! Per-request middleware: metrics, tracing, deadlines and the limit on long-lived calls.

use std::{
    collections::HashMap,
    pin::{Pin, pin},
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body::{Body, Frame, SizeHint};
use metrics::{Counter, Histogram, Label, counter, histogram};
use prost::Message as _;
use quorate_runtime_tokio::trace::{self, TraceContext};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tonic::{Code, Status};
use tower_layer::Layer;
use tower_service::Service;
use tracing::{Instrument as _, Level, Span, field::Empty, span};

use super::{deadline, response_budget::ResponsePermit};
use crate::{metrics::names, status::too_many};

/// The W3C Trace Context header, which gRPC also uses.
static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// The header or trailer that carries the gRPC status code.
const STATUS: &str = "grpc-status";

/// The number of gRPC status codes.
const CODES: usize = 17;

/// Unary methods that may block indefinitely.
const BLOCKING_METHODS: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// The layer that applies [`Observe`] to all services.
#[derive(Clone, Debug)]
pub(crate) struct ObserveLayer {
    methods: Arc<Methods>,
}

impl ObserveLayer {
    /// Registers the methods in these encoded `FileDescriptorSet`s. Any other path is counted as `other`.
    /// `streams` limits the long-lived calls of each method.
    pub(crate) fn new(definitions: &[&[u8]], streams: usize) -> Result<Self, prost::DecodeError> {
        let mut known = HashMap::new();
        for definition in definitions {
            for file in Definitions::decode(*definition)?.file {
                for service in &file.service {
                    let service_name = format!("{}.{}", file.package, service.name);
                    for method in &service.method {
                        let kind = match (method.client_streaming, method.server_streaming) {
                            (false, false) => "unary",
                            (false, true) => "server_stream",
                            (true, false) => "client_stream",
                            (true, true) => "bidi_stream",
                        };
                        let path = format!("/{service_name}/{}", method.name);
                        let long_lived = kind != "unary" || BLOCKING_METHODS.contains(&path.as_str());
                        let free = long_lived.then(|| Arc::new(Semaphore::new(streams)));
                        known.insert(path, Arc::new(Method::new(kind, &service_name, &method.name, free)));
                    }
                }
            }
        }
        let other = Arc::new(Method::new("unary", "other", "other", None));
        Ok(Self { methods: Arc::new(Methods { known, other }) })
    }

    /// Starts a short-lived call outside the layer, for the fast path. Also returns its request context.
    pub(crate) fn begin(&self, path: &str, headers: &HeaderMap) -> (Call, Option<Box<RequestContext>>) {
        (Call::begin(self.methods.of(path).clone()), RequestContext::new(path, headers))
    }
}

/// The part of a `FileDescriptorSet` that is needed here. Decoding all of it would take more memory than the
/// rest of a newly started node.
#[derive(prost::Message)]
struct Definitions {
    #[prost(message, repeated, tag = "1")]
    file: Vec<File>,
}

#[derive(prost::Message)]
struct File {
    #[prost(string, tag = "2")]
    package: String,
    #[prost(message, repeated, tag = "6")]
    service: Vec<DefinedService>,
}

#[derive(prost::Message)]
struct DefinedService {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    method: Vec<DefinedMethod>,
}

#[derive(prost::Message)]
struct DefinedMethod {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bool, tag = "5")]
    client_streaming: bool,
    #[prost(bool, tag = "6")]
    server_streaming: bool,
}

#[derive(Debug)]
struct Methods {
    known: HashMap<String, Arc<Method>>,
    /// Shared by all unknown paths, so that a client cannot create unbounded series.
    other: Arc<Method>,
}

impl Methods {
    fn of(&self, path: &str) -> &Arc<Method> {
        self.known.get(path).unwrap_or(&self.other)
    }
}

/// The metrics and concurrency limit of one method.
#[derive(Debug)]
struct Method {
    labels: Vec<Label>,
    started: Counter,
    seconds: Histogram,
    /// Indexed by status code, and registered on first use because most codes never occur.
    handled: [OnceLock<Counter>; CODES],
    /// Permits, if calls are long-lived. Each method has its own, so that watches cannot block lease
    /// renewals.
    free: Option<Arc<Semaphore>>,
}

impl Method {
    fn new(kind: &'static str, service: &str, method: &str, free: Option<Arc<Semaphore>>) -> Self {
        let labels = vec![
            Label::new("grpc_type", kind),
            Label::new("grpc_service", service.to_owned()),
            Label::new("grpc_method", method.to_owned()),
        ];
        let method = Self {
            started: counter!(names::GRPC_STARTED.name, labels.clone()),
            seconds: histogram!(names::GRPC_SECONDS.name, labels.clone()),
            handled: [const { OnceLock::new() }; CODES],
            free,
            labels,
        };
        // Dashboards count open streams as started minus handled, which needs both series from the start.
        method.handled_with(Code::Ok);
        method
    }

    fn handled(&self, code: Code) {
        if let Some(counter) = self.handled_with(code) {
            counter.increment(1);
        }
    }

    fn handled_with(&self, code: Code) -> Option<&Counter> {
        Some(self.handled.get(code as usize)?.get_or_init(|| {
            let mut labels = self.labels.clone();
            labels.push(Label::new("grpc_code", name(code)));
            counter!(names::GRPC_HANDLED.name, labels)
        }))
    }
}

/// The code's name in the metrics of Go's gRPC server, which existing dashboards expect.
fn name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        other => format!("{other:?}"),
    }
}

/// An in-flight call. If it is dropped without a code, it counts as cancelled.
pub(crate) struct Call {
    method: Arc<Method>,
    begun: Instant,
    code: Option<Code>,
    /// Held by a long-lived call.
    permit: Option<OwnedSemaphorePermit>,
}

impl Call {
    fn begin(method: Arc<Method>) -> Self {
        method.started.increment(1);
        Self { method, begun: Instant::now(), code: None, permit: None }
    }

    /// Acquires a permit if the method needs one. Returns `false` if none is left.
    fn enter(&mut self) -> bool {
        let Some(free) = &self.method.free else { return true };
        self.permit = free.clone().try_acquire_owned().ok();
        self.permit.is_some()
    }

    /// Records the status code, if the headers contain one.
    fn read(&mut self, headers: &HeaderMap) {
        if let Some(status) = headers.get(STATUS) {
            self.code = Some(Code::from_bytes(status.as_bytes()));
        }
    }

    pub(crate) const fn ends(&mut self, code: Code) {
        self.code = Some(code);
    }

    /// Attaches the call to the response body, so that it lasts until the body is sent.
    fn answer<R>(mut self, response: Response<R>) -> Response<ObservedBody<R>> {
        self.read(response.headers());
        // Cloned rather than removed, because the gateway builds its own response from this one.
        let held = response.extensions().get::<ResponsePermit>().cloned();
        response.map(|body| ObservedBody { body, call: self, rest: Bytes::new(), _held: held })
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.method.seconds.record(self.begun.elapsed());
        self.method.handled(self.code.unwrap_or(Code::Cancelled));
    }
}

impl<S> Layer<S> for ObserveLayer {
    type Service = Observe<S>;

    fn layer(&self, inner: S) -> Observe<S> {
        Observe { inner, methods: self.methods.clone() }
    }
}

/// A service wrapped by [`ObserveLayer`].
#[derive(Clone, Debug)]
pub(crate) struct Observe<S> {
    inner: S,
    methods: Arc<Methods>,
}

impl<S, B, R> Service<Request<B>> for Observe<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Send + 'static,
    R: Default,
{
    type Response = Response<ObservedBody<R>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let path = request.uri().path();
        let mut call = Call::begin(self.methods.of(path).clone());
        if !call.enter() {
            return Box::pin(async move { Ok(call.answer(too_many().into_http())) });
        }
        let request_context = RequestContext::new(path, request.headers());
        let answer = self.inner.call(request);
        Box::pin(async move {
            let response = match RequestContext::run(request_context, pin!(answer)).await {
                Ok(response) => response?,
                Err(late) => late.into_http(),
            };
            Ok(call.answer(response))
        })
    }
}

/// The trace parent, span and timeout of a request.
pub(crate) struct RequestContext {
    /// The client's trace.
    parent: Option<TraceContext>,
    span: Span,
    /// The client's timeout.
    limit: Option<Duration>,
}

impl RequestContext {
    /// Returns `None` if there is no trace, timeout or enabled span, which is the common case.
    fn new(path: &str, headers: &HeaderMap) -> Option<Box<Self>> {
        let span = span!(target: trace::TARGET, Level::DEBUG, "request", method = path, trace_id = Empty);
        let parent = traceparent(headers);
        if let Some(parent) = parent {
            trace::adopt(&span, parent);
            span.record("trace_id", tracing::field::display(parent.trace_id()));
        }
        let limit = deadline::of(headers);
        let matters = parent.is_some() || limit.is_some() || !span.is_disabled();
        matters.then(|| Box::new(Self { parent, span, limit }))
    }

    /// Runs `answer` in the context, if there is one. Fails if the timeout expires.
    pub(crate) async fn run<A: Future>(
        request_context: Option<Box<Self>>,
        answer: Pin<&mut A>,
    ) -> Result<A::Output, Status> {
        match request_context {
            None => Ok(answer.await),
            Some(request_context) => Box::pin(request_context.scope(answer)).await,
        }
    }

    async fn scope<A: Future>(self, answer: Pin<&mut A>) -> Result<A::Output, Status> {
        let Self { parent, span, limit } = self;
        let answer = answer.instrument(span);
        let answer = async {
            match parent {
                Some(parent) => parent.scope(answer).await,
                None => answer.await,
            }
        };
        match limit {
            None => Ok(answer.await),
            Some(limit) => timeout(limit, answer).await.map_err(|_elapsed| deadline::exceeded()),
        }
    }
}

/// Parses the `traceparent` header. A malformed one is ignored, because it must not fail the request.
fn traceparent(headers: &HeaderMap) -> Option<TraceContext> {
    headers.get(&TRACEPARENT)?.to_str().ok()?.parse().ok()
}

/// A response body that ends its call when it is dropped.
pub(crate) struct ObservedBody<R> {
    body: R,
    call: Call,
    /// The response budget, held until the body is sent.
    _held: Option<ResponsePermit>,
    /// The unsent remainder of a large message.
    rest: Bytes,
}

/// Large messages are passed on in chunks of this size. HTTP/2 takes a chunk only when it has capacity, so a
/// response ends, or the next message of a stream is polled, when it is almost sent rather than when it is
/// built.
const CHUNK_BYTES: usize = 64 << 10;

/// Splits the next chunk off `rest`.
pub(crate) fn next_chunk(rest: &mut Bytes) -> Bytes {
    rest.split_to(rest.len().min(CHUNK_BYTES))
}

impl<R: Body<Data = Bytes> + Unpin> Body for ObservedBody<R> {
    type Data = Bytes;
    type Error = R::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<R::Data>, R::Error>>> {
        if self.rest.is_empty() {
            let frame = Pin::new(&mut self.body).poll_frame(context);
            let Poll::Ready(Some(Ok(frame))) = frame else { return frame };
            if let Some(trailers) = frame.trailers_ref() {
                self.call.read(trailers);
            }
            match frame.into_data() {
                Ok(data) if data.len() > CHUNK_BYTES => self.rest = data,
                Ok(data) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                Err(frame) => return Poll::Ready(Some(Ok(frame))),
            }
        }
        Poll::Ready(Some(Ok(Frame::data(next_chunk(&mut self.rest)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        convert::Infallible,
        future::{Pending, pending},
    };

    use tonic::{Status, body};

    use super::*;

    /// A service that never responds.
    #[derive(Clone)]
    struct Never;

    impl Service<Request<()>> for Never {
        type Response = Response<body::Body>;
        type Error = Infallible;
        type Future = Pending<Result<Response<body::Body>, Infallible>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: Request<()>) -> Self::Future {
            pending()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_fails_at_its_clients_deadline() {
        let mut services = ObserveLayer::new(&[], 1).unwrap().layer(Never);
        let request = Request::post("/v3lockpb.Lock/Lock").header("grpc-timeout", "5m").body(()).unwrap();
        let answer = services.call(request).await.unwrap();
        assert_eq!(Status::from_header_map(answer.headers()).unwrap().code(), Code::DeadlineExceeded);
        assert_eq!(answer.body().call.code, Some(Code::DeadlineExceeded), "so it is counted");
    }
}
