//! Request validation that does not depend on the state and runs before replication.
//!
//! As in etcd, the server validates a client's request with [`check_put`] and the related functions, and the
//! state machine checks only what depends on the state. A command that was replicated without validation is
//! still applied deterministically.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use quorate_coord_api::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};

use super::error::KvError;

/// Maximum number of operations in a transaction, including nested transactions.
///
/// Each transaction counts as the longest of its three lists: comparisons, success and failure. The value is
/// etcd's default for `--max-txn-ops`. etcd gives each nested transaction its own allowance, so the total
/// multiplies: one request could keep every replica busy for minutes, and again on every restart.
pub const MAX_TXN_OPS: usize = 128;

/// Maximum nesting depth of transactions.
///
/// etcd is bounded only by [`MAX_TXN_OPS`]. This limit keeps a response within the depth of 100 messages that
/// protobuf decoders accept.
pub const MAX_TXN_DEPTH: usize = 32;

/// Maximum request size: 1.5 MiB, etcd's default for `--max-request-bytes`.
pub const MAX_REQUEST_BYTES: usize = 3 << 19;

/// Approximate limit on the memory used by the results of a transaction's reads.
///
/// The largest read is not counted, because it could also be requested alone. etcd has no such limit, but
/// without one a small transaction that reads the same keys repeatedly could exhaust memory.
#[doc(alias = "response budget")]
pub const MAX_ANSWER_BYTES: usize = 256 << 20;

/// Approximate limit on the total number of keys in a transaction's ranges, not counting the largest range.
///
/// etcd has no such limit, but without one a request of a few KiB that compares all keys repeatedly would
/// keep every replica busy for many seconds.
pub const MAX_TXN_KEYS: usize = 1 << 20;

/// Maximum number of single-key comparisons and operations in a transaction that runs inline.
const MAX_INLINE_OPS: usize = 8;

/// Validates a range request.
///
/// # Errors
/// If the key is empty or a sort option is invalid.
pub fn check_range(range: &RangeRequest) -> Result<(), KvError> {
    has_key(&range.key)?;
    if SortOrder::try_from(range.sort_order).is_err() || SortTarget::try_from(range.sort_target).is_err() {
        return Err(KvError::InvalidSort);
    }
    Ok(())
}

/// Size limits for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestLimits {
    /// Maximum encoded size in bytes.
    pub bytes: usize,
    /// Maximum number of operations in a transaction, counted as for [`MAX_TXN_OPS`].
    pub txn_ops: usize,
}

impl Default for RequestLimits {
    /// Returns etcd's default limits.
    fn default() -> Self {
        Self { bytes: MAX_REQUEST_BYTES, txn_ops: MAX_TXN_OPS }
    }
}

impl RequestLimits {
    /// Validates a put.
    ///
    /// # Errors
    /// If the key is empty, the options conflict, or the request is too large.
    pub fn check_put(&self, put: &PutRequest) -> Result<(), KvError> {
        check_put_op(put)?;
        self.check_size(put)
    }

    /// Validates a delete.
    ///
    /// # Errors
    /// If the key is empty or the request is too large.
    pub fn check_delete_range(&self, delete: &DeleteRangeRequest) -> Result<(), KvError> {
        has_key(&delete.key)?;
        self.check_size(delete)
    }

    /// Validates a transaction, including nested transactions.
    ///
    /// # Errors
    /// If an operation is invalid, there are too many, a key would be written twice, or the request is too
    /// large.
    pub fn check_txn(&self, txn: &TxnRequest) -> Result<(), KvError> {
        check_txn_ops(txn, &mut { self.txn_ops }, MAX_TXN_DEPTH)?;
        // The operation count was checked first, which bounds the cost of this check.
        for list in [&txn.success, &txn.failure] {
            Written::by(list)?;
        }
        self.check_size(txn)
    }

