//! Membership change requests and the memberships that they produce (paper §6; dissertation 4.1 to 4.3).
//!
//! These are pure functions. `reconfigure.rs` decides when a leader may append the result.

use alloc::vec::Vec;

use crate::{Index, Membership, MembershipParts, NodeId};

/// A set of membership changes that are made together.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct MembershipChange {
    /// The operations, at most one per node. An empty list leaves a held joint membership.
    pub ops: Vec<ChangeOp>,
    /// Whether and how to use joint consensus.
    pub transition: Transition,
}

/// A change to one node's membership.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ChangeOp {
    /// Adds a node as a voter immediately. Until it catches up, a majority may need one more of the other
    /// voters; [`ChangeOp::Join`] avoids that.
    ///
    /// The id must never have been used. After a change with an unknown outcome, pick a new id.
    AddVoter(NodeId),
    /// Adds a node as a learner, which receives the log but does not vote (dissertation 4.2.1).
    AddLearner(NodeId),
    /// Adds a node as a learner, which the leader promotes once it has caught up (dissertation 4.2.1): that
    /// is, once it takes at most an election timeout to receive everything that was in the log at the start
    /// of a round. Promotion waits while another change is in progress or held.
    Join(NodeId),
    /// Makes a learner a voter.
    Promote(NodeId),
    /// Makes a voter a learner.
    Demote(NodeId),
    /// Removes a node. Its id can never be reused.
    Remove(NodeId),
}

impl ChangeOp {
    /// Returns the node that this operation affects.
    #[must_use]
    pub const fn node(self) -> NodeId {
        match self {
            Self::AddVoter(id)
            | Self::AddLearner(id)
            | Self::Join(id)
            | Self::Promote(id)
            | Self::Demote(id)
            | Self::Remove(id) => id,
        }
    }
}

/// How the cluster moves from one membership to the next.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Transition {
    /// Uses a single entry if at most one voter is added or removed, so that any two majorities overlap
    /// (dissertation 4.1). Otherwise uses joint consensus.
    #[default]
    Auto,
    /// Uses joint consensus (paper §6), which the leader leaves as soon as it can.
    Implicit,
    /// Uses joint consensus, and holds it until a change with no [`ops`](MembershipChange::ops) ends it.
    Explicit,
}

/// The reason why a membership change is invalid, or not possible yet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum ChangeError {
    /// The change is empty, and there is no joint membership to leave.
    #[error("the change is empty and there is no joint membership to leave")]
    Nothing,
    /// The change has two operations for one node.
    #[error("node {0} is changed twice in one request")]
    Twice(NodeId),
    /// The node id is out of range.
    #[error("{0} is not a valid node id; ids range from 1 to 2^64 - 2")]
    NoId(NodeId),
    /// The node to add is already a member.
    #[error("node {0} is already a member")]
    AlreadyMember(NodeId),
    /// The node to remove is not a member.
    #[error("node {0} is not a member")]
    NotMember(NodeId),
    /// The node to promote is not a learner.
    #[error("cannot promote node {0}: it is not a learner")]
    NotLearner(NodeId),
    /// The node to demote is not a voter.
    #[error("cannot demote node {0}: it is not a voter")]
    NotVoter(NodeId),
    /// The id is below the high-water mark. Ids are never reused.
    #[error("node id {id} was already used or skipped; give the node a new id of at least {next}")]
    IdUsed {
        /// The requested id.
        id: NodeId,
        /// The lowest available id.
        next: NodeId,
    },
    /// The change would leave no voters.
    #[error("no voter would be left")]
    NoVoters,
    /// An earlier change is still in progress.
    #[error("the membership change at index {index} is still in progress; wait for it")]
    Pending {
        /// The index of its entry.
        index: Index,
    },
    /// The held joint membership must be left first.
    #[error("the membership is joint; leave it first")]
    Joint,
    /// The leader has not yet committed an entry of its term. Waiting for that avoids a bug in the
    /// dissertation's single-server changes, found in 2015.
    #[error("the leader has not committed an entry of its term {term} yet; try again")]
    Early {
        /// The leader's term.
        term: crate::Term,
    },
}

impl MembershipChange {
    /// Returns a change that uses [`Transition::Auto`].
    #[must_use]
    pub const fn new(ops: Vec<ChangeOp>) -> Self {
        Self { ops, transition: Transition::Auto }
    }

    /// Returns the change that ends a [`Transition::Explicit`] joint membership.
    #[must_use]
    pub const fn leave() -> Self {
        Self::new(Vec::new())
    }
}

