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

use crate::{Body, LogId, Membership, Message, NodeId, Recovered, RequestId};

/// How many candidates are tracked at a time.
const MAX_CANDIDATES: usize = 64;

#[derive(Debug)]
pub(super) struct VoteGate {
    /// Counts down, so that these ids never meet the core's, which count up.
    last_id: RequestId,
    /// The latest request of each candidate.
    polls: BTreeMap<NodeId, Poll>,
}

/// The voters' judgement of one candidate's log.
#[derive(Debug)]
struct Poll {
    id: RequestId,
    /// The candidate's request, until it is released to the core.
    request: Option<Message>,
    supporters: BTreeSet<NodeId>,
}

impl VoteGate {
    /// Returns a gate unless the log lists `node` as a member at some point. A node whose removal is not
    /// committed has a valid log, and its vote may be needed.
    pub(super) fn unless_member(node: NodeId, recovered: &Recovered) -> Option<Self> {
        let is_in_base = recovered.base_membership.contains(node);
        let is_in_log = recovered.memberships.iter().any(|(_, membership)| membership.contains(node));
        if is_in_base || is_in_log {
            return None;
        }

        let last_id = RequestId { incarnation: recovered.incarnation, number: u64::MAX };
        Some(Self { last_id, polls: BTreeMap::new() })
    }

    /// Filters a message for a node that is not in `membership`. Returns the message for the core, if any: the
    /// same one, or a held vote request that now has enough support.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only elections concern the gate")]
    pub(super) fn filter(
        &mut self,
        membership: &Membership,
        from: NodeId,
        message: Message,
        send: impl FnMut(NodeId, Message),
    ) -> Option<(NodeId, Message)> {
        match message.body {
            // Another gated node is asking for this node's judgement, which is worth as little as its own.
            Body::PreVote { id, .. } if is_from_gate(id) => None,
            Body::PreVote { last, .. } | Body::Vote { last, .. } => {
                self.start_poll(membership, from, message, last, send);
                // A candidate supports itself.
                self.add_supporter(membership, from, from)
            }
            Body::PreVoteReply { id, granted } => {
                let Some((&candidate, _)) = self.polls.iter().find(|(_, poll)| poll.id == id) else {
                    return Some((from, message));
                };
                if !granted {
                    return None;
                }
                self.add_supporter(membership, candidate, from)
            }
            _ => Some((from, message)),
        }
    }

    /// Holds a candidate's request, and asks the other voters to judge its log, which ends at `last`.
    fn start_poll(
        &mut self,
        membership: &Membership,
        candidate: NodeId,
        request: Message,
        last: LogId,
        mut send: impl FnMut(NodeId, Message),
    ) {
        self.last_id.number = self.last_id.number.saturating_sub(1);
        let id = self.last_id;

        // Other candidates are voters too, even if this node's membership is too old to list them.
        let voters: BTreeSet<_> = membership.voters().iter().chain(self.polls.keys()).collect();
        for &voter in voters {
            if voter != candidate {
                send(voter, Message { term: request.term, body: Body::PreVote { id, last } });
            }
        }

        if self.polls.len() >= MAX_CANDIDATES {
            self.polls.pop_first();
        }
        self.polls.insert(candidate, Poll { id, request: Some(request), supporters: BTreeSet::new() });
    }

    /// Counts `supporter` for `candidate`. Releases the held request, once, when a majority of the voters support it.
    fn add_supporter(
        &mut self,
        membership: &Membership,
        candidate: NodeId,
        supporter: NodeId,
    ) -> Option<(NodeId, Message)> {
        let poll = self.polls.get_mut(&candidate)?;
        poll.supporters.insert(supporter);

        // A supporter that the membership does not list is one more voter.
        let unlisted = poll.supporters.iter().filter(|id| !membership.voters().contains(id)).count();
        let voters = membership.voters().len().saturating_add(unlisted);
        let has_majority = poll.supporters.len() > voters / 2;
        if !has_majority {
            return None;
        }

        let request = poll.request.take()?;
        Some((candidate, request))
    }
}

/// Returns whether a gate has issued `id`. A gate counts down from the largest number, and a core counts up.
const fn is_from_gate(id: RequestId) -> bool {
    id.number > u64::MAX / 2
}