    fn check_size(&self, request: &impl Message) -> Result<(), KvError> {
        if request.encoded_len() > self.bytes { Err(KvError::TooLarge) } else { Ok(()) }
    }
}

/// [`RequestLimits::check_put`] with etcd's limits.
///
/// # Errors
/// As [`RequestLimits::check_put`].
pub fn check_put(put: &PutRequest) -> Result<(), KvError> {
    RequestLimits::default().check_put(put)
}

/// [`RequestLimits::check_delete_range`] with etcd's limits.
///
/// # Errors
/// As [`RequestLimits::check_delete_range`].
pub fn check_delete_range(delete: &DeleteRangeRequest) -> Result<(), KvError> {
    RequestLimits::default().check_delete_range(delete)
}

/// [`RequestLimits::check_txn`] with etcd's limits.
///
/// # Errors
/// As [`RequestLimits::check_txn`].
pub fn check_txn(txn: &TxnRequest) -> Result<(), KvError> {
    RequestLimits::default().check_txn(txn)
}

/// Returns whether both branches of a transaction contain only reads.
#[must_use]
pub fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(nested)) => is_read_only(nested),
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => false,
    })
}

/// Returns whether a transaction is cheap enough to run inline.
///
/// It must have only a few operations, each on a single key, and `free` must return `true` for every key it
/// may change. Nested transactions do not qualify, because they can hold any number of operations.
#[doc(alias = "can_apply_inline")]
#[must_use]
pub fn is_brief(txn: &TxnRequest, free: impl Fn(&Bytes) -> bool) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    txn.compare.len() + txn.success.len() + txn.failure.len() <= MAX_INLINE_OPS
        && txn.compare.iter().all(|compare| compare.range_end.is_empty())
        && ops.all(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.range_end.is_empty(),
            Some(Request::RequestDeleteRange(delete)) => delete.range_end.is_empty() && free(&delete.key),
            Some(Request::RequestPut(put)) => free(&put.key),
            Some(Request::RequestTxn(_)) => false,
            None => true,
        })
}

/// Counts the key ranges that a transaction compares, reads and deletes. A single range may be of any size,
/// but several together can exceed the [limit](super::Machine::check_ranges).
#[must_use]
pub fn count_ranges(txn: &TxnRequest) -> usize {
    weigh(txn, &|_, _| 1).all
}

/// The total cost of a transaction's ranges, and the cost of the largest.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Weight {
    pub(super) all: usize,
    pub(super) heaviest: usize,
}

impl Weight {
    fn and(self, other: Self) -> Self {
        Self { all: self.all.saturating_add(other.all), heaviest: self.heaviest.max(other.heaviest) }
    }
}

/// Sums the cost `of` each range, following the more expensive branch.
pub(super) fn weigh(txn: &TxnRequest, of: &impl Fn(&Bytes, &Bytes) -> usize) -> Weight {
    let one = |key: &Bytes, range_end: &Bytes| {
        let weight = if range_end.is_empty() { 0 } else { of(key, range_end) };
        Weight { all: weight, heaviest: weight }
    };
    let way = |ops: &[RequestOp]| {
        let ops = ops.iter().map(|op| match &op.request {
            Some(Request::RequestRange(range)) => one(&range.key, &range.range_end),
            Some(Request::RequestDeleteRange(delete)) => one(&delete.key, &delete.range_end),
            Some(Request::RequestTxn(nested)) => weigh(nested, of),
            Some(Request::RequestPut(_)) | None => Weight::default(),
        });
        ops.fold(Weight::default(), Weight::and)
    };
    let (success, failure) = (way(&txn.success), way(&txn.failure));
    let compared = txn.compare.iter().map(|compare| one(&compare.key, &compare.range_end));
    compared.fold(if success.all > failure.all { success } else { failure }, Weight::and)
}