impl Membership {
    /// Returns the membership that results from `change`. It is joint if the transition needs both
    /// majorities.
    ///
    /// # Errors
    /// If the change is not valid for this membership.
    pub fn change(&self, change: &MembershipChange) -> Result<Self, ChangeError> {
        // An empty change asks to leave a joint membership, and a joint membership accepts no other change.
        if change.ops.is_empty() {
            return if self.is_joint() { Ok(self.left()) } else { Err(ChangeError::Nothing) };
        }
        if self.is_joint() {
            return Err(ChangeError::Joint);
        }

        let mut next = MembershipParts::from(self.clone());
        for (at, op) in change.ops.iter().enumerate() {
            // Each operation is validated against `self`, not `next`, so a node may have only one.
            let node = op.node();
            let mut later_ops = change.ops.iter().skip(at.saturating_add(1));
            if later_ops.any(|other| other.node() == node) {
                return Err(ChangeError::Twice(node));
            }
            self.apply(*op, &mut next)?;
        }
        if next.voters.is_empty() {
            return Err(ChangeError::NoVoters);
        }
        next.voters.sort_unstable();

        // If the voters differ by at most one, any old majority overlaps any new one (dissertation 4.1).
        // Otherwise each could elect its own leader, so for a while decisions need both (paper §6).
        let needs_joint = self.voters_changed(&next.voters) > 1;
        let wants_joint = change.transition != Transition::Auto;
        if needs_joint || wants_joint {
            next.outgoing = self.voters().to_vec();
            next.held = change.transition == Transition::Explicit;
        }

        // The checks above cover every rule, so this conversion cannot fail.
        Self::try_from(next).map_err(|_| ChangeError::NoVoters)
    }

    /// Returns the membership that follows a joint one, without the outgoing voters.
    #[doc(alias = "leave_joint")]
    #[must_use]
    pub fn left(&self) -> Self {
        let parts =
            MembershipParts { outgoing: Vec::new(), held: false, ..MembershipParts::from(self.clone()) };
        // A valid membership stays valid without its outgoing voters, so this conversion cannot fail.
        Self::try_from(parts).unwrap_or_else(|_| self.clone())
    }

    /// Validates `op` against this membership, and applies it to `next`.
    fn apply(&self, op: ChangeOp, next: &mut MembershipParts) -> Result<(), ChangeError> {
        // Ids begin at 1, and `next_id` must fit above every id.
        let id = op.node();
        if id.0 == 0 || id.0 == u64::MAX {
            return Err(ChangeError::NoId(id));
        }

        match op {
            ChangeOp::AddVoter(_) => {
                self.claim_id(id, next)?;
                next.voters.push(id);
            }
            ChangeOp::AddLearner(_) => {
                self.claim_id(id, next)?;
                next.learners.push(id);
            }
            ChangeOp::Join(_) => {
                self.claim_id(id, next)?;
                next.learners.push(id);
                next.joining.push(id);
            }
            ChangeOp::Promote(_) => {
                if !self.learners().contains(&id) {
                    return Err(ChangeError::NotLearner(id));
                }
                next.learners.retain(|other| *other != id);
                next.joining.retain(|other| *other != id);
                next.voters.push(id);
            }
            ChangeOp::Demote(_) => {
                if !self.is_voter(id) {
                    return Err(ChangeError::NotVoter(id));
                }
                next.voters.retain(|other| *other != id);
                next.learners.push(id);
            }
            ChangeOp::Remove(_) => {
                if !self.contains(id) {
                    return Err(ChangeError::NotMember(id));
                }
                for ids in [&mut next.voters, &mut next.learners, &mut next.joining] {
                    ids.retain(|other| *other != id);
                }
            }
        }
        Ok(())
    }

    /// Checks that a new node may have `id`, and raises the high-water mark of `next` above it.
    fn claim_id(&self, id: NodeId, next: &mut MembershipParts) -> Result<(), ChangeError> {
        if self.contains(id) {
            return Err(ChangeError::AlreadyMember(id));
        }
        // Ids are never reused, and any id below the mark may have belonged to a removed node.
        if id < self.next_id() {
            return Err(ChangeError::IdUsed { id, next: self.next_id() });
        }

        next.next_id = next.next_id.max(NodeId(id.0.saturating_add(1)));
        Ok(())
    }

