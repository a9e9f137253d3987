//! Membership checks (M1 to M5), with quorum arithmetic that is independent of the core's.

use quorate_core::{ChangeOp, Membership, MembershipChange, NodeId, Raft, RoleKind, Transition};

use super::Ghost;
use crate::{
    check::violation::{Verdict, ensure},
    report::stats::{Count, Counts},
};

fn sets(membership: &Membership) -> impl Iterator<Item = &[NodeId]> {
    [membership.voters(), membership.outgoing()].into_iter().filter(|set| !set.is_empty())
}

const fn slot(id: NodeId) -> usize {
    id.0 as usize - 1
}

/// Returns whether the slots that satisfy `holds` include a majority of each voter set.
pub(crate) fn agree(membership: &Membership, holds: impl Fn(usize) -> bool) -> bool {
    sets(membership).all(|set| set.iter().filter(|id| holds(slot(**id))).count() * 2 > set.len())
}

/// The highest value that a quorum has reached.
pub(crate) fn reached(membership: &Membership, value: impl Fn(usize) -> u64) -> u64 {
    let of_set = |set: &[NodeId]| {
        let values = set.iter().map(|id| value(slot(*id)));
        let enough =
            |wanted: &u64| set.iter().filter(|id| value(slot(**id)) >= *wanted).count() * 2 > set.len();
        values.filter(enough).max().unwrap_or(0)
    };
    sets(membership).map(of_set).min().unwrap_or(0)
}

/// The membership that a change request should produce.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Wanted {
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
    joining: Vec<NodeId>,
    /// The membership stays joint until it is explicitly left.
    held: bool,
}

impl Wanted {
    /// Computes the expected result of applying `change` to `before`.
    pub(crate) fn of(before: &Membership, change: &MembershipChange) -> Self {
        let mut wanted = Self {
            voters: before.voters().to_vec(),
            learners: before.learners().to_vec(),
            joining: before.joining().to_vec(),
            held: !change.ops.is_empty() && change.transition == Transition::Explicit,
        };
        for op in &change.ops {
            let id = op.node();
            for ids in [&mut wanted.voters, &mut wanted.learners, &mut wanted.joining] {
                ids.retain(|other| *other != id);
            }
            match op {
                ChangeOp::AddVoter(_) | ChangeOp::Promote(_) => wanted.voters.push(id),
                ChangeOp::AddLearner(_) | ChangeOp::Demote(_) => wanted.learners.push(id),
                ChangeOp::Join(_) => {
                    wanted.learners.push(id);
                    wanted.joining.push(id);
                }
                ChangeOp::Remove(_) => {}
            }
        }
        for ids in [&mut wanted.voters, &mut wanted.learners, &mut wanted.joining] {
            ids.sort_unstable();
        }
        wanted
    }

    /// Checks the membership that node `n` appended for an accepted change.
    pub(crate) fn check_taken(&self, n: usize, membership: &Membership) -> Verdict {
        ensure!(
            self.is(membership) && membership.is_held() == self.held,
            "M3",
            "node {n} was asked for {self:?}, but appends {membership:?}"
        );
        Ok(())
    }

    /// Checks a change reported as complete at `index` against `membership`, whose entry is at `since`.
    pub(crate) fn check_changed(
        &self,
        token: u64,
        index: u64,
        since: u64,
        membership: &Membership,
    ) -> Verdict {
        ensure!(
            since == index && self.is(membership) && membership.is_joint() == self.held,
            "T1",
            "change {token} to {self:?} is reported complete at {index}, but the membership since {since} is \
             {membership:?}"
        );
        Ok(())
    }

    /// Returns whether `membership` has the expected members.
    fn is(&self, membership: &Membership) -> bool {
        self.voters == membership.voters()
            && self.learners == membership.learners()
            && self.joining == membership.joining()
    }
}

