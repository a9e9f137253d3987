//! Decides how to handle a pending membership change, given Raft's membership and which members are
//! reachable.

use quorate_core::{ChangeError, ChangeOp, NodeId};
use quorate_runtime_tokio::NodeStatus;

use crate::members::{Kind, MemberList, MembershipError, Record, Request, host_ports, wire::FullDisk};

/// The leader's rules for membership changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    /// Maximum number of learners, excluding standbys and new voters that are still catching up.
    pub(super) max_learners: usize,
    /// The node has no peer transport.
    pub(super) alone: bool,
}

/// What the replicated state knows about the learners, and Raft does not.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Learners<'a> {
    /// These are new voters that wait for their promotion.
    pub(super) joining: &'a [u64],
    /// These do not count as the operator's learners either.
    pub(super) standbys: &'a [u64],
    /// These have yet to show that their state is right.
    pub(super) unproven: &'a [u64],
    /// A vote for one of these would make the cluster refuse growth.
    pub(super) full_disks: &'a [FullDisk],
}

impl<'a> Learners<'a> {
    pub(super) fn of(list: &'a MemberList, unproven: &'a [u64]) -> Self {
        Self { joining: &list.joining, standbys: &list.standbys, unproven, full_disks: &list.full_disks }
    }

    fn may_vote(&self, id: u64) -> bool {
        !self.unproven.contains(&id) && self.full_disks.iter().all(|full| full.id != id)
    }

    /// Returns the new voters whose state is right, and that have room.
    pub(super) fn proven(&self) -> impl Iterator<Item = NodeId> {
        self.joining.iter().filter(|id| self.may_vote(**id)).copied().map(NodeId)
    }

    /// Returns the step that promotes a new voter, if one is ready.
    pub(super) fn promotion(&self, leader: &NodeStatus) -> Option<ChangeOp> {
        let is_ready =
            |id: &NodeId| leader.raft.membership.learners().contains(id) && is_in_sync(leader, *id);
        self.proven().find(is_ready).map(ChangeOp::Promote)
    }
}

/// The leader's next step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Decision {
    /// Change Raft's membership.
    Change(ChangeOp),
    /// Wait: the change has been or is being made, and has yet to be committed and applied.
    Nothing,
    /// Reject the request.
    Refuse(MembershipError),
}

/// Maximum lag, in entries, of a learner that is promoted on request. It allows for the entries in flight to
/// a distant member of a healthy cluster.
const MAX_PROMOTION_LAG: u64 = 10_000;

impl Policy {
    /// Returns the next step for the leader with this status.
    pub(super) fn decide(
        self,
        request: &Request,
        replaced: Option<NodeId>,
        learners: Learners<'_>,
        leader: &NodeStatus,
    ) -> Decision {
        let id = NodeId(request.id);
        let is_member = leader.raft.membership.contains(id);

        match request.kind() {
            Kind::Add | Kind::AddLearner | Kind::Join if is_member => Decision::Nothing,
            Kind::Add | Kind::AddLearner | Kind::Join if self.alone => {
                let why = "the leader runs without a peer port: restart it with an advertised address and a secret, \
                    or with certificates for peers ([tls])";
                Decision::Refuse(MembershipError::Refused(why.into()))
            }
            Kind::Add => Decision::Change(ChangeOp::Join(id)),
            Kind::Join => Decision::Change(ChangeOp::AddLearner(id)),
            Kind::AddLearner => self.decide_new_learner(id, replaced, learners, leader),
            Kind::Promote => decide_promotion(id, learners, leader),
            Kind::Remove => decide_removal(id, leader),
            Kind::Unknown | Kind::StandBy | Kind::Absent => {
                Decision::Refuse(MembershipError::Invalid("unknown kind of membership request".into()))
            }
        }
    }

