//! Turns one HTTP request into a response.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use http::{
    HeaderName, HeaderValue, Method, Request, Response,
    header::{AUTHORIZATION, CONTENT_TYPE, HOST, ORIGIN},
    request::Parts,
    uri::Authority,
};
use http_body_util::Full;
use hyper::body::Incoming;
use serde_json::json;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};
use tonic::{Status, body::Body};

use super::{
    action::{Action, RECEIVE},
    batch::MAX_PAYLOAD_BYTES,
    error::{Code, Error, Result},
    form,
    names::Origin,
    session::{Format, Session},
    signature::{authenticate, unsigned},
    xml,
};
use crate::{
    Limits,
    auth::{Identity, Trust},
    context::Context,
    messaging::own_ms,
    middleware::intake::Intake,
    net::connection::Peer,
    status::{Cause, too_many},
};

/// JSON may spell one byte of a message with six, as in `\u003c`.
const JSON_EXPANSION: usize = 6;

/// The budget for the bodies of requests that are running. [`Intake`] covers those that are still arriving.
const RUNNING_BYTES: usize = 128 << 20;

/// How long a repeatable action is retried while the cluster is unavailable. Some clients, such as Celery's
/// receive loop, do not retry for themselves.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The limit on a message's trace header. A longer `X-Amzn-Trace-Id` is ignored.
const MAX_TRACE_BYTES: usize = 1024;

/// The longest DNS name with a port.
const MAX_HOST_BYTES: usize = 261;

const TARGET: HeaderName = HeaderName::from_static("x-amz-target");
const TRACE_ID: HeaderName = HeaderName::from_static("x-amzn-trace-id");
const QUERY_ERROR: HeaderName = HeaderName::from_static("x-amzn-query-error");
const REQUEST_ID: HeaderName = HeaderName::from_static("x-amzn-requestid");

/// What all connections of the listener share.
pub(super) struct Handler {
    pub(super) context: Context,
    tls: bool,
    intake: Intake,
    running_bytes: Semaphore,
    next_request_id: AtomicU64,
}

/// A request that has arrived completely.
struct Call<'a> {
    action: &'static Action,
    head: &'a Parts,
    /// The body as it was signed.
    body: &'a [u8],
    /// The parameters.
    json: &'a [u8],
    format: Format,
    identity: Identity,
    origin: Origin<'a>,
    started: Instant,
}

impl Handler {
    pub(super) fn new(context: Context, tls: bool) -> Self {
        let request_bytes = context.limits.request_bytes.min(MAX_PAYLOAD_BYTES) * JSON_EXPANSION;
        Self {
            intake: Intake::new(&Limits { request_bytes, ..context.limits }),
            context,
            tls,
            running_bytes: Semaphore::new(RUNNING_BYTES),
            next_request_id: AtomicU64::new(own_ms() << 20),
        }
    }

