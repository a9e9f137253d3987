//! Transactions: comparisons followed by one of two lists of operations, all in one revision.

use std::marker::PhantomData;

use bytes::Bytes;

use super::kv::{bytes, end_of_prefix};
pub use crate::pb::etcdserverpb::Compare;
use crate::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};

/// Evaluates comparisons, then runs one of two lists of operations, atomically. No key may be written twice.
///
/// ```
/// use quorate_coord_api::{Compare, Delete, Get, Put, Txn};
///
/// // Rename a key if its value is unchanged and the new name is free.
/// let rename = Txn::new()
///     .when(Compare::value("old").equals("text"))
///     .when(Compare::missing("new"))
///     .then(Delete::key("old"))
///     .then(Put::new("new", "text"))
///     .otherwise(Get::key("old"))
///     .otherwise(Get::key("new"));
/// ```
pub type Txn = TxnRequest;

impl TxnRequest {
    /// Creates an empty transaction.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a comparison.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.compare.push(compare);
        self
    }

    /// Adds an operation to run if all comparisons hold.
    #[must_use]
    pub fn then(mut self, operation: impl Into<RequestOp>) -> Self {
        self.success.push(operation.into());
        self
    }

    /// Adds an operation to run if any comparison fails.
    #[must_use]
    pub fn otherwise(mut self, operation: impl Into<RequestOp>) -> Self {
        self.failure.push(operation.into());
        self
    }
}

impl Compare {
    /// The key's value. Every comparison of it fails if the key does not exist.
    pub fn value(key: impl Into<Vec<u8>>) -> Field<Vec<u8>> {
        Field::of(key, CompareTarget::Value)
    }

    /// The number of writes since the key was created; 0 if it does not exist.
    pub fn version(key: impl Into<Vec<u8>>) -> Field<i64> {
        Field::of(key, CompareTarget::Version)
    }

    /// The revision that created the key; 0 if it does not exist.
    pub fn create_revision(key: impl Into<Vec<u8>>) -> Field<i64> {
        Field::of(key, CompareTarget::Create)
    }

    /// The revision that last wrote the key; 0 if it does not exist.
    pub fn mod_revision(key: impl Into<Vec<u8>>) -> Field<i64> {
        Field::of(key, CompareTarget::Mod)
    }

    /// The id of the key's lease; 0 for none.
    pub fn lease(key: impl Into<Vec<u8>>) -> Field<i64> {
        Field::of(key, CompareTarget::Lease)
    }

    /// Holds if the key does not exist.
    #[must_use]
    pub fn missing(key: impl Into<Vec<u8>>) -> Self {
        Self::create_revision(key).equals(0)
    }

    /// Holds if the key exists.
    #[must_use]
    pub fn exists(key: impl Into<Vec<u8>>) -> Self {
        Self::create_revision(key).greater(0)
    }

    /// Applies the comparison to every key that has the given key as a prefix.
    #[must_use]
    pub fn with_prefix(self) -> Self {
        Self { range_end: end_of_prefix(&self.key), ..self }
    }
}

/// The left-hand side of a comparison. Its methods add the operator and the operand.
#[derive(Clone, Debug)]
#[must_use]
pub struct Field<T> {
    key: Bytes,
    target: CompareTarget,
    operand: PhantomData<T>,
}

impl<T: Operand> Field<T> {
    fn of(key: impl Into<Vec<u8>>, target: CompareTarget) -> Self {
        Self { key: bytes(key), target, operand: PhantomData }
    }

    /// Holds if the field equals `operand`.
    #[must_use]
    pub fn equals(self, operand: impl Into<T>) -> Compare {
        self.is(CompareResult::Equal, operand)
    }

    /// Holds if the field does not equal `operand`.
    #[must_use]
    pub fn differs(self, operand: impl Into<T>) -> Compare {
        self.is(CompareResult::NotEqual, operand)
    }

    /// Holds if the field is greater than `operand`.
    #[must_use]
    pub fn greater(self, operand: impl Into<T>) -> Compare {
        self.is(CompareResult::Greater, operand)
    }

    /// Holds if the field is less than `operand`.
    #[must_use]
    pub fn less(self, operand: impl Into<T>) -> Compare {
        self.is(CompareResult::Less, operand)
    }

    fn is(self, result: CompareResult, operand: impl Into<T>) -> Compare {
        Compare {
            result: result.into(),
            target: self.target.into(),
            key: self.key,
            target_union: Some(operand.into().of(self.target)),
            range_end: Bytes::new(),
        }
    }
}

/// A value that a [`Field`] can be compared with.
pub trait Operand {
    #[doc(hidden)]
    fn of(self, target: CompareTarget) -> TargetUnion;
}

impl Operand for Vec<u8> {
    fn of(self, _: CompareTarget) -> TargetUnion {
        TargetUnion::Value(self.into())
    }
}

impl Operand for i64 {
    fn of(self, target: CompareTarget) -> TargetUnion {
        match target {
            CompareTarget::Version => TargetUnion::Version(self),
            CompareTarget::Create => TargetUnion::CreateRevision(self),
            CompareTarget::Mod => TargetUnion::ModRevision(self),
            CompareTarget::Lease => TargetUnion::Lease(self),
            CompareTarget::Value => TargetUnion::Value(self.to_string().into()),
        }
    }
}

macro_rules! operations {
    ($($request:ident $kind:ident)*) => {$(
        impl From<$request> for RequestOp {
            fn from(request: $request) -> Self {
                Self { request: Some(Request::$kind(request)) }
            }
        }
    )*};
}

operations! {
    RangeRequest RequestRange
    PutRequest RequestPut
    DeleteRangeRequest RequestDeleteRange
    TxnRequest RequestTxn
}

/// Accessors for the response to the `n`th executed operation, counted from 0. Each returns `None` if that
/// operation was of another kind.
impl TxnResponse {
    /// Returns the response to a [`Get`](super::Get).
    #[must_use]
    pub fn get(&self, n: usize) -> Option<&RangeResponse> {
        match self.responses.get(n)?.response.as_ref()? {
            Response::ResponseRange(answer) => Some(answer),
            _ => None,
        }
    }

    /// Returns the response to a [`Put`](super::Put).
    #[must_use]
    pub fn put(&self, n: usize) -> Option<&PutResponse> {
        match self.responses.get(n)?.response.as_ref()? {
            Response::ResponsePut(answer) => Some(answer),
            _ => None,
        }
    }

    /// Returns the response to a [`Delete`](super::Delete).
    #[must_use]
    pub fn deleted(&self, n: usize) -> Option<&DeleteRangeResponse> {
        match self.responses.get(n)?.response.as_ref()? {
            Response::ResponseDeleteRange(answer) => Some(answer),
            _ => None,
        }
    }

    /// Returns the response to a nested transaction.
    #[must_use]
    pub fn txn(&self, n: usize) -> Option<&TxnResponse> {
        match self.responses.get(n)?.response.as_ref()? {
            Response::ResponseTxn(answer) => Some(answer),
            _ => None,
        }
    }
}