    fn decide_new_learner(
        self,
        id: NodeId,
        replaced: Option<NodeId>,
        learners: Learners<'_>,
        leader: &NodeStatus,
    ) -> Decision {
        let membership = &leader.raft.membership;

        if let Some(old) = replaced {
            // Since the request, the learner was promoted, or a running member has moved to the address.
            if membership.is_voter(old) || leader.answering.contains(&old) {
                let why = "the member at this address still answers or votes";
                return Decision::Refuse(MembershipError::Refused(why.into()));
            }

            // A replacement adds nothing to the number of learners, so the limit does not apply.
            return Decision::Change(ChangeOp::AddLearner(id));
        }

        // Only the operator's learners count towards the limit.
        let standbys = learners.standbys.iter().filter(|id| !membership.is_voter(NodeId(**id))).count();
        let exempt = membership.joining().len() + learners.joining.len() + standbys;
        let counted = membership.learners().len().saturating_sub(exempt);
        if counted < self.max_learners {
            Decision::Change(ChangeOp::AddLearner(id))
        } else {
            Decision::Refuse(MembershipError::TooManyLearners)
        }
    }
}

fn decide_promotion(id: NodeId, learners: Learners<'_>, leader: &NodeStatus) -> Decision {
    if leader.raft.membership.voters().contains(&id) {
        // If the membership is not applied yet, this request may be what promoted the member.
        if leader.raft.membership_index > leader.raft.applied {
            return Decision::Nothing;
        }
        return Decision::Refuse(MembershipError::NotLearner);
    }

    // A voter that lags could hold up commits (dissertation 4.2.1). Only a confirmed state gets a vote (decision 67).
    if is_in_sync(leader, id) && learners.may_vote(id.0) {
        Decision::Change(ChangeOp::Promote(id))
    } else {
        Decision::Refuse(MembershipError::LearnerNotReady)
    }
}

fn decide_removal(id: NodeId, leader: &NodeStatus) -> Decision {
    let membership = &leader.raft.membership;
    if !membership.contains(id) {
        return Decision::Nothing;
    }

    if membership.is_voter(id)
        && let Err(why) = check_removal(leader, id)
    {
        return Decision::Refuse(why);
    }
    Decision::Change(ChangeOp::Remove(id))
}

/// Returns the member whose place a new learner takes.
pub(super) fn replaced_by(request: &Request, members: &[Record]) -> Option<NodeId> {
    let wanted = host_ports(&request.peer_urls);
    let holder = members.iter().find(|member| !host_ports(&member.peer_urls).is_disjoint(&wanted))?;
    (request.kind() == Kind::AddLearner).then_some(NodeId(holder.id))
}

/// Returns the next step after Raft has rejected a change.
pub(super) fn after_refusal(error: &ChangeError) -> Decision {
    match error {
        // The change was just made, or another is in progress. The next iteration will tell.
        ChangeError::AlreadyMember(_)
        | ChangeError::NotMember(_)
        | ChangeError::NotLearner(_)
        | ChangeError::Pending { .. }
        | ChangeError::Joint
        | ChangeError::Early { .. } => Decision::Nothing,
        ChangeError::NoVoters => Decision::Refuse(MembershipError::LastVoter),
        ChangeError::Nothing
        | ChangeError::Twice(_)
        | ChangeError::NoId(_)
        | ChangeError::NotVoter(_)
        | ChangeError::IdUsed { .. } => Decision::Refuse(MembershipError::Refused(error.to_string())),
    }
}

/// Checks that a majority of the remaining voters is reachable if voter `id` is removed.
fn check_removal(leader: &NodeStatus, id: NodeId) -> Result<(), MembershipError> {
    let remaining = || leader.raft.membership.voters().iter().filter(|voter| **voter != id);
    let voters = remaining().count();
    if voters == 0 {
        return Err(MembershipError::LastVoter);
    }

    let is_reachable = |voter: &NodeId| *voter == leader.raft.id || leader.answering.contains(voter);
    let reachable = remaining().filter(|voter| is_reachable(voter)).count();
    if reachable > voters / 2 { Ok(()) } else { Err(MembershipError::NoQuorum) }
}

