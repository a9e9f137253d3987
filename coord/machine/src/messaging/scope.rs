//! What an operation on a queue or stream may know and use besides its own state.

use std::cell::Cell;

use quorate_coord_api::pb::{
    command::Author,
    messaging::{Failure, failure::Code},
};

use crate::auth::{Access, Auth};

/// The limit on the bytes that one request returns, copies or visits, so that it cannot stall the replicas. Its
/// first item is exempt.
const MAX_RESPONSE_BYTES: u64 = 8 << 20;

/// The kinds of object that roles grant access to. Each is protected like the key `PREFIX/NAME`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Queue,
    Stream,
}

/// The circumstances of one request. They are equal on all replicas.
#[derive(Debug)]
pub(crate) struct Scope<'a> {
    pub(super) auth: &'a Auth,
    pub(super) author: &'a Author,
    /// The replicated clock.
    pub(crate) clock: u64,
    /// The Unix time, in milliseconds, on the node that received the request. It may go backwards.
    pub(crate) time_ms: u64,
    /// What is left of the message quota.
    pub(super) free_bytes: u64,
    pub(super) response_bytes: Cell<u64>,
}

impl Scope<'_> {
    /// Checks the caller's permission for a queue or stream.
    pub(crate) fn authorize(&self, access: Access, kind: Kind, name: &[u8]) -> Result<(), Failure> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        let prefix: &[u8] = match kind {
            Kind::Queue => b"quorate/queues/",
            Kind::Stream => b"quorate/streams/",
        };
        let key = [prefix, name].concat();
        self.auth.may(self.author, access, &key, &[]).map_err(|_| {
            let access = if matches!(access, Access::Read) { "read" } else { "write" };
            let key = key.escape_ascii();
            Code::PermissionDenied.with(format!("permission denied: the user needs {access} access to {key}"))
        })
    }

    /// Checks that the quota allows `bytes` more. Operations that drain a backlog must not call this.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<(), Failure> {
        if bytes <= self.free_bytes {
            return Ok(());
        }
        Err(Code::NoSpace
            .with("the message quota is used up: consume or trim messages, or raise --quota-message-bytes"))
    }

    /// Counts `bytes` towards the response, and returns whether they fit.
    pub(crate) fn respond_with(&self, bytes: u64) -> bool {
        let before = self.response_bytes.get();
        let fits = before == 0 || before + bytes <= MAX_RESPONSE_BYTES;
        self.response_bytes.set(if fits { before + bytes } else { before });
        fits
    }

    /// Like [`Scope::respond_with`], for work that cannot stop early.
    pub(crate) fn spend(&self, bytes: u64) -> Result<(), Failure> {
        let too_much = || Code::TooLarge.with("the request reads too much: ask for less, or split it");
        self.respond_with(bytes).then_some(()).ok_or_else(too_much)
    }
}
