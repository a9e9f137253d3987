//! The operations on queues and streams.

use crate::pb::messaging::{
    Failure, Label, Operation, Outcome, failure::Code, operation::Target, outcome::Result as Done,
    queue_operation::Action as Queue, stream_operation::Action as Stream,
};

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
