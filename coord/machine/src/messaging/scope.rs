//! What an operation on a queue or stream may know and use besides its own state.

use std::cell::{Cell, RefCell};

use quorate_coord_api::pb::{
    command::Author,
    messaging::{Failure, failure::Code},
};

use crate::{
    auth::{Access, Auth},
    tree::Garbage,
};

/// The limit on the bytes that one request returns, copies or visits, so that it cannot stall the replicas. Its
/// first item is exempt.
const MAX_RESPONSE_BYTES: u64 = 8 << 20;

/// The kinds of object that roles grant access to. Each is protected like the key `PREFIX/NAME`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Queue,
    Stream,
    /// Only sending to a queue.
    Send,
    /// Only appending to a stream.
    Append,
}

impl Kind {
    pub(super) fn key(self, name: &[u8]) -> Vec<u8> {
        let prefix: &[u8] = match self {
            Self::Queue => b"quorate/queues/",
            Self::Stream => b"quorate/streams/",
            Self::Send => b"quorate/send/",
            Self::Append => b"quorate/append/",
        };
        [prefix, name].concat()
    }
}

/// A point in the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    /// The replicated clock.
    pub(crate) clock: u64,
    pub(crate) rules: crate::legacy::Rules,
    /// The [floor](quorate::members::Timeline::floor) of the timeline.
    pub(crate) floor: u64,
}

/// The circumstances of one request. They are equal on all replicas.
///
/// # Invariants
/// `response_bytes` only grows, and exceeds `max_bytes` only if the first item alone does. Only
/// [`Scope::respond_with`] changes it.
#[derive(Debug)]
pub(crate) struct Scope<'a> {
    pub(super) auth: &'a Auth,
    pub(super) author: &'a Author,
    pub(crate) at: Moment,
    /// The Unix time, in milliseconds, according to the node that received the request. It may go backwards.
    pub(crate) time_ms: u64,
    /// What is left of the message quota.
    pub(super) free_bytes: u64,
    /// Whether a voter's disk is full.
    pub(super) is_disk_full: bool,
    /// The limit on `response_bytes`.
    pub(super) max_bytes: u64,
    /// From this size of the response on, a receive, read or claim returns only one item.
    pub(super) allowance_bytes: u64,
    pub(super) response_bytes: Cell<u64>,
    /// What `response_bytes` was when the current operation began.
    earlier_bytes: Cell<u64>,
    /// Whether something did not fit within `max_bytes`.
    pub(super) is_cut: Cell<bool>,
    /// Takes what the request deletes.
    pub(crate) garbage: RefCell<Garbage>,
}

impl<'a> Scope<'a> {
    pub(super) fn new(auth: &'a Auth, author: &'a Author, at: Moment, time_ms: u64) -> Self {
        Self {
            auth,
            author,
            at,
            time_ms,
            free_bytes: u64::MAX,
            is_disk_full: false,
            max_bytes: MAX_RESPONSE_BYTES,
            allowance_bytes: u64::MAX,
            response_bytes: Cell::new(0),
            earlier_bytes: Cell::new(0),
            is_cut: Cell::new(false),
            garbage: RefCell::default(),
        }
    }

    /// Checks the caller's permission for a queue or stream.
    pub(crate) fn authorize(&self, access: Access, kind: Kind, name: &[u8]) -> Result<(), Failure> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        let key = kind.key(name);
        self.auth.may(self.author, access, &key, &[]).map_err(|_| {
            let access = if matches!(access, Access::Read) { "read" } else { "write" };
            let key = key.escape_ascii();
            Code::PermissionDenied.with(format!("permission denied: the user needs {access} access to {key}"))
        })
    }

    /// Returns whether the caller has the permission to produce only. `kind` is [`Kind::Send`] or [`Kind::Append`].
    pub(crate) fn is_producer(&self, kind: Kind, name: &[u8]) -> bool {
        self.at.rules.has_producers() && self.authorize(Access::Write, kind, name).is_ok()
    }

    /// Checks a send or an append, which write access as a `producer` or to the `whole` object allows.
    pub(crate) fn authorize_producer(&self, producer: Kind, whole: Kind, name: &[u8]) -> Result<(), Failure> {
        if self.is_producer(producer, name) {
            return Ok(());
        }
        self.authorize(Access::Write, whole, name).map_err(|mut failure| {
            let key = producer.key(name);
            failure.message = format!("{}, or only to {}", failure.message, key.escape_ascii());
            failure
        })
    }

    /// Checks that the quota allows `bytes` more. Operations that drain a backlog must not call this.
    pub(crate) fn reserve(&self, bytes: u64) -> Result<(), Failure> {
        if self.is_disk_full && bytes > 0 {
            return Err(
                Code::NoSpace.with("a member's disk is full: consume or trim messages, or enlarge the disk")
            );
        }
        if bytes <= self.free_bytes {
            return Ok(());
        }
        Err(Code::NoSpace
            .with("the message quota is used up: consume or trim messages, or raise --quota-message-bytes"))
    }

    pub(crate) fn begin_operation(&self) {
        self.earlier_bytes.set(self.response_bytes.get());
    }

    /// Returns whether the current receive, read or claim may return another item. It may always return its first,
    /// because an empty result would say that there is nothing.
    pub(crate) const fn has_allowance(&self) -> bool {
        let bytes = self.response_bytes.get();
        bytes == self.earlier_bytes.get() || bytes < self.allowance_bytes
    }

    /// Counts `bytes` towards the response, and returns whether they fit.
    pub(crate) fn respond_with(&self, bytes: u64) -> bool {
        let before = self.response_bytes.get();
        let fits = before == 0 || before + bytes <= self.max_bytes;
        if fits {
            self.response_bytes.set(before + bytes);
        } else {
            self.is_cut.set(true);
        }
        fits
    }

    /// Like [`Scope::respond_with`], for work that cannot stop early.
    pub(crate) fn spend(&self, bytes: u64) -> Result<(), Failure> {
        let too_much = || Code::TooLarge.with("the request reads too much: ask for less, or split it");
        self.respond_with(bytes).then_some(()).ok_or_else(too_much)
    }
}