    pub(super) async fn respond(&self, request: Request<Incoming>, peer: &Peer) -> Response<Full<Bytes>> {
        let request_id = self.next_request_id.fetch_add(1, Relaxed);
        let is_json = request.headers().contains_key(TARGET);
        let mut response = match self.handle(request, peer, request_id).await {
            Ok(body) => Response::new(Full::new(body)),
            Err(error) if is_json => json_error(&error),
            Err(error) => with_status(xml::error(&error, request_id), &error),
        };
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static(if is_json { "application/x-amz-json-1.0" } else { "text/xml" }),
        );
        headers.insert(REQUEST_ID, request_id.into());
        response
    }

    async fn handle(&self, request: Request<Incoming>, peer: &Peer, request_id: u64) -> Result<Bytes> {
        let (head, body) = request.into_parts();
        // Read the body even if the headers are wrong, so that the connection stays usable.
        let body = self.receive(&head, body).await?;
        let mut identity = peer.identity.clone();
        if !peer.encrypted.0 && self.context.hosts.refuses(&head.uri, &head.headers) {
            identity.trust = Trust::ForeignHost;
        }
        // A form is kept beside its JSON.
        let bytes = body.len() * if head.headers.contains_key(TARGET) { 1 } else { 1 + form::EXPANSION };
        let _running = self.running_bytes.try_acquire_many(bytes as u32).map_err(|_full| too_many())?;
        let (action, json, format) = if let Some(target) = head.headers.get(TARGET) {
            (json_action(&head, target)?, body.clone(), Format::Json)
        } else {
            let (name, json) = form::parse(form_of(&head, &body)?, head.uri.path())?;
            let action = Action::find(&name)?;
            (action, json.into(), Format::Xml { action: action.name, request_id })
        };
        let local;
        let host = if let Some(host) = host(&head) {
            host
        } else {
            local = peer.address.local_addr.map_or_else(|| "localhost".to_owned(), |it| it.to_string());
            &local
        };
        let tls = self.tls || head.headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
        let origin = Origin { tls, host };
        let call = Call {
            action,
            head: &head,
            body: &body,
            json: &json,
            format,
            identity,
            origin,
            started: Instant::now(),
        };
        self.run_patiently(&call).await
    }

    async fn receive(&self, head: &Parts, body: Incoming) -> Result<Bytes> {
        let refused = |status: Status| match status.code() {
            tonic::Code::ResourceExhausted if Cause::of(&status) == Some(Cause::Overloaded) => status.into(),
            tonic::Code::ResourceExhausted => Code::RequestEntityTooLarge.with(status.message()),
            tonic::Code::DeadlineExceeded => Code::RequestTimeout.with(status.message()),
            _ => Code::SerializationException.with("the request body is incomplete or badly framed"),
        };
        self.intake.receive(&head.headers, Body::new(body)).await.map_err(refused)
    }

    /// Runs the request, and hides a change of leader if the action is repeatable.
    async fn run_patiently(&self, call: &Call<'_>) -> Result<Bytes> {
        let mut first_failure = None;
        loop {
            let error = match self.run(call).await {
                Err(error) if error.code == Code::ServiceUnavailable && call.action.is_repeatable() => error,
                result => return result,
            };
            if first_failure.get_or_insert_with(Instant::now).elapsed() >= PATIENCE {
                return Err(error);
            }
            tokio::select! {
                () = sleep(RETRY_INTERVAL) => {}
                // Shutdown ends a long poll early. That is no error: a receive may always return nothing.
                () = self.context.stopping() => {
                    return if call.action.name == RECEIVE { Ok(call.format.encode(&json!({}))?.into()) } else { Err(error) };
                }
            }
        }
    }

    /// While authentication seems to be disabled, skips the read that identifies the caller. If it has been
    /// enabled since, the state machine refuses the anonymous request, which then runs again.
    async fn run(&self, call: &Call<'_>) -> Result<Bytes> {
        let context = &self.context;
        let trace_header = call.head.headers.get(TRACE_ID).filter(|header| header.len() <= MAX_TRACE_BYTES);
        let trace_header = trace_header.and_then(|header| header.to_str().ok()).unwrap_or_default();
        let mut identify = !context.may_skip_author(&unsigned(&call.identity));
        loop {
            let caller = if identify {
                Box::pin(authenticate(context, call.head, call.body, &call.identity)).await?
            } else {
                unsigned(&Identity { name: None, ..call.identity })
            };
            let Call { format, started, .. } = *call;
            let session = Session { context, caller, origin: &call.origin, format, trace_header, started };
            match (call.action.parse)(call.json)?.run(&session).await {
                Err(Error {
                    code: Code::MissingAuthenticationToken | Code::InvalidClientTokenId, ..
                }) if !identify => {
                    identify = true;
                }
                result => return result,
            }
        }
    }
}

fn json_action(head: &Parts, target: &HeaderValue) -> Result<&'static Action> {
    if head.method != Method::POST {
        return Err(Code::UnsupportedOperation.with("a request with an X-Amz-Target header must be a POST"));
    }
    let target = String::from_utf8_lossy(target.as_bytes());
    let wrong = || Code::InvalidAction.with(format!("X-Amz-Target {target:?} is not an SQS action"));
    Action::find(target.strip_prefix("AmazonSQS.").ok_or_else(wrong)?)
}

/// Returns the form of a request in the query protocol.
///
/// Any web page can make its visitors' browsers submit a form or load a URL. The POST then has an `Origin`, and
/// neither has a signature.
fn form_of<'a>(head: &'a Parts, body: &'a [u8]) -> Result<&'a [u8]> {
    let is_signed = head.headers.get(AUTHORIZATION).is_some_and(|it| it.as_bytes().starts_with(b"AWS4-"));
    match head.method {
        Method::POST if !is_signed && head.headers.contains_key(ORIGIN) => {
            Err(Code::AccessDenied.with("a request from a web page must be signed"))
        }
        Method::POST if !body.is_empty() => Ok(body),
        Method::POST => Ok(head.uri.query().unwrap_or_default().as_bytes()),
        Method::GET if is_signed => Ok(head.uri.query().unwrap_or_default().as_bytes()),
        _ => Err(Code::UnsupportedOperation
            .with("this port serves the SQS API: send a POST, or a GET with a signature in its Authorization header")),
    }
}

/// Returns the `Host` header if it can be part of a URL.
fn host(head: &Parts) -> Option<&str> {
    let host = head.headers.get(HOST)?.to_str().ok()?;
    (host.len() <= MAX_HOST_BYTES && !host.contains('@') && host.parse::<Authority>().is_ok()).then_some(host)
}

/// Only the body has the message, which may quote the request.
fn json_error(error @ Error { code, message }: &Error) -> Response<Full<Bytes>> {
    let body = json!({"__type": format!("com.amazonaws.sqs#{code:?}"), "message": message});
    let mut response = with_status(body.to_string().into(), error);
    if let Ok(value) = HeaderValue::try_from(format!("{};{}", code.query_code(), code.fault())) {
        response.headers_mut().insert(QUERY_ERROR, value);
    }
    response
}

fn with_status(body: Vec<u8>, error: &Error) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(body));
    *response.status_mut() = error.code.status();
    response
}
