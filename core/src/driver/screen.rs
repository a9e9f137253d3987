//! [`Screen`]: the checks between a node's transport and its core (decision 34).

use super::{StateMismatch, commit_hint::CommitHint, regression::Regressions, vote_gate::VoteGate};
use crate::{Body, Index, Instant, Loss, Message, NodeId, Raft, Recovered};

/// Keeps a node that has lost durable state from doing harm, as far as its messages show that.
///
/// Pass each received message through [`Screen::filter`]. Whenever no action is pending, call [`Screen::advance`], and
/// store what [`Screen::take_hint`] returns with [`Store::set_commit_hint`](crate::Store::set_commit_hint).
#[derive(Debug)]
pub struct Screen {
    commit_hint: CommitHint,
    /// Present until a leader has made this node a member.
    vote_gate: Option<VoteGate>,
    regressions: Regressions,
}

impl Screen {
    /// Starts from what the store has recovered, and from its [commit hint](crate::Store::commit_hint).
    #[must_use]
    pub fn new(node: NodeId, recovered: &Recovered, commit_hint: Index) -> Self {
        // Whatever was applied or is in a snapshot has committed, even if the stored hint is older.
        let snapshot = recovered.snapshot.as_ref().map_or(recovered.base, |snapshot| snapshot.last);
        let committed = commit_hint.max(recovered.applied).max(snapshot.index);

        Self {
            commit_hint: CommitHint::new(committed),
            vote_gate: VoteGate::unless_member(node, recovered),
            regressions: Regressions::default(),
        }
    }

    /// Returns the sender and the message to step, if any: the given ones, or a vote request that was held. The
    /// messages for `send` may leave at once.
    ///
    /// # Errors
    /// If the message proves that state was lost. [Fence](super::History::fence) the store, and stop the node.
    #[inline]
    pub fn filter(
        &mut self,
        raft: &Raft,
        now: Instant,
        from: NodeId,
        message: Message,
        mut send: impl FnMut(NodeId, Message),
    ) -> Result<Option<(NodeId, Message)>, StateMismatch> {
        let node = raft.id();
        match raft.detect_loss(&message, self.commit_hint.index()) {
            None => {}
            Some(Loss::Local { acknowledged }) => {
                // The rejection lets the leader report this node.
                let body = Body::Conflict { prev: acknowledged, hint: raft.last() };
                send(from, Message { term: message.term, body });
                return Err(StateMismatch::Lost { node, witness: from });
            }
            Some(Loss::Leader { .. }) => return Err(StateMismatch::IncompleteLeader { node, leader: from }),
        }

        self.regressions.observe(raft, from, &message, now);

        // Once a leader has made this node a member, it may judge candidates by its own log.
        if self.vote_gate.is_some() && raft.membership().contains(node) {
            self.vote_gate = None;
        }

        match &mut self.vote_gate {
            Some(gate) => Ok(gate.filter(raft.membership(), from, message, send)),
            None => Ok(Some((from, message))),
        }
    }

    /// Returns whether [`Screen::filter`] would certainly just pass `message` on. This covers a healthy cluster's traffic.
    #[inline(always)]
    #[expect(clippy::wildcard_enum_match_arm, reason = "any other message takes the full check")]
    pub(super) fn is_routine(&self, raft: &Raft, message: &Message) -> bool {
        if self.vote_gate.is_some() {
            return false;
        }

        let is_routine = match message.body {
            Body::Append { prev, .. } => prev == raft.last(),
            Body::Commit { commit } | Body::Heartbeat { commit, .. } => commit <= raft.last().index,
            Body::Appended { .. } | Body::HeartbeatReply { .. } => self.regressions.is_empty(),
            _ => false,
        };
        debug_assert!(!is_routine || raft.detect_loss(message, self.commit_hint.index()).is_none());
        is_routine
    }

    /// Raises the commit hint, and returns whether it has changed.
    ///
    /// Call this only when no action is pending, so that a hint never reaches the store ahead of the term in which it
    /// was learned. Otherwise, after a crash, a deposed leader could pass for one that lost entries.
    #[inline]
    pub fn advance(&mut self, raft: &Raft, now: Instant) -> bool {
        if raft.is_stopped() {
            return false;
        }

        let durably_committed = raft.commit().min(raft.durable());
        self.commit_hint.advance(durably_committed, now)
    }

    /// Takes the commit hint if the store does not have it yet.
    #[inline]
    pub fn take_hint(&mut self) -> Option<Index> {
        self.commit_hint.take()
    }

    /// Like [`Screen::take_hint`], once the hint has waited for 20 ms. This suits a driver that adds it to its next write.
    #[inline]
    pub fn take_due_hint(&mut self, now: Instant) -> Option<Index> {
        self.commit_hint.take_due(now)
    }

    /// On a leader, takes the report of a follower that has lost entries, with an index that it lacks. The
    /// follower stops by itself, so this only informs the operator.
    pub fn take_regression(&mut self, raft: &Raft, now: Instant) -> Option<(StateMismatch, NodeId, Index)> {
        let (peer, missing) = self.regressions.take_due(now)?;
        let why = StateMismatch::Lost { node: peer, witness: raft.id() };
        Some((why, peer, missing))
    }

    /// Lets a joining node vote on its own judgement. For the simulator, which knows that no state was lost.
    #[doc(hidden)]
    pub fn remove_vote_gate(&mut self) {
        self.vote_gate = None;
    }

    /// Returns when [`Screen::take_due_hint`] or [`Screen::take_regression`] may next have a result.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.commit_hint.due().into_iter().chain(self.regressions.due()).min()
    }
}
