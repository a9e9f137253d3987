//! The log entries and outcomes of operations on queues and streams.

use bytes::Bytes;
use prost::Message as _;

use crate::pb::{
    command::Author,
    messaging::{
        ExecuteRequest, ExecuteResponse, Failure, MessagingCommand, Outcome, failure::Code,
        outcome::Result as Done,
    },
};

/// The cluster version that adds queues and streams.
pub const MESSAGING_FORMAT: u32 = 3;

/// Returns whether `payload` starts like a [`MessagingCommand`]: version 3, then field 30.
#[must_use]
pub const fn is_messaging(payload: &[u8]) -> bool {
    matches!(payload, [0x08, 0x03, 0xf2, 0x01, ..])
}

impl ExecuteRequest {
    /// Encodes the request as the payload of a log entry.
    #[must_use]
    pub fn into_command(self, author: Author, time_ms: u64, quota_bytes: u64) -> Bytes {
        let (version, request, author) = (MESSAGING_FORMAT, Some(self), Some(author));
        MessagingCommand { version, request, author, time_ms, quota_bytes }.encode_to_vec().into()
    }

    /// Decodes the request in a log entry's payload, if it has one.
    #[must_use]
    pub fn from_command(payload: Bytes) -> Option<Self> {
        is_messaging(&payload).then(|| MessagingCommand::decode(payload).ok()?.request)?
    }
}

impl ExecuteResponse {
    /// Extracts the response from the state machine's reply to [`ExecuteRequest::into_command`].
    ///
    /// # Errors
    /// If the whole request was refused, or the reply is to another kind of command.
    pub fn from_reply<R: TryInto<Self>>(reply: R) -> Result<Self, R::Error> {
        reply.try_into()
    }
}

impl From<Result<Done, Failure>> for Outcome {
    fn from(result: Result<Done, Failure>) -> Self {
        Self { result: Some(result.unwrap_or_else(Done::Failure)) }
    }
}

impl Outcome {
    /// Returns the reason if the operation failed.
    #[must_use]
    pub const fn failure(&self) -> Option<&Failure> {
        match &self.result {
            Some(Done::Failure(failure)) => Some(failure),
            _ => None,
        }
    }
}

impl Code {
    /// Returns a failure with this code.
    pub fn with(self, message: impl Into<String>) -> Failure {
        Failure { code: self.into(), message: message.into() }
    }
}