impl Ghost {
    /// Checks the membership entries written from index `first` onwards.
    pub(super) fn check_memberships(
        &self,
        slot: usize,
        first: u64,
        raft: &Raft,
        is_requested: bool,
        counts: &mut Counts,
    ) -> Verdict {
        let (n, images) = (slot + 1, &self.nodes[slot]);
        for (index, membership) in images.live.memberships_after(first - 1) {
            let (before, old) = images.live.membership_at(index - 1);
            // A node that joined later was provisioned with a newer membership than the one in entry 1.
            if *index > 1 || raft.role() == RoleKind::Leader {
                check_succession(n, *index, old, membership)?;
            }
            if raft.role() != RoleKind::Leader {
                continue;
            }
            counts.bump(Count::Memberships);
            if membership.is_joint() {
                counts.bump(Count::JointMemberships);
            }
            // Entry 1 repeats the initial membership.
            if *index == 1 {
                continue;
            }
            // A requested change is appended first in its step, so the previous commit index applies. Leaving
            // a joint membership or promoting a learner follows a commit in the same step.
            let commit = if is_requested { images.commit } else { raft.commit().0 };
            ensure!(
                before <= commit,
                "M1",
                "node {n} appends a membership at {index} while the one at {before} is not committed"
            );
            let settled = images.live.get(commit).is_some_and(|info| info.term == raft.term().0);
            ensure!(
                settled || commit < images.live.base(),
                "M4",
                "node {n} appends a membership at {index} before it has committed anything in term {}",
                raft.term()
            );
        }
        Ok(())
    }

    /// Checks that an accepted change is in the log.
    pub(crate) fn on_change_taken(&self, slot: usize, wanted: &Wanted) -> Verdict {
        wanted.check_taken(slot + 1, self.nodes[slot].live.membership().1)
    }

    /// Checks a change that is reported as complete at `index`.
    pub(super) fn check_changed(&self, token: u64, index: u64, wanted: &Wanted) -> Verdict {
        ensure!(
            index <= self.committed.last(),
            "T1",
            "change {token} is reported complete at {index}, which is not committed"
        );
        let (since, membership) = self.committed.membership_at(index);
        wanted.check_changed(token, index, since, membership)
    }
}

/// Checks consecutive memberships: their quorums intersect (M2), and no node id is reused (M5).
pub(crate) fn check_succession(n: usize, index: u64, old: &Membership, new: &Membership) -> Verdict {
    let same_voters = old.voters() == new.voters();
    let right = if old == new {
        // The same membership, repeated.
        true
    } else if old.is_joint() {
        !new.is_joint() && same_voters && old.learners() == new.learners()
    } else if new.is_joint() {
        new.outgoing() == old.voters()
    } else {
        let differ =
            |a: &Membership, b: &Membership| a.voters().iter().filter(|id| !b.voters().contains(id)).count();
        differ(old, new) + differ(new, old) <= 1
    };
    ensure!(right, "M2", "node {n} has {new:?} at {index} after {old:?}");
    let fresh = |id: &NodeId| old.contains(*id) || *id >= old.next_id();
    let fits = new.members().iter().all(fresh) && new.next_id() >= old.next_id();
    ensure!(fits, "M5", "node {n} has {new:?} at {index} after {old:?}: a node id is reused");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_core::MembershipParts;

    #[test]
    fn joint_quorum_needs_both_voter_sets_and_ignores_learners() {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let parts = MembershipParts {
            voters: ids(&[1, 2, 3]),
            outgoing: ids(&[3, 4]),
            learners: ids(&[5]),
            ..MembershipParts::default()
        };
        let membership = Membership::try_from(parts).unwrap();
        let agree = |slots: &[usize]| agree(&membership, |slot| slots.contains(&slot));
        assert!(!agree(&[0, 1]), "the outgoing voters don't agree");
        assert!(agree(&[0, 2, 3]) && !agree(&[2, 3, 4]));
        assert_eq!(reached(&membership, |slot| [9, 8, 7, 6, 99][slot]), 6);
    }

    #[test]
    fn successor_membership_changes_one_voter_or_is_joint() {
        let of = |voters: &[u64]| Membership::of_voters(voters.iter().copied().map(NodeId));
        let three = of(&[1, 2, 3]);
        assert!(check_succession(1, 2, &three, &of(&[1, 2, 3, 4])).is_ok());
        assert!(check_succession(1, 2, &three, &of(&[1, 2, 3, 4, 5])).is_err());
        let change = MembershipChange::new(vec![ChangeOp::AddVoter(NodeId(4)), ChangeOp::Remove(NodeId(1))]);
        let joint = three.change(&change).unwrap();
        assert!(check_succession(1, 2, &three, &joint).is_ok());
        assert!(check_succession(1, 3, &joint, &joint.left()).is_ok());
        assert!(check_succession(1, 3, &joint, &three).is_err());
        assert!(Wanted::of(&three, &change).is(&joint));
        // Node 1 has left: its id is used.
        assert!(check_succession(1, 4, &joint.left(), &three).is_err());
    }
}
