//! Sends messaging requests: retries, long polls and the conversion of failures to errors.

use std::time::{Duration, SystemTime};

use quorate_coord_api::pb::messaging::{
    ExecuteRequest, ExecuteResponse, Failure, Operation, failure::Code as Reason, operation::Target,
    outcome::Result as Done,
};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request, Response, Status, transport::Channel};

use crate::{Call, Client, Error, Result, nodes::PAUSE};

/// A longer wait takes several requests, so that an outage is reported in time.
const MAX_WAIT: Duration = Duration::from_secs(20);

/// Whether a request is sent again if an earlier attempt may have been applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Retry {
    Always,
    IfNotApplied,
}

impl Client {
    pub(super) async fn execute<R: Call>(
        &self,
        request: &R,
        retry: Retry,
        limit: Duration,
    ) -> Result<R::Answer> {
        self.nodes.ask(request, retry == Retry::Always, limit).await.map_err(|error| match error {
            Error::Refused { code: code @ Code::Unimplemented, .. } => {
                let message = "the server has no queues or streams: it may be etcd";
                Error::Refused { code, message: message.into() }
            }
            error => error,
        })
    }

    /// Runs one operation.
    pub(super) async fn operate(&self, target: Target, retry: Retry) -> Result<Done> {
        only_result(self.execute(&single(target), retry, self.nodes.timeout()).await?)
    }

    /// Runs a receive or a read until it finds something or `wait` has passed.
    pub(super) async fn poll(&self, target: Target, retry: Retry, wait: Duration) -> Result<Done> {
        let started = Instant::now();
        loop {
            // A request that does not wait finds a working node within the ordinary timeout.
            let done = self.operate(target.clone(), retry).await?;
            let left = wait.saturating_sub(started.elapsed()).min(MAX_WAIT);
            if !is_empty(&done) || left.is_zero() {
                return Ok(done);
            }
            let poll = LongPoll { request: single(target.clone()), until: Instant::now() + left };
            // Automatic retries would divide the time limit among the nodes.
            match self.execute(&poll, Retry::IfNotApplied, left.saturating_add(self.nodes.timeout())).await {
                Err(Error::OutcomeUnknown(_)) if retry == Retry::Always => sleep(PAUSE).await,
                response => {
                    let done = only_result(response?)?;
                    if !is_empty(&done) || started.elapsed() >= wait {
                        return Ok(done);
                    }
                }
            }
        }
    }
}

/// A request that waits until the same instant, however often it is sent.
#[derive(Clone, Debug)]
struct LongPoll {
    request: ExecuteRequest,
    until: Instant,
}

impl Call for LongPoll {
    type Answer = ExecuteResponse;

    fn only_reads(&self) -> bool {
        false
    }

    async fn send(channel: Channel, request: Request<Self>) -> Result<Response<Self::Answer>, Status> {
        let request = request.map(|Self { request, until }| {
            let left = until.saturating_duration_since(Instant::now()).as_micros().div_ceil(1000);
            ExecuteRequest { wait_ms: u64::try_from(left).unwrap_or(u64::MAX), ..request }
        });
        ExecuteRequest::send(channel, request).await
    }
}

pub(super) fn single(target: Target) -> ExecuteRequest {
    ExecuteRequest { operations: vec![Operation { target: Some(target) }], ..ExecuteRequest::default() }
}

pub(super) fn only_result(mut response: ExecuteResponse) -> Result<Done> {
    match response.outcomes.pop().and_then(|outcome| outcome.result) {
        Some(Done::Failure(failure)) => Err(refusal(failure)),
        done => done.ok_or_else(malformed),
    }
}

fn is_empty(done: &Done) -> bool {
    match done {
        Done::Queue(result) => result.messages.is_empty(),
        Done::Stream(result) => result.entries.is_empty(),
        _ => false,
    }
}

pub(super) fn refusal(failure: Failure) -> Error {
    let code = match failure.code() {
        Reason::StaleReceipt | Reason::NotInFlight => return Error::StaleReceipt(failure.message),
        Reason::NotFound | Reason::NoGroup => Code::NotFound,
        Reason::Exists => Code::AlreadyExists,
        Reason::NoSpace | Reason::Limit => Code::ResourceExhausted,
        Reason::PermissionDenied => Code::PermissionDenied,
        _ => Code::InvalidArgument,
    };
    Error::Refused { code, message: failure.message }
}

pub(super) fn malformed() -> Error {
    Error::OutcomeUnknown("the server's response does not match the request".into())
}

/// Rounds up to whole seconds, so that no timeout is shorter than requested.
pub(super) fn seconds(time: Duration) -> u32 {
    u32::try_from(time.as_nanos().div_ceil(1_000_000_000)).unwrap_or(u32::MAX)
}

pub(super) fn system_time(unix_ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms)).unwrap_or(SystemTime::UNIX_EPOCH)
}
