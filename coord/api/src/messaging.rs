//! The log entries and outcomes of operations on queues and streams.

use bytes::Bytes;
use prost::Message as _;

use crate::pb::{
    command::Author,
    messaging::{
        ExecuteRequest, ExecuteResponse, Failure, Label, MessagingCommand, Operation, Outcome, failure::Code,
        operation::Target, outcome::Result as Done, queue_operation::Action as Queue,
        stream_operation::Action as Stream,
    },
};

/// The cluster version that adds queues and streams.
pub const MESSAGING_FORMAT: u32 = 3;

/// The cluster version that revises their behavior (decision 44).
pub const REVISED_MESSAGING_FORMAT: u32 = 4;

/// Returns the version of `payload` if it starts like a [`MessagingCommand`]: a version, then field 30.
#[must_use]
pub const fn messaging_format(payload: &[u8]) -> Option<u32> {
    match payload {
        [0x08, version @ (3 | 4), 0xf2, 0x01, ..] => Some(*version as u32),
        _ => None,
    }
}

impl MessagingCommand {
    /// Encodes the command in the oldest format that can express it. An older release would ignore the fields
    /// that it does not know, and diverge.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        let request = self.request.unwrap_or_default();
        let is_revised = self.allowance_bytes > 0 || self.expires_streams || request.is_revised();
        let version = if is_revised { REVISED_MESSAGING_FORMAT } else { MESSAGING_FORMAT };
        Self { version, request: Some(request), ..self }.encode_to_vec().into()
    }
}

impl Operation {
    /// Returns whether the response to this operation can be much larger than the operation.
    #[must_use]
    pub const fn may_return_much(&self) -> bool {
        use Stream::{
            Batch, Claim, ClaimIdle, Describe, DescribeGroup, Inspect, List, ListPending, Range, Read,
            ReadGroup, Scan,
        };
        match &self.target {
            Some(Target::Queue(it)) => {
                matches!(
                    it.action,
                    Some(Queue::Receive(_) | Queue::Peek(_) | Queue::Describe(_) | Queue::List(_))
                )
            }
            Some(Target::Stream(it)) => matches!(
                it.action,
                Some(
                    Range(_)
                        | Read(_)
                        | ReadGroup(_)
                        | Batch(_)
                        | Claim(_)
                        | ClaimIdle(_)
                        | ListPending(_)
                        | Describe(_)
                        | DescribeGroup(_)
                        | Inspect(_)
                        | List(_)
                        | Scan(_)
                )
            ),
            Some(Target::AccessKey(_)) | None => false,
        }
    }

    fn is_revised(&self) -> bool {
        match &self.target {
            Some(Target::Queue(it)) => match &it.action {
                Some(Queue::Create(change) | Queue::Update(change)) => {
                    let has_limit = change.settings.as_ref().is_some_and(|it| it.max_bytes.is_some());
                    has_limit || !change.dead_letter_arn.is_empty()
                }
                Some(Queue::Receive(receive)) => receive.attempt != 0,
                Some(Queue::Acknowledge(acknowledge)) => acknowledge.accept_earlier,
                action => matches!(action, Some(Queue::Peek(_))),
            },
            Some(Target::Stream(it)) => {
                matches!(it.action, Some(Stream::Expire(_) | Stream::SetMaxBytes(_) | Stream::Discard(_)))
            }
            Some(Target::AccessKey(_)) | None => false,
        }
    }
}

impl ExecuteRequest {
    /// Returns whether the request needs [`REVISED_MESSAGING_FORMAT`].
    #[must_use]
    pub fn is_revised(&self) -> bool {
        self.refuse_whole || self.operations.iter().any(Operation::is_revised)
    }

    /// Encodes the request as the payload of a log entry.
    #[must_use]
    pub fn into_command(self, author: Author, time_ms: u64, quota_bytes: u64) -> Bytes {
        let (request, author) = (Some(self), Some(author));
        MessagingCommand { request, author, time_ms, quota_bytes, ..MessagingCommand::default() }
            .into_payload()
    }

    /// Decodes the request in a log entry's payload, if it has one.
    #[must_use]
    pub fn from_command(payload: Bytes) -> Option<Self> {
        messaging_format(&payload).and_then(|_| MessagingCommand::decode(payload).ok()?.request)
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

impl Label {
    /// Checks that this annotation of a queue claims no protection, because an annotation has no effect.
    ///
    /// # Errors
    /// What the annotation claims, and how to get that protection.
    pub fn check_annotation(&self) -> Result<(), String> {
        const USE_ROLES: &str = "access policies are not enforced: use users, roles and access keys";
        const ENCRYPT_VOLUME: &str =
            "messages are not encrypted: put the data directory on an encrypted volume";

        let value = self.value();
        let allows_all =
            || value.split_whitespace().collect::<String>() == r#"{"redrivePermission":"allowAll"}"#;
        let why = match &*self.name {
            _ if value.is_empty() => return Ok(()),
            "Policy" => USE_ROLES,
            "RedriveAllowPolicy" if !allows_all() => USE_ROLES,
            "KmsMasterKeyId" => ENCRYPT_VOLUME,
            "SqsManagedSseEnabled" if !value.eq_ignore_ascii_case("false") => ENCRYPT_VOLUME,
            _ => return Ok(()),
        };
        Err(format!("the attribute {} is not supported, because {why}", self.name))
    }
}

impl Code {
    /// Returns a failure with this code.
    pub fn with(self, message: impl Into<String>) -> Failure {
        Failure { code: self.into(), message: message.into() }
    }
}