/// Returns whether a transaction may be served from local, possibly stale state. That requires at least one
/// operation, and only reads that are marked serializable.
#[must_use]
pub fn is_serializable(txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    // etcd serves a transaction without operations from a possibly stale node, although the client did not
    // ask for that.
    ops.peek().is_some()
        && ops.all(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.serializable,
            Some(Request::RequestTxn(nested)) => is_serializable(nested),
            Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) | None => false,
        })
}

fn has_key(key: &[u8]) -> Result<(), KvError> {
    if key.is_empty() { Err(KvError::EmptyKey) } else { Ok(()) }
}

fn check_put_op(put: &PutRequest) -> Result<(), KvError> {
    has_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(KvError::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(KvError::LeaseProvided);
    }
    Ok(())
}

/// `budget` is the number of operations left for this transaction, its children and its siblings.
fn check_txn_ops(txn: &TxnRequest, budget: &mut usize, depth: usize) -> Result<(), KvError> {
    let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    *budget = budget.checked_sub(count).ok_or(KvError::TooManyOps)?;
    let below = depth.checked_sub(1).ok_or(KvError::TooManyOps)?;
    for compare in &txn.compare {
        has_key(&compare.key)?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put_op(put)?,
            Some(Request::RequestDeleteRange(delete)) => has_key(&delete.key)?,
            Some(Request::RequestTxn(nested)) => check_txn_ops(nested, budget, below)?,
            // etcd returns this error for an empty operation.
            None => return Err(KvError::KeyNotFound),
        }
    }
    Ok(())
}

/// The write set of a list of operations. No key may be put twice, or both put and deleted.
///
/// These are etcd's rules, including their gaps. Deletes may overlap, and both branches of a nested
/// transaction may write the same key, since only one runs. A delete in a nested transaction does not
/// conflict with a put in an earlier one. A delete to the end of the key space (`range_end` is a zero byte)
/// conflicts with nothing. The result is still well defined, because operations run in order.
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a [u8]>,
    deleted: Intervals<'a>,
}

impl<'a> Written<'a> {
    fn by(ops: &'a [RequestOp]) -> Result<Self, KvError> {
        let mut written = Self::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(delete)) = &op.request {
                written.deleted.add(&delete.key, &delete.range_end);
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(nested)) = &op.request {
                let (then, otherwise) = (Self::by(&nested.success)?, Self::by(&nested.failure)?);
                let either: BTreeSet<&[u8]> = then.puts.union(&otherwise.puts).copied().collect();
                for key in either {
                    written.put(key)?;
                }
                written.deleted.merge(then.deleted);
                written.deleted.merge(otherwise.deleted);
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(put)) = &op.request {
                written.put(&put.key)?;
            }
        }
        Ok(written)
    }

    fn put(&mut self, key: &'a [u8]) -> Result<(), KvError> {
        if self.deleted.contains(key) || !self.puts.insert(key) {
            return Err(KvError::DuplicateKey);
        }
        Ok(())
    }
}

/// A set of keys and key ranges.
#[derive(Default)]
struct Intervals<'a> {
    keys: BTreeSet<&'a [u8]>,
    /// Disjoint ranges, as a map from start to end.
    ranges: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> Intervals<'a> {
    fn add(&mut self, key: &'a [u8], range_end: &'a [u8]) {
        if range_end.is_empty() {
            self.keys.insert(key);
            return;
        }
        let (mut begin, mut end) = (key, range_end);
        if begin >= end {
            return;
        }
        // Absorb every range that overlaps or touches the new one.
        while let Some((&other, &other_end)) = self.ranges.range(..=end).next_back() {
            if other_end < begin {
                break;
            }
            self.ranges.remove(other);
            begin = begin.min(other);
            end = end.max(other_end);
        }
        self.ranges.insert(begin, end);
    }

    fn merge(&mut self, other: Self) {
        self.keys.extend(other.keys);
        for (begin, end) in other.ranges {
            self.add(begin, end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        let before = self.ranges.range(..=key).next_back();
        self.keys.contains(key) || before.is_some_and(|(_, end)| key < *end)
    }
}
