//! Event streams.

use super::messaging::Scope;
use crate::pb::messaging::{Failure, StreamInfo, StreamOperation, StreamRecord, StreamResult, failure::Code};

/// All streams. Cloning takes constant time.
#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Streams {
    bytes: u64,
}

impl Streams {
    /// Returns what the streams count against the message quota.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn describe_all(&self) -> impl Iterator<Item = StreamInfo> {
        std::iter::empty()
    }

    /// Returns a number that changes whenever a blocked read of the stream may have a result.
    pub(super) fn signal(&self, _stream: &[u8]) -> Option<u64> {
        None
    }

    /// Authorizes an operation, and answers it if that needs no change.
    pub(super) fn query(&self, _: &StreamOperation, _: &Scope<'_>) -> Result<Option<StreamResult>, Failure> {
        Ok(None)
    }

    /// Runs an operation. If it fails, nothing has changed.
    pub(super) fn apply(&mut self, _: &StreamOperation, _: &Scope<'_>) -> Result<StreamResult, Failure> {
        Err(Code::Invalid.with("streams are not supported"))
    }

    pub(super) fn records(&self) -> impl Iterator<Item = StreamRecord> {
        std::iter::empty()
    }

    /// Adds the next record of a snapshot. Returns `None` if it is invalid.
    pub(super) fn restore(&mut self, _: StreamRecord) -> Option<()> {
        None
    }
}
