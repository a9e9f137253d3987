//! Transactions across keys, queues and streams: their log entries, execution and replies.

use bytes::Bytes;
use prost::Message as _;
use quorate_coord_api::{
    REVISED_MESSAGING_FORMAT,
    pb::{
        command::Author,
        etcdserverpb::{PutResponse, TxnRequest, TxnResponse},
        messaging::{
            ExecuteRequest, ExecuteResponse, MessagingCommand, Operation, Outcome, StreamOperation,
            failure::Code, operation::Target, stream_operation::Action,
        },
        mvccpb::KeyValue,
    },
};

use super::{Moment, Scope};
use crate::{Command, KvError, LOSSLESS_MESSAGING, Machine, Reply, Response, read::header, txn::Path};

/// Returns the reply that carries `response`.
///
/// [`Response`] is exhaustive, so it cannot gain a variant, and released nodes expect this form when they forward a
/// command. Only this function and the conversion below know it.
fn wrap(response: &ExecuteResponse) -> Response {
    let prev_kv = Some(KeyValue { value: response.encode_to_vec().into(), ..KeyValue::default() });
    Response::Put(PutResponse { header: None, prev_kv })
}

/// Extracts the response to a messaging command. Fails if the whole request was refused.
impl TryFrom<Reply> for ExecuteResponse {
    type Error = KvError;

    fn try_from(reply: Reply) -> Result<Self, KvError> {
        let response = match reply.result? {
            Response::Put(PutResponse { header: None, prev_kv: Some(wrapped) }) => {
                Self::decode(wrapped.value).ok()
            }
            _ => None,
        };
        response.ok_or_else(|| KvError::BadCommand("the reply is not that of a messaging command".into()))
    }
}

impl Machine {
    pub(crate) fn apply_messaging(&mut self, payload: Bytes, needs_reply: bool) -> Result<Response, KvError> {
        let command = MessagingCommand::decode(payload)
            .map_err(|_| KvError::BadCommand("a messaging command is malformed".into()))?;
        if command.expires_streams {
            self.alarms.admit(&Command::Txn(TxnRequest::default()))?;
            self.messaging.streams.expire(command.time_ms, &mut self.garbage);
            if self.moment().is_lossless {
                self.messaging.streams.expire_keys(command.time_ms);
            }
            return Ok(Response::Ticked);
        }
        let Some(mut response) = self.transact(command, needs_reply)? else { return Ok(Response::TooLong) };
        response.header = Some(header(self.revision()));
        Ok(if needs_reply { wrap(&response) } else { Response::Ticked })
    }

    /// Returns `None` if the request took effect, but its reads of keys are too large to return.
    fn transact(
        &mut self,
        command: MessagingCommand,
        needs_reply: bool,
    ) -> Result<Option<ExecuteResponse>, KvError> {
        let author = command.author.unwrap_or_default();
        let request = command.request.unwrap_or_default();
        let keys = request.keys.clone().unwrap_or_default();
        self.authorize(&author, &keys)?;
        self.alarms.admit(&Command::Txn(keys.clone()))?;
        let path = Path::find(&self.store, &self.leases, &keys)?;
        let mut response = ExecuteResponse { succeeded: path.succeeded(), ..ExecuteResponse::default() };
        if path.succeeded() {
            // A single operation that fails has changed nothing.
            let may_abort = !request.independent || request.refuse_whole;
            let before = (may_abort && request.operations.len() > 1).then(|| self.messaging.clone());
            let mut scope = Scope::new(&self.auth, &author, self.moment(), command.time_ms);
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

    pub(crate) const fn moment(&self) -> Moment {
        Moment {
            clock: self.now(),
            is_revised: self.version() >= REVISED_MESSAGING_FORMAT,
            is_lossless: self.version() >= LOSSLESS_MESSAGING,
        }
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
