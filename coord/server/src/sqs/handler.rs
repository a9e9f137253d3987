//! Turns one HTTP request into a response.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use http::{
    HeaderName, HeaderValue, Method, Request, Response,
    header::{CONTENT_TYPE, HOST},
    request::Parts,
    uri::Authority,
};
use http_body::Body as _;
use http_body_util::{BodyExt as _, Full};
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
    names::Origin,
    session::{Json, Session, empty_json},
    signature::{anonymous, authenticate},
};
use crate::{
    Limits,
    context::Context,
    messaging::unix_ms,
    middleware::{intake::Intake, response_budget::ResponsePermit},
    net::connection::Peer,
    status::{Cause, timed_out, too_many},
};

/// JSON may spell one byte of a message with six, as in `\u003c`.
const JSON_EXPANSION: usize = 6;

/// The budget for the bodies of requests that are running. [`Intake`] covers those that are still arriving.
const RUNNING_BYTES: usize = 128 << 20;

/// How long a repeatable action is retried while the cluster is unavailable. Some clients, such as Celery's
/// receive loop, do not retry for themselves.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a response waits for its share of the response budget.
const BUDGET_WAIT: Duration = Duration::from_secs(2);

/// The longest DNS name with a port.
const MAX_HOST_BYTES: usize = 261;

const TARGET: HeaderName = HeaderName::from_static("x-amz-target");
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
    body: &'a [u8],
    peer: &'a Peer,
    origin: Origin<'a>,
    started: Instant,
}

/// A response body with its share of the response budget.
struct Budgeted {
    json: Json,
    _permit: Option<ResponsePermit>,
}

impl AsRef<[u8]> for Budgeted {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

impl Handler {
    pub(super) fn new(context: Context, tls: bool) -> Self {
        let request_bytes = context.limits.request_bytes.min(MAX_PAYLOAD_BYTES) * JSON_EXPANSION;
        Self {
            intake: Intake::new(&Limits { request_bytes, ..context.limits }),
            context,
            tls,
            running_bytes: Semaphore::new(RUNNING_BYTES),
            next_request_id: AtomicU64::new(unix_ms() << 20),
        }
    }

    pub(super) async fn respond(&self, request: Request<Incoming>, peer: &Peer) -> Response<Full<Bytes>> {
        let mut response = match self.handle(request, peer).await {
            Ok(body) => Response::new(Full::new(body)),
            Err(error) => error_response(&error),
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-amz-json-1.0"));
        headers.insert(REQUEST_ID, self.next_request_id.fetch_add(1, Relaxed).into());
        response
    }

    async fn handle(&self, request: Request<Incoming>, peer: &Peer) -> Result<Bytes> {
        let (head, body) = request.into_parts();
        // Read the body even if the headers are wrong, so that the connection stays usable.
        let body = self.receive(body).await?;
        let is_foreign = !peer.encrypted.0 && self.context.hosts.refuses(&head.uri, &head.headers);
        if is_foreign && !self.context.has_auth().await {
            return Err(Code::AccessDenied.with(crate::FOREIGN_HOST));
        }
        let action = find_action(&head)?;
        let running = self.running_bytes.try_acquire_many(body.len() as u32).map_err(|_full| too_many())?;
        let local;
        let host = if let Some(host) = host(&head) {
            host
        } else {
            local = peer.address.local_addr.map_or_else(|| "localhost".to_owned(), |it| it.to_string());
            &local
        };
        let tls = self.tls || head.headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
        let origin = Origin { tls, host };
        let call = Call { action, head: &head, body: &body, peer, origin, started: Instant::now() };
        let json = self.run_patiently(&call).await?;
        drop((body, running));
        let permit = self.context.response_budget.hold(json.len(), BUDGET_WAIT).await;
        Ok(Bytes::from_owner(Budgeted { json, _permit: permit.map_err(|_full| timed_out())? }))
    }

    async fn receive(&self, body: Incoming) -> Result<Bytes> {
        let refused = |status: Status| match status.code() {
            tonic::Code::ResourceExhausted if Cause::of(&status) == Some(Cause::Overloaded) => status.into(),
            tonic::Code::ResourceExhausted => Code::RequestEntityTooLarge.with(status.message()),
            tonic::Code::DeadlineExceeded => Code::RequestTimeout.with(status.message()),
            _ => Code::SerializationException.with("the request body is incomplete or badly framed"),
        };
        let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        self.intake.pending().check(announced).map_err(refused)?;
        let frame = self.intake.whole(Body::new(body)).frame().await.transpose().map_err(refused)?;
        Ok(frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default())
    }

    /// Runs the request, and hides a change of leader if the action is repeatable.
    async fn run_patiently(&self, call: &Call<'_>) -> Result<Json> {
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
                    return if call.action.name == RECEIVE { Ok(empty_json()) } else { Err(error) };
                }
            }
        }
    }

    /// While authentication seems to be disabled, skips the read that identifies the caller. If it has been
    /// enabled since, the state machine refuses the anonymous request, which then runs again.
    async fn run(&self, call: &Call<'_>) -> Result<Json> {
        let context = &self.context;
        let mut identify = context.auth_was_enabled();
        loop {
            let caller = if identify {
                Box::pin(authenticate(context, call.head, call.body, &call.peer.name)).await?
            } else {
                anonymous()
            };
            let session = Session { context, caller, origin: &call.origin, started: call.started };
            match (call.action.parse)(call.body)?.run(&session).await {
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

fn find_action(head: &Parts) -> Result<&'static Action> {
    let Some(target) = head.headers.get(TARGET).filter(|_| head.method == Method::POST) else {
        return Err(Code::UnsupportedOperation.with(
            "this port serves only the SQS JSON protocol, a POST with an X-Amz-Target header: \
             if your SDK uses the query protocol, upgrade it",
        ));
    };
    Action::find(&String::from_utf8_lossy(target.as_bytes()))
}

/// Returns the `Host` header if it can be part of a URL.
fn host(head: &Parts) -> Option<&str> {
    let host = head.headers.get(HOST)?.to_str().ok()?;
    (host.len() <= MAX_HOST_BYTES && !host.contains('@') && host.parse::<Authority>().is_ok()).then_some(host)
}

/// Only the body has the message, which may quote the request.
fn error_response(Error { code, message }: &Error) -> Response<Full<Bytes>> {
    let body = json!({"__type": format!("com.amazonaws.sqs#{code:?}"), "message": message});
    let mut response = Response::new(Full::from(body.to_string()));
    *response.status_mut() = code.status();
    let fault = if code.is_senders_fault() { "Sender" } else { "Receiver" };
    if let Ok(value) = HeaderValue::try_from(format!("{};{fault}", code.query_code())) {
        response.headers_mut().insert(QUERY_ERROR, value);
    }
    response
}