/// Returns whether member `id` answers, and has nearly all of the leader's log.
pub(super) fn is_in_sync(leader: &NodeStatus, id: NodeId) -> bool {
    // A learner that is behind the start of the log needs a snapshot, however small its lag.
    let enough = leader.raft.last.index.0.saturating_sub(MAX_PROMOTION_LAG).max(leader.raft.base.index.0);
    let has_enough = leader.raft.peers.iter().any(|peer| peer.id == id && peer.match_index.0 >= enough);
    has_enough && leader.answering.contains(&id)
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        GroupId, Incarnation, Index, Instant, LogId, Membership, MembershipChange, Mode, PeerStatus,
        RoleKind, Status, Term,
    };
    use quorate_runtime_tokio::Counts;

    use super::*;

    /// Returns the status of leader 1 with a log of 50,000 entries. `others` lists the reachable peers and
    /// their match indexes.
    fn leader(membership: Membership, others: &[(u64, u64)]) -> NodeStatus {
        let at = |index| LogId::new(Term(3), Index(index));
        let peer = |(id, match_index): &(u64, u64)| PeerStatus {
            id: NodeId(*id),
            heard: Instant(0),
            match_index: Index(*match_index),
            next_index: Index(match_index + 1),
            mode: Mode::Replicate,
            inflight_messages: 0,
            inflight_bytes: 0,
        };
        let raft = Status {
            id: NodeId(1),
            group: GroupId(0),
            incarnation: Incarnation(1),
            term: Term(3),
            vote: None,
            role: RoleKind::Leader,
            leader: Some(NodeId(1)),
            base: at(0),
            snapshot: at(0),
            last: at(50_000),
            durable: Index(50_000),
            commit: Index(50_000),
            applied: Index(50_000),
            membership,
            membership_index: Index(7),
            transfer: None,
            lease_until: None,
            peers: others.iter().map(peer).collect(),
            uncommitted_bytes: 0,
            unpersisted_bytes: 0,
            cached_bytes: 0,
            pending: 0,
            parked: 0,
            clock_regressions: 0,
            asleep: false,
            stopped: false,
        };
        let answering = others.iter().map(|(id, _)| NodeId(*id)).collect();
        NodeStatus { raft, answering, has_damaged_snapshot: false, counts: Counts::default() }
    }

    fn of(voters: u64, ops: &[ChangeOp]) -> Membership {
        let membership = Membership::of_voters((1..=voters).map(NodeId));
        if ops.is_empty() {
            membership
        } else {
            membership.change(&MembershipChange::new(ops.to_vec())).unwrap()
        }
    }

    fn decide(kind: Kind, id: u64, leader: &NodeStatus) -> Decision {
        let request = Request { number: 1, kind: kind.into(), id, peer_urls: vec![] };
        Policy { max_learners: 1, alone: false }.decide(&request, None, Learners::default(), leader)
    }

    #[test]
    fn a_completed_change_is_not_repeated() {
        let four = NodeId(4);
        let grown = leader(of(3, &[ChangeOp::AddVoter(four)]), &[]);
        assert_eq!(decide(Kind::Add, 4, &grown), Decision::Nothing);
        assert_eq!(decide(Kind::Remove, 5, &grown), Decision::Nothing);
        assert_eq!(decide(Kind::Promote, 4, &grown), Decision::Refuse(MembershipError::NotLearner));
        // The change is in the log but not applied yet.
        let just_now = NodeStatus { raft: Status { applied: Index(6), ..grown.raft }, ..grown };
        assert_eq!(decide(Kind::Promote, 4, &just_now), Decision::Nothing);
    }

    #[test]
    fn a_joining_voter_does_not_count_as_a_learner() {
        let join = ChangeOp::Join(NodeId(4));
        let (five, learner) = (NodeId(5), |op| leader(of(3, &[op]), &[]));
        assert_eq!(decide(Kind::AddLearner, 5, &learner(join)), Decision::Change(ChangeOp::AddLearner(five)));
        let another = learner(ChangeOp::AddLearner(NodeId(4)));
        assert_eq!(decide(Kind::AddLearner, 5, &another), Decision::Refuse(MembershipError::TooManyLearners));
        assert_eq!(decide(Kind::Add, 5, &another), Decision::Change(ChangeOp::Join(five)));
        let alone = Policy { max_learners: 1, alone: true };
        let request = Request { kind: Kind::Add.into(), id: 5, ..Request::default() };
        assert!(matches!(
            alone.decide(&request, None, Learners::default(), &another),
            Decision::Refuse(MembershipError::Refused(_))
        ));
    }

    #[test]
    fn a_new_learner_replaces_the_member_that_has_its_url_among_others() {
        let members = [Record { id: 4, peer_urls: vec!["a:1".into(), "b:1".into()], ..Record::default() }];
        let request = |kind: Kind, url: &str| Request {
            number: 1,
            kind: kind.into(),
            id: 5,
            peer_urls: vec![url.into()],
        };
        assert_eq!(replaced_by(&request(Kind::AddLearner, "b:1"), &members), Some(NodeId(4)));
        assert_eq!(replaced_by(&request(Kind::AddLearner, "b:2"), &members), None);
        assert_eq!(replaced_by(&request(Kind::Add, "b:1"), &members), None);
    }

    #[test]
    fn only_a_silent_learner_is_replaced_even_at_the_limit() {
        let request = Request { kind: Kind::AddLearner.into(), id: 6, ..Request::default() };
        let status = leader(of(3, &[4, 5].map(NodeId).map(ChangeOp::AddLearner)), &[(5, 0)]);
        let policy = Policy { max_learners: 1, alone: false };
        let replace = |old| policy.decide(&request, Some(NodeId(old)), Learners::default(), &status);
        assert_eq!(replace(4), Decision::Change(ChangeOp::AddLearner(NodeId(6))));
        assert!(matches!(replace(5), Decision::Refuse(MembershipError::Refused(_))));
        assert!(matches!(replace(3), Decision::Refuse(MembershipError::Refused(_))));
    }

    #[test]
    fn a_learner_must_have_nearly_all_of_the_log() {
        let raft = || of(3, &[ChangeOp::AddLearner(NodeId(4))]);
        for (has, next) in [
            (40_000, Decision::Change(ChangeOp::Promote(NodeId(4)))),
            (39_999, Decision::Refuse(MembershipError::LearnerNotReady)),
        ] {
            assert_eq!(decide(Kind::Promote, 4, &leader(raft(), &[(4, has)])), next);
        }
    }

    #[test]
    fn a_learner_that_has_never_answered_is_not_promoted() {
        let status = leader(of(3, &[ChangeOp::AddLearner(NodeId(4))]), &[]);
        assert_eq!(decide(Kind::Promote, 4, &status), Decision::Refuse(MembershipError::LearnerNotReady));
    }

    #[test]
    fn a_learner_is_promoted_only_once_it_is_proven() {
        let four = NodeId(4);
        assert_eq!(
            decide(Kind::Join, 4, &leader(of(3, &[]), &[])),
            Decision::Change(ChangeOp::AddLearner(four))
        );

        let status = leader(of(3, &[ChangeOp::AddLearner(four)]), &[(4, 50_000)]);
        let unproven = Learners { joining: &[4], unproven: &[4], ..Learners::default() };
        assert_eq!(unproven.promotion(&status), None);
        assert_eq!(Learners { unproven: &[], ..unproven }.promotion(&status), Some(ChangeOp::Promote(four)));
        let full = Learners { unproven: &[], full_disks: &[FullDisk { id: 4, is_voter: false }], ..unproven };
        assert_eq!(full.promotion(&status), None);

        let decide = |kind: Kind, id| {
            let request = Request { kind: kind.into(), id, ..Request::default() };
            Policy { max_learners: 1, alone: false }.decide(&request, None, unproven, &status)
        };
        assert_eq!(decide(Kind::Promote, 4), Decision::Refuse(MembershipError::LearnerNotReady));
        assert_eq!(decide(Kind::AddLearner, 5), Decision::Change(ChangeOp::AddLearner(NodeId(5))));
    }

    #[test]
    fn a_voter_is_removed_only_if_a_quorum_of_the_others_responds() {
        let remove = |id, voters, answering: &[u64]| {
            let others: Vec<(u64, u64)> = answering.iter().map(|id| (*id, 50_000)).collect();
            decide(Kind::Remove, id, &leader(of(voters, &[]), &others))
        };
        let gone = |id| Decision::Change(ChangeOp::Remove(NodeId(id)));
        assert_eq!(remove(3, 3, &[2, 3]), gone(3));
        assert_eq!(remove(3, 3, &[2]), gone(3), "it is the one that is missing");
        assert_eq!(remove(2, 3, &[2]), Decision::Refuse(MembershipError::NoQuorum));
        assert_eq!(remove(1, 3, &[2, 3]), gone(1), "the leader itself");
        assert_eq!(remove(2, 5, &[2, 3, 4]), gone(2));
        assert_eq!(remove(2, 5, &[2, 3]), Decision::Refuse(MembershipError::NoQuorum));
        assert_eq!(remove(1, 1, &[]), Decision::Refuse(MembershipError::LastVoter));
    }
}
