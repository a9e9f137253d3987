//! Decides which members vote, so that a dead voter does not count towards the quorum for good (decision 56). No I/O.

use std::time::Duration;

use quorate_core::{ChangeOp, NodeId};

use crate::members::Kind;

// These times are in election timeouts.

/// A voter that has been silent this long gives its vote to a member that is ready for one, or gives it up.
const SWAP_AFTER: u32 = 5;

/// A member that has been silent this long counts as absent.
const ABSENT_AFTER: u32 = 30;

/// A standby gets a vote once it has answered for this long, which bounds the changes that a flapping node causes.
const STEADY_AFTER: u32 = 10;

/// The settings of the rule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StandbyRule {
    /// No member is promoted beyond this number of voters.
    pub(crate) voters: usize,
    /// A standby that has been silent this long is removed.
    pub(crate) forget_after: Option<Duration>,
    pub(crate) election_timeout: Duration,
}

/// What the leader knows of a member other than itself. The operator's learners are left out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub(super) id: NodeId,
    pub(super) suffrage: Suffrage,
    /// Whether the list marks it as a standby.
    pub(super) is_marked: bool,
    /// Whether the list marks it as absent.
    pub(super) is_absent: bool,
    pub(super) contact: Contact,
    /// How long `contact` has been as it is.
    pub(super) lasted: Duration,
    /// It keeps up with the log, and has shown that its state is right.
    pub(super) is_in_sync: bool,
    pub(super) has_full_disk: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Suffrage {
    Voter,
    /// A new member that waits for its promotion.
    Joining,
    Standby,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Contact {
    Answering,
    /// It answers, but takes no entries, because its disk hangs or it needs a snapshot. Its vote commits nothing.
    Stuck,
    Silent,
}

/// The leader's next step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Requests a change of the member list.
    Request(Kind, NodeId),
    /// Changes Raft's membership.
    Change(Vec<ChangeOp>),
}

impl Step {
    /// Says what this step does, and why.
    pub(super) fn describe(&self) -> String {
        let describe = |op: &ChangeOp| match op {
            ChangeOp::Demote(id) => {
                format!("taking the vote from node {id}, which is silent or takes no entries")
            }
            ChangeOp::Promote(id) => format!("giving node {id} a vote"),
            other => format!("{other:?}"),
        };
        match self {
            Self::Request(Kind::Remove, id) => {
                format!("removing node {id} for good, because it has been silent for as long as was set")
            }
            Self::Request(Kind::Absent, id) => {
                format!("upgrades no longer wait for node {id}, because it is silent")
            }
            Self::Request(_, id) => format!("marking node {id} as a standby"),
            Self::Change(ops) => ops.iter().map(describe).collect::<Vec<_>>().join(", and "),
        }
    }
}

impl Member {
    const fn silence(&self) -> Duration {
        match self.contact {
            Contact::Answering => Duration::ZERO,
            Contact::Stuck | Contact::Silent => self.lasted,
        }
    }
}

impl StandbyRule {
    /// Returns the next step, if one is due.
    pub(super) fn decide(&self, others: &[Member]) -> Option<Step> {
        // A member that is heard from again is no longer absent.
        let returned = others.iter().find(|member| member.is_absent && member.contact != Contact::Silent);
        if let Some(returned) = returned {
            return Some(Step::Request(Kind::StandBy, returned.id));
        }

        let voters = || others.iter().filter(|member| member.suffrage == Suffrage::Voter);
        // The leader is a voter too.
        let voter_count = voters().count() + 1;
        let silent =
            voters().filter(|voter| voter.contact != Contact::Answering).max_by_key(|voter| voter.silence());
        let is_overdue = |voter: &Member| voter.silence() >= self.timeouts(SWAP_AFTER);

        // With a vote, a full disk would make the cluster refuse growth. A new member need not wait for room to serve.
        let ready = || others.iter().filter(|member| self.is_ready(member));
        if let Some(full) =
            ready().find(|member| member.has_full_disk && member.suffrage == Suffrage::Joining)
        {
            return Some(Step::Request(Kind::StandBy, full.id));
        }

        // A new member goes before a standby.
        let ready = ready()
            .filter(|member| !member.has_full_disk)
            .min_by_key(|member| member.suffrage != Suffrage::Joining);
        if let Some(ready) = ready {
            let promotion = ChangeOp::Promote(ready.id);

            // One more voter beside a dead one would not survive one more failure, and a swap does.
            if let Some(silent) = silent {
                if !is_overdue(silent) {
                    return None;
                }
                return Some(demote(silent, Some(promotion)));
            }

            if voter_count < self.voters {
                return Some(Step::Change(vec![promotion]));
            }
            if ready.suffrage == Suffrage::Joining {
                return Some(Step::Request(Kind::StandBy, ready.id));
            }
        }

        // With an even number of voters, this never lowers the number of further failures that the cluster survives.
        let may_shrink = voter_count >= 4 && voter_count % 2 == 0;
        if let Some(silent) = silent
            && is_overdue(silent)
            && may_shrink
        {
            return Some(demote(silent, None));
        }

        others.iter().find_map(|member| self.decide_absence(member))
    }

    /// Returns whether `member` can replace a voter now.
    fn is_ready(&self, member: &Member) -> bool {
        let is_eligible = match member.suffrage {
            Suffrage::Voter => false,
            Suffrage::Joining => true,
            Suffrage::Standby => member.lasted >= self.timeouts(STEADY_AFTER),
        };
        is_eligible && member.contact == Contact::Answering && member.is_in_sync
    }

