//! Detects messages that prove that some node lost durable state.
//!
//! Raft assumes stable storage (paper §5, Figure 2). After a disk is wiped or rolled back, nodes send
//! messages that are impossible under that assumption. Ignoring them hides the fault, so a driver can check
//! for them.

use crate::{Body, Few, Index, LogId, Message, Raft, Run};

/// Evidence, found by [`Raft::detect_loss`], that durable state was lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Loss {
    /// The leader lacks entries that this node knows to be committed, which violates Leader Completeness
    /// (paper §5.4.3). This node may hold the only copy: stop it and keep its data.
    Leader {
        /// The last index that this node knows to be committed.
        committed: Index,
    },
    /// This node lacks entries that it acknowledged. It must not vote or acknowledge again under its id.
    Local {
        /// An index that this node acknowledged to the leader.
        acknowledged: Index,
    },
}

impl Raft {
    /// Checks a received message for evidence of lost state. Call this before [`Raft::step`], and do not step
    /// the message if there is any.
    ///
    /// The commit index is volatile, so pass the group's [`Store::commit_hint`](crate::Store::commit_hint) to
    /// also protect entries that were committed before the last restart.
    #[must_use]
    pub fn detect_loss(&self, message: &Message, commit_hint: Index) -> Option<Loss> {
        // A deposed leader may lack entries that were committed after its term.
        if message.term < self.hard_state.term {
            return None;
        }

        let committed = self.commit.max(commit_hint);
        let loss = match &message.body {
            Body::Append { prev, entries, .. } => {
                // The usual case: a leader that has this log's last entry has all of them (Log Matching,
                // paper §5.3).
                let extends_log = *prev == self.log.last();
                let conflicts =
                    !extends_log && self.append_conflicts_with_committed(*prev, entries, committed);
                conflicts.then_some(Loss::Leader { committed })
            }
            Body::InstallSnapshot { snapshot } => {
                let conflicts = self.conflicts_with_committed(snapshot.last, committed);
                conflicts.then_some(Loss::Leader { committed })
            }
            // The leader caps these commit indexes at what the follower acknowledged.
            Body::Heartbeat { commit, .. } | Body::Commit { commit } => {
                let is_beyond_log = *commit > self.log.last().index;
                is_beyond_log.then_some(Loss::Local { acknowledged: *commit })
            }
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::Appended { .. }
            | Body::Conflict { .. }
            | Body::HeartbeatReply { .. }
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::TimeoutNow => None,
        };

        // A malformed message proves nothing. Evidence is rare, so it is cheaper to validate last.
        loss.filter(|_| message.validate().is_ok())
    }

    /// Returns whether the log that an append comes from must differ from this log at or below `committed`.
    fn append_conflicts_with_committed(&self, prev: LogId, entries: &Few<Run>, committed: Index) -> bool {
        if self.conflicts_with_committed(prev, committed) {
            return true;
        }

        // Terms never decrease, so the two ends of a run's committed part decide for all of it. For a run
        // that starts above `committed`, its first entry decides.
        entries.iter().any(|run| {
            let end = run.last().min(committed).max(run.first());
            self.conflicts_with_committed(LogId::new(run.term(), run.first()), committed)
                || self.conflicts_with_committed(LogId::new(run.term(), end), committed)
        })
    }

    /// Returns whether a log that contains `id` must differ from this log at or below `committed`.
    fn conflicts_with_committed(&self, id: LogId, committed: Index) -> bool {
        // Terms never decrease along a log, so no entry after the committed one can have a lower term.
        if id.index > committed {
            return self.log.term_at(committed).is_some_and(|term| id.term < term);
        }

        // The entry is compacted here, but its term cannot have been higher than the base's.
        let base = self.log.base();
        if id.index < base.index {
            return id.term > base.term;
        }

        self.log.term_at(id.index).is_some_and(|term| term != id.term)
    }
}

#[cfg(test)]
mod tests {
    use alloc::{boxed::Box, vec};

    use super::*;
    use crate::{
        Config, Incarnation, Instant, Membership, NodeId, Recovered, Run, Snapshot, Term, TermStart,
    };

    fn id(term: u64, index: u64) -> LogId {
        LogId::new(Term(term), Index(index))
    }

    fn snapshot(last: LogId) -> Snapshot {
        Snapshot { last, membership: Membership::of_voters([1, 2, 3].map(NodeId)) }
    }

    /// Checks against a restarted node in term 5 that has a snapshot at 4, entries 5 and 6 of term 2, entries
    /// 7 to 10 of term 3, and a commit hint of 8.
    fn detect(term: u64, body: Body) -> Option<Loss> {
        let base = snapshot(id(2, 4));
        let mut recovered = Recovered::fresh(Incarnation(1), base.membership.clone());
        recovered.hard_state.term = Term(5);
        (recovered.base, recovered.last) = (base.last, Index(10));
        recovered.snapshot = Some(base);
        recovered.terms =
            [(5, 2), (7, 3)].map(|(first, term)| TermStart { first: Index(first), term: Term(term) }).into();
        let raft = Raft::new(Config::new(NodeId(1)), recovered, Instant(0)).unwrap();
        raft.detect_loss(&Message { term: Term(term), body }, Index(8))
    }

    fn append(prev: LogId, term: u64, count: usize) -> Body {
        let entries = Run::commands(Term(term), prev.index.next(), &vec![b"x"; count]).into_iter().collect();
        Body::Append { prev, commit: Index(0), entries }
    }

    fn install(last: LogId) -> Body {
        Body::InstallSnapshot { snapshot: Box::new(snapshot(last)) }
    }

    #[test]
    fn a_current_leader_must_hold_every_committed_entry() {
        for body in [
            append(id(3, 7), 4, 1),
            append(id(4, 8), 4, 0),
            append(id(2, 4), 2, 9),
            append(id(1, 1), 4, 1),
            append(id(2, 20), 4, 1),
            install(id(4, 8)),
            install(id(2, 20)),
        ] {
            assert_eq!(detect(5, body.clone()), Some(Loss::Leader { committed: Index(8) }), "{body:?}");
            assert_eq!(detect(4, body), None);
        }
    }

    #[test]
    fn ordinary_and_malformed_messages_are_not_evidence() {
        for body in [
            append(id(3, 8), 5, 1),
            append(id(3, 10), 5, 1),
            append(id(1, 1), 2, 5),
            append(id(2, 6), 3, 9),
            append(id(4, 20), 5, 1),
            append(id(3, 7), 99, 1),
            install(id(1, 2)),
            install(id(4, 9)),
            Body::Commit { commit: Index(10) },
        ] {
            assert_eq!(detect(5, body.clone()), None, "{body:?}");
        }
    }

    #[test]
    fn a_follower_must_hold_what_it_acknowledged() {
        let commit = Index(11);
        for body in [Body::Commit { commit }, Body::Heartbeat { commit, round: 1, quiesce: false }] {
            assert_eq!(detect(6, body.clone()), Some(Loss::Local { acknowledged: commit }));
            assert_eq!(detect(4, body), None);
        }
    }
}
