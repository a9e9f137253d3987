//! Pure functions for majority quorums, including joint quorums during a membership change (paper §6).

use alloc::vec::Vec;

use crate::{Membership, NodeId};

/// The state of an election.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum VoteOutcome {
    /// A quorum has granted its votes.
    Won,
    /// Too many voters have refused for a quorum to be possible.
    Lost,
    /// The election is undecided.
    Pending,
}

/// Returns the size of a majority of `voters`: more than half, so that any two majorities share a voter.
#[must_use]
pub const fn majority(voters: usize) -> usize {
    (voters / 2).saturating_add(1)
}

/// Returns the highest value that a quorum of `membership` has reached. During joint consensus, both
/// majorities must have reached it.
///
/// Over acknowledged indexes, this gives the candidate commit index; over heartbeat rounds, the confirmed
/// round; and over times of last contact, when a quorum was last heard from.
#[inline]
pub fn reached<T: Ord + Copy + Default>(membership: &Membership, value: impl Fn(NodeId) -> T) -> T {
    // Fast path: the median of three, the most common cluster size, needs no sort.
    if let [a, b, c] = membership.voters()
        && !membership.is_joint()
    {
        let a = value(*a);
        let b = value(*b);
        let c = value(*c);

        let low = a.min(b);
        let high = a.max(b);
        return high.min(low.max(c));
    }

    // Only voters count; learners do not (dissertation 4.2.1). In a joint membership, neither the new nor the
    // outgoing voters may decide alone (paper §6).
    let new = reached_by(membership.voters(), &value);
    if membership.is_joint() { new.min(reached_by(membership.outgoing(), &value)) } else { new }
}

/// Returns the state of an election, given each voter's reply. During joint consensus, winning takes both
/// majorities, and losing either loses the election.
pub fn vote_outcome(membership: &Membership, vote: impl Fn(NodeId) -> Option<bool>) -> VoteOutcome {
    let new = outcome_in(membership.voters(), &vote);
    if !membership.is_joint() {
        return new;
    }

    let outgoing = outcome_in(membership.outgoing(), &vote);
    match (new, outgoing) {
        (VoteOutcome::Won, VoteOutcome::Won) => VoteOutcome::Won,
        (VoteOutcome::Lost, _) | (_, VoteOutcome::Lost) => VoteOutcome::Lost,
        (VoteOutcome::Won | VoteOutcome::Pending, VoteOutcome::Won | VoteOutcome::Pending) => {
            VoteOutcome::Pending
        }
    }
}

/// Returns the highest value that a majority of `voters` has reached.
fn reached_by<T: Ord + Copy + Default>(voters: &[NodeId], value: impl Fn(NodeId) -> T) -> T {
    // Small clusters are sorted on the stack.
    const SMALL: usize = 9;

    if voters.len() <= SMALL {
        let mut buffer = [T::default(); SMALL];
        for (slot, id) in buffer.iter_mut().zip(voters) {
            *slot = value(*id);
        }
        return majority_value(buffer.get_mut(..voters.len()).unwrap_or_default());
    }

    let mut values: Vec<T> = voters.iter().map(|id| value(*id)).collect();
    majority_value(&mut values)
}

/// Sorts `values`, one per voter, and returns the highest that a majority has reached.
#[inline]
fn majority_value<T: Ord + Copy + Default>(values: &mut [T]) -> T {
    // The k-th largest value is the highest that k voters have reached.
    values.sort_unstable_by(|a, b| b.cmp(a));
    let position = majority(values.len()).saturating_sub(1);
    values.get(position).copied().unwrap_or_default()
}

/// Returns the state of an election among one set of voters.
fn outcome_in(voters: &[NodeId], vote: impl Fn(NodeId) -> Option<bool>) -> VoteOutcome {
    let mut granted = 0_usize;
    let mut refused = 0_usize;
    for id in voters {
        match vote(*id) {
            Some(true) => granted = granted.saturating_add(1),
            Some(false) => refused = refused.saturating_add(1),
            None => {}
        }
    }

    let needed = majority(voters.len());
    let still_possible = voters.len().saturating_sub(refused);
    if granted >= needed {
        VoteOutcome::Won
    } else if still_possible < needed {
        VoteOutcome::Lost
    } else {
        VoteOutcome::Pending
    }
}
