//! Runs queue operations on behalf of one request.

use std::time::Duration;

use quorate_coord_api::pb::messaging::{
    Empty, ExecuteRequest, Failure, Operation, Outcome, QueueInfo, QueueOperation, QueueResult,
    operation::Target, outcome, queue_operation::Action,
};
use serde::Serialize;
use tokio::time::Instant;

use super::{
    error::{Code, Result},
    names::Origin,
};
use crate::{auth::caller::Caller, context::Context, status::mismatch};

/// The body of a successful response.
pub(super) type Json = Vec<u8>;

pub(super) fn json(response: &impl Serialize) -> Result<Json> {
    serde_json::to_vec(response).map_err(|error| Code::InternalFailure.with(error.to_string()))
}

pub(super) fn empty_json() -> Json {
    b"{}".to_vec()
}

pub(super) struct Session<'a> {
    pub(super) context: &'a Context,
    pub(super) caller: Caller,
    pub(super) origin: &'a Origin<'a>,
    /// When the request arrived.
    pub(super) started: Instant,
}

impl Session<'_> {
    /// Runs independent actions in one log entry. A receive waits until the request is `wait` old.
    pub(super) async fn run_all(
        &self,
        queue: &str,
        actions: Vec<Action>,
        wait: Duration,
    ) -> Result<Vec<std::result::Result<QueueResult, Failure>>> {
        let operation = |action| Operation {
            target: Some(Target::Queue(QueueOperation { queue: queue.to_owned(), action: Some(action) })),
        };
        let wait_ms = wait.saturating_sub(self.started.elapsed()).as_micros().div_ceil(1000) as u64;
        let operations = actions.into_iter().map(operation).collect();
        let request = ExecuteRequest { keys: None, operations, independent: true, wait_ms };
        let response = self.context.execute_as(&self.caller, request).await?;
        let result = |outcome: Outcome| match outcome.result {
            Some(outcome::Result::Queue(result)) => Ok(Ok(result)),
            Some(outcome::Result::Failure(failure)) => Ok(Err(failure)),
            _ => Err(mismatch().into()),
        };
        response.outcomes.into_iter().map(result).collect()
    }

    pub(super) async fn wait_for(&self, queue: &str, action: Action, wait: Duration) -> Result<QueueResult> {
        Ok(self.run_all(queue, vec![action], wait).await?.pop().ok_or_else(mismatch)??)
    }

    pub(super) async fn run(&self, queue: &str, action: Action) -> Result<QueueResult> {
        self.wait_for(queue, action, Duration::ZERO).await
    }

    pub(super) async fn describe(&self, queue: &str) -> Result<QueueInfo> {
        Ok(self.run(queue, Action::Describe(Empty {})).await?.queues.pop().ok_or_else(mismatch)?)
    }
}
