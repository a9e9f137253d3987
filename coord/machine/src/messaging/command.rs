//! Transactions across keys, queues and streams: their log entries, execution and replies.

use quorate_coord_api::pb::{
    command::Author,
    etcdserverpb::{TxnRequest, TxnResponse},
    messaging::{
        ExecuteRequest, ExecuteResponse, MessagingCommand, Operation, Outcome, StreamOperation,
        failure::Code, operation::Target, stream_operation::Action,
    },
};

use super::{Moment, Scope};
use crate::{Command, KvError, Machine, Reply, Response, legacy::Rules, read::header, txn::Path};

/// Extracts the response to a messaging command. Fails if the whole request was refused.
impl TryFrom<Reply> for ExecuteResponse {
    type Error = KvError;

    fn try_from(reply: Reply) -> Result<Self, KvError> {
        match reply.result? {
            Response::Messaging(response) => Ok(response),
            _ => Err(KvError::BadCommand("the reply is not that of a messaging command".into())),
        }
    }
}

impl Machine {
    pub(crate) fn apply_messaging(
        &mut self,
        author: Option<&Author>,
        command: MessagingCommand,
        needs_reply: bool,
    ) -> Result<Response, KvError> {
        if command.expires_streams {
            self.admit(&Command::Txn(TxnRequest::default()))?;
            self.messaging.streams.expire(command.time_ms, &mut self.garbage);
            if self.rules().keeps_idempotency_keys() {
                self.messaging.streams.expire_keys(command.time_ms);
            }
            return Ok(Response::Ticked);
        }

        let anonymous = Author::default();
        let Some(mut response) = self.transact(author.unwrap_or(&anonymous), command, needs_reply)? else {
            return Ok(Response::TooLong);
        };
        response.header = Some(header(self.revision()));
        Ok(Response::Messaging(response))
    }

    /// Returns `None` if the request took effect, but its reads of keys are too large to return.
    fn transact(
        &mut self,
        author: &Author,
        command: MessagingCommand,
        needs_reply: bool,
    ) -> Result<Option<ExecuteResponse>, KvError> {
        let request = command.request.unwrap_or_default();
        let keys = request.keys.clone().unwrap_or_default();
        self.authorize(author, &keys)?;
        self.admit(&Command::Txn(keys.clone()))?;
        let path = Path::find(&self.store, &self.leases, &keys)?;
        let mut response = ExecuteResponse { succeeded: path.succeeded(), ..ExecuteResponse::default() };
        if path.succeeded() {
            // A single operation that fails has changed nothing.
            let may_abort = !request.independent || request.refuse_whole;
            let before = (may_abort && request.operations.len() > 1).then(|| self.messaging.clone());
            let at = Moment { rules: self.rules(), ..self.moment() };
            let mut scope = Scope::new(&self.auth, author, at, command.time_ms);
            scope.is_disk_full = self.is_disk_full();
            if command.allowance_bytes > 0 {
                scope.allowance_bytes = command.allowance_bytes;
            }
            for operation in &request.operations {
                scope.free_bytes = command.quota_bytes.saturating_sub(self.messaging.bytes());
                let outcome = Outcome::from(self.messaging.apply(operation, &scope));
                let aborts = aborts(&request, operation, &outcome);
                response.outcomes.push(outcome);
                if aborts {
                    if let Some(before) = before {
                        self.messaging = before;
                    }
                    return Ok(Some(aborted(response.outcomes)));
                }
            }
            self.garbage.append(scope.garbage.into_inner());
        }
        if request.keys.is_some() {
            let mut change = self.change(needs_reply);
            let results = change.txn(&keys, &path);
            let too_long = change.is_too_long();
            response.keys = Some(TxnResponse { header: Some(header(change.commit())), ..results });
            if too_long {
                return Ok(None);
            }
        }
        Ok(Some(response))
    }

    pub(super) fn authorize(&self, author: &Author, keys: &TxnRequest) -> Result<(), KvError> {
        self.auth.is_current_user(author)?;
        self.may_txn(author, keys)
    }

    /// Returns the moment of a read. Only stored entries have other rules.
    pub(crate) const fn moment(&self) -> Moment {
        Moment { clock: self.now(), rules: Rules::CURRENT, floor: self.timeline().floor }
    }
}

/// Returns whether the outcome of an operation undoes its request.
pub(super) fn aborts(request: &ExecuteRequest, operation: &Operation, outcome: &Outcome) -> bool {
    let Some(failure) = outcome.failure() else { return false };
    let is_append = matches!(
        operation.target,
        Some(Target::Stream(StreamOperation { action: Some(Action::Append(_)), .. }))
    );
    let is_refusal = match failure.code() {
        Code::NoSpace | Code::PermissionDenied => true,
        Code::Limit | Code::Invalid => is_append,
        _ => false,
    };
    let is_transaction = !request.independent;
    is_transaction || (request.refuse_whole && is_refusal)
}

/// Returns the response to a request whose last operation failed. The earlier results were undone.
pub(super) fn aborted(mut outcomes: Vec<Outcome>) -> ExecuteResponse {
    outcomes.iter_mut().rev().skip(1).for_each(|outcome| outcome.result = None);
    ExecuteResponse { outcomes, ..ExecuteResponse::default() }
}
