//! The order in which voters campaign when they do not wait for an election timeout.

use crate::{
    GroupId, Membership, NodeId,
    quorum::{VoteOutcome, vote_outcome},
};

/// Returns how many reachable voters campaign before `me`, or `None` if `me` is not a voter or cannot reach a
/// quorum. The order starts at a different voter in each group, which spreads the leaders over the nodes.
pub(super) fn turn(
    membership: &Membership,
    group: GroupId,
    me: NodeId,
    reachable: impl Fn(NodeId) -> bool,
) -> Option<u64> {
    // A campaign can succeed only if the votes of all reachable nodes would win it.
    let best_outcome = vote_outcome(membership, |id| reachable(id).then_some(true));
    if best_outcome != VoteOutcome::Won {
        return None;
    }

    // Rotate the voters by the group's id.
    let voters = membership.voters();
    let rotation = group.0.checked_rem(voters.len() as u64)?;
    let (head, tail) = voters.split_at_checked(usize::try_from(rotation).ok()?)?;
    let order = tail.iter().chain(head);

    let position = order.filter(|id| reachable(**id)).position(|id| *id == me)?;
    Some(position as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the turns of nodes 1 to 4, of which 1 to 3 are voters.
    fn turns(group: u64, reachable: &[u64]) -> [Option<u64>; 4] {
        let membership = Membership::of_voters([1, 2, 3].map(NodeId));
        [1, 2, 3, 4].map(|me| turn(&membership, GroupId(group), NodeId(me), |id| reachable.contains(&id.0)))
    }

    #[test]
    fn the_order_of_voters_rotates_by_group() {
        assert_eq!(turns(0, &[1, 2, 3]), [Some(0), Some(1), Some(2), None]);
        assert_eq!(turns(1, &[1, 2, 3]), [Some(2), Some(0), Some(1), None]);
        assert_eq!(turns(3, &[1, 2, 3]), turns(0, &[1, 2, 3]));
        assert_eq!(turns(0, &[2, 3]), [None, Some(0), Some(1), None], "unreachable voters are skipped");
    }

    #[test]
    fn nobody_campaigns_without_a_quorum() {
        assert_eq!([turns(0, &[1]), turns(0, &[3]), turns(0, &[])], [[None; 4]; 3]);
    }
}
