//! How much clients may take of a node.

use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::middleware::response_budget::LARGE_BYTES;
use crate::machine::{MAX_REQUEST_BYTES, MAX_TXN_KEYS, MAX_TXN_OPS, RequestLimits};

/// What all clients of one node may have of it at a time. Whoever asks for more is told so at once, with RESOURCE_EXHAUSTED and etcd's
/// words "too many requests", and may ask another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
#[non_exhaustive]
pub struct Limits {
    /// Connections, from 1. Further ones are closed as they come. Default 10,000.
    pub connections: usize,
    /// Requests for keys and new leases, of all connections together, from 1. `Compact` is not one of them: it makes room. Default 2,048.
    pub requests: usize,
    /// Calls that may go on for ever, from 1: streams in either direction, and whoever waits for a lock or an election. Default 50,000.
    pub streams: usize,
    /// Watches, and the streams that they are on. Default 100,000.
    pub watches: usize,
    /// Leases in the whole cluster, as the node that is asked for another one knows them. Default 100,000.
    pub leases: usize,
    /// Snapshots that are sent. What each holds on to costs memory as the state goes on changing. Default 2.
    pub snapshots: usize,
    /// Bytes of long answers (of 64 KiB and more) that were made and are not sent yet, from 64 KiB. Those of watches have as much again, and so
    /// have shorter ones, from 4 KiB on. One alone may be longer. The reads of a transaction may return as much together, and 256 MiB at most, the longest of them left out.
    /// Default 256 MiB.
    pub answer_bytes: usize,
    /// Bytes of a request, from 1 KiB to 3 MiB. As etcd's `--max-request-bytes`. Default 1.5 MiB.
    pub request_bytes: usize,
    /// Seconds in which a request must have come as a whole, and each message of a stream, from 1 to 3,600. Default 30.
    pub request_seconds: usize,
    /// Comparisons or operations of a transaction, with all that are nested in it, from 1 to 10,000. As etcd's `--max-txn-ops`. Default 128.
    pub txn_ops: usize,
    /// About how many keys may be in the ranges that a transaction compares, reads and deletes, the longest of them left out, from 0. etcd has no
    /// such limit. Default 1,048,576.
    pub txn_keys: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 10_000,
            requests: 2048,
            streams: 50_000,
            watches: 100_000,
            leases: 100_000,
            snapshots: 2,
            answer_bytes: 256 << 20,
            request_bytes: MAX_REQUEST_BYTES,
            request_seconds: 30,
            txn_ops: MAX_TXN_OPS,
            txn_keys: MAX_TXN_KEYS,
        }
    }
}

/// A limit with which nothing could be served, or that others contradict.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{name} is {found}, and must be from {least} to {most}")]
pub struct LimitsError {
    /// Which one.
    pub name: &'static str,
    /// What it is.
    pub found: usize,
    /// What it must be at least.
    pub least: usize,
    /// And at most.
    pub most: usize,
}

impl Limits {
    /// Can they be kept?
    ///
    /// # Errors
    /// The first one that can't.
    pub fn check(&self) -> Result<(), LimitsError> {
        let most = Semaphore::MAX_PERMITS;
        for (name, found, least, most) in [
            ("connections", self.connections, 1, most),
            ("requests", self.requests, 1, most),
            ("streams", self.streams, 1, most),
            ("watches", self.watches, 0, most),
            ("snapshots", self.snapshots, 0, most),
            ("answer-bytes", self.answer_bytes, LARGE_BYTES, u32::MAX as usize),
            // What is forwarded to a leader may have 4 MiB.
            ("request-bytes", self.request_bytes, 1 << 10, 3 << 20),
            ("request-seconds", self.request_seconds, 1, 3600),
            ("txn-ops", self.txn_ops, 1, 10_000),
        ] {
            if !(least..=most).contains(&found) {
                return Err(LimitsError { name, found, least, most });
            }
        }
        Ok(())
    }

    /// What is looked at in a request.
    pub(super) const fn of_requests(&self) -> RequestLimits {
        RequestLimits { bytes: self.request_bytes, txn_ops: self.txn_ops }
    }

    /// How large a message may be that is taken in: a request, and what surrounds it.
    pub(super) const fn message_bytes(&self) -> usize {
        self.request_bytes + (512 << 10)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_limit_is_reported_by_name() {
        assert_eq!(Limits::default().check(), Ok(()));
        let wrong = |change: fn(&mut Limits)| {
            let mut limits = Limits::default();
            change(&mut limits);
            limits.check().unwrap_err()
        };
        let error = wrong(|limits| limits.request_bytes = 4 << 20);
        assert_eq!(error.to_string(), "request-bytes is 4194304, and must be from 1024 to 3145728");
        assert_eq!(wrong(|limits| limits.connections = 0).name, "connections");
        assert_eq!(wrong(|limits| limits.answer_bytes = 0).name, "answer-bytes");
    }
}
