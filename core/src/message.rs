//! Messages between nodes: the RPCs of Figure 2, as one-way messages.

use alloc::boxed::Box;

use crate::{Few, Incarnation, Index, LogId, Run, Snapshot, Term};

/// A message between two nodes of a group.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Message {
    /// The sender's current term.
    pub term: Term,
    /// The message's kind and contents.
    pub body: Body,
}

/// The kind and contents of a [`Message`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
// An explicit tag, rather than a niche inside the entries: the variant is tested four times between sender
// and receiver, and is often known at compile time.
#[repr(u64)]
pub enum Body {
    /// Asks whether the receiver would vote for the sender in the sender's next term (dissertation 9.6). It
    /// changes no term or vote.
    PreVote {
        /// The id of this pre-vote.
        id: RequestId,
        /// The sender's last log entry.
        last: LogId,
    },
    /// The reply to a [`Body::PreVote`].
    PreVoteReply {
        /// The id of the pre-vote.
        id: RequestId,
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// RequestVote (paper §5.2, §5.4.1).
    Vote {
        /// The candidate's last log entry: lastLogIndex and lastLogTerm.
        last: LogId,
        /// The last entry that the candidate knows to be committed. A receiver that has this entry can commit
        /// it too.
        commit: LogId,
        /// The leader told the candidate to campaign ([`Body::TimeoutNow`]), so nodes that still hear from
        /// that leader may vote anyway (dissertation 3.10).
        transfer: bool,
    },
    /// The reply to a [`Body::Vote`] of the same term.
    VoteReply {
        /// voteGranted.
        granted: bool,
        /// The last entry that the voter knows to be committed.
        commit: LogId,
    },
    /// AppendEntries (paper §5.3). It may carry no entries.
    Append {
        /// prevLogIndex, prevLogTerm.
        prev: LogId,
        /// leaderCommit.
        commit: Index,
        /// The entries that directly follow `prev`.
        entries: Few<Run>,
    },
    /// A successful AppendEntries reply: the follower's log matches the leader's, and is durable, up to an
    /// index.
    Appended {
        /// The last index that matches and is durable.
        up_to: Index,
    },
    /// A failed AppendEntries reply: the follower does not have the entry that precedes the new ones.
    Conflict {
        /// The prevLogIndex of the rejected append.
        prev: Index,
        /// The last entry that the logs could share: its index is at most `prev` and its term at most
        /// prevLogTerm. This lets the leader backtrack a whole term at a time (end of paper §5.3).
        hint: LogId,
    },
    /// Maintains the leader's authority (paper §5.2) and asks the follower to confirm it (§8).
    Heartbeat {
        /// leaderCommit, capped at the receiver's matchIndex.
        commit: Index,
        /// The number of this heartbeat round within the term.
        round: u64,
        /// The leader is idle and its log ends at `commit`. A follower that has the whole log may sleep
        /// ([`Config::quiesce_after`](crate::Config)).
        quiesce: bool,
    },
    /// The reply to a [`Body::Heartbeat`].
    HeartbeatReply {
        /// The round acknowledged; 0 in a reply that only tells a stale leader of a higher term.
        round: u64,
        /// The follower is asleep, as the heartbeat requested.
        asleep: bool,
    },
    /// Announces a new commit index. There is no reply.
    Commit {
        /// leaderCommit, capped at the receiver's matchIndex.
        commit: Index,
    },
    /// Asks the leader for the index that a follower must apply before it serves its pending reads
    /// (dissertation 6.4).
    ReadIndex {
        /// The id of this request.
        id: RequestId,
    },
    /// The reply to a [`Body::ReadIndex`].
    ReadIndexReply {
        /// The id of the request.
        id: RequestId,
        /// readIndex; `None` if the sender is not the leader.
        index: Option<Index>,
    },
    /// Tells an up-to-date voter to start an election now, to transfer leadership to it (dissertation 3.10).
    TimeoutNow,
    /// InstallSnapshot (paper §7), without the data. The receiver's driver delivers this message once it has
    /// durably staged the data. If the same step emits no [`Write`](crate::Write) that installs the snapshot,
    /// the driver may discard the data. The reply is [`Body::Appended`].
    InstallSnapshot {
        /// The snapshot's metadata.
        snapshot: Box<Snapshot>,
    },
}

/// The role in which a node sends a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SenderRole {
    /// Requests a pre-vote, for a term that has not started.
    PreCandidate,
    /// Replies to a pre-vote.
    PreVoter,
    /// Requests a vote in its own term.
    Candidate,
    /// Sends unprompted, as the leader.
    Leader,
    /// Requests a read index.
    Requester,
    /// Replies to any request other than a pre-vote.
    Responder,
}

