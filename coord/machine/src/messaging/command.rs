//! Transactions across keys, queues and streams: their log entries, execution and replies.

use std::cell::Cell;

use bytes::Bytes;
use prost::Message as _;
use quorate_coord_api::MESSAGING_FORMAT;
use quorate_coord_api::pb::{
    command::Author,
    etcdserverpb::{PutResponse, TxnRequest, TxnResponse},
    messaging::{
        AccessKey, ExecuteRequest, ExecuteResponse, MessagingCommand, Outcome, QueueInfo, StreamInfo,
    },
    mvccpb::KeyValue,
};

use super::{Messaging, Scope};
use crate::{Command, KvError, Machine, Reply, Response, auth::Auth, is_read_only, read::header, txn::Path};

/// The limit on the bytes that the reads of keys in a read-only transaction return, besides the largest.
const MAX_KEY_BYTES: usize = 8 << 20;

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
        let (author, request) = (command.author.unwrap_or_default(), command.request.unwrap_or_default());
        let keys = request.keys.clone().unwrap_or_default();
        self.authorize(&author, &keys)?;
        self.alarms.admit(&Command::Txn(keys.clone()))?;
        let path = Path::find(&self.store, &self.leases, &keys)?;
        let mut response = ExecuteResponse { succeeded: path.succeeded(), ..ExecuteResponse::default() };
        if path.succeeded() {
            // A single operation that fails has changed nothing.
            let before =
                (!request.independent && request.operations.len() > 1).then(|| self.messaging.clone());
            let mut scope = scope(&self.auth, &author, self.leases.now(), command.time_ms);
            for operation in &request.operations {
                scope.free_bytes = command.quota_bytes.saturating_sub(self.messaging.bytes());
                let result = self.messaging.apply(operation, &scope);
                let aborts = result.is_err() && !request.independent;
                response.outcomes.push(result.into());
                if aborts {
                    if let Some(before) = before {
                        self.messaging = before;
                    }
                    return Ok(Some(aborted(response.outcomes)));
                }
            }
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

    fn authorize(&self, author: &Author, keys: &TxnRequest) -> Result<(), KvError> {
        self.auth.is_current_user(author)?;
        self.may_txn(author, keys)
    }

    /// Answers a messaging request from this state, or returns `None` if it would change the state and must
    /// be proposed. `time_ms` is the Unix time.
    ///
    /// # Errors
    /// If the caller is unknown, or the request's operations on keys are refused.
    #[doc(hidden)]
    pub fn query_messaging(
        &self,
        author: &Author,
        request: &ExecuteRequest,
        time_ms: u64,
    ) -> Result<Option<ExecuteResponse>, KvError> {
        self.authorize(author, request.keys.as_ref().unwrap_or(&TxnRequest::default()))?;
        if request.keys.as_ref().is_some_and(|keys| !is_read_only(keys)) {
            return Ok(None);
        }
        let keys = request.keys.as_ref().map(|keys| self.txn(keys, MAX_KEY_BYTES)).transpose()?;
        let succeeded = keys.as_ref().is_none_or(|keys| keys.succeeded);
        let (header, mut outcomes) = (Some(header(self.revision())), Vec::new());
        let scope = scope(&self.auth, author, self.now(), time_ms);
        for operation in request.operations.iter().filter(|_| succeeded) {
            let Some(result) = self.messaging.query(operation, &scope).transpose() else { return Ok(None) };
            let aborts = result.is_err() && !request.independent;
            outcomes.push(result.into());
            if aborts {
                return Ok(Some(ExecuteResponse { header, ..aborted(outcomes) }));
            }
        }
        Ok(Some(ExecuteResponse { header, succeeded, keys, outcomes }))
    }
}

/// Lookups for the server. They check no permissions.
impl Machine {
    #[doc(hidden)]
    pub const fn supports_messaging(&self) -> bool {
        self.version() >= MESSAGING_FORMAT
    }

    /// Returns what queues and streams count against the message quota.
    #[doc(hidden)]
    pub const fn message_bytes(&self) -> u64 {
        self.messaging.bytes()
    }

    #[doc(hidden)]
    pub fn queues(&self) -> impl Iterator<Item = QueueInfo> {
        self.messaging.queues.describe_all()
    }

    #[doc(hidden)]
    pub fn streams(&self) -> impl Iterator<Item = StreamInfo> {
        self.messaging.streams.describe_all()
    }

    /// Returns a lower bound on the messages that can be received now, which is 0 only if there are none.
    #[doc(hidden)]
    pub fn available_messages(&self, queue: &[u8]) -> Option<u64> {
        self.messaging.queues.available(str::from_utf8(queue).ok()?)
    }

    /// Returns a number that changes whenever a blocked read of the stream may have a result.
    #[doc(hidden)]
    pub fn stream_signal(&self, stream: &[u8]) -> Option<u64> {
        self.messaging.streams.signal(stream)
    }

    /// Returns an access key, if it is still valid.
    #[doc(hidden)]
    pub fn access_key(&self, id: &str) -> Option<&AccessKey> {
        let Messaging { access_keys, .. } = &self.messaging;
        access_keys.get(id, &self.auth)
    }
}

const fn scope<'a>(auth: &'a Auth, author: &'a Author, clock: u64, time_ms: u64) -> Scope<'a> {
    Scope { auth, author, clock, time_ms, free_bytes: u64::MAX, response_bytes: Cell::new(0) }
}

/// Returns the response to a request whose last operation failed. The earlier results were undone.
fn aborted(mut outcomes: Vec<Outcome>) -> ExecuteResponse {
    outcomes.iter_mut().rev().skip(1).for_each(|outcome| outcome.result = None);
    ExecuteResponse { outcomes, ..ExecuteResponse::default() }
}