    /// Counts the voters that are added or removed. `next` must be sorted.
    fn voters_changed(&self, next: &[NodeId]) -> usize {
        let added = next.iter().filter(|id| !self.is_voter(**id)).count();
        let removed = self.voters().iter().filter(|id| next.binary_search(id).is_err()).count();
        added.saturating_add(removed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec;

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn of(voters: &[u64], learners: &[u64]) -> Membership {
        let parts =
            MembershipParts { voters: ids(voters), learners: ids(learners), ..MembershipParts::default() };
        Membership::try_from(parts).unwrap()
    }

    fn change(from: &Membership, ops: &[ChangeOp]) -> Result<Membership, ChangeError> {
        from.change(&MembershipChange::new(ops.to_vec()))
    }

    #[test]
    fn uses_joint_consensus_only_for_multiple_voter_changes() {
        let three = of(&[1, 2, 3], &[]);
        let four = change(&three, &[ChangeOp::AddVoter(NodeId(4))]).unwrap();
        assert_eq!((four.voters(), four.is_joint()), (&ids(&[1, 2, 3, 4])[..], false));
        let replaced = change(&three, &[ChangeOp::Remove(NodeId(2)), ChangeOp::AddVoter(NodeId(4))]).unwrap();
        assert_eq!((replaced.voters(), replaced.outgoing()), (&ids(&[1, 3, 4])[..], &ids(&[1, 2, 3])[..]));
        assert_eq!(replaced.left().voters(), &ids(&[1, 3, 4])[..]);
        assert!(!replaced.left().is_joint());
        // Adding a learner as well does not require joint consensus.
        let grown = change(&three, &[ChangeOp::AddVoter(NodeId(4)), ChangeOp::Join(NodeId(5))]).unwrap();
        assert!(!grown.is_joint() && grown.joining() == [NodeId(5)] && grown.next_id() == NodeId(6));
    }

    #[test]
    fn explicit_transition_stays_joint_until_left() {
        let three = of(&[1, 2, 3], &[]);
        let ops = vec![ChangeOp::Remove(NodeId(3))];
        let held =
            three.change(&MembershipChange { ops: ops.clone(), transition: Transition::Explicit }).unwrap();
        assert!(held.is_joint() && held.is_held());
        assert_eq!(held.change(&MembershipChange::new(ops)), Err(ChangeError::Joint), "one at a time");
        let left = held.change(&MembershipChange::leave()).unwrap();
        assert_eq!((left.voters(), left.is_joint(), left.is_held()), (&ids(&[1, 2])[..], false, false));
    }

    #[test]
    fn a_demoted_voter_keeps_its_vote_until_the_change_is_over() {
        let three = of(&[1, 2, 3], &[]);
        let joint = change(&three, &[ChangeOp::Demote(NodeId(2)), ChangeOp::Demote(NodeId(3))]).unwrap();
        assert!(joint.is_voter(NodeId(2)) && joint.learners() == ids(&[2, 3]));
        let left = joint.left();
        assert!(!left.is_voter(NodeId(2)) && left.contains(NodeId(2)) && left.voters() == [NodeId(1)]);
    }

    #[test]
    fn rejects_invalid_changes() {
        let some = of(&[1, 2], &[3]);
        for (op, error) in [
            (ChangeOp::AddVoter(NodeId(3)), ChangeError::AlreadyMember(NodeId(3))),
            (ChangeOp::AddLearner(NodeId(0)), ChangeError::NoId(NodeId(0))),
            (ChangeOp::AddVoter(NodeId(u64::MAX)), ChangeError::NoId(NodeId(u64::MAX))),
            (ChangeOp::Promote(NodeId(1)), ChangeError::NotLearner(NodeId(1))),
            (ChangeOp::Demote(NodeId(3)), ChangeError::NotVoter(NodeId(3))),
            (ChangeOp::Remove(NodeId(9)), ChangeError::NotMember(NodeId(9))),
        ] {
            assert_eq!(change(&some, &[op]), Err(error));
        }
        let all = [ChangeOp::Remove(NodeId(1)), ChangeOp::Demote(NodeId(2))];
        assert_eq!(change(&some, &all), Err(ChangeError::NoVoters));
        let twice = [ChangeOp::Promote(NodeId(3)), ChangeOp::Remove(NodeId(3))];
        assert_eq!(change(&some, &twice), Err(ChangeError::Twice(NodeId(3))));
        assert_eq!(some.change(&MembershipChange::leave()), Err(ChangeError::Nothing));
        let without = change(&some, &[ChangeOp::Remove(NodeId(3))]).unwrap();
        assert_eq!(
            change(&without, &[ChangeOp::AddVoter(NodeId(3))]),
            Err(ChangeError::IdUsed { id: NodeId(3), next: NodeId(4) })
        );
    }
}
