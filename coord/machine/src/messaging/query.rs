//! What a server reads from the queues and streams of its local state.

use quorate_coord_api::pb::{
    command::Author,
    etcdserverpb::{AlarmType, TxnRequest},
    messaging::{
        AccessKey, ExecuteRequest, ExecuteResponse, Failure, Outcome, QueueInfo, ReadRange, StreamInfo,
        operation::Target,
    },
};

use super::{
    Kind, Scope,
    command::{aborted, aborts},
};
use crate::{EntryCursor, KvError, Machine, is_read_only, read::header};

/// The limit on the bytes that the reads of keys in a read-only transaction return, besides the largest.
const MAX_KEY_BYTES: usize = 8 << 20;

/// What a request would do in a state.
#[derive(Debug)]
pub struct DryRun {
    /// `None` if the request would change the state, or is too large.
    pub response: Option<ExecuteResponse>,
    /// About how much its operations return or visit. If it is too large, this is a lower bound.
    pub bytes: u64,
    /// Whether `bytes` would exceed the limit of the dry run.
    pub is_too_large: bool,
}

impl Machine {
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
        self.query_within(author, request, time_ms, u64::MAX)
    }

    /// Like [`Machine::query_messaging`], but a receive, read or claim stops once the response has
    /// `allowance_bytes`.
    #[doc(hidden)]
    pub fn query_within(
        &self,
        author: &Author,
        request: &ExecuteRequest,
        time_ms: u64,
        allowance_bytes: u64,
    ) -> Result<Option<ExecuteResponse>, KvError> {
        let mut scope = Scope::new(&self.auth, author, self.moment(), time_ms);
        scope.allowance_bytes = allowance_bytes;
        self.query(request, &scope)
    }

    /// Like [`Machine::query_messaging`], but gives up after `max_bytes`, and also measures a request that must be
    /// proposed.
    #[doc(hidden)]
    pub fn dry_run(
        &self,
        author: &Author,
        request: &ExecuteRequest,
        time_ms: u64,
        max_bytes: u64,
    ) -> Result<DryRun, KvError> {
        let mut scope = Scope::new(&self.auth, author, self.moment(), time_ms);
        scope.max_bytes = max_bytes;
        let response = self.query(request, &scope)?;
        let bytes = scope.response_bytes.get();
        let is_too_large = scope.is_cut.get() || bytes > max_bytes;
        Ok(DryRun { response: response.filter(|_| !is_too_large), bytes, is_too_large })
    }

    fn query(&self, request: &ExecuteRequest, scope: &Scope<'_>) -> Result<Option<ExecuteResponse>, KvError> {
        self.authorize(scope.author, request.keys.as_ref().unwrap_or(&TxnRequest::default()))?;
        let mut writes = request.keys.as_ref().is_some_and(|keys| !is_read_only(keys));
        let keys = match &request.keys {
            Some(keys) if !writes => Some(self.txn(keys, MAX_KEY_BYTES)?),
            _ => None,
        };
        let succeeded = keys.as_ref().is_none_or(|keys| keys.succeeded);
        let header = Some(header(self.revision()));
        let mut outcomes = Vec::new();
        for operation in request.operations.iter().filter(|_| succeeded) {
            // After a write, operations only count towards the size of the response.
            if writes && !operation.may_return_much() {
                continue;
            }
            let Some(result) = self.messaging.query(operation, scope).transpose() else {
                if let Some(Target::Queue(operation)) = &operation.target {
                    self.messaging.queues.measure(operation, scope);
                }
                writes = true;
                continue;
            };
            let outcome = Outcome::from(result);
            let aborts = !writes && aborts(request, operation, &outcome);
            outcomes.push(outcome);
            if aborts {
                return Ok(Some(ExecuteResponse { header, ..aborted(outcomes) }));
            }
        }
        Ok((!writes).then_some(ExecuteResponse { header, succeeded, keys, outcomes }))
    }

    /// Returns the entries in a range of a stream, as they are now.
    ///
    /// # Errors
    /// The outer one if the caller is unknown, and the inner one if it may not read the stream.
    #[doc(hidden)]
    pub fn stream_entries(
        &self,
        author: &Author,
        stream: &[u8],
        range: &ReadRange,
    ) -> Result<Result<EntryCursor, Failure>, KvError> {
        self.auth.is_current_user(author)?;
        Ok(self.messaging.streams.cursor(stream, range, &Scope::new(&self.auth, author, self.moment(), 0)))
    }

    /// Returns whether the caller has read access to a queue.
    #[must_use]
    pub fn may_read_queue(&self, author: &Author, name: &[u8]) -> bool {
        self.may_read(author, &Kind::Queue.key(name), &[]).is_ok()
    }

    /// Returns whether the caller has read access to a stream.
    #[must_use]
    pub fn may_read_stream(&self, author: &Author, name: &[u8]) -> bool {
        self.may_read(author, &Kind::Stream.key(name), &[]).is_ok()
    }
}

/// Lookups that check no permissions.
impl Machine {
    /// Returns what queues and streams count against the message quota.
    #[doc(hidden)]
    pub const fn message_bytes(&self) -> u64 {
        self.messaging.bytes()
    }

    #[doc(hidden)]
    pub fn queues(&self) -> impl Iterator<Item = QueueInfo> {
        self.messaging.queues.describe_all()
    }

    /// Returns each queue that has discarded messages at the end of their retention period, and their number.
    pub fn expired_messages(&self) -> impl Iterator<Item = (&str, u64)> {
        self.messaging.queues.expired()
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

    /// Returns the Unix time in milliseconds at which a stream or its idempotency keys must next be deleted. None must
    /// while the state is corrupt.
    #[doc(hidden)]
    pub fn next_stream_expiry(&self) -> Option<u64> {
        let streams = &self.messaging.streams;
        let next = streams.next_expiry().into_iter().chain(streams.next_key_expiry()).min();
        next.filter(|_| !self.alarms.is_raised(AlarmType::Corrupt))
    }

    /// Returns an access key, if it is still valid.
    #[doc(hidden)]
    pub fn access_key(&self, id: &str) -> Option<&AccessKey> {
        self.messaging.access_keys.get(id, &self.auth)
    }
}
