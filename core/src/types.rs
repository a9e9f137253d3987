//! Newtypes for the protocol's numbers, so that they cannot be confused with one another.

use core::{fmt, time::Duration};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident, $short:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($short, "{}"), self.0)
            }
        }
    };
}

number! {
    /// An election term: Raft's logical clock. Each term has at most one leader (paper §5.1). Terms are below
    /// 2⁶³, and 0 precedes the first election.
    Term, "T"
}

number! {
    /// A position in the log, starting at 1; 0 stands for the empty log (paper §5.3). Indexes are below 2⁶³.
    Index, "i"
}

number! {
    /// Identifies a node. Never 0, and never reused after its node leaves (see
    /// [`Membership`](crate::Membership)).
    NodeId, "n"
}

number! {
    /// Identifies one of the Raft groups that a process hosts.
    GroupId, "g"
}

number! {
    /// Counts a node's restarts. The store issues it and makes it durable before the first step, so that
    /// replies and receipts from an earlier run are never mistaken for current ones.
    Incarnation, "inc"
}

number! {
    /// The sequence number of a [`Write`](crate::Write) within an incarnation, consecutive from 1.
    WriteSeq, "w"
}

number! {
    /// The caller's identifier for a request. The core returns it with the outcome and does not interpret it.
    Token, "t"
}

number! {
    /// A point in time, in µs since an epoch that the driver picks. With leases, the clock must include time
    /// spent suspended (`CLOCK_BOOTTIME` on Linux).
    Instant, "@"
}

impl Term {
    /// The exclusive upper bound of terms. It keeps increments from overflowing and exposes absurd values.
    pub const LIMIT: Self = Self(1 << 63);

    /// Returns the next term; `None` if it would reach [`Term::LIMIT`].
    #[must_use]
    pub fn next(self) -> Option<Self> {
        let next = Self(self.0.saturating_add(1));
        (next < Self::LIMIT).then_some(next)
    }
}

impl Index {
    /// The exclusive upper bound of indexes.
    pub const LIMIT: Self = Self(1 << 63);

    /// Returns the next index. Valid indexes are below 2⁶³, so this cannot overflow.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// Returns the previous index, saturating at 0.
    #[must_use]
    pub const fn prev(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Returns the index `count` entries later.
    #[must_use]
    pub const fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }

    /// Returns the number of entries after `earlier` up to and including `self`, saturating at 0.
    #[must_use]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl Instant {
    /// Returns the instant `us` microseconds later.
    #[must_use]
    pub const fn plus(self, us: u64) -> Self {
        Self(self.0.saturating_add(us))
    }

    /// Returns the microseconds elapsed since `earlier`, saturating at 0.
    #[must_use]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Converts the time since the clock's epoch, such as the `elapsed()` of a `std::time::Instant`.
impl From<Duration> for Instant {
    fn from(elapsed: Duration) -> Self {
        Self(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX))
    }
}

impl WriteSeq {
    /// Returns the next sequence number.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

/// Identifies a log entry. Two logs that contain the same id are identical up to it (Log Matching, paper
/// §5.3).
///
/// Ids are ordered by term, then index, which is the "up-to-date" comparison of paper §5.4.1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId {
    /// The term in which a leader appended the entry.
    pub term: Term,
    /// The entry's position in the log.
    pub index: Index,
}

impl LogId {
    /// The position before the first entry.
    pub const ZERO: Self = Self { term: Term(0), index: Index(0) };

    /// Returns the id of the entry appended at `index` in `term`.
    #[must_use]
    pub const fn new(term: Term, index: Index) -> Self {
        Self { term, index }
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@T{}", self.index, self.term)
    }
}

impl fmt::Debug for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The persistent currentTerm and votedFor of Figure 2. They must be durable before a message that depends on
/// them is sent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// The latest term that this node has seen.
    pub term: Term,
    /// The candidate that this node voted for in that term.
    pub vote: Option<NodeId>,
}

/// A range of consecutive tokens. A batch of proposals uses one token per entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Tokens {
    /// The first token.
    pub first: Token,
    /// The number of tokens.
    pub count: u64,
}

impl Tokens {
    /// Returns a range of one token.
    #[must_use]
    pub const fn one(token: Token) -> Self {
        Self { first: token, count: 1 }
    }

    /// Iterates over the tokens in order.
    pub fn iter(self) -> impl Iterator<Item = Token> {
        (0..self.count).map(move |i| Token(self.first.0.wrapping_add(i)))
    }
}
