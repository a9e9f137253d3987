//! Configurable limits on the resources that clients may use.

use std::ops::RangeInclusive;

use quorate_coord_machine::{MAX_REQUEST_BYTES, MAX_TXN_KEYS, MAX_TXN_OPS, RequestLimits};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::middleware::response_budget::LARGE_BYTES;

/// Limits on the resources that all clients of one node may use at a time.
///
/// A request over a limit fails immediately with `RESOURCE_EXHAUSTED` and etcd's message "too many requests".
/// The client may retry on another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
#[non_exhaustive]
pub struct Limits {
    /// Maximum open connections; at least 1. Further ones are closed on arrival. Default 10,000.
    pub connections: usize,
    /// Maximum in-flight KV requests and lease grants across all connections; at least 1. `Compact` is exempt
    /// because it frees space. Default 2,048.
    pub requests: usize,
    /// Maximum long-lived calls of each method; at least 1. These are streams in either direction, and calls
    /// that wait for a lock or an election. Default 50,000.
    pub streams: usize,
    /// Maximum watches plus watch streams. Default 100,000.
    pub watches: usize,
    /// Maximum leases in the cluster, as seen by the node that receives a grant. Default 100,000.
    pub leases: usize,
    /// Maximum snapshots being sent to clients. Each pins an old state, which costs memory as the store
    /// changes. Default 2.
    pub snapshots: usize,
    /// Maximum total bytes of large responses (64 KiB or more) that are built but not yet sent; at least 64
    /// KiB. Default 256 MiB.
    ///
    /// Watch responses have a separate budget of the same size, as do responses from 4 KiB to 64 KiB. A
    /// single response may exceed the budget. The reads of one transaction, excluding the largest, may return
    /// this many bytes in total, up to 256 MiB.
    pub answer_bytes: usize,
    /// Maximum request size in bytes, from 1 KiB to 10 MiB, like etcd's `--max-request-bytes`. Default 1.5
    /// MiB. Requests to queues and streams have at most 3 MiB.
    ///
    /// If you bind the peer transport yourself, set its `forward_bytes` at least 1 MiB higher on every node.
    pub request_bytes: usize,
    /// Time limit in seconds for receiving a whole request or one message of a stream, and for a client to read
    /// some of a response, from 1 to 3,600. Default 30.
    pub request_seconds: usize,
    /// Maximum comparisons or operations in a transaction, including nested ones, from 1 to 10,000, like
    /// etcd's `--max-txn-ops`. Default 128.
    pub txn_ops: usize,
    /// Approximate maximum of keys in the ranges that a transaction compares, reads and deletes, excluding
    /// the largest range; may be 0. etcd has no such limit. Default 1,048,576.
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

/// A value in [`Limits`] is out of range.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{name} is {found}, but must be from {least} to {most}")]
pub struct LimitsError {
    /// The name of the limit.
    pub name: &'static str,
    /// The configured value.
    pub found: usize,
    /// The minimum allowed value.
    pub least: usize,
    /// The maximum allowed value.
    pub most: usize,
}

impl Limits {
    /// The maximum of `request_bytes`, and the most that etcd recommends. The log of every release takes 16 MiB.
    #[doc(hidden)]
    pub const MOST_REQUEST_BYTES: usize = 10 << 20;

    /// The range of `request_bytes`.
    pub const REQUEST_BYTES: RangeInclusive<usize> = 1 << 10..=Self::MOST_REQUEST_BYTES;

    /// The range of `txn_ops`.
    pub const TXN_OPS: RangeInclusive<usize> = 1..=10_000;

    /// Checks that every limit is in range.
    ///
    /// # Errors
    /// Returns the first limit that is not.
    pub fn check(&self) -> Result<(), LimitsError> {
        let most = Semaphore::MAX_PERMITS;
        for (name, found, least, most) in [
            ("connections", self.connections, 1, most),
            ("requests", self.requests, 1, most),
            ("streams", self.streams, 1, most),
            ("watches", self.watches, 0, most),
            ("snapshots", self.snapshots, 0, most),
            ("answer-bytes", self.answer_bytes, LARGE_BYTES, u32::MAX as usize),
            ("request-bytes", self.request_bytes, *Self::REQUEST_BYTES.start(), *Self::REQUEST_BYTES.end()),
            ("request-seconds", self.request_seconds, 1, 3600),
            ("txn-ops", self.txn_ops, *Self::TXN_OPS.start(), *Self::TXN_OPS.end()),
        ] {
            if !(least..=most).contains(&found) {
                return Err(LimitsError { name, found, least, most });
            }
        }
        Ok(())
    }

    /// The limits that request validation applies.
    pub(super) const fn of_requests(&self) -> RequestLimits {
        RequestLimits { bytes: self.request_bytes, txn_ops: self.txn_ops }
    }

    /// The size limit of a request to queues and streams. What it adds must fit into their responses of 8 MiB.
    pub(super) fn messaging_request_bytes(&self) -> usize {
        self.request_bytes.min(3 << 20)
    }

    /// The size limit of an incoming message: a request plus its envelope.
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
        let error = wrong(|limits| limits.request_bytes = 11 << 20);
        assert_eq!(error.to_string(), "request-bytes is 11534336, but must be from 1024 to 10485760");
        assert_eq!(wrong(|limits| limits.connections = 0).name, "connections");
        assert_eq!(wrong(|limits| limits.answer_bytes = 0).name, "answer-bytes");
    }
}
