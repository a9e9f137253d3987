//! Builder and accessor methods for etcd's key-value requests and responses.

use bytes::Bytes;

use crate::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, TxnResponse, WatchCreateRequest,
    range_request::{SortOrder, SortTarget},
};

/// Writes a key.
///
/// ```
/// use quorate_coord_api::Put;
///
/// let put = Put::new("greeting", "hello").prev_kv();
/// ```
pub type Put = PutRequest;

/// Reads a key or a range of keys.
///
/// ```
/// use quorate_coord_api::{Get, SortBy};
///
/// let one = Get::key("greeting").serializable();
/// let newest = Get::prefix("user/").descending(SortBy::Mod).limit(10);
/// let all = Get::all().count_only();
/// ```
pub type Get = RangeRequest;

/// Deletes a key or a range of keys.
pub type Delete = DeleteRangeRequest;

/// Discards old revisions.
pub type Compact = CompactionRequest;

/// The field to sort keys by.
pub use crate::pb::etcdserverpb::range_request::SortTarget as SortBy;

/// The smallest key. As a `range_end`, it means no upper bound.
const FIRST: &[u8] = b"\0";

/// Returns the smallest key greater than every key that starts with `prefix`.
///
/// ```
/// use quorate_coord_api::end_of_prefix;
///
/// assert_eq!(end_of_prefix(b"user/"), "user0");
/// ```
#[must_use]
pub fn end_of_prefix(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(FIRST)
}

/// Converts a key or a value.
pub fn bytes(bytes: impl Into<Vec<u8>>) -> Bytes {
    bytes.into().into()
}

/// Defines constructors for requests that select a key or a key range.
macro_rules! of_keys {
    ($($request:ident, $empty_start:expr;)*) => {$(
        impl $request {
            /// Selects one key.
            #[must_use]
            pub fn key(key: impl Into<Vec<u8>>) -> Self {
                Self { key: bytes(key), ..Self::default() }
            }

            /// Selects all keys that start with `prefix`. A delete is refused if that is empty: use `all`.
            #[must_use]
            pub fn prefix(prefix: impl Into<Vec<u8>>) -> Self {
                let prefix = prefix.into();
                let end = end_of_prefix(&prefix);
                Self::range(prefix, end)
            }

            /// Selects all keys from `key` on.
            #[must_use]
            pub fn from_key(key: impl Into<Vec<u8>>) -> Self {
                Self::range(key, FIRST)
            }

            /// Selects all keys.
            #[must_use]
            pub fn all() -> Self {
                Self::from_key(FIRST)
            }

            /// Selects the keys from `start` up to, but not including, `end`.
            #[must_use]
            pub fn range(start: impl Into<Vec<u8>>, end: impl Into<Vec<u8>>) -> Self {
                let (start, end) = (bytes(start), bytes(end));
                let start = if start.is_empty() { Bytes::from_static($empty_start) } else { start };
                Self { key: start, range_end: end, ..Self::default() }
            }
        }
    )*};
}

of_keys! {
    // Keys cannot be empty, so a range from "" starts at the smallest key.
    RangeRequest, FIRST;
    WatchCreateRequest, FIRST;
    // An empty prefix is more often a missing setting than a wish to delete everything. The server refuses it.
    DeleteRangeRequest, b"";
}

impl PutRequest {
    /// Writes `value` to `key`.
    #[must_use]
    pub fn new(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self { key: bytes(key), value: bytes(value), ..Self::default() }
    }

    /// Attaches the key to a lease. The key is deleted when the lease ends.
    #[must_use]
    pub fn lease(self, lease: i64) -> Self {
        Self { lease, ..self }
    }

    /// Includes the previous value in the response.
    #[must_use]
    pub fn prev_kv(self) -> Self {
        Self { prev_kv: true, ..self }
    }
}

impl RangeRequest {
    /// Returns at most `limit` keys.
    #[must_use]
    pub fn limit(self, limit: u32) -> Self {
        Self { limit: limit.into(), ..self }
    }

    /// Reads at a past revision.
    #[must_use]
    pub fn revision(self, revision: i64) -> Self {
        Self { revision, ..self }
    }

    /// Reads the node's local state without contacting the others. This is faster, but may be stale.
    #[must_use]
    pub fn serializable(self) -> Self {
        Self { serializable: true, ..self }
    }

    /// Omits the values.
    #[must_use]
    pub fn keys_only(self) -> Self {
        Self { keys_only: true, ..self }
    }

    /// Returns only the number of keys.
    #[must_use]
    pub fn count_only(self) -> Self {
        Self { count_only: true, ..self }
    }

    /// Sorts in ascending order.
    #[must_use]
    pub fn ascending(self, by: SortTarget) -> Self {
        Self { sort_order: SortOrder::Ascend.into(), sort_target: by.into(), ..self }
    }

    /// Sorts in descending order.
    #[must_use]
    pub fn descending(self, by: SortTarget) -> Self {
        Self { sort_order: SortOrder::Descend.into(), sort_target: by.into(), ..self }
    }
}

impl DeleteRangeRequest {
    /// Includes the deleted keys and values in the response.
    #[must_use]
    pub fn prev_kv(self) -> Self {
        Self { prev_kv: true, ..self }
    }
}

impl CompactionRequest {
    /// Discards the versions superseded before `revision`, which becomes the oldest readable revision.
    #[must_use]
    pub fn before(revision: i64) -> Self {
        Self { revision, physical: false }
    }
}

macro_rules! with_revision {
    ($($answer:ident)*) => {$(
        impl $answer {
            /// Returns the store's revision when the request was executed.
            #[must_use]
            pub fn revision(&self) -> i64 {
                self.header.as_ref().map_or(0, |header| header.revision)
            }
        }
    )*};
}

with_revision! { PutResponse RangeResponse DeleteRangeResponse TxnResponse }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_use_etcds_encoding() {
        let of = |request: Get| (request.key.to_vec(), request.range_end.to_vec());
        assert_eq!(of(Get::key("a")), (b"a".to_vec(), vec![]));
        assert_eq!(of(Get::range("a", "c")), (b"a".to_vec(), b"c".to_vec()));
        assert_eq!(of(Get::prefix("ab")), (b"ab".to_vec(), b"ac".to_vec()));
        assert_eq!(of(Get::from_key("a")), (b"a".to_vec(), vec![0]));
        for all in [Get::prefix(""), Get::all(), Get::from_key("")] {
            assert_eq!(of(all), (vec![0], vec![0]));
        }
        assert_eq!(&end_of_prefix(b"a\xFF\xFF")[..], b"b");
        assert_eq!(&end_of_prefix(b"\xFF")[..], b"\0");
    }
}
