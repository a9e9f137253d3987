//! Builds requests to the KV service.
#![allow(dead_code, reason = "each test uses its own part")]

use bytes::Bytes;
use quorate_coord::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

pub(crate) fn get(key: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), ..RangeRequest::default() }
}

pub(crate) fn range(key: &str, range_end: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), range_end: bytes(range_end), ..RangeRequest::default() }
}

/// All keys there are.
pub(crate) fn all() -> RangeRequest {
    range("\0", "\0")
}

pub(crate) fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false }
}

pub(crate) fn op(request: impl Into<Op>) -> RequestOp {
    RequestOp { request: Some(request.into().0) }
}

pub(crate) struct Op(Request);

macro_rules! ops {
    ($($from:ty => $variant:ident),*) => {
        $(impl From<$from> for Op {
            fn from(request: $from) -> Self {
                Self(Request::$variant(request))
            }
        })*
    };
}

ops!(RangeRequest => RequestRange, PutRequest => RequestPut, DeleteRangeRequest => RequestDeleteRange,
     TxnRequest => RequestTxn);

/// A transaction without conditions.
pub(crate) fn txn(success: impl IntoIterator<Item = RequestOp>) -> TxnRequest {
    TxnRequest { success: success.into_iter().collect(), ..TxnRequest::default() }
}

pub(crate) fn txn_if(compare: Compare, then: Vec<RequestOp>, otherwise: Vec<RequestOp>) -> TxnRequest {
    TxnRequest { compare: vec![compare], success: then, failure: otherwise }
}
