//! The errors of the SQS protocol.

use http::StatusCode;
use quorate_coord_api::pb::messaging::{Failure, failure};
use quorate_coord_machine::AuthError;
use tonic::Status;

use crate::status::Cause;

/// Messages may quote the request, so they are cut to this length.
const MAX_MESSAGE_CHARS: usize = 512;

pub(super) type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Error {
    pub(super) code: Code,
    pub(super) message: String,
}

/// Each variant's name is the error's type in the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Code {
    AccessDenied,
    BatchEntryIdsNotDistinct,
    BatchRequestTooLong,
    EmptyBatchRequest,
    IncompleteSignature,
    InternalFailure,
    InvalidAction,
    InvalidAttributeName,
    InvalidAttributeValue,
    InvalidBatchEntryId,
    InvalidClientTokenId,
    InvalidMessageContents,
    InvalidParameterValue,
    MalformedQueryString,
    MessageNotInflight,
    MissingAuthenticationToken,
    MissingParameter,
    OverLimit,
    QueueDoesNotExist,
    QueueNameExists,
    ReceiptHandleIsInvalid,
    RequestEntityTooLarge,
    RequestExpired,
    RequestThrottled,
    RequestTimeout,
    ResourceNotFoundException,
    SerializationException,
    ServiceUnavailable,
    SignatureDoesNotMatch,
    TooManyEntriesInBatchRequest,
    UnsupportedOperation,
}

impl Code {
    pub(super) fn with(self, message: impl Into<String>) -> Error {
        let message = message.into();
        let cut =
            message.char_indices().nth(MAX_MESSAGE_CHARS).map(|(end, _)| format!("{}...", &message[..end]));
        Error { code: self, message: cut.unwrap_or(message) }
    }

    /// Returns the error's code in the older query protocol, which SDKs still report.
    pub(super) fn query_code(self) -> String {
        match self {
            Self::QueueDoesNotExist => "AWS.SimpleQueueService.NonExistentQueue".into(),
            Self::QueueNameExists => "QueueAlreadyExists".into(),
            Self::BatchEntryIdsNotDistinct
            | Self::BatchRequestTooLong
            | Self::EmptyBatchRequest
            | Self::InvalidBatchEntryId
            | Self::MessageNotInflight
            | Self::TooManyEntriesInBatchRequest
            | Self::UnsupportedOperation => format!("AWS.SimpleQueueService.{self:?}"),
            _ => format!("{self:?}"),
        }
    }

    pub(super) const fn status(self) -> StatusCode {
        match self {
            Self::AccessDenied
            | Self::InvalidClientTokenId
            | Self::MissingAuthenticationToken
            | Self::OverLimit
            | Self::SignatureDoesNotMatch => StatusCode::FORBIDDEN,
            Self::ReceiptHandleIsInvalid | Self::ResourceNotFoundException => StatusCode::NOT_FOUND,
            Self::RequestTimeout => StatusCode::REQUEST_TIMEOUT,
            Self::RequestEntityTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::InternalFailure => StatusCode::INTERNAL_SERVER_ERROR,
            Self::RequestThrottled | Self::ServiceUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        }
    }

    pub(super) fn is_senders_fault(self) -> bool {
        self.status().is_client_error()
    }

    pub(super) fn fault(self) -> &'static str {
        if self.is_senders_fault() { "Sender" } else { "Receiver" }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        let code = match failure.code() {
            failure::Code::PermissionDenied => Code::AccessDenied,
            failure::Code::NoSpace | failure::Code::Limit => Code::OverLimit,
            failure::Code::NotFound => Code::QueueDoesNotExist,
            failure::Code::Exists => Code::QueueNameExists,
            failure::Code::InvalidSetting => Code::InvalidAttributeValue,
            failure::Code::InvalidReceipt => Code::ReceiptHandleIsInvalid,
            failure::Code::NotInFlight => Code::MessageNotInflight,
            failure::Code::MissingGroup => Code::MissingParameter,
            _ => Code::InvalidParameterValue,
        };
        code.with(failure.message)
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        let message = status.message();
        let code = match status.code() {
            tonic::Code::InvalidArgument
                if Cause::of(&status) == Some(Cause::Refused(AuthError::UserEmpty.into())) =>
            {
                return Code::MissingAuthenticationToken.with("authentication is enabled: sign the request");
            }
            tonic::Code::InvalidArgument => Code::InvalidParameterValue,
            tonic::Code::Unauthenticated => Code::InvalidClientTokenId,
            tonic::Code::PermissionDenied => Code::AccessDenied,
            tonic::Code::ResourceExhausted if Cause::of(&status) == Some(Cause::Overloaded) => {
                Code::RequestThrottled
            }
            tonic::Code::ResourceExhausted => Code::OverLimit,
            tonic::Code::Unavailable | tonic::Code::FailedPrecondition => Code::ServiceUnavailable,
            _ => Code::InternalFailure,
        };
        code.with(message.strip_prefix("etcdserver: ").unwrap_or(message))
    }
}
