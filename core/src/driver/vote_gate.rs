//! Withholds the vote of a node that has never been a member according to its own log.
//!
//! Such a node is either joining, or a member that was wiped and started as if it were joining. Its log says
//! nothing about what is committed, so it must not judge candidates. It cannot simply abstain either: if the
//! leader dies right after adding it as a voter, the others need its vote.
//!
//! Differs from the paper: the node asks the voters it knows to judge the candidate's log, using a pre-vote, which has no side
//! effects. It votes only if a majority of them agree. That majority overlaps every quorum that this node could
//! have been part of in at least one other node, so the candidate has every committed entry.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::{Body, Membership, Message, NodeId, Recovered, RequestId};

/// How many candidates are tracked at a time.
const MAX_CANDIDATES: usize = 64;

#[derive(Debug)]
pub(super) struct VoteGate {
    /// Counts down, so that these ids never meet the core's, which count up.
    last_id: RequestId,
    /// The latest request of each candidate.
    polls: BTreeMap<NodeId, Poll>,
}

#[derive(Debug)]
struct Poll {
    id: RequestId,
    request: Option<Message>,
    supporters: BTreeSet<NodeId>,
}

impl VoteGate {
    /// Returns a gate unless the log lists `node` as a member at some point. A node whose removal is not
    /// committed has a valid log, and its vote may be needed.
    pub(super) fn unless_member(node: NodeId, recovered: &Recovered) -> Option<Self> {
        let mut later = recovered.memberships.iter();
        let member = recovered.base_membership.contains(node) || later.any(|(_, found)| found.contains(node));
        let last_id = RequestId { incarnation: recovered.incarnation, number: u64::MAX };
        (!member).then(|| Self { last_id, polls: BTreeMap::new() })
    }

    /// Filters a message for a node that is not in `membership`. Returns the message for the core, if any: the
    /// same one, or a held vote request that now has enough support.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only elections concern the gate")]
    pub(super) fn filter(
        &mut self,
        membership: &Membership,
        from: NodeId,
        message: Message,
        mut send: impl FnMut(NodeId, Message),
    ) -> Option<(NodeId, Message)> {
        let (candidate, poll) = match message.body {
            // Another gated node is asking for this node's judgement, which is worth as little as its own.
            Body::PreVote { id, .. } if id.number > u64::MAX / 2 => return None,
            Body::PreVote { last, .. } | Body::Vote { last, .. } => {
                self.last_id.number = self.last_id.number.saturating_sub(1);
                let id = self.last_id;
                // Other candidates are voters too, even if this node's membership is too old to list them.
                let voters: BTreeSet<_> = membership.voters().iter().chain(self.polls.keys()).collect();
                for &voter in voters.into_iter().filter(|voter| **voter != from) {
                    send(voter, Message { term: message.term, body: Body::PreVote { id, last } });
                }
                if self.polls.len() >= MAX_CANDIDATES {
                    self.polls.pop_first();
                }
                self.polls.insert(from, Poll { id, request: Some(message), supporters: BTreeSet::new() });
                (from, self.polls.get_mut(&from)?)
            }
            Body::PreVoteReply { id, granted } => match self.polls.iter_mut().find(|(_, poll)| poll.id == id)
            {
                Some((candidate, poll)) if granted => (*candidate, poll),
                Some(_) => return None,
                None => return Some((from, message)),
            },
            _ => return Some((from, message)),
        };
        poll.supporters.insert(from);
        // A supporter that the membership does not list is one more voter.
        let unlisted = poll.supporters.iter().filter(|id| !membership.voters().contains(id)).count();
        let supported = poll.supporters.len() > membership.voters().len().saturating_add(unlisted) / 2;
        Some((candidate, poll.request.take_if(|_| supported)?))
    }
}
