//! Lets a leader notice a follower whose log has fallen below what it acknowledged.
//!
//! Such a follower rejects an append at or below its match index. A delayed rejection from a healthy follower
//! looks the same, so the leader waits for an election timeout, in which a healthy follower answers again.

use alloc::collections::BTreeMap;

use crate::{Body, Index, Instant, Message, NodeId, Raft};

/// The followers that have rejected an append at an index that they had acknowledged.
#[derive(Debug, Default)]
pub(super) struct Regressions(BTreeMap<NodeId, Suspect>);

#[derive(Debug)]
struct Suspect {
    /// The acknowledged index that the follower claims not to have.
    missing: Index,
    /// When to report it; `None` once reported.
    due: Option<Instant>,
}

impl Regressions {
    /// Looks at a message before the core does.
    #[inline]
    #[expect(clippy::wildcard_enum_match_arm, reason = "only replies show a follower's log")]
    pub(super) fn observe(&mut self, raft: &Raft, from: NodeId, message: &Message, now: Instant) {
        let held_up_to = match message.body {
            Body::Conflict { prev, .. } if message.term == raft.term() => {
                let was_acknowledged =
                    raft.progress().any(|peer| peer.id == from && prev <= peer.match_index);
                if was_acknowledged {
                    let wait = super::micros(raft.config().election_timeout);
                    self.0.entry(from).or_insert(Suspect { missing: prev, due: Some(now.plus(wait)) });
                }
                return;
            }
            Body::Appended { up_to } => up_to,
            // A follower does not answer a heartbeat whose commit index is beyond its log.
            Body::HeartbeatReply { .. } => raft.commit(),
            _ => return,
        };

        // The follower has the entry, so its rejection may only have been delayed.
        let is_cleared = self.0.get(&from).is_some_and(|suspect| suspect.missing <= held_up_to);
        if is_cleared {
            self.0.remove(&from);
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.0.values().filter_map(|suspect| suspect.due).min()
    }

    /// Takes a follower to report, with the index that it lacks.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<(NodeId, Index)> {
        for (peer, suspect) in &mut self.0 {
            let is_due = suspect.due.is_some_and(|due| due <= now);
            if is_due {
                suspect.due = None;
                return Some((*peer, suspect.missing));
            }
        }
        None
    }
}
