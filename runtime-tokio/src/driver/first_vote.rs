//! The first election after a start, which waits for no timeout.

use quorate_core::{
    GroupId, Input, Instant, Membership, NodeId, StateMachine, Term,
    quorum::{VoteOutcome, vote_outcome},
};

use super::Driver;

/// When this node asks for votes though no timeout has passed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FirstVote {
    /// The term in which it started.
    term: Term,
    /// `None` while it is not in touch with a quorum.
    at: Option<Instant>,
    over: bool,
}

impl FirstVote {
    pub(crate) const fn in_term(term: Term) -> Self {
        Self { term, at: None, over: false }
    }

    pub(crate) const fn at(&self) -> Option<Instant> {
        self.at
    }
}

impl<S: StateMachine> Driver<S> {
    /// An election timeout gives a leader the time to be heard (paper §5.2). A cluster that has just been started has none: one of its
    /// voters asks as soon as it is in touch with a quorum, and the next a moment later, if that one's log was too short. Once
    /// somebody stands, or leads, timeouts decide again: they are random, so that not all stand at once for ever.
    ///
    /// Differs from the paper, and is safe: it is a pre-vote (dissertation 9.6), so a node that comes back to a cluster with a leader is
    /// refused by all who hear that one, and disturbs nobody.
    pub(crate) fn vote_early(&mut self) {
        if self.first_vote.over {
            return;
        }
        if self.raft.leader().is_some() || self.raft.term() > self.first_vote.term {
            self.first_vote = FirstVote { at: None, over: true, ..self.first_vote };
            return;
        }
        let config = self.raft.config();
        // Who would rather not lead leaves it to the timeouts. And without check-quorum a leader that is well would help whoever asks.
        let polite = config.pre_vote && config.check_quorum;
        let willing = polite && config.priority == u8::MAX && self.stopping.is_none();
        let in_touch = |peer| peer == config.id || !self.lost.contains(&peer);
        let turn = turn(self.raft.membership(), config.group, config.id, in_touch).filter(|_| willing);
        let Some(turn) = turn else {
            self.first_vote.at = None;
            return;
        };
        let pause = self.beat.saturating_mul(BEATS);
        let at = *self.first_vote.at.get_or_insert(self.now.plus(pause.saturating_mul(turn)));
        if at <= self.now {
            // Whoever was asked may not have been there yet.
            let voters = self.raft.membership().voters().len() as u64;
            self.first_vote.at = Some(self.now.plus(pause.saturating_mul(voters)));
            self.step(Input::Campaign);
            self.act();
        }
    }
}

/// A heartbeat interval, in which an election is over.
const BEATS: u64 = 4;

/// After how many others this node asks, as far as it can tell: they ask in their order, beginning with another one in each group, so
/// that many groups that begin together are not all led by one node. `None` if it has no vote, or is not in touch with a quorum.
fn turn(
    membership: &Membership,
    group: GroupId,
    me: NodeId,
    in_touch: impl Fn(NodeId) -> bool,
) -> Option<u64> {
    if vote_outcome(membership, |id| in_touch(id).then_some(true)) != VoteOutcome::Won {
        return None;
    }
    let voters = membership.voters();
    let first = usize::try_from(group.0 % (voters.len() as u64).max(1)).unwrap_or(0);
    let (before, from) = voters.split_at_checked(first)?;
    let place = from.iter().chain(before).filter(|id| in_touch(**id)).position(|id| *id == me)?;
    Some(place as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The turns of nodes 1 to 4, of which three are voters, when these are in touch with each other.
    fn turns(group: u64, in_touch: &[u64]) -> [Option<u64>; 4] {
        let membership = Membership::of_voters([1, 2, 3].map(NodeId));
        [1, 2, 3, 4].map(|me| turn(&membership, GroupId(group), NodeId(me), |id| in_touch.contains(&id.0)))
    }

    #[test]
    fn voters_ask_one_after_the_other_and_in_each_group_another_one_first() {
        assert_eq!(turns(0, &[1, 2, 3]), [Some(0), Some(1), Some(2), None]);
        assert_eq!(turns(1, &[1, 2, 3]), [Some(2), Some(0), Some(1), None]);
        assert_eq!(turns(3, &[1, 2, 3]), turns(0, &[1, 2, 3]));
        assert_eq!(turns(0, &[2, 3]), [None, Some(0), Some(1), None], "nobody waits for who is not there");
    }

    #[test]
    fn nobody_asks_without_a_quorum() {
        assert_eq!([turns(0, &[1]), turns(0, &[3]), turns(0, &[])], [[None; 4]; 3]);
    }
}