impl Body {
    pub(crate) const fn sender_role(&self) -> SenderRole {
        match self {
            Self::PreVote { .. } => SenderRole::PreCandidate,
            Self::PreVoteReply { .. } => SenderRole::PreVoter,
            Self::Vote { .. } => SenderRole::Candidate,
            Self::Append { .. }
            | Self::Heartbeat { .. }
            | Self::Commit { .. }
            | Self::TimeoutNow
            | Self::InstallSnapshot { .. } => SenderRole::Leader,
            Self::ReadIndex { .. } => SenderRole::Requester,
            Self::VoteReply { .. }
            | Self::Appended { .. }
            | Self::Conflict { .. }
            | Self::HeartbeatReply { .. }
            | Self::ReadIndexReply { .. } => SenderRole::Responder,
        }
    }
}

/// Identifies a request. It includes the incarnation, so a reply to a request from before a restart is never
/// mistaken for a current one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RequestId {
    /// The requester's incarnation.
    pub incarnation: Incarnation,
    /// A counter within the incarnation.
    pub number: u64,
}

/// The persist-before-send dependencies of a message: the sender's state that must be durable before it is
/// sent.
#[doc(alias = "persist_before_send")]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claims {
    /// The message depends on the sender's term and vote.
    pub hard_state: bool,
    /// The message asserts that the sender's log is durable up to this index.
    pub log: Option<Index>,
}

/// A message's traffic class. A transport should not let one class wait behind another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Class {
    /// Small and latency-sensitive: votes, heartbeats, acknowledgements and reads.
    Control,
    /// Possibly large: log entries. InstallSnapshot travels with its data, by whatever means the driver uses.
    Append,
}

