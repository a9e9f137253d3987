//! [`AnyReply`]: a state machine's reply whose type is erased.

use std::{any::Any, fmt};

use bytes::Bytes;

/// Decodes the reply to a forwarded proposal, or says why it cannot.
pub(crate) type DecodeReply = fn(Bytes) -> Result<AnyReply, String>;

/// The reply of an [`AnyMachine`](super::machine::AnyMachine). Not a stable interface.
pub struct AnyReply(Contents);

enum Contents {
    /// The most common type of reply needs no allocation.
    Bytes(Bytes),
    Other(Box<dyn DynReply>),
}

/// What an [`AnyReply`] needs from its contents.
trait DynReply: Any + Send {
    fn encode(self: Box<Self>) -> Bytes;
}

impl<R: Into<Bytes> + Send + 'static> DynReply for R {
    fn encode(self: Box<Self>) -> Bytes {
        (*self).into()
    }
}

impl AnyReply {
    pub(crate) fn new<R: Into<Bytes> + Send + 'static>(reply: R) -> Self {
        Self(match cast(reply) {
            Ok(bytes) => Contents::Bytes(bytes),
            Err(other) => Contents::Other(Box::new(other)),
        })
    }

    /// The [`DecodeReply`] for replies of type `R`.
    pub(crate) fn decode<R>(bytes: Bytes) -> Result<Self, String>
    where
        R: Into<Bytes> + TryFrom<Bytes, Error: fmt::Display> + Send + 'static,
    {
        match R::try_from(bytes) {
            Ok(reply) => Ok(Self::new(reply)),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns the reply as an `R`, which is the type that it was created from, or `AnyReply`.
    ///
    /// # Panics
    /// If `R` is another type.
    #[must_use]
    pub fn downcast<R: 'static>(self) -> R {
        let reply = match cast(self) {
            Ok(erased) => Some(erased),
            Err(Self(Contents::Bytes(bytes))) => cast(bytes).ok(),
            Err(Self(Contents::Other(other))) => (other as Box<dyn Any>).downcast().ok().map(|reply| *reply),
        };
        reply.expect("a handle has the type of its state machine")
    }
}

impl From<Bytes> for AnyReply {
    fn from(bytes: Bytes) -> Self {
        Self(Contents::Bytes(bytes))
    }
}

impl From<AnyReply> for Bytes {
    fn from(reply: AnyReply) -> Self {
        match reply.0 {
            Contents::Bytes(bytes) => bytes,
            Contents::Other(other) => other.encode(),
        }
    }
}

impl fmt::Debug for AnyReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AnyReply").finish_non_exhaustive()
    }
}

/// Returns `value` as a `U` if that is its type, and otherwise gives it back. Does not allocate.
pub(super) fn cast<T: 'static, U: 'static>(value: T) -> Result<U, T> {
    let mut slot = Some(value);
    let taken = (&mut slot as &mut dyn Any).downcast_mut::<Option<U>>().and_then(Option::take);
    if let Some(value) = taken {
        return Ok(value);
    }

    match slot {
        Some(value) => Err(value),
        None => unreachable!("the value was either taken or left"),
    }
}
