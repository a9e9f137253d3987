//! Runs queue operations on behalf of one request.

use std::time::Duration;

use bytes::Bytes;
use quorate_coord_api::pb::messaging::{
    Empty, ExecuteRequest, Failure, Operation, Outcome, QueueInfo, QueueOperation, QueueResult,
    operation::Target, outcome, queue_operation::Action,
};
use serde::Serialize;
use tokio::time::Instant;

use super::{
    error::{Code, Result},
    names::Origin,
    xml,
};
use crate::{
    auth::caller::Caller,
    context::Context,
    messaging::{Answer, Room},
    status::{mismatch, timed_out},
};

/// How a response is encoded.
#[derive(Clone, Copy)]
pub(super) enum Format {
    Json,
    Xml { action: &'static str, request_id: u64 },
}

impl Format {
    pub(super) fn encode(self, response: &impl Serialize) -> Result<Vec<u8>> {
        let encoded = match self {
            Self::Json => serde_json::to_vec(response),
            Self::Xml { action, request_id } => {
                serde_json::to_value(response).map(|result| xml::response(action, &result, request_id))
            }
        };
        encoded.map_err(|error| Code::InternalFailure.with(error.to_string()))
    }
}

pub(super) struct Session<'a> {
    pub(super) context: &'a Context,
    pub(super) caller: Caller,
    pub(super) origin: &'a Origin<'a>,
    pub(super) format: Format,
    /// The request's `X-Amzn-Trace-Id`, or an empty string.
    pub(super) trace_header: &'a str,
    /// When the request arrived.
    pub(super) started: Instant,
}

impl Session<'_> {
    /// Returns the body of a response.
    pub(super) async fn respond(&self, response: impl Serialize) -> Result<Bytes> {
        let body = self.format.encode(&response)?;
        Ok(self.context.response_budget.admit_body(body).await.map_err(|_full| timed_out())?)
    }

    /// Runs actions in one log entry, and returns a result for each. Unless they are `independent`, the first
    /// failure undoes them all and is the error.
    pub(super) async fn run_all(
        &self,
        queue: &str,
        actions: Vec<Action>,
        independent: bool,
    ) -> Result<Vec<std::result::Result<QueueResult, Failure>>> {
        let outcomes = self.execute(queue, actions, independent, Duration::ZERO).await?.response.outcomes;
        if let Some(failure) = outcomes.last().and_then(Outcome::failure).filter(|_| !independent) {
            return Err(failure.clone().into());
        }
        outcomes.into_iter().map(queue_result).collect()
    }

    /// Runs an action. A receive waits until the request is `wait` old.
    pub(super) async fn wait_for(
        &self,
        queue: &str,
        action: Action,
        wait: Duration,
    ) -> Result<(QueueResult, Room)> {
        let Answer { mut response, room } = self.execute(queue, vec![action], true, wait).await?;
        Ok((queue_result(response.outcomes.pop().ok_or_else(mismatch)?)??, room))
    }

    pub(super) async fn run(&self, queue: &str, action: Action) -> Result<QueueResult> {
        Ok(self.wait_for(queue, action, Duration::ZERO).await?.0)
    }

    async fn execute(
        &self,
        queue: &str,
        actions: Vec<Action>,
        independent: bool,
        wait: Duration,
    ) -> Result<Answer> {
        let operation = |action| Operation {
            target: Some(Target::Queue(QueueOperation { queue: queue.to_owned(), action: Some(action) })),
        };
        let wait_ms = wait.saturating_sub(self.started.elapsed()).as_micros().div_ceil(1000) as u64;
        let operations = actions.into_iter().map(operation).collect();
        let request = ExecuteRequest { operations, independent, wait_ms, ..ExecuteRequest::default() };
        Ok(self.context.execute_as(&self.caller, request).await?)
    }

    pub(super) async fn describe(&self, queue: &str) -> Result<QueueInfo> {
        Ok(self.run(queue, Action::Describe(Empty {})).await?.queues.pop().ok_or_else(mismatch)?)
    }
}

fn queue_result(outcome: Outcome) -> Result<std::result::Result<QueueResult, Failure>> {
    match outcome.result {
        Some(outcome::Result::Queue(result)) => Ok(Ok(result)),
        Some(outcome::Result::Failure(failure)) => Ok(Err(failure)),
        _ => Err(mismatch().into()),
    }
}