impl Message {
    /// Returns the state that must be durable before this message is sent. The match is deliberately
    /// exhaustive, so that every new kind of message has to declare its dependencies.
    #[must_use]
    #[inline]
    pub const fn claims(&self) -> Claims {
        const NOTHING: Claims = Claims { hard_state: false, log: None };
        const TERM_AND_VOTE: Claims = Claims { hard_state: true, log: None };

        match &self.body {
            // A pre-vote is not binding.
            Body::PreVote { .. } | Body::PreVoteReply { .. } => NOTHING,
            // The request also waits for the log that it advertises. Otherwise a candidate could lose the end
            // of its log in a crash, and then be elected by votes that were granted to the longer log.
            Body::Vote { last, .. } => Claims { hard_state: true, log: Some(last.index) },
            Body::Appended { up_to } => Claims { hard_state: true, log: Some(*up_to) },
            // A leader's appends do not wait for its own disk, so replication overlaps its fsync
            // (dissertation 10.2.1). Heartbeat replies depend only on the term and vote, so reads do not wait
            // for log writes.
            Body::VoteReply { .. }
            | Body::Append { .. }
            | Body::Conflict { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::Commit { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TimeoutNow
            | Body::InstallSnapshot { .. } => TERM_AND_VOTE,
        }
    }

    /// Returns the message's traffic class.
    #[must_use]
    pub const fn class(&self) -> Class {
        match &self.body {
            Body::Append { .. } | Body::InstallSnapshot { .. } => Class::Append,
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::Appended { .. }
            | Body::Conflict { .. }
            | Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::Commit { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TimeoutNow => Class::Control,
        }
    }

    /// Checks that the message is well formed, independently of any node's state. Both
    /// [`decode`](crate::wire::decode) and [`step`](crate::Raft::step) call this, so the rules also cover
    /// transports that do not serialize.
    ///
    /// # Errors
    /// The first rule that the message breaks.
    #[inline]
    pub fn validate(&self) -> Result<(), Malformed> {
        // Before its first election a node is in term 0, and sends only pre-votes and their replies.
        let is_pre_vote = matches!(self.body, Body::PreVote { .. } | Body::PreVoteReply { .. });
        let is_too_early = self.term == Term(0) && !is_pre_vote;
        if self.term >= Term::LIMIT || is_too_early {
            return Err(Malformed::Term(self.term));
        }

        match &self.body {
            Body::PreVote { last, .. } => check_log_id(*last, self.term),
            Body::Vote { last, commit, .. } => {
                check_log_id(*last, self.term)?;

                // The committed entry cannot be beyond the end of the log, in term or in index.
                check_log_id(*commit, last.term)?;
                if commit.index > last.index {
                    return Err(Malformed::Index(commit.index));
                }
                Ok(())
            }
            Body::VoteReply { commit, .. } => check_log_id(*commit, self.term),
            Body::InstallSnapshot { snapshot } => {
                // A snapshot includes at least one entry.
                let last = snapshot.last;
                if last.index == Index(0) {
                    return Err(Malformed::Index(last.index));
                }
                check_log_id(last, self.term)
            }
            Body::Conflict { prev, hint } => {
                check_index(*prev)?;
                check_log_id(*hint, self.term)
            }
            Body::Append { prev, commit, entries } => {
                check_index(*commit)?;
                check_log_id(*prev, self.term)?;
                check_entries(*prev, entries, self.term)
            }
            Body::Appended { up_to: index }
            | Body::Heartbeat { commit: index, .. }
            | Body::Commit { commit: index } => check_index(*index),
            Body::ReadIndexReply { index, .. } => check_index(index.unwrap_or_default()),
            Body::PreVoteReply { .. }
            | Body::HeartbeatReply { .. }
            | Body::ReadIndex { .. }
            | Body::TimeoutNow => Ok(()),
        }
    }
}

/// The reason why a message is malformed. No correct node sends such a message.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
pub enum Malformed {
    /// The term is out of range.
    #[error("term {0} is out of range (from 1 and below 2^63)")]
    Term(Term),
    /// An index is out of range.
    #[error("index {0} is out of range (below 2^63)")]
    Index(Index),
    /// An entry id is impossible: its term is too high, or only one of its term and index is zero.
    #[error("entry id {id} is invalid in term {term}")]
    LogId {
        /// The entry id.
        id: LogId,
        /// The highest term that the entry could have.
        term: Term,
    },
    /// The entries have a gap, are out of order, or have an impossible term.
    #[error("entries ending at {found} cannot follow {after}")]
    Entries {
        /// The preceding entry.
        after: LogId,
        /// The last entry of the offending run.
        found: LogId,
    },
}

#[inline]
fn check_index(index: Index) -> Result<(), Malformed> {
    if index < Index::LIMIT { Ok(()) } else { Err(Malformed::Index(index)) }
}

/// Checks that `id` could be the end of a log whose terms are at most `max_term`.
#[inline]
fn check_log_id(id: LogId, max_term: Term) -> Result<(), Malformed> {
    // The empty log ends at index 0 in term 0. For an entry, both start at 1.
    let is_half_zero = (id.index == Index(0)) != (id.term == Term(0));
    if is_half_zero || id.term > max_term {
        return Err(Malformed::LogId { id, term: max_term });
    }
    check_index(id.index)
}

/// Checks that `entries` could follow `prev` in the log of the leader of `leader_term`.
#[inline(always)]
fn check_entries(prev: LogId, entries: &Few<Run>, leader_term: Term) -> Result<(), Malformed> {
    let mut last = prev;
    for run in entries {
        // Terms never decrease along a log, and a leader has no entry from a later term than its own.
        let min_term = last.term.max(Term(1));
        let has_valid_term = (min_term..=leader_term).contains(&run.term());
        let is_consecutive = run.first() == last.index.next();
        if !is_consecutive || !has_valid_term {
            return Err(Malformed::Entries { after: last, found: run.last_id() });
        }
        last = run.last_id();
    }

    check_index(last.index)
}