    /// Returns the step that marks a long silent learner as absent, or that removes it later, if either is due.
    fn decide_absence(&self, member: &Member) -> Option<Step> {
        // A stuck member does not count: a process that still runs may only be receiving a snapshot.
        let is_silent_learner = member.suffrage != Suffrage::Voter && member.contact == Contact::Silent;
        if !is_silent_learner || member.lasted < self.timeouts(ABSENT_AFTER) {
            return None;
        }

        if !member.is_absent {
            return Some(Step::Request(Kind::Absent, member.id));
        }

        let is_forgotten = self.forget_after.is_some_and(|after| member.lasted >= after);
        is_forgotten.then_some(Step::Request(Kind::Remove, member.id))
    }

    fn timeouts(&self, count: u32) -> Duration {
        self.election_timeout * count
    }
}

/// A voter is marked first. Otherwise the next leader would take it for one of the operator's learners.
fn demote(voter: &Member, promotion: Option<ChangeOp>) -> Step {
    if voter.is_marked {
        Step::Change([ChangeOp::Demote(voter.id)].into_iter().chain(promotion).collect())
    } else {
        Step::Request(Kind::StandBy, voter.id)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ChangeOp::{Demote, Promote},
        Suffrage::{Joining, Standby, Voter},
        *,
    };

    const RULE: StandbyRule = StandbyRule {
        voters: 3,
        forget_after: Some(Duration::from_secs(1000)),
        election_timeout: Duration::from_secs(1),
    };

    /// The member has answered for `seconds`, or has been silent if they are negative. After 100 s of silence, it has all
    /// marks.
    fn member(id: u64, suffrage: Suffrage, seconds: i64) -> Member {
        Member {
            id: NodeId(id),
            suffrage,
            is_marked: suffrage == Standby || seconds <= -100,
            is_absent: suffrage == Standby && seconds <= -100,
            contact: if seconds < 0 { Contact::Silent } else { Contact::Answering },
            lasted: Duration::from_secs(seconds.unsigned_abs()),
            is_in_sync: true,
            has_full_disk: false,
        }
    }

    /// The ids start at 2.
    fn decide(voters: usize, others: &[(Suffrage, i64)]) -> Option<Step> {
        let others: Vec<_> =
            (2..).zip(others).map(|(id, (suffrage, seconds))| member(id, *suffrage, *seconds)).collect();
        StandbyRule { voters, ..RULE }.decide(&others)
    }

    const ANY: usize = usize::MAX;

    #[test]
    fn a_new_member_replaces_a_silent_voter() {
        let with_third = |seconds| decide(ANY, &[(Voter, 1), (Voter, seconds), (Joining, 0)]);
        assert_eq!(with_third(1), Some(Step::Change(vec![Promote(NodeId(4))])));
        assert_eq!(with_third(-2), None);
        assert_eq!(with_third(-6), Some(Step::Request(Kind::StandBy, NodeId(3))));
        assert_eq!(with_third(-100), Some(Step::Change(vec![Demote(NodeId(3)), Promote(NodeId(4))])));
    }

    #[test]
    fn a_member_with_a_full_disk_stands_by() {
        let beside_dead_voter = |suffrage| {
            let full = Member { has_full_disk: true, ..member(4, suffrage, 100) };
            RULE.decide(&[member(2, Voter, 1), member(3, Voter, -100), full])
        };
        assert_eq!(beside_dead_voter(Joining), Some(Step::Request(Kind::StandBy, NodeId(4))));
        assert_eq!(beside_dead_voter(Standby), None);
    }

    #[test]
    fn only_an_even_number_of_voters_shrinks() {
        let with_live = |count| decide(ANY, &[vec![(Voter, -100)], vec![(Voter, 1); count]].concat());
        let demotion = Some(Step::Change(vec![Demote(NodeId(2))]));
        assert_eq!([1, 2, 3, 4].map(with_live), [None, demotion.clone(), None, demotion]);
        assert_eq!(decide(ANY, &[(Voter, -4), (Voter, 1), (Voter, 1)]), None);
    }

    #[test]
    fn members_beyond_the_target_stand_by() {
        let with_fourth = |voters, fourth| decide(voters, &[(Voter, 1), (Voter, 1), fourth]);
        assert_eq!(with_fourth(3, (Joining, 0)), Some(Step::Request(Kind::StandBy, NodeId(4))));
        assert_eq!(with_fourth(3, (Standby, 60)), None);
        assert_eq!(with_fourth(5, (Standby, 9)), None);
        assert_eq!(with_fourth(5, (Standby, 10)), Some(Step::Change(vec![Promote(NodeId(4))])));
    }

    #[test]
    fn a_silent_standby_is_marked_and_then_forgotten() {
        let with_fourth = |seconds| decide(3, &[(Voter, 1), (Voter, 1), (Standby, seconds)]);
        assert_eq!(with_fourth(-31), Some(Step::Request(Kind::Absent, NodeId(4))));
        assert_eq!(with_fourth(-900), None);
        assert_eq!(with_fourth(-1000), Some(Step::Request(Kind::Remove, NodeId(4))));
    }

    #[test]
    fn a_new_member_that_dies_is_marked_too() {
        let step = decide(3, &[(Voter, 1), (Voter, 1), (Joining, -31)]);
        assert_eq!(step, Some(Step::Request(Kind::Absent, NodeId(4))));
    }

    #[test]
    fn a_stuck_member_loses_its_vote_and_is_never_removed() {
        let stuck =
            |suffrage| Member { contact: Contact::Stuck, is_absent: false, ..member(3, suffrage, -2000) };
        let decide = |third| RULE.decide(&[member(2, Voter, 1), third, member(4, Standby, 10)]);
        assert_eq!(decide(stuck(Voter)), Some(Step::Change(vec![Demote(NodeId(3)), Promote(NodeId(4))])));
        assert_eq!(RULE.decide(&[member(2, Voter, 1), stuck(Standby)]), None);
    }
}
